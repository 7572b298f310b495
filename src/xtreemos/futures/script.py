"""The main script of `python -m xtreemos.futures`, and how a worker gets it.

A worker imports the script as the start method `spawn` does, so functions travel by name and share one set of global variables.
Scripts for Linux also count on `fork`. The worker therefore gets the values of the global variables that the script's functions read.
"""

from __future__ import annotations

import dis
import marshal
import multiprocessing
import os
import pickle
import sys
import types
from collections.abc import Callable, Iterator
from multiprocessing import shared_memory
from typing import Any

from xtreemos.futures.errors import CannotSend

_OF_ONE_MACHINE = tuple(f"multiprocessing.{name}" for name in ("synchronize", "sharedctypes", "queues", "connection", "managers"))


def _names_read(code: types.CodeType) -> Iterator[str]:
    yield from (one.argval for one in dis.get_instructions(code) if one.opname == "LOAD_GLOBAL")
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from _names_read(constant)


def _travels(name: str, value: object) -> bool:
    """Tell whether a global variable is sent. A worker has any other one from its own import of the script."""
    if type(value).__module__ in _OF_ONE_MACHINE or type(getattr(value, "_wrapper", None)).__module__ == "multiprocessing.heap":
        raise CannotSend(
            f"the global variable {name} is a {type(value).__name__} of multiprocessing, which works on one machine only"
        )
    if name.startswith("__") or type(value) is object or getattr(value, "__qualname__", None) == name:
        return False
    try:
        pickle.dumps(value)
    except Exception:  # noqa: BLE001  # whatever a class raises: modules, open files, locks
        return False
    return True


class Script:
    """A Python file with its arguments. Raises OSError and SyntaxError."""

    def __init__(self, argv: list[str]) -> None:
        self._argv = argv
        with open(argv[0], "rb") as file:
            self._code = compile(file.read(), os.path.abspath(argv[0]), "exec", dont_inherit=True)
        self._module = types.ModuleType("__main__")

    def run(self) -> None:
        """Run it as `python SCRIPT` does."""
        sys.argv[:] = self._argv
        if not sys.flags.safe_path:
            sys.path[0] = os.path.dirname(os.path.realpath(self._argv[0]))
        sys.modules["__main__"] = sys.modules["__mp_main__"] = self._module
        vars(self._module)["__file__"] = self._code.co_filename
        exec(self._code, vars(self._module))  # noqa: S102  # the user's own script

    def starter(self, initializer: Callable[..., object] | None, initargs: tuple[Any, ...]) -> Callable[[], None]:
        """Return the function that prepares a worker for a pool which is being made now. Raises CannotSend."""
        read, code, argv = set(_names_read(self._code)), marshal.dumps(self._code), list(sys.argv)
        values = {name: value for name, value in list(vars(self._module).items()) if name in read and _travels(name, value)}
        try:
            state = pickle.dumps((values, initializer, initargs))
        except Exception as error:
            raise CannotSend(f"the initializer or its arguments cannot be sent: {error}") from error

        def start() -> None:  # a nested function is sent whole, so nodes need not have this module
            script = marshal.loads(code)  # noqa: S302  # the caller's own, as is all that follows
            module = sys.modules["__main__"] = sys.modules["__mp_main__"] = types.ModuleType("__mp_main__")
            sys.argv[:], vars(module)["__file__"] = argv, script.co_filename
            # A worker's own resource tracker would unlink, at the worker's end, the shared memory that the script still uses.
            vars(shared_memory)["resource_tracker"] = types.SimpleNamespace(register=lambda *_: None, unregister=lambda *_: None)
            # With these two, multiprocessing itself explains that a script lacks `if __name__ == "__main__"`.
            multiprocessing.set_start_method("spawn", force=True)
            vars(multiprocessing.current_process())["_inheriting"] = True
            exec(script, vars(module))  # noqa: S102
            del vars(multiprocessing.current_process())["_inheriting"]
            multiprocessing.set_start_method(None, force=True)
            sent, function, args = pickle.loads(state)  # noqa: S301
            vars(module).update(sent)
            if function is not None:
                function(*args)

        return start
