"""A VO's state in the fabric is lost with its JetStream folder, and comes back from the node's own backup."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import re
import shutil
import time

import pytest

from kits.grid import own_lab, until
from kits.nats import NatsGrid
from xtreemos.errors import NotFound, TryLater
from xtreemos.fabric.kv import Entry, ensure_bucket, open_bucket
from xtreemos.fabric.stream import api
from xtreemos.node.sites.backups import COPIED
from xtreemos.node.vo import backups

STATE = "/var/lib/xtreemos/node"
GRID_FILE = "/var/lib/xtreemos/grid.json"
GRID_SPARE = "/var/lib/xtreemos/node/grid.json.spare"
HEAD = f"{STATE}/vo/demo/site"  # with this folder, `xos up` looks for the site that the node heads


@pytest.mark.integrity
@pytest.mark.parametrize("servers", [1, 3])
def test_what_comes_back_is_the_last_whole_backup(tmp_path, servers):
    folder = tmp_path / "backups"
    old = [f"2026-01-{day:02}" for day in range(1, 10)]
    for name in (*old, "2026-01-10.half"):
        (folder / name).mkdir(parents=True)

    async def claim():
        async with NatsGrid(tmp_path / "nats", servers=servers) as grid:
            fabric = await grid.connect()
            bucket = await ensure_bucket(fabric, "vo")
            await bucket.put("member", b"alice")
            await backups.back_up(fabric, folder, "2026-02-01")
            (folder / "2026-02-02.half").mkdir()
            await bucket.put("member", b"nobody")
            await asyncio.gather(*(server.stop() for server in grid.servers))
            for server in grid.servers:
                shutil.rmtree(server.config.store_dir)
            await asyncio.gather(*(server.start() for server in grid.servers))
            with pytest.raises(NotFound, match="2026-02-02"):
                await backups.recover(fabric, folder, "2026-02-02")
            assert await backups.recover(fabric, folder, None) == "2026-02-01"
            assert (await bucket.get("member")).value == b"alice"
            (tmp_path / "full").touch()
            with pytest.raises(TryLater, match="cannot be written"):
                await backups.back_up(fabric, tmp_path / "full", "2026-02-02")

    asyncio.run(claim())
    assert sorted(path.name for path in folder.iterdir()) == [*old[3:], "2026-02-01", "2026-02-02.half"]


@pytest.mark.parametrize("follow", [False, True])
def test_a_watcher_that_was_away_sees_a_restored_bucket_that_has_passed_its_revision(tmp_path, follow):
    async def claim():
        async with NatsGrid(tmp_path / "nats") as grid:
            fabric, [server] = await grid.connect(), grid.servers
            bucket = await ensure_bucket(fabric, "pub")
            await backups.back_up(fabric, tmp_path / "backups", "2026-02-01")
            for _ in range(3):
                await bucket.put("alice", b"active")
            async with contextlib.aclosing((await open_bucket(fabric, "pub", follow=follow)).watch()) as events:
                assert [(await anext(events)).revision for _ in range(2)] == [3, 3]
                await server.stop()
                shutil.rmtree(server.config.store_dir)
                await server.start()
                await backups.recover(fabric, tmp_path / "backups", None)
                for user in ("alice", "bob", "carol", "dave"):
                    await bucket.put(user, b"suspended")
                async with asyncio.timeout(30):
                    alice = await anext(one async for one in events if isinstance(one, Entry) and one.key == "alice")
                assert alice.value == b"suspended"

    asyncio.run(claim())


def test_a_fabric_that_has_lost_its_streams_replaces_no_backup(tmp_path):
    async def claim():
        async with NatsGrid(tmp_path / "nats") as grid:
            fabric = await grid.connect()
            for name in ("vo", "pub"):
                await ensure_bucket(fabric, name)
            made = await backups.back_up(fabric, tmp_path / "backups", "2026-02-01", COPIED)
            await api(fabric, "STREAM.DELETE.KV_vo")
            with pytest.raises(NotFound, match="nothing to back up"):
                await backups.back_up(fabric, tmp_path / "backups", "2026-02-01", COPIED)
            assert {path.stem for path in made.iterdir()} == {"KV_vo"}

    asyncio.run(claim())


def test_every_day_gets_its_backup(tmp_path, monkeypatch):
    monkeypatch.setattr(backups, "LOOK_S", 0.05)
    today = tmp_path / "backups" / time.strftime("%Y-%m-%d")

    async def claim():
        async with NatsGrid(tmp_path / "nats") as grid:
            fabric = await grid.connect()
            await ensure_bucket(fabric, "vo")
            running = asyncio.create_task(backups.back_up_for_ever(fabric, today.parent))
            async with asyncio.timeout(30):
                while not today.exists():
                    await asyncio.sleep(0.05)
            running.cancel()

    asyncio.run(claim())
    assert (today / "KV_vo.snapshot").stat().st_size > 0


@pytest.fixture(scope="module")
def lab():
    if os.geteuid() != 0:
        pytest.skip("a lab needs root")
    with own_lab(f"t5-{os.getpid()}-backup", "--nodes", "2", "--core", "1") as grid:
        yield grid


def _check_restore(lab, *, back_up: str, restore: str) -> None:
    """Between the two scripts of the core node's root, n2 and its login get ahead: by an epoch, submissions, files and a job's end."""
    on_n2 = functools.partial(lab.out, node="n2")
    work = "cd; job=$(xos sub -n --node n2 -- sh -c 'echo written >$XOS_JOB; sync $XOS_JOB') && xos wait $job && cat $job"
    earlier = on_n2("xos sub -n --node n2 -- sleep infinity").strip()
    until(lambda: "running" in on_n2(f"xos ps {earlier}"), "the job runs")
    lab.out(back_up, user=None)
    lab.out("xos up --restart", user=None)
    for _ in range(3):
        on_n2(work)
    assert on_n2(f"xos kill {earlier}; xos wait {earlier}; echo $?") == "143\n"
    lab.out(restore, user=None, timeout_s=120)
    if "xos vo recover" in restore:  # it ends the logins, and the lab logs a member in at the next command
        for node in ("n1", "n2"):
            lab.sh("xos logout", node=node)
    until(lambda: lab.sh("xos ps", node="n2").returncode == 0, "the login works", 60)
    assert on_n2(f"xos wait {earlier}; echo $?") == "143\n"
    assert on_n2(work) == "written\n"


@pytest.mark.story
@pytest.mark.integrity
@pytest.mark.timeout(400)
def test_a_core_node_that_lost_its_fabric_s_data_goes_on_from_the_backup(lab):
    lab.out("xos vo group alice before")
    noticed = """timeout 30 sh -c 'until xos status | grep -q "lost its registry"; do sleep 0.2; done'"""
    restore = f"xos down; rm -r {STATE}/fabric/alone; xos up; {noticed} && xos vo recover demo"
    _check_restore(lab, back_up="xos vo backup demo", restore=restore)
    until(lambda: "lost its registry" not in lab.out("xos status", user=None), "the status is well again")
    assert "before" in lab.out("xos vo members --json", node="n2")


@pytest.mark.story
@pytest.mark.timeout(400)
def test_jobs_and_logins_work_after_a_core_node_s_directory_is_restored(lab):
    # As the manual says, some files that are newer than the backup are settled only an hour later.
    repair = "xos fs fsck --repair 2>/tmp/fsck || grep 'could not be settled yet' /tmp/fsck"
    _check_restore(
        lab,
        back_up=f"set -e; xos down; cp -a {STATE} {STATE}.copy; xos up",
        restore=f"set -e; xos down; rm -r {STATE} {GRID_FILE}; mv {STATE}.copy {STATE}; xos up; {repair}",
    )


@pytest.mark.story
def test_another_node_without_its_grid_file_says_what_to_do(lab):
    on_n2 = functools.partial(lab.out, node="n2", user=None)
    status = on_n2(f"set -e; xos down; rm {GRID_FILE} {GRID_SPARE}; mkdir {HEAD}; xos up; xos status")
    assert f"{GRID_FILE} is missing or lacks VO demo; restore that file" in status
    token = re.search(r"xos1\.\S+", lab.out("xos vo node invite"))[0]
    on_n2(f"set -e; rmdir {HEAD}; xos join --yes {token}")
    assert lab.out("xos run --node n2 -- hostname") == "n2\n"
