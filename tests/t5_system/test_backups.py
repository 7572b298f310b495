"""A VO's state in the fabric is lost with its JetStream folder, and comes back from the node's own backup."""

from __future__ import annotations

import asyncio
import os
import shutil
import time

import pytest

from kits.grid import own_lab, until
from kits.nats import NatsGrid
from xtreemos.errors import NotFound, TryLater
from xtreemos.fabric.kv import ensure_bucket
from xtreemos.node.vo import backups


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


@pytest.mark.story
@pytest.mark.integrity
@pytest.mark.skipif(os.geteuid() != 0, reason="a lab needs root")
def test_a_core_node_that_lost_its_fabric_s_data_goes_on_from_the_backup():
    with own_lab(f"t5-{os.getpid()}-backup", "--nodes", "1") as one:
        one.out("xos vo group alice before")
        one.out("xos vo backup demo", user=None)
        one.out("xos vo group alice after")
        one.out("xos down; rm -r /var/lib/xtreemos/node/fabric/alone; xos up; xos vo recover demo", user=None)
        until(lambda: b"before" in one.sh("xos vo members --json").stdout, "members are as they were")
        one.out("xos wait $(xos sub -- true)")
