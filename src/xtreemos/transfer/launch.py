"""Starts a far end as a job of `xos run`, from a command or from the agent.

The client sends the far end's source, so both sides are always of one version, and nodes of earlier releases can run it.
A node that would refuse such a job starts a `sealed` far end instead, if it has the same version.
"""

from __future__ import annotations

import asyncio
import base64
import functools
import io
import logging
import os
import sys
import zipfile
from collections.abc import Mapping, Sequence
from typing import Final

from xtreemos.errors import EXIT_PERMISSION, PermissionRefused
from xtreemos.foundation import tools
from xtreemos.foundation.paths import GRID_FILES, agent_dir
from xtreemos.names import ENV_FILE_WORK, FAIL_FAST
from xtreemos.transfer import sealed
from xtreemos.transfer.errors import FarEndLost
from xtreemos.transfer.farend import FarEnd, Say

log = logging.getLogger(__name__)

ARGV: Final = ("python3", "-Xxos-files", "-Xutf8", "-ISc", "import sys;exec(sys.stdin.buffer.readline())")
"""Python ignores the first option, which marks the job in listings."""
IDLE_S: Final = 300
LIMITS: Final = (
    (),
    ("--time", "1h"),
    ("--time", "1h", "--memory", "256M"),
    ("--time", "1h", "--memory", "256M", "--cpus", "0.5"),
    ("--time", "10m", "--memory", "256M", "--cpus", "0.5"),
    ("--time", "1m", "--memory", "128M", "--cpus", "0.25"),
)
"""Tried in turn while rules refuse the job. The first ones book nothing, so they fit on busy nodes and keep no job waiting."""
ALL_VOLUMES: Final = "*"
ONLY_TRUSTED: Final = (
    "with encrypted volumes, files are transferred only by this machine, core nodes and heads: "
    "name another node that you trust with --node, or with `xos vo standing-on node==NAME`"
)
"""The hint of the agent if none of these nodes takes the job."""
_ALWAYS: Final = tuple(
    f"xtreemos.{name}" for name in ("errors", "foundation.beneath", "transfer.errors", "transfer.wire", "transfer.serving")
)
_VARIABLES: Final = ("HOME", "TMPDIR", "PREFIX", "LD_LIBRARY_PATH")
"""The ghost needs these to find its agent. No other variable is passed on, so no secret reaches the job."""


def volumes_in(paths: Sequence[str] | None, vo: str | None) -> str:
    """Return the value of ENV_FILE_WORK for work at these paths of the nodes: the names of the VO's volumes, or ALL_VOLUMES."""
    top = f"{GRID_FILES}/{vo}/"
    names = {ALL_VOLUMES} if paths is None else set()
    for path in paths or ():
        if (inside := f"{path}/").startswith(top):
            names.add(inside.removeprefix(top).partition("/")[0].strip(".") or ALL_VOLUMES)
    return ",".join(sorted(names))


def command(
    argv: Sequence[str], *, vo: str | None, cwd: str = "home", options: Sequence[str] = (), paths: Sequence[str] | None = None
) -> list[str]:
    """Return the `xos run` of a program of the nodes. Start it with `environment()`.

    The program works in the home and at `paths`; None: anywhere. The agent keeps it off the nodes that must not get their keys.
    """
    native = tools.native("xos")
    xos = [str(native)] if native else [sys.executable, "-P", "-m", "xtreemos.cli"]
    options = [f"--env={ENV_FILE_WORK}={volumes_in(paths, vo)}", *options]
    return [*xos, "run", *(("--vo", vo) if vo else ()), "-T", "-x", "--cwd", cwd, "--image", "node", *options, "--", *argv]


def environment(*more: str) -> dict[str, str]:
    """Return the variables that `command` needs, and the named ones."""
    env = {name: os.environ[name] for name in (*_VARIABLES, *more) if name in os.environ}
    if grid := os.environ.get("XOS_GRID"):
        env["XOS_GRID"] = os.path.abspath(grid)
    return env | FAIL_FAST | {"XOS_AGENT_DIR": str(agent_dir().absolute()), "PYTHONPATH": str(tools.modules())}


@functools.cache
def program(modules: tuple[str, ...], idle_s: int = IDLE_S) -> bytes:
    """Return the line of Python that unpacks these modules and serves their operations."""
    packed = io.BytesIO()
    paths = {name.replace(".", "/") for name in (*_ALWAYS, *modules)}
    with zipfile.ZipFile(packed, "w", zipfile.ZIP_DEFLATED) as archive:
        for package in {path[:at] for path in paths for at, char in enumerate(path) if char == "/"}:
            archive.writestr(f"{package}/__init__.py", "")
        for path in paths:
            archive.writestr(f"{path}.py", sealed.source(path.replace("/", ".")))
    return (
        f"import base64,tempfile;z=tempfile.TemporaryFile();z.write(base64.b64decode({base64.b64encode(packed.getvalue())!r}));"
        "z.flush();sys.path.insert(0,'/dev/fd/%d'%z.fileno());"
        f"from xtreemos.transfer import serving;serving.main({list(modules)!r},{idle_s})\n"
    ).encode()


async def spawn(
    argv: Sequence[str], source: bytes, *, env: Mapping[str, str] | None = None, cwd: str = "/", say: Say = log.info
) -> FarEnd:
    """Run a command that ends with ARGV, and give it a `program`. Raises FarEndLost, PermissionRefused."""
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        *argv, env=env, cwd=cwd, stdin=pipe, stdout=pipe, stderr=pipe, limit=1 << 20, start_new_session=True
    )
    far = FarEnd(process, say, books_room="--memory" in argv)
    try:
        await far.greet(source)
    except BaseException as error:
        await far.close()
        if isinstance(error, FarEndLost):
            why, code = f"the job that copies files cannot start: {far.last_line}", process.returncode
            raise (PermissionRefused(why) if code == EXIT_PERMISSION else FarEndLost(why, start_code=code)) from error
        raise
    return far


async def start(
    modules: Sequence[str],
    *,
    vo: str | None = None,
    options: Sequence[str] = (),
    paths: Sequence[str] | None = None,
    idle_s: int = IDLE_S,
    say: Say = log.info,
) -> FarEnd:
    """Start a far end in the user's grid home. A time limit may end it at any moment: then start another one.

    Args:
        modules: the modules with its `OPERATIONS`, and all of ours that they import.
        vo: the session to use; None is the default one.
        options: further options of `xos run`, such as `--node`.
        paths: see `command`.
        idle_s: it ends after so long without traffic.
        say: receives the lines about waiting for a node.

    Raises:
        FarEndLost, PermissionRefused: no node takes the job.
    """
    announced = f"--env={sealed.VARIABLE}={sealed.announcement((*_ALWAYS, *modules), idle_s)}"
    for limits in LIMITS:
        argv = command(ARGV, vo=vo, options=[announced, *limits, *options], paths=paths)
        try:
            return await spawn(argv, program(tuple(modules), idle_s), env=environment(), say=say)
        except PermissionRefused:
            if limits is LIMITS[-1]:
                raise
    raise AssertionError("the last refusal is raised")
