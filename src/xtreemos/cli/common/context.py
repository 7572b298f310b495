"""What every command shares: which grid, how an error is printed, how to reach this machine's xosd and the session's agent."""

from __future__ import annotations

import contextlib
import getpass
import os
import sys
import traceback
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

from xtreemos.errors import (
    EXIT_FAILURE,
    NotLoggedIn,
    PermissionRefused,
    RemoteError,
    TryLater,
    Unreachable,
    UsageError,
    XosError,
    error_report,
)
from xtreemos.foundation.paths import (
    DEFAULT_DIR,
    PERSONAL_JOB,
    NodePaths,
    agent_dir,
    find_grid_dir,
    is_personal_session,
    personal_dir,
)
from xtreemos.foundation.terminal_text import safe_text
from xtreemos.foundation.tools import need_node

if TYPE_CHECKING:
    from xtreemos.fabric.rpc import Peer
    from xtreemos.vo.records.grid_file import GridFile

ROOT_NEEDED = "this needs root on the machine"
_CAP_SYS_ADMIN = 21
_state: dict[str, str | None] = {"grid": None, "vo": None}


def choose(grid: str | None, vo: str | None) -> None:
    """Remember the options that stand before the subcommand."""
    _state["grid"] = grid
    _state["vo"] = vo
    if grid is not None:
        os.environ["XOS_GRID"] = grid


def ignore_home() -> None:
    """Use the machine's grid from now on, unless one is named, and do not look for a grid file in the home."""
    _state["grid"] = os.environ.get("XOS_GRID") or str(DEFAULT_DIR)


def grid_dir() -> Path:
    """The folder of the grid in use."""
    return find_grid_dir(_state["grid"])


def known_vos() -> GridFile:
    """Return the grid file in use. Unless a grid is named, the VO of the caller's personal grid is added. Raises NoGrid."""
    from msgspec.structs import replace

    from xtreemos.vo.records.grid_file import load_grid

    if os.environ.get("XOS_GRID") or not os.path.exists(personal_dir() / "grid.json"):
        return load_grid(grid_dir())
    own = load_grid(personal_dir())
    usual = load_grid(grid_dir()) if os.path.exists(grid_dir() / "grid.json") else own
    return replace(usual, vos=own.vos | usual.vos)


def node_paths() -> NodePaths:
    """Paths of this machine's node."""
    return NodePaths(grid_dir())


def vo_option() -> str | None:
    """The VO named before the subcommand."""
    return _state["vo"]


def _unless_rootless(hint: str) -> str:
    """Return a hint about the machine's node, or another one if the caller runs a node without root."""
    from xtreemos.node.rootless.settings import has_own_node

    if os.path.isdir(personal_dir()):
        hint += "; for your own grid, see `xos personal --help`"
    return "for your node without root, `xos up`, `down`, `status` and `leave` take --user" if has_own_node() else hint


def need_root() -> None:
    """Refuse politely without root, and on a client, where root would not help."""
    need_node()
    if os.geteuid() != 0:
        raise PermissionRefused(ROOT_NEEDED, _unless_rootless("run it with sudo"))


def has_sys_admin() -> bool:
    """Tell whether this process has CAP_SYS_ADMIN. Only for a machine that can run a node."""
    effective = Path("/proc/self/status").read_text().partition("CapEff:")[2].split()[0]
    return bool(int(effective, 16) >> _CAP_SYS_ADMIN & 1)


def need_privileges() -> None:
    """As `need_root`, before a full node starts. Root of a container lacks what its daemons need."""
    need_root()
    if not has_sys_admin():
        raise PermissionRefused(
            "a full node needs CAP_SYS_ADMIN, which root lacks here", "a personal grid does not: xos personal up"
        )


def refuse_in_personal_grid(what: str, vo: str | None) -> None:
    """Raise UsageError if commands for this VO go to the caller's personal grid, which lacks a feature."""
    if is_personal_session(vo or vo_option()):
        from xtreemos.aem.scheduling.rootless import lacking_error

        raise lacking_error(what)


def _for_a_job(error: XosError) -> XosError:
    """Name the console's page in place of `xos login`, if there is one for this command."""
    from xtreemos.aem.agent.commands import table

    words = sys.argv[1:]
    name = "".join(words[len(table.global_options(["xos", *words])) :][:1])
    if name not in table.IN_CONSOLE:
        return error
    return RemoteError(error.to_wire() | {"message": "a job has no log-in for this command", "hint": table.IN_CONSOLE[name]})


def fail(error: XosError) -> NoReturn:
    """Print an error as one line and leave with its code."""
    if os.environ.get("XOS_JOB") and not os.environ.get("XOS_AGENT_DIR") and "xos login" in error.line():
        error = _for_a_job(error)
    print(safe_text(error_report(error, os.environ)), file=sys.stderr)
    cause = error.__cause__
    if os.environ.get("XOS_DEBUG") and cause is not None:
        traceback.print_exception(cause)
    sys.exit(error.exit_code)


def run(work: Coroutine[Any, Any, Any]) -> Any:
    """Run a command's coroutine; errors become one line and an exit code."""
    import asyncio
    import logging

    logging.basicConfig(level=logging.CRITICAL)
    try:
        return asyncio.run(work)
    except XosError as error:
        fail(error)
    except KeyboardInterrupt:
        sys.exit(130)


async def admin_call(method: str, params: dict[str, Any] | None = None, timeout_s: float | None = 120.0) -> Any:
    """Call this machine's xosd, as root."""
    need_root()
    return await _xosd_call(node_paths().admin_socket, method, params, timeout_s)


async def node_status() -> dict[str, Any]:
    """Ask this machine's xosd how the node is; anybody may. Raises Unreachable if it is down."""
    status: dict[str, Any] = await _xosd_call(node_paths().guests_socket, "status", {"outdated": True}, 10.0)
    return status


async def _wait_for_xosd(socket: Path) -> Peer:
    """Connect to an xosd that is starting. Raises Unreachable if the node is down or cannot start."""
    import asyncio

    from xtreemos.cli.common.node_problems import full_disks, line  # only then: each command would start later
    from xtreemos.fabric import rpc
    from xtreemos.node.kept import refuse_newer
    from xtreemos.node.supervisor.startup import LOOK_S, Startup
    from xtreemos.node.supervisor.supervise import SELF, read_pids

    paths = node_paths()
    refuse_newer(paths)
    startup, full = Startup(paths, "xosd"), [line(row) for row in full_disks(paths)]
    while SELF in read_pids(str(paths.run)):
        with contextlib.suppress(Unreachable):
            return await rpc.connect_unix(socket)
        try:
            startup.check()
        except TryLater as error:
            raise Unreachable(f"the node on this machine cannot start: {full[0] if full else error.line()}", "") from error
        await asyncio.sleep(LOOK_S)
    raise Unreachable("; ".join(["no node is up on this machine", *full]), _unless_rootless("start it as root: xos up"))


async def _xosd_call(socket: Path, method: str, params: dict[str, Any] | None, timeout_s: float | None) -> Any:
    from xtreemos.fabric import rpc

    need_node()
    try:
        peer = await rpc.connect_unix(socket)
    except Unreachable:
        peer = await _wait_for_xosd(socket)
    try:
        return await peer.call(method, params, timeout_s=timeout_s)
    finally:
        peer.close()


def agent_socket(vo: str | None = None) -> Path:
    """Where the session's agent answers the command line."""
    vo = vo or vo_option()
    return agent_dir() / (f"agent-{vo}.sock" if vo else "agent.sock")


def login_command(vo: str = "VO") -> str:
    """Return what a caller without a session should type."""
    return f"xos login USER@{vo}" + (", or for your own grid: xos personal up" if os.path.isdir(personal_dir()) else "")


def not_logged_in() -> NotLoggedIn:
    """Return the error for a caller without a session."""
    if PERSONAL_JOB in os.environ:
        hint = "run this job on the first one with --node, and keep its session open with `xos personal up`"
        return NotLoggedIn("jobs of a personal grid have your session only on the grid's first machine", hint)
    return NotLoggedIn("you are not logged in here", f"log in first: {login_command()}")


async def connect_agent(socket: Path) -> Peer:
    """Connect to a session's agent; the caller closes the connection.

    Raises:
        Unreachable: nobody is logged in here. OtherGrid: its session is of another grid than the one that was named.
    """
    from xtreemos.fabric import rpc

    try:
        peer = await rpc.connect_unix(socket)
    except Unreachable as error:
        raise not_logged_in() from error
    if os.environ.get("XOS_GRID"):  # `choose` puts --grid there
        from xtreemos.vo.records.grid_file import check_same_grid

        try:
            mine = await peer.call("whoami", timeout_s=60.0)
            check_same_grid(mine["vo"], Path(mine["grid"]), grid_dir().absolute())
        except BaseException:
            peer.close()
            raise
    return peer


async def agent_call(method: str, params: dict[str, Any] | None = None, *, vo: str | None = None) -> Any:
    """Call the session's agent; raises as `connect_agent`, or what it answers."""
    peer = await connect_agent(agent_socket(vo))
    try:
        return await peer.call(method, params, timeout_s=60.0)
    finally:
        peer.close()


def read_password(stdin: bool, prompt: str, *, twice: bool = False) -> str:
    """Read a password from standard input (one line) or the terminal."""
    if stdin:
        line = sys.stdin.readline()
        if not line:
            raise UsageError("no password came on standard input")
        return line.rstrip("\n")
    if not sys.stdin.isatty():
        raise UsageError("a password is needed and there is no terminal", "give it with --password-stdin")
    password = getpass.getpass(f"{prompt}: ")
    if twice and getpass.getpass(f"{prompt} again: ") != password:
        raise UsageError("the two passwords differ")
    return password


def guarded(command: Callable[[], Any]) -> None:
    """Run a command's plain function; errors become one line and an exit code."""
    try:
        command()
    except XosError as error:
        fail(error)
    except BrokenPipeError:
        sys.exit(EXIT_FAILURE)
