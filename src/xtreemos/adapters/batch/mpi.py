"""Recognizes MPI programs for `srun`, which has no PMI server. It runs inside jobs.

Without such a server, Open MPI aborts and blames its own build, and MPICH silently runs each task as rank 0.
"""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from typing import Final

HEAD_BYTES: Final = 8 << 20
"""The names of an executable's dynamic symbols are near its beginning."""
_INIT: Final = re.compile(rb"\0(?:MPI_Init(?:_thread)?|mpi_init(?:_thread)?(?:_f08)?_)\0")
_IMPORT: Final = re.compile(rb"^(?:from mpi4py import MPI|import mpi4py\.MPI)\b", re.MULTILINE)


def is_mpi_program(argv: Sequence[str], *, cwd: str, path: str) -> bool:
    """Tell whether a command initializes MPI. That a program links to an MPI library is not enough: serial ones do so for HDF5."""
    name = os.path.basename(argv[0])
    if name.startswith("python"):
        first = next((word for word in argv[1:] if not word.startswith("-")), "")
        return first.startswith("mpi4py") or bool(_IMPORT.search(_head(os.path.join(cwd, first)) or os.fsencode(first)))
    files = (os.path.join(cwd, folder, argv[0]) for folder in ([""] if "/" in argv[0] else path.split(":")))
    head = _head(next((file for file in files if os.access(file, os.X_OK)), ""))
    if head.startswith(b"\x7fELF"):
        return name.endswith("_mpi") or bool(b"\0libmpi" in head and _INIT.search(head))  # gmx_mpi initializes MPI in a library
    return b"python" in head.partition(b"\n")[0] and bool(_IMPORT.search(head))


def _head(file: str) -> bytes:
    if not (os.path.isfile(file) and os.access(file, os.R_OK)):
        return b""
    with open(file, "rb") as stream:
        return stream.read(HEAD_BYTES)
