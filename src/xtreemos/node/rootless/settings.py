"""The settings and places of a node without root."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable
from pathlib import Path
from typing import Final, Literal

import msgspec

from xtreemos.errors import UsageError
from xtreemos.foundation.paths import PERSONAL_VO, RPC_PORT, NodePaths
from xtreemos.node.slurm.model import Role

FOLDER_VARIABLE: Final = "XOS_NODE_DIR"
FOLDER_BYTES_MAX: Final = 50
"""The path of a socket has at most 107 bytes, and those of the node contain the name of its VO."""
PERSONAL_FOLDER_BYTES_MAX: Final = 107 - len(f"/run/app/{PERSONAL_VO}/events.sock")
"""The same for a node of a personal grid, whose longest socket is known."""


class Rootless(msgspec.Struct, frozen=True, kw_only=True):
    """The entry `rootless` of `node.json`."""

    sandbox: bool = True
    """Jobs get a sandbox if the machine allows one."""
    takes_limits: bool = False
    """It takes jobs with `--cpus` or `--memory`, which it books but cannot enforce."""
    ends_at: int = 0
    """When its certificate and its record in the VO end; 0: never."""
    attributes: dict[str, bool | int | float | str | list[str]] = {}
    """Further attributes, which also replace those that the node finds itself."""
    level: Literal["namespace", "plain"] = "plain"
    """The result of the trial at its last start."""
    slurm: Role | None = None
    """Its part in a Slurm cluster."""
    personal_grid: Literal["", "core", "first", "further"] = ""
    """Its part in a personal grid: the core node, the first node for jobs, or another one."""
    port: int = 0
    """The TLS port of such a core node on loopback. Its NATS server has the next one."""


def is_personal_grid(vo: str, endpoints: Iterable[str]) -> bool:
    """Tell a personal grid by its VO's name, and by a port that no other core node has. Pure."""
    return vo == PERSONAL_VO and not any(one.endswith(f":{RPC_PORT}") for one in endpoints)


def own_paths() -> NodePaths:
    """Return the paths of the calling user's node. A home is often shared by many machines, so it is not the default."""
    return NodePaths(Path(os.path.abspath(os.environ.get(FOLDER_VARIABLE) or f"/var/tmp/xtreemos-{os.getuid()}")))  # noqa: S108  # see `check_folder`


def has_own_node() -> bool:
    """Tell whether the calling user has joined this machine without root."""
    return os.geteuid() != 0 and os.path.exists(own_paths().private / "node.json")


def check_folder(folder: Path, variable: str = FOLDER_VARIABLE, bytes_max: int = FOLDER_BYTES_MAX) -> None:
    """Raise UsageError unless the folder's path is short, and the folder is absent or private to the caller."""
    other = f"name another folder on a local disk in {variable}"
    if len(os.fsencode(folder)) > bytes_max:
        raise UsageError(f"the node's folder {folder} has a path of more than {bytes_max} bytes", other)
    refusal = UsageError(f"{folder} is not a folder of yours with mode 700", other)
    try:
        found = folder.lstat()
    except (FileNotFoundError, NotADirectoryError):
        return
    except PermissionError as error:
        raise refusal from error
    if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.getuid() or found.st_mode & 0o077:
        raise refusal


def local_home() -> Path:
    """Return the home of jobs on a node without the grid's files."""
    return Path.home() / "xos-home"
