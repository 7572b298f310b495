"""`xos login`, `logout`: single sign-on. The agent that holds the keys is started here and stays."""

from __future__ import annotations

import os
import sys
from typing import Annotated, Any

import typer

from xtreemos.aem.agent.login.default import default_vo, logged_in
from xtreemos.cli.common import context
from xtreemos.cli.vo.end_dates import remind
from xtreemos.cli.vo.login import first_factor, with_code
from xtreemos.errors import NotLoggedIn, RemoteError, Unreachable, UsageError, XosError
from xtreemos.foundation.clocks import moment
from xtreemos.foundation.identity.own_account import own_vo
from xtreemos.foundation.paths import agent_dir
from xtreemos.foundation.tools import xos_path
from xtreemos.names import split_user_at_vo

SHELL_SETTING = "XOS_LOGIN_SHELL"


def is_at_terminal() -> bool:
    """Tell whether a person can answer: all three streams are terminals, and this process is in the foreground."""
    try:
        return all(map(os.isatty, (0, 1, 2))) and os.tcgetpgrp(0) == os.getpgrp()
    except OSError:  # the terminal is not this session's
        return False


def _opens_shell(option: bool | None, *, password_stdin: bool) -> bool:
    """The setting never nests shells and never catches a script. Raises UsageError if the option cannot be followed."""
    if option is None:
        is_inside = any(map(os.environ.get, ("XOS_SHELL", "XOS_JOB")))
        return os.environ.get(SHELL_SETTING, "") not in ("", "0") and not (is_inside or password_stdin) and is_at_terminal()
    if option and not is_at_terminal():
        raise UsageError("--shell needs a terminal", "in a script, log in and then use: xos shell -c COMMAND")
    return option


def login(
    who: Annotated[
        str,
        typer.Argument(
            metavar="USER@VO", help="Such as alice@demo; on a new machine USER@LINK, see `xos vo link`. The VO's name or link alone logs in with your institute's account."
        ),
    ],
    password_stdin: Annotated[
        bool, typer.Option("--password-stdin", help="Read the password or a robot's token from standard input, for scripts.")
    ] = False,
    provider: Annotated[str, typer.Option(metavar="NAME", help="The identity provider, if the VO has several.")] = "",
    browser: Annotated[bool, typer.Option("--browser", help="Open this machine's browser instead of showing a code.")] = False,
    home: Annotated[str, typer.Option("--from", metavar="VO", help="Log in by your session in this other VO.")] = "",
    link: Annotated[bool, typer.Option("--link", help="Replace your password by your institute's account, or by your membership in the --from VO.")] = False,
    shell: Annotated[
        bool | None,
        typer.Option("--shell/--no-shell", help=f"Open the grid shell afterwards. On a terminal, {SHELL_SETTING}=1 makes that the default.", show_default=False),
    ] = None,
) -> None:
    """Log in to a VO, once: from then on programs run in it without asking again. Logging in again prolongs the session."""

    def work() -> None:
        from xtreemos.aem.agent.login import launcher
        from xtreemos.cli import login_provider
        from xtreemos.vo.errors import FactorNeeded
        from xtreemos.vo.records.grid_file import load_grid

        opens_shell = _opens_shell(shell, password_stdin=password_stdin)
        if who.rpartition("@")[2] == own_vo():  # calls in that VO's home may be waiting for this login's ticket
            context.ignore_home()
        if home and (provider or browser):
            raise UsageError("--from does not go with --provider or --browser", "choose one way of logging in")
        if "@" in who or link or password_stdin:
            user, vo = split_user_at_vo(login_provider.without_link(who))
            if (provider or browser or home) and not link:
                raise UsageError("--provider, --browser and --from go with no user name", f"type: xos login {vo} ...")
        else:
            user, vo = "", login_provider.known_vo(who)
        grid = load_grid(context.grid_dir())
        entry = grid.entry(vo)

        def attempt(secret: str) -> dict[str, Any]:
            name = user
            if home:
                name, secret = login_provider.get_ticket_from(entry, grid.entry(home), user=user, password=secret)
            elif link or not user:
                name, secret = login_provider.get_ticket(entry, provider, browser=browser, user=user, password=secret)
            return {**launcher.login(context.grid_dir(), vo, name, secret), "user": name}

        password = context.read_password(password_stdin, f"Password of {user}@{vo}") if user else ""
        try:
            answer = with_code(attempt, password, stdin=password_stdin)
        except RemoteError as error:
            if error.code != FactorNeeded.code or vo in logged_in(agent_dir()):  # `xos vo totp` keeps the present session
                raise
            answer = attempt(first_factor(entry, user, password, stdin=password_stdin))
        report_login(answer["user"], vo, answer)
        remind(vo)
        if opens_shell:
            sys.stdout.flush()
            os.execvp(xos_path() or "xos", ["xos", "shell"])  # noqa: S606  # our own command

    context.guarded(work)


def report_login(user: str, vo: str, answer: dict[str, Any]) -> None:
    """Print the agent's answer to a login."""
    still = "still " if answer.get("prolonged") else ""
    print(f"{still}logged in as {user}@{vo}; the session renews itself until {moment(answer['ends_at'])}")
    if others := answer.get("others"):
        print(f"commands go to VO {vo} from now on; to {others[0]} with --vo {others[0]}, or for good: xos vo default {others[0]}")
    if problem := answer.get("home_problem"):
        print(f"xos: your home is not mounted on this machine: {problem}", file=sys.stderr)


def logout(vo: Annotated[str | None, typer.Option(help="The VO, if you are logged in to several.")] = None) -> None:
    """End the session on all machines. Foreground jobs get SIGHUP; detached jobs continue, unlike after `xos vo revoke`."""
    from xtreemos.cli.fs import remote

    try:
        remote.umount_all(vo or context.vo_option() or default_vo(agent_dir()))
        answer = context.run(_logout(vo))
    except XosError as error:
        context.fail(error)
    print(answer)


async def _logout(vo: str | None) -> str:
    try:
        found = await context.agent_call("logout", vo=vo)
    except (RemoteError, NotLoggedIn):
        raise
    except Unreachable as error:
        raise Unreachable("the agent ended before it answered", "see `xos whoami`") from error
    told = "" if found["revoked"] else "; the VO could not be told, the credentials expire by themselves"
    if told and found.get("sid"):
        told += f"; nodes may keep its programs and your files for a day; to end that and its detached jobs, log in and type: xos vo revoke {found['sid']}"
    left = default_vo(agent_dir())
    return f"logged out of VO {found['vo']}{told}" + (f"; commands go to VO {left}" if left else "")
