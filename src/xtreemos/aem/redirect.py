"""`xos sub -o FILE`: the wrapper that sends a job's output to a file. Pure.

As in a batch job, a shell opens the file inside the sandbox and then becomes the program. The file is thus written with the job's own
rights while the job runs, on nodes of every release. In an image without a shell, the node has init do the same (`legacy.without_shell`).
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence
from typing import Final

from xtreemos.errors import UsageError

PLACEHOLDERS: Final = {"%j": '"$XOS_JOB"', "%A": '"${XOS_JOB%???}"', "%a": '"${XOS_INDEX:-0}"', "%N": '"$XOS_NODE"', "%%": "%"}
NOTE: Final = "xos: the output is in "
_PIECE: Final = re.compile(r"%.?|[^%]+", re.DOTALL)
_SHELL: Final = ("bash", "-p", "-c")
"""Unlike dash, bash passes exported functions on. With -p it runs neither them nor BASH_ENV."""
_DRIVER: Final = ": driver; "
_IMAGE_SHELL: Final = ("sh", "-c")
OF_DRIVER: Final = " ".join((*_SHELL, _DRIVER))
"""How the command line of a parallel job's driver begins if it is wrapped. Nodes list only the beginning."""
OF_DRIVER_IN_IMAGE: Final = " ".join((*_IMAGE_SHELL, _DRIVER))


def check(pattern: str, *, is_array: bool) -> str:
    """Return a file name unchanged. Raises UsageError if it has an unknown placeholder, or if all tasks would overwrite one file."""
    pieces = _PIECE.findall(pattern)
    if not pattern or pattern.endswith("/"):
        raise UsageError("-o needs the name of a file", "write for example -o logs/%j.out")
    if unknown := [piece for piece in pieces if piece.startswith("%") and piece not in PLACEHOLDERS]:
        raise UsageError(f"-o: {unknown[0]!r} is no placeholder", f"there are {', '.join(PLACEHOLDERS)}")
    if is_array and pattern != "/dev/null" and not {"%a", "%j"} & set(pieces):
        raise UsageError("-o: all tasks would overwrite the same file", "put %a, the task's index, into its name")
    return pattern


def word_of(pattern: str) -> str:
    """Return a file name as a word of the job's shell."""
    return "".join(PLACEHOLDERS.get(piece) or shlex.quote(piece) for piece in _PIECE.findall(pattern))


def wrapped(argv: Sequence[str], pattern: str, *, append: bool, is_driver: bool = False, in_image: bool = False) -> list[str]:
    """Return the command line that runs `argv` with both outputs in the file `pattern`, whose folder it makes if necessary.

    It uses bash, which passes exported functions on; `in_image` it uses sh, since many images have no bash.
    """
    word = word_of(pattern)
    script = _DRIVER * is_driver + (
        f'_f={word}; case $_f in /*) ;; *) _f=$PWD/$_f;; esac; [ -d "${{_f%/*}}/" ] || command -p mkdir -p "${{_f%/*}}" || exit; '
        f'exec {">>" if append else ">"}"$_f" || exit; echo "{NOTE}$_f" >&2; exec {"" if in_image else "-- "}"$@" 2>&1'
    )
    return [*(_IMAGE_SHELL if in_image else _SHELL), script, "xos", *argv]
