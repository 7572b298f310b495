"""`sacctmgr` and `sshare`. Pure.

The grid has no accounts, so both list none, and workflow tools then accept any account. Only `sacctmgr show associations` has
rows: the caps that bind the caller.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from xtreemos.adapters.batch import tables
from xtreemos.adapters.batch.slurm_looking import IsMe, Listing
from xtreemos.adapters.batch.slurm_options import VERSION
from xtreemos.adapters.batch.words import PARTITION
from xtreemos.errors import UsageError
from xtreemos.jobs.model import Cap

NO_ACCOUNTS: Final = "the grid has no accounts, and accepts any --account; see `xos usage`, `xos vo budget` and `xos vo cap`"
_TITLES: Final = {title.lower(): title for title in ("Cluster", "Account", "User", "GrpJobs", "GrpTRES")}
_WIDTH_MIN: Final = 10


def sshare(words: Sequence[str]) -> Listing:
    """Return the empty listing. No option could change it."""
    return Listing([VERSION]) if {"-V", "--version"} & set(words) else Listing([], [NO_ACCOUNTS])


def sacctmgr(words: Sequence[str], own_caps: Callable[[], Sequence[Cap]], is_me: IsMe) -> Listing:
    """Answer `list` and `show`. In `own_caps`, `each` marks the caller's own. Raises UsageError for any other command."""
    command, *rest = [word for word in words if not word.startswith("-")] or ["list"]
    if not any(name.startswith(command.lower()) for name in ("list", "show")):
        raise UsageError(f"{command[:40]} is not possible", NO_ACCOUNTS)
    if not (rest and rest[0].lower().startswith("assoc") and (caps := own_caps())):
        return sshare(words)
    names, notes = list(_TITLES), []
    for word in rest[1:]:
        key, _, value = word.lower().partition("=")
        if key == "format":
            names = [one.partition("%")[0] for one in value.split(",")]
        elif key in ("user", "users"):
            if not any(map(is_me, word.partition("=")[2].split(","))):
                return Listing([], ["only the caps that bind you are listed; see `xos vo cap`"])
        elif key != "where":
            notes.append(f"ignored: {word[:40]} (all caps that bind you are listed)")
    if not {"grpjobs", "grptres"}.intersection(names):  # a script that looks for its accounts must find none
        return sshare(words)
    rows = [[cells.get(name, "") for name in names] for cells in map(_cells, caps)]
    return Listing(_lines([_TITLES.get(name, name) for name in names], rows, words), notes)


def _cells(cap: Cap) -> dict[str, str]:
    resources = {"cpu": cap.cores, "gres/gpu": cap.gpus}
    return {
        "cluster": PARTITION,
        "user" if cap.each else "account": cap.holder,
        "grpjobs": "" if cap.jobs is None else str(cap.jobs),
        "grptres": ",".join(f"{name}={count}" for name, count in resources.items() if count is not None),
    }


def _lines(titles: list[str], rows: list[list[str]], words: Sequence[str]) -> list[str]:
    """Lay out a table as the options -n, -p and -P among `words` say."""
    letters = "".join(word[1:] for word in words if word.startswith("-") and not word.startswith("--"))
    has_header = "n" not in letters and "--noheader" not in words
    is_terminated = "p" in letters or "--parsable" in words
    if is_terminated or "P" in letters or "--parsable2" in words:
        return ["|".join(row) + "|" * is_terminated for row in [titles] * has_header + rows]
    widths = [max(_WIDTH_MIN, *map(len, column)) for column in zip(titles, *rows, strict=True)]
    header = [titles, ["-" * width for width in widths]]
    return [tables.aligned(widths, row) for row in header * has_header + rows]
