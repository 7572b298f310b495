"""Our servers and mounts beside a client that was written from docs/protocols alone: see `kits.otherclient`. Where this breaks, the protocol has changed."""

from __future__ import annotations

import asyncio
import fcntl
import json
import os
import subprocess
import sys
import time

import pytest

from instruments.fsgrid import FsGrid
from kits.fsgrid import on_mounts
from kits.otherclient import Client
from xtreemos.xtreemfs.model import VolumePolicy

pytestmark = [*on_mounts(timeout_s=60), pytest.mark.integrity]

DATA = os.urandom(3_000_003)
APPEND = "fd = os.open(a[0], os.O_WRONLY | os.O_APPEND)\nfor i in range(60): os.write(fd, b'%s%05d\\n' % (a[1].encode(), i))"
LOCK = "f = open(a[0], 'r+b')\nfcntl.lockf(f, fcntl.LOCK_EX | int(a[1]), 10, 0)\nprint('locked', flush=True)\nsys.stdin.read()"


@pytest.fixture(scope="module")
def grid():
    with FsGrid(osds=2, mounts=2, policy=VolumePolicy(width=2, object_bytes=1 << 20)) as made:
        yield made


def beside(grid, work):
    """Run `work(client)` with a session of its own."""

    async def run():
        records = {path.stem: json.loads(path.read_text()) for path in grid.directory.glob("*.*.json")}
        async with Client(records, grid.volume, as_root=True) as client:
            await work(client, *grid.paths)

    asyncio.run(asyncio.wait_for(run(), 30))


async def program(code, *args):
    """Start a program that uses a mount: this one must go on answering recalls."""
    words = [sys.executable, "-c", f"import fcntl, os, sys\na = sys.argv[1:]\n{code}", *map(str, args)]
    return await asyncio.create_subprocess_exec(*words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)


@pytest.mark.story
def test_it_reads_what_mounts_write_and_they_what_it_writes(grid):
    async def work(client, one, two):
        await asyncio.to_thread((one / "theirs").write_bytes, DATA)
        assert await client.listdir() == ["theirs"]
        assert await (await client.open("theirs")).read() == DATA
        await asyncio.to_thread((one / "d").mkdir)
        mine = await client.open("d/mine", write=True, create=True)
        await mine.write(DATA)
        await mine.sync()
        begun = time.monotonic()
        assert await asyncio.to_thread((two / "d" / "mine").read_bytes) == DATA
        assert time.monotonic() - begun < 6, "its lease was not called back, but taken"
        assert (await asyncio.to_thread(os.stat, two / "d" / "mine")).st_blocks >= len(DATA) // 512
        await asyncio.to_thread(os.truncate, one / "d" / "mine", 5_000_000)
        assert await mine.read() == DATA.ljust(5_000_000, b"\0")
        await client.rename("d/mine", "yours")
        await client.unlink("theirs")
        assert sorted(await asyncio.to_thread(os.listdir, one)) == ["d", "yours"]

    beside(grid, work)


def test_it_appends_beside_mounts_also_when_its_connections_break(grid):
    async def work(client, one, two):
        log = await client.open("log", write=True, create=True)
        programs = [await program(APPEND, one / "log", "A"), await program(APPEND, two / "log", "B")]
        for number in range(60):
            await log.write(b"C%05d\n" % number)
            if number in {20, 40}:
                for server in (client.mrc, *client.osds.values()):
                    server.close()
        assert [(await each.communicate(), each.returncode)[1] for each in programs] == [0, 0]
        lines = (await log.read()).decode().splitlines()
        assert sorted(lines) == [f"{who}{number:05d}" for who in "ABC" for number in range(60)]

    beside(grid, work)


def test_its_locks_and_those_of_programs_exclude_each_other(grid):
    async def work(client, one, two):
        file = await client.open("locked", write=True, create=True)
        assert await client.lock(file, 5, 14)
        refused = await program(LOCK, one / "locked", fcntl.LOCK_NB)
        assert await refused.communicate() == (b"", None)
        waits = await program(LOCK, two / "locked", 0)
        line = asyncio.create_task(waits.stdout.readline())
        assert not (await asyncio.wait([line], timeout=0.5))[0]
        await client.unlock(file, 5, 14)
        assert await line == b"locked\n"
        assert not await client.lock(file, 0, 5)
        _, got = await asyncio.gather(waits.communicate(b""), client.lock(file, 0, 5, wait=True))
        assert got

    beside(grid, work)


def test_nobody_waits_for_it_when_it_has_gone(grid):
    async def work(client, _one, _two):
        await client.open("left", write=True, create=True)

    beside(grid, work)
    begun = time.monotonic()
    (grid.paths[0] / "left").write_bytes(b"x")
    assert time.monotonic() - begun < 6, "its session was not ended"
