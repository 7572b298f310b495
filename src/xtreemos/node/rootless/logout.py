"""Keeps an account's daemons alive where systemd would end them at logout.

With `KillUserProcesses`, logind ends a session with all its processes. A scope of the user's own systemd is outside every session,
but that systemd ends at the last logout unless the account *lingers*. Source: logind.conf(5), and the examples of systemd-run(1).
"""

from __future__ import annotations

import functools
import json
import os
import pwd
import re
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from xtreemos.node.supervisor import unit
from xtreemos.node.vo.joining import say

ANSWER_S: Final = 60.0
_LOGIND: Final = ("org.freedesktop.login1", "/org/freedesktop/login1", "org.freedesktop.login1.Manager")
_SCOPE: Final = (*unit.NEW_SCOPE, "--user", "--description=XtreemOS", "--property=TasksMax=infinity", "--")
_SCOPES: Final = (_SCOPE, tuple(word for word in _SCOPE if "OOMPolicy" not in word))  # older versions refuse it for a scope
_LINGERING: Final = Path("/var/lib/systemd/linger")


class Protection(NamedTuple):
    """`before` are the arguments to put before a daemon's command, and `notice` is a line for the user, or ""."""

    before: tuple[str, ...] = ()
    notice: str = ""


def account_name() -> str:
    """Return the name of the caller's account; its number if it has none, as in many containers."""
    try:
        return pwd.getpwuid(os.getuid()).pw_name
    except KeyError:
        return str(os.getuid())


def kills(account: str, is_on: bool, only: Sequence[str], excluded: Sequence[str]) -> bool:
    """Apply logind's `KillUserProcesses`, `KillOnlyUsers` and `KillExcludeUsers` to an account. Pure."""
    if account in (excluded or ["root"]):
        return False
    return account in only if only else is_on


def _output(*words: str) -> str | None:
    """Return a command's output; None if it is missing, fails or hangs."""
    try:
        return subprocess.run(words, input="", capture_output=True, text=True, timeout=ANSWER_S, check=True).stdout
    except (OSError, subprocess.SubprocessError):
        return None


def _ends_at_logout(account: str) -> bool:
    """A service, a cron job and a job of Slurm are in no login's scope, and stay where they are."""
    groups = Path("/proc/self/cgroup").read_text() if unit.is_booted() else ""
    if re.search(rf"/user@{os.getuid()}\.service/.*\.scope$", groups, re.MULTILINE):  # a desktop's terminal
        return True
    if not re.search(r"/session-\w+\.scope$", groups, re.MULTILINE):
        return False
    answer = _output("busctl", "--json=short", "get-property", *_LOGIND, "KillUserProcesses", "KillOnlyUsers", "KillExcludeUsers")
    return answer is None or kills(account, *(json.loads(line)["data"] for line in answer.splitlines()))


def protect() -> Protection:
    """Enable lingering if the caller's processes would end at logout, and return how to start those that must stay."""
    if not _ends_at_logout(account := account_name()):
        return Protection()
    danger = "this machine will end your node and its jobs at logout"
    scope = next((one for one in _SCOPES if _output(*one, "true") is not None), None)
    if scope is None:
        return Protection(
            (), f"{danger}, and `systemd-run --user --scope` fails; ask for KillExcludeUsers={account} in logind.conf"
        )
    if os.path.exists(_LINGERING / account):
        return Protection(scope)
    if _output("loginctl", "--no-ask-password", "enable-linger", account) is None:
        return Protection(scope, f"{danger}; ask its administrator for: loginctl enable-linger {account}")
    return Protection(scope, "enabled lingering, so that your jobs outlive your logout; to undo that: loginctl disable-linger")


@functools.cache
def outliving() -> tuple[str, ...]:
    """Return the arguments of `protect`. A command prints the notice once, however many daemons it starts."""
    before, notice = protect()
    if notice:
        say(notice)
    return before
