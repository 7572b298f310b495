"""A real fabric with the account of a VO's topics, and doors to it, for tests without a whole grid."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

from kits.nats import NatsGrid
from xtreemos import topics
from xtreemos.fabric import jwt, subjects
from xtreemos.fabric.link import Credentials
from xtreemos.fabric.nkeys import KeyKind, KeyPair
from xtreemos.foundation.tools import modules
from xtreemos.groups import bus
from xtreemos.infra.filter_launcher import FilterLauncher
from xtreemos.infra.kept.service import KeptService
from xtreemos.infra.log.service import LogService
from xtreemos.infra.proxy_launcher import ProxyLauncher
from xtreemos.vo.model import TopicLinks
from xtreemos.vo.pki.topic_permissions import OF_SIEVES, permissions, restrictions
from xtreemos.vo.records import topic_links

NO_LINKS = TopicLinks()
WAIT_S = 60.0


def free(_word):
    return True


class TopicsGrid(NatsGrid):
    """`account` keeps the VO's; `topics` is the topics' own."""

    def __init__(self, folder: Path, **how) -> None:
        super().__init__(folder, **how)
        self.topics = KeyPair.generate(KeyKind.ACCOUNT)
        self.void = 0

    async def publish_topics(self, void_at: int = 0, account: KeyPair | None = None, links: TopicLinks = NO_LINKS) -> None:
        """Bring the account (or another VO's) to the servers; tokens up to `void_at` are void."""
        now = int(time.time())
        token = jwt.mint_account(
            self.operator,
            account=(account or self.topics).public,
            name=f"topics-{time.monotonic_ns()}",  # the server ignores an identical token, so a result would depend on the second
            now=now,
            limits=topic_links.LIMITS,
            revocations={"*": void_at} if void_at else None,
            exports=topic_links.exports(links),
            imports=topic_links.imports(links, self.account.public)[len(subjects.LOG_EXPORTS) if account else 0 :],  # another VO has no logs here
            mappings=topic_links.MAPPINGS,
        )
        await (await self.system_account()).push_account(token, copies=len(self.servers))
        self.void = void_at

    def shown(self, user: str = "alice", *, named=(), publish=free, listen=free, account: KeyPair | None = None, rights=None, is_open=free) -> Credentials:
        """What a member shows to the servers."""
        key, now = KeyPair.generate(KeyKind.USER), max(int(time.time()), self.void + 1)
        rights = rights or permissions(named, publish, listen)
        signer, tags = account or self.topics, restrictions(named, is_open)
        token = jwt.mint_user(
            signer, account=signer.public, user=key.public, name=user, now=now, expires_at=now + 3600, tags=tags, permissions=rights
        )
        return Credentials(token, key)

    @contextlib.asynccontextmanager
    async def door(self, path: Path, vouch=None, *, server: int | None = None):
        """A door at `path`, by default for everybody."""

        async def anybody(_uid, _refused):
            return "alice", self.shown()

        fabric = await self.connect("service", f"keeper-{path.stem}", server=server)
        keeper = ProxyLauncher(path, fabric, self.tls.ca.read_text(), vouch or anybody, vo=self.vo, mode=0o600)
        task = asyncio.create_task(keeper.run())
        try:
            while not path.exists():
                await asyncio.sleep(0.001)
            yield keeper
        finally:
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task


class Book:
    """Durable subscriptions, as the CDA has them."""

    def __init__(self, grid: TopicsGrid) -> None:
        self._grid, self._lock = grid, asyncio.Lock()
        self._held: dict[str, str] = {}

    async def read(self):
        return self._held

    async def change(self, decide):
        async with self._lock:
            if (new := decide(self._held)) != self._held:
                await self._grid.publish_topics(links=TopicLinks(durable=new))
                self._held = new
        return new


@contextlib.asynccontextmanager
async def groups(grid: TopicsGrid, folder: Path, vouch=None, *, are_cores_upgraded=True):
    """What groups need: their service on each server, and a door that processes with `env_of(folder)` find, and this one."""
    path = folder / "topics.sock"
    fabrics, book = [await grid.connect("service", f"core{at}", server=at) for at in range(len(grid.servers))], Book(grid)
    sieves = FilterLauncher(folder / "sieves.sock")
    how = {"are_cores_upgraded": lambda: are_cores_upgraded}
    services = [LogService(one, grid.topics.public, KeptService(one, book, are_cores_upgraded=how["are_cores_upgraded"]).questions | sieves.questions, **how) for one in fabrics]

    async def for_sieves(_uid, _refused):
        return "sieve", grid.shown("sieve", rights=OF_SIEVES)

    tasks = [asyncio.create_task(one.run()) for one in services]
    topics.use_door(str(path))
    try:
        async with grid.door(path, vouch), grid.door(folder / "sieves.sock", for_sieves):
            yield
    finally:
        bus.close_all(PermissionError("the door was closed for good"))  # ends copies, too, which would go on trying
        topics._publisher._forget()  # its server is gone
        topics.use_door("")
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


def env_of(folder: Path) -> dict[str, str]:
    """The environment of a process that uses the door of `groups`."""
    return {**os.environ, "XOS_AGENT_DIR": str(folder), "PYTHONPATH": str(modules()), "PYTHONUNBUFFERED": "1"}


async def program(path: Path):
    """Connect as a program does that speaks the protocol by itself."""
    return await asyncio.open_unix_connection(os.fspath(path))


def on_groups(servers=1, vouch=None, timeout_s=100, **how):
    """Run `scene(grid, folder)` with groups served."""

    def decorate(scene):
        @functools.wraps(scene)
        def test(tmp_path):
            async def run():
                async with asyncio.timeout(timeout_s), TopicsGrid(tmp_path / "grid", servers=servers) as grid:
                    await grid.publish_topics()
                    async with groups(grid, tmp_path, functools.partial(vouch, grid) if vouch else None, **how):
                        await scene(grid, tmp_path)

            asyncio.run(run())

        del test.__wrapped__  # pytest would look for fixtures named like the scene's arguments
        return test

    return decorate


class Programs:
    """Processes in a folder, ended with it."""

    def __init__(self, folder):
        self._folder = folder
        self._running = []

    def start(self, *words):
        one = subprocess.Popen([sys.executable, *words], cwd=self._folder, env=env_of(self._folder), stdout=-1, text=True, start_new_session=True)
        self._running.append(one)
        return one

    async def out(self, *words):
        one = self.start(*words)
        text = (await asyncio.to_thread(one.communicate, timeout=WAIT_S))[0]
        assert one.returncode == 0
        return text

    def __enter__(self):
        return self

    def __exit__(self, *_error):
        for one in self._running:
            with one:
                if one.returncode is None:
                    with contextlib.suppress(ProcessLookupError):
                        os.killpg(one.pid, signal.SIGKILL)  # each has a session, and so a group, of its own
