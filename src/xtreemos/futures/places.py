"""How a worker is started on a node: the words of `xos run`, what it is sent first, and where it searches for modules."""

from __future__ import annotations

import importlib.util
import json
import marshal
import os
import pickle
import subprocess
import sys
import sysconfig
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from xtreemos.aem.scheduling.model import Request, Resources
from xtreemos.foundation import plantable
from xtreemos.foundation.paths import GRID_FILES, is_personal_session
from xtreemos.foundation.tools import xos_path
from xtreemos.futures import worker
from xtreemos.futures.errors import CannotSend, NoWorker
from xtreemos.names import DEPTH_MAX

_BOOT = (
    "{name!r};import os,sys;h=sys.implementation.cache_tag\n"
    "h=={tag!r} or sys.exit('Python there is '+h+', the calling program runs on {tag}')\n"
    "f=os.fdopen(os.dup(0),'rb');import marshal;n={{'__name__':'xos-worker'}};exec(marshal.loads(f.read({size})),n);n['main'](f)"
)
"""Compiled code and pickles are understood by the same minor version only."""


@dataclass(frozen=True, slots=True)
class Terms:
    """What all workers of one executor have in common."""

    command: tuple[str, ...]
    """`xos`, with options for all its commands."""
    options: tuple[str, ...]
    where: str
    python: str
    folder: str
    code: bytes
    setup: bytes

    def run_words(self, node: str) -> list[str]:
        """Return the command that runs a worker on a node."""
        name = f"worker of {os.path.basename(sys.argv[0]) or 'python'}"  # for who reads `xos ps`
        boot = _BOOT.format(name=name, tag=sys.implementation.cache_tag, size=len(self.code))
        return [*self.command, "run", "--node", node, *self.options, "--", self.python, "-c", boot]

    def nodes_words(self) -> list[str]:
        """Return the command that lists the nodes on which there may be workers."""
        return [*self.command, "nodes", "--json", *(["--where", self.where] if self.where else [])]


def terms(
    where: str | None,
    vo: str | None,
    options: tuple[str, ...] = (),
    python: str | None = None,
    initializer: Callable[..., object] | None = None,
    initargs: tuple[Any, ...] = (),
    *,
    image: str | None = None,
) -> Terms:
    """Find out how to start workers from this process.

    Raises:
        NoWorker: there is no `xos` here. CannotSend: the initializer cannot be pickled.
    """
    is_foreign = image not in (None, "", "node", "mine")
    is_mine = image == "mine" and all(_is_captured_or_shared(Path(prefix)) for prefix in (sys.prefix, sys.base_prefix))
    python = python or (sys.executable if is_mine else "python3" if is_foreign else _python(vo))
    options += (f"--image={image}",) if image else ()
    needs = ["images"] if is_foreign or image == "mine" else ["runtimes==python3"] if python == "python3" else []
    conditions = [*needs, *([f"arch=={os.uname().machine}"] if image == "mine" else []), *([f"({where})"] if where else [])]
    command = (_command(), *(["--vo", vo] if vo else []))
    return Terms(command, options, " and ".join(conditions), python, working_folder(), _code(worker.__name__), _setup(initializer, initargs))


def worker_request(cpus: float | None, memory_bytes: int | None, gpus: int = 0) -> Request:
    """Return the scheduler's request for one worker.

    A job does not know its depth, so its workers count on all that drivers lend. The node has the last word.
    """
    return Request(Resources(cpus or 0, memory_bytes or 0, 1, gpus), depth=DEPTH_MAX if "XOS_JOB" in os.environ else 0)


def cores(where: str | None, vo: str | None) -> int:
    """Ask how many cores the matching nodes have, all together.

    Raises:
        NoWorker: nobody could be asked.
    """
    asked = subprocess.run(terms(where, vo).nodes_words(), stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    if asked.returncode:
        raise NoWorker(asked.stderr.strip().removeprefix("xos: "))
    return int(sum(row["cpus"] for row in json.loads(asked.stdout) if not row.get("excluded") and row.get("personal_grid") != "core"))


def _setup(initializer: Callable[..., object] | None, initargs: tuple[Any, ...]) -> bytes:
    try:
        begin = worker.dump((initializer, initargs)) if initializer else None
    except Exception as error:
        raise CannotSend(f"the initializer or its arguments cannot be sent: {error}") from error
    modules = {name: (name == "cloudpickle", _code(name)) for name in ("cloudpickle", "cloudpickle.cloudpickle")}
    setup = {"modules": modules, "paths": _paths(), "plantable": _code(plantable.__name__), "initializer": begin}
    return pickle.dumps(setup, worker.PROTOCOL)


def _code(name: str) -> bytes:
    """Return a module's compiled code, which a worker loads twenty times as fast as its text."""
    spec = importlib.util.find_spec(name)
    code = getattr(spec and spec.loader, "get_code", lambda _: None)(name)
    if code is None:
        raise NoWorker(f"this Python has no {name}", "install it: python -m pip install cloudpickle")
    return marshal.dumps(code)


def _command() -> str:
    found = xos_path()
    if found is None:
        raise NoWorker("there is no command xos here", "put it on your PATH")
    return found


def _python(vo: str | None) -> str:
    """Tell which Python workers run on.

    A home is the same on every node, and so is a Python that was installed there. Any other is the node's own; the packages of a venv in the home
    are found all the same, see `_paths`. Only a personal grid counts on the package's Python, because its machine may have no other.
    """
    base = Path(sys.base_prefix)
    is_everywhere = base.is_relative_to(Path.home()) or (base.is_relative_to("/opt/xtreemos") and is_personal_session(vo))
    return sys.executable if is_everywhere else "python3"


def _is_captured_or_shared(path: Path) -> bool:
    return any(path.is_relative_to(same) for same in ("/usr", Path.home(), GRID_FILES))


def working_folder() -> str:
    """Tell where workers start: in the working folder if nodes have it, too."""
    here = Path.cwd()
    return str(here if any(here.is_relative_to(same) for same in (Path.home(), GRID_FILES)) else Path.home())


def _paths() -> list[str | None]:
    """Return where this process searches for modules, None in place of the standard library."""
    library = sysconfig.get_path("stdlib")
    own = [(path.startswith(library) and "-packages" not in path) or path.endswith(".zip") for path in sys.path]
    first = own.index(True) if True in own else len(own)
    others = [os.path.abspath(path) for path, is_own in zip(sys.path, own, strict=True) if not is_own]
    return [*others[:first], None, *others[first:]]
