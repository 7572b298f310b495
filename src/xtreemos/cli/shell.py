"""`xos shell`: become a shell whose programs run in the grid; on a node first the grid's user."""

from __future__ import annotations

import os
import pwd
import shlex
import signal
import sys
from typing import Annotated, NoReturn

import typer

from xtreemos.cli import agent_commands, context
from xtreemos.errors import NotFound
from xtreemos.foundation.ownaccount import is_grid_account
from xtreemos.foundation.paths import has_node
from xtreemos.foundation.tools import need_node, xos_path


def shell(
    words: Annotated[list[str] | None, typer.Argument(metavar="[SHELL] [ARGUMENTS]", help="A shell other than yours, and arguments for it, such as -c COMMAND.")] = None,
    here: Annotated[bool, typer.Option("--here", help="Keep this account, also on a node.")] = False,
) -> None:
    """Open the grid shell: type a program's name, and it runs on a remote node if it is worth the overhead. On a node you become the grid's user, in your home."""

    def work() -> None:
        from xtreemos.vo.grid import load_grid, own_node

        need_node("the grid shell")
        agent_commands.ensure_agent(["xos"])
        grid = context.grid_dir()
        if here or is_grid_account() or not (has_node(grid) and own_node(load_grid(grid), grid)):
            _become_shell(words or [])
        account = context.run(context.agent_call("sit"))["account"]
        command = shlex.join(["exec", xos_path() or "xos", "shell", "--", *(words or [])])
        os.execvp("su", ["su", "--session-command", command, "-", account])  # noqa: S606  # no shell wanted: `su` starts one

    context.guarded(work)


def _become_shell(words: list[str]) -> NoReturn:
    printable = {name: value for name, value in os.environ.items() if (name + value).isprintable()}
    opened = context.run(context.agent_call("shell", {"env": printable}))
    for note in opened["notes"]:
        print(f"xos: {note}", file=sys.stderr, flush=True)
    folder = opened["folder"]
    if not words or words[0].startswith("-"):
        words = [_own_shell(), *words]
    path = [place for place in os.environ.get("PATH", os.defpath).split(":") if place != f"{folder}/bin"]
    preload = ":".join(filter(None, (f"{folder}/catch.so", os.environ.get("LD_PRELOAD"))))
    env = {**os.environ, "XOS_SHELL": folder, "PATH": ":".join([*path, f"{folder}/bin"]), "LD_PRELOAD": preload}
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them
        signal.signal(number, signal.SIG_DFL)
    try:
        os.execvpe(words[0], words, env)  # noqa: S606  # it is the shell
    except OSError as error:
        raise NotFound(f"{words[0]} cannot be started: {error.strerror}", "write: xos shell bash") from error


def _own_shell() -> str:
    """Return the user's shell. That of a grid user's account is only the door to one."""
    named = os.environ.get("SHELL", "")
    return "bash" if not named or (is_grid_account() and named == pwd.getpwuid(os.getuid()).pw_shell) else named
