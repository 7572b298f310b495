"""Recognizes MPI programs for `srun`, which has no PMI server. It runs inside jobs.

Without such a server, Open MPI aborts and blames its own build, and MPICH silently runs each task as rank 0.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections.abc import Sequence
from typing import Final

HEAD_BYTES: Final = 8 << 20
"""The names of an executable's dynamic symbols are near its beginning."""
_INIT: Final = re.compile(rb"\0(?:MPI_Init(?:_thread)?|mpi_init(?:_thread)?(?:_f08)?_)\0")
_IMPORT: Final = re.compile(rb"^(?:from mpi4py import MPI|import mpi4py\.MPI)\b", re.MULTILINE)
_PREFIXES: Final = frozenset(
    {"env", "nice", "ionice", "chrt", "nohup", "numactl", "setsid", "stdbuf", "taskset", "time", "timeout"}
)


def without_prefixes(argv: Sequence[str], *, cwd: str, path: str) -> Sequence[str]:
    """Return the command that `env`, `nice` and the like start. It begins with their first argument that names an executable."""
    if os.path.basename(argv[0]) not in _PREFIXES:
        return argv
    others = (at for at, word in enumerate(argv) if os.path.basename(word) not in _PREFIXES and _executable(word, cwd, path))
    return argv[next(others, 0) :]


def has_mpi_library(program: str, *, cwd: str, path: str) -> bool:
    """Tell whether a program links to a library that can initialize MPI. Whether the program has it do so is unknown."""
    file, ldd = _executable(program, cwd, path), shutil.which("ldd", path=os.defpath)
    if not (file and ldd):
        return False
    listing = subprocess.run([ldd, file], stdin=subprocess.DEVNULL, capture_output=True, check=False).stdout
    libraries = re.findall(rb"^\t(?!libmpi|libopen-)(?:\S+ => )?(.+) \(0x", listing, re.MULTILINE) if b"libmpi" in listing else []
    return any(_INIT.search(_head(os.fsdecode(library))) for library in libraries)


def is_mpi_program(argv: Sequence[str], *, cwd: str, path: str) -> bool:
    """Tell whether a command initializes MPI. That a program links to an MPI library is not enough: serial ones do so for HDF5."""
    name = os.path.basename(argv[0])
    if name.startswith("python"):
        first = next((word for word in argv[1:] if not word.startswith("-")), "")
        return first.startswith("mpi4py") or bool(_IMPORT.search(_head(os.path.join(cwd, first)) or os.fsencode(first)))
    head = _head(_executable(argv[0], cwd, path))
    if head.startswith(b"\x7fELF"):
        return name.endswith("_mpi") or bool(b"\0libmpi" in head and _INIT.search(head))  # gmx_mpi initializes MPI in a library
    return b"python" in head.partition(b"\n")[0] and bool(_IMPORT.search(head))


def _executable(name: str, cwd: str, path: str) -> str:
    files = (os.path.join(cwd, folder, name) for folder in ([""] if "/" in name else path.split(":")))
    return next((file for file in files if os.path.isfile(file) and os.access(file, os.X_OK)), "")


def _head(file: str) -> bytes:
    if not (os.path.isfile(file) and os.access(file, os.R_OK)):
        return b""
    with open(file, "rb") as stream:
        return stream.read(HEAD_BYTES)
