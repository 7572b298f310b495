"""`sacctmgr` and `sshare`. The grid has no accounts, so both list nothing, and workflow tools then accept any account. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from xtreemos.adapters.batch.slurm_looking import Listing
from xtreemos.adapters.batch.slurm_options import VERSION
from xtreemos.errors import UsageError

NO_ACCOUNTS: Final = "the grid has no accounts, and accepts any --account; see `xos usage` and `xos vo budget`"


def sshare(words: Sequence[str]) -> Listing:
    """Return the empty listing. No option could change it."""
    return Listing([VERSION]) if {"-V", "--version"} & set(words) else Listing([], [NO_ACCOUNTS])


def sacctmgr(words: Sequence[str]) -> Listing:
    """Return the empty listing for `list` and `show`. Raises UsageError for any other command."""
    command = next((word.lower() for word in words if not word.startswith("-")), "list")
    if not any(name.startswith(command) for name in ("list", "show")):
        raise UsageError(f"{command[:40]} is not possible", NO_ACCOUNTS)
    return sshare(words)
