"""What runs on the far machine, one process a worker: it reads calls, makes them one after the other, and writes what became of each.

This file is sent there and run by that machine's own Python, so it needs nothing but the standard library, and nothing of ours. The caller's side
imports it as well, for what both must agree on: frames, and how a thing is made into bytes.

Three threads. The main one calls the functions. `Calls.listen` reads ahead, so that calls that have not begun can be taken back, and so that the worker
ends at once when its caller is gone, whatever the function does. `Output` passes on what is printed.
"""

from __future__ import annotations

import collections
import functools
import io
import marshal
import os
import pickle
import queue
import select
import signal
import struct
import sys
import threading
import time
import types
from collections.abc import Callable, Mapping
from importlib.machinery import ModuleSpec
from typing import Any, BinaryIO

HEAD = struct.Struct("<B3xIQQ")
"""Of every frame: its kind, a word more (CALL: number of the kept function; DONE, FAILED: microseconds), number of the call, bytes that follow."""

SETUP, KEEP, CALL, RECALL, END = range(1, 6)
READY, DONE, FAILED, RETURNED, OUTPUT = range(11, 16)
INLINE = 0xFFFFFFFF
"""In place of a kept function's number: the function comes with the call."""

JOB_MODULES = "/run/xos/app"
"""Where each job finds futures, jobs, topics, replicated and shared objects. Searched last: the user's own package comes first."""

BYTES_MAX = 1 << 30
"""Of one call's arguments, or its result."""

PROTOCOL = 5
NUMBERS = struct.Struct("<Q")


class TooLarge(Exception):
    """More than BYTES_MAX: the size is looked at before anything else is done with what was pickled."""


def dump(thing: Any) -> bytes:
    """Make bytes of a thing for the other side.

    The standard library's pickle is five times as fast as cloudpickle, but it sends what is defined in the program itself by name, and there is no
    such program on the other side. So cloudpickle does what pickle cannot, and all that names `__main__` or a module that is to be sent whole.
    """
    cloud = sys.modules.get("cloudpickle")
    data = None
    if cloud is None or not cloud.list_registry_pickle_by_value():
        try:
            data = pickle.dumps(thing, PROTOCOL)
        except Exception:  # noqa: BLE001  # whatever a class raises: cloudpickle tries again, and its error is the one that counts
            data = None
    _check(data)
    if data is None or b"__main__" in data:
        room = io.BytesIO()
        _pickler()(room, PROTOCOL).dump(thing)
        data = room.getvalue()
        _check(data)
    return data


def _check(data: bytes | None) -> None:
    if data is not None and len(data) > BYTES_MAX:
        raise TooLarge(f"{len(data) / 1e9:.1f} GB are too much for one call, {BYTES_MAX >> 30} GiB are allowed: put it into a file and send its path")


def load(data: bytes | memoryview) -> Any:
    """Make a thing of its bytes. Whoever sent them can run code here: a caller does so on nodes, and a node that makes its calls can do so to the caller."""
    return pickle.loads(data)  # noqa: S301  # functions are what this is for


@functools.cache
def _pickler() -> Any:
    """Return cloudpickle's pickler, but for the code of functions: so a traceback has their file and its lines, which cloudpickle leaves out.

    Both sides run the same minor version of Python, so they can use its own format. Version 2 of it gives the same bytes each time, by which a function
    that the worker has is known.
    """
    import cloudpickle

    class Pickler(cloudpickle.Pickler):  # type: ignore[misc]  # it has no types
        dispatch_table = collections.ChainMap({types.CodeType: _reduce_code}, cloudpickle.Pickler.dispatch_table)  # noqa: RUF012  # it is nobody's to change

    return Pickler


def _reduce_code(code: types.CodeType) -> tuple[Any, ...]:
    return marshal.loads, (marshal.dumps(code, 2),)


class Line:
    """The way back to the caller: whole frames, from any thread."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._lock = threading.Lock()

    def send(self, kind: int, extra: int, number: int, data: bytes) -> None:
        """Write one frame; waits while the caller does not read."""
        head = HEAD.pack(kind, extra, number, len(data))
        with self._lock:
            if len(data) < 1 << 16:
                self._write(head + data)
            else:
                self._write(head)
                self._write(data)

    def _write(self, data: bytes) -> None:
        left = memoryview(data)
        while left:
            left = left[os.write(self._descriptor, left) :]


class Output:
    """What functions print, and programs that they start: whatever is written to descriptor 1 reaches the caller before the call's result does."""

    def __init__(self, line: Line) -> None:
        self._line = line
        self._lock = threading.Lock()
        self._end, begin = os.pipe()
        os.set_blocking(self._end, False)
        os.dup2(begin, 1)
        os.close(begin)
        if isinstance(sys.stdout, io.TextIOWrapper):
            sys.stdout.reconfigure(line_buffering=True)
        threading.Thread(target=self._watch, daemon=True).start()

    def _watch(self) -> None:
        while select.select([self._end], [], []) and self._pass_on():
            pass

    def _pass_on(self) -> bool:
        """Send on what is there; tell whether there can be more."""
        with self._lock:
            while True:
                try:
                    data = os.read(self._end, 1 << 16)
                except BlockingIOError:
                    return True
                if not data:
                    return False  # the function closed its standard output
                self._line.send(OUTPUT, 0, 0, data)

    def flush(self) -> None:
        """Return when all that was printed is on its way."""
        try:
            sys.stdout.flush()
        except (AttributeError, OSError, ValueError):
            pass  # the function closed or replaced it: nothing of ours is in there
        self._pass_on()


class Kept:
    """A function that was sent once for many calls."""

    def __init__(self, data: bytes) -> None:
        self._data: bytes | None = data
        self._function: Callable[..., Any] | None = None

    def load(self, given: Given) -> Callable[..., Any]:
        """Return the function, made at the first call of it: in the main thread, which some modules want to be imported by."""
        if self._function is None:
            assert self._data is not None
            self._function = provide(load(self._data), given)
            self._data = None
        return self._function


class Calls:
    """What the caller wants, in its order."""

    def __init__(self, source: BinaryIO, line: Line) -> None:
        self._source = source
        self._line = line
        self._kept: dict[int, Kept] = {}
        self._waiting: queue.SimpleQueue[tuple[int, Kept | None, bytes] | None] = queue.SimpleQueue()
        self.next = self._waiting.get

    def listen(self) -> None:
        """Read until the end. If that comes without a word, the caller was killed: so is this process, with whatever it does."""
        while len(head := self._source.read(HEAD.size)) == HEAD.size:
            kind, extra, number, length = HEAD.unpack(head)
            data = self._source.read(length)
            if len(data) < length:
                break
            if kind == KEEP:
                self._kept[extra] = Kept(data)
            elif kind == CALL:
                self._waiting.put((number, None if extra == INLINE else self._kept[extra], data))
            elif kind == RECALL:
                self._give_back()
            elif kind == END:
                self._waiting.put(None)
        os._exit(1)

    def _give_back(self) -> None:
        numbers = []
        try:
            while (call := self._waiting.get_nowait()) is not None:
                numbers.append(call[0])
        except queue.Empty:
            pass  # these are all; END comes after this frame, so it cannot have been among them
        self._line.send(RETURNED, 0, 0, b"".join(map(NUMBERS.pack, numbers)))


class Sent:
    """Modules that came with the worker (cloudpickle: nodes do not have it, and both sides need the same one)."""

    def __init__(self, modules: dict[str, tuple[bool, bytes]]) -> None:
        self._modules = modules

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        """Tell the import system what is here."""
        del path, target
        return ModuleSpec(name, self, is_package=self._modules[name][0]) if name in self._modules else None  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Leave it to the import system."""

    def get_code(self, name: str) -> Any:
        """Return a module's code. A function that makes a `Grid` sends it on to its own workers."""
        return marshal.loads(self._modules[name][1])  # noqa: S302  # it is the caller's own

    def exec_module(self, module: Any) -> None:
        """Run the module's code."""
        exec(self.get_code(module.__name__), module.__dict__)  # noqa: S102  # it is the caller's own


class Given:
    """Global names that the initializer set in its module, for functions of the same module."""

    def __init__(self, module: str | None = None, names: Mapping[str, Any] | None = None) -> None:
        self.module = module
        self.names = names or {}


def provide(function: Any, given: Given) -> Any:
    """Let a function see the global names that the initializer set.

    cloudpickle gives each function that it sends whole (those of the program itself, for example) a set of global names of its own. In one process they
    would share them. Functions of modules that are here do so anyway.
    """
    inner, depth = function, 0
    while depth < 10 and (deeper := getattr(inner, "__wrapped__", None) or getattr(inner, "__func__", None) or getattr(inner, "func", None)):
        inner, depth = deeper, depth + 1
    names = getattr(inner, "__globals__", {})
    if given.names and names.get("__name__") == given.module and not _is_here(names):
        names.update(given.names)
    return function


def initialize(data: bytes | None) -> Given:
    """Call the caller's initializer."""
    if data is None:
        return Given()
    function, args = load(data)
    names = getattr(function, "__globals__", {})
    before = dict(names)
    function(*args)
    if _is_here(names):
        return Given()
    return Given(names.get("__name__"), {name: value for name, value in names.items() if name not in before or before[name] is not value})


def _is_here(names: Mapping[str, Any]) -> bool:
    """Tell whether these are the global names of a module of this process."""
    return getattr(sys.modules.get(names.get("__name__", "")), "__dict__", None) is names


def trusted(paths: list[str | None], plantable: bytes) -> list[str | None]:
    """Drop the paths that another account could supply. `plantable` is the code of `foundation.plantable`."""
    if "XOS_PERSONAL_JOB" not in os.environ:  # other jobs have a /tmp of their own
        return paths
    names: dict[str, Any] = {}
    exec(marshal.loads(plantable), names)  # noqa: S102, S302  # it is the caller's own
    return [path for path in paths if path is None or not names["is_plantable"](path)]


def search(paths: list[str | None]) -> None:
    """Search for modules where the caller does, as far as these folders are here; None stands for the standard library, which is this machine's."""
    here = [path for path in sys.path if path]
    library = [path for path in here if not path.endswith("-packages")]
    at = paths.index(None)
    found = [path for path in paths if path and path not in here and os.path.exists(path)]
    before = [path for path in found if path in paths[:at]]
    after = [path for path in found if path not in before]
    sys.path[:] = [*before, *library, *after, *(path for path in here if path not in library), JOB_MODULES]


def failure(error: BaseException) -> bytes:
    """Make bytes of an exception and its traceback; of one that cannot be sent, something that can."""
    import traceback

    text = "".join(traceback.format_exception(type(error), error, error.__traceback__ and error.__traceback__.tb_next))
    text = f"on node {os.environ.get('XOS_NODE', '?')}:\n{text}"
    if isinstance(error, ModuleNotFoundError):
        where = "at the same path on that machine" if "XOS_PERSONAL_JOB" in os.environ else "in a venv in your home, which is there, too"
        error.add_note(f"(node {os.environ.get('XOS_NODE', '?')} does not have it: install it {where})")
    try:
        data = dump(error)
        load(data)  # exceptions whose __init__ wants other words than it passes on fail only here
    except BaseException as trouble:  # noqa: BLE001  # the function's own failure must get home in any case
        data = dump(RuntimeError(f"{type(error).__name__}: {error} (the exception itself cannot be sent: {trouble})"))
    return dump((data, text))


def answer(result: Any) -> bytes:
    """Make bytes of a result."""
    try:
        return dump(result)
    except Exception as error:
        raise pickle.PicklingError(f"the result, a {type(result).__qualname__}, cannot be sent: {error}") from error


def make(call: tuple[int, Kept | None, bytes], given: Given) -> tuple[int, bytes]:
    """Make one call; return the kind and the bytes of the answer. Nothing of it stays in memory."""
    _, kept, data = call
    try:
        if kept is None:
            function, args, named = load(data)
            provide(function, given)
        else:
            function = kept.load(given)
            args, named = load(data)
        return DONE, answer(function(*args, **named))
    except BaseException as error:  # noqa: BLE001  # sys.exit() in a function, too, is what the function did
        return FAILED, failure(error)


def main(source: BinaryIO) -> None:
    """Be a worker until the caller has had enough; `source` is where its frames come from."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C ends workers without a traceback of each
    line = Line(os.dup(1))
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    kind, _, _, length = HEAD.unpack(source.read(HEAD.size))
    assert kind == SETUP
    setup = load(source.read(length))
    output, calls = Output(line), Calls(source, line)
    threading.Thread(target=calls.listen, daemon=True).start()
    sys.meta_path.insert(0, Sent(setup["modules"]))
    search(trusted(setup["paths"], setup["plantable"]))
    try:
        given = initialize(setup["initializer"])
    except BaseException as error:  # noqa: BLE001  # the caller is told, whatever it was
        output.flush()
        line.send(FAILED, 0, 0, failure(error))
        os._exit(1)
    line.send(READY, 0, 0, b"")
    while (call := calls.next()) is not None:
        begin = time.perf_counter()
        kind, data = make(call, given)
        output.flush()
        line.send(kind, min(int((time.perf_counter() - begin) * 1e6), INLINE), call[0], data)
        del call, data
    sys.stderr.flush()
    os._exit(0)  # threads that functions left behind are not waited for
