"""The paths of jobs' control groups. This is the only module that builds or parses one.

    /xtreemos-TAG/vo=VO/user=USER/JOB     nested: the kernel shares the processors among VOs, then users, then jobs
    /xtreemos-TAG/JOB                     flat: while processes of an earlier release run on the node, which know only this layout

TAG is the node's name. JOB is the name of a container: `JOB.ATTEMPT`, or that of a spare sandbox. No job's name and none of the
kernel's files contains `=`, so a VO or user cannot be taken for either.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

ACCOUNTS_GLOB: Final = "vo=*/user=*"
"""Matches the groups of all users, below the group of a node."""

CARRIERS: Final = "for=carriers"
"""In place of JOB: the native carriers of a user's parts. It is no job's group, so it is never frozen or checkpointed."""

_NAME: Final = r"[a-z0-9_][a-z0-9._-]*"
_PATH: Final = re.compile(rf"/xtreemos-([^/\n]+)(?:/vo=({_NAME})/user=({_NAME}))?/({_NAME})")


class Account(NamedTuple):
    """The member for whom a job runs."""

    vo: str
    user: str


class JobPath(NamedTuple):
    """The parts of the path of a job's group. `account` is None in the flat layout."""

    tag: str
    job: str
    account: Account | None


def node_path(tag: str) -> str:
    """Return the path of the group that contains all jobs of a node."""
    return f"/xtreemos-{tag}"


def vo_of_group(name: str) -> str | None:
    """Return the VO for which a group directly below that of the node has this name, or None."""
    return name.removeprefix("vo=") if name.startswith("vo=") else None


def account_path(tag: str, account: Account) -> str:
    """Return the path of the group that contains all jobs of a user."""
    return f"{node_path(tag)}/vo={account.vo}/user={account.user}"


def console_group(account: Account) -> str:
    """Return the name, in place of JOB, of the group of a user's console workers. Like a job's, it is unique on the node."""
    return f"for=console-{account.user}.{account.vo}"


def cgroup_path(tag: str, job: str, account: Account | None = None) -> str:
    """Return the path of a job's group, as OCI's `cgroupsPath` and below every hierarchy."""
    return f"{account_path(tag, account) if account else node_path(tag)}/{job}"


def parse_path(path: str) -> JobPath | None:
    """Return the parts of a path, or None if it is not that of a job's group.

    The whole path must match. A logged-in user may own a subtree elsewhere, and can give its groups any names.
    """
    found = _PATH.fullmatch(path)
    return JobPath(found[1], found[4], Account(found[2], found[3]) if found[2] else None) if found else None


def parse_account(path: str) -> Account | None:
    """Return the account of a user's group, or None if the path is not that of such a group."""
    found = parse_path(f"{path}/job")
    return found.account if found else None


def path_of_process(pid: int) -> JobPath | None:
    """Return the job's group that a process or thread is in, or None. Raises FileNotFoundError or ProcessLookupError if it has ended."""
    with open(f"/proc/{pid}/cgroup", "rb", buffering=0) as file:
        lines = file.read().decode(errors="replace").split("\n")  # the kernel allows no newline in a group's name
    return next((parse_path(line[3:]) for line in lines if line.startswith("0::")), None)
