"""A VO that lasts as long as a `with` block, or the program around it."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os
import secrets
import subprocess
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from xtreemos.errors import NotFound, NotLoggedIn, Unreachable, XosError
from xtreemos.foundation import demands, portable
from xtreemos.foundation.paths import agent_dir
from xtreemos.foundation.tools import xos_path
from xtreemos.jobs.client import Jobs
from xtreemos.jobs.script import Wanted

CALL_S = 60.0


@dataclasses.dataclass(frozen=True, slots=True)
class TemporaryVo:
    """A temporary VO inside the VO `parent`. Its members run jobs in it with `--within NAME`; its volume is at `path`."""

    name: str
    full_name: str
    """The name with an id, which no later VO of the same name has. `--within` takes it, too."""
    parent: str
    members: tuple[str, ...]
    isolated: bool
    path: Path

    def submit(self, wanted: Wanted, *, warn: Callable[[str], None] | None = None) -> list[str]:
        """Submit a detached job in this VO, like `Jobs.submit`."""
        if not isinstance(wanted, Wanted):
            raise demands.BadArgument(f"submit takes a Wanted, not {wanted!r:.60}", 'write Wanted(["program", "argument"])')
        return Jobs(self.parent).submit(dataclasses.replace(wanted, within=self.full_name), warn=warn)

    def run(self, argv: Sequence[str], **options: Any) -> subprocess.CompletedProcess[Any]:
        """Run a program in this VO and wait for it. The options are those of `subprocess.run`."""
        if isinstance(argv, str | bytes):
            raise demands.BadArgument("argv is a list of words, not one string")
        command = [xos_path() or "xos", "--vo", self.parent, "run", "--within", self.full_name, "--", *argv]
        return subprocess.run(command, check=options.pop("check", False), **options)


@contextlib.contextmanager
def temporary_vo(
    members: Iterable[str] = (),
    *,
    on: str | None = None,
    isolated: bool = False,
    rules: str = "",
    name: str | None = None,
    vo: str | None = None,
) -> Iterator[TemporaryVo]:
    """Create a VO with a volume of its own. Its jobs end and its volume is removed when the block or this process ends.

    Args:
        members: members of the parent VO. You are always one.
        on: an expression that its nodes match.
        isolated: its jobs see only its volume, and have no network to the outside.
        rules: Cedar policies that its jobs must pass, in addition to the parent's.
        name: of the VO and its volume; by default a random one.
        vo: the parent, if you are logged in to several VOs.

    Raises:
        XosError: an argument is wrong, the parent's rules refuse, or you have too many.
    """
    if isinstance(members, str | bytes):
        raise demands.BadArgument("members is a list of names, not one string", f"write [{members!r:.40}]")
    name = f"tmp-{secrets.token_hex(4)}" if name is None else name
    params = {
        "name": name,
        "members": list(members),
        "where": demands.checked(on=on).on or "",
        "rules": rules,
        "isolated": isolated,
    }
    pid = os.getpid()
    pidfd = portable.pidfd_open(pid)
    try:
        made = _ask(vo, "temporary", params, (pidfd,))
    finally:
        os.close(pidfd)
    try:
        yield TemporaryVo(made["name"], made["full_name"], made["vo"], tuple(made["members"]), made["isolated"], Path(made["path"]))
    finally:
        if os.getpid() == pid:  # a forked child may leave the block, too
            _end(made["vo"], made["full_name"])


def _end(vo: str, full_name: str) -> None:
    try:
        _ask(vo, "temporary.end", {"name": full_name})
    except XosError as error:
        if error.code != NotFound.code:
            raise


def _ask(vo: str | None, method: str, params: dict[str, Any], fds: tuple[int, ...] = ()) -> Any:
    """Call the agent of the log-in, from a thread of its own: the caller's thread may run an event loop, as in a notebook."""
    from xtreemos.fabric import rpc

    async def call() -> Any:
        try:
            peer = await rpc.connect_unix(agent_dir() / (f"agent-{vo}.sock" if vo else "agent.sock"))
        except Unreachable as error:
            raise NotLoggedIn("you are not logged in here", "log in first: xos login USER@VO") from error
        try:
            return await peer.call(method, params, timeout_s=CALL_S, fds=fds)
        finally:
            peer.close()

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(asyncio.run, call()).result()
