"""Only a capability that the metadata server has signed itself proves that its store was restored."""

from __future__ import annotations

import pytest

from kits.mrc import run, until
from xtreemos.fabric import rpc
from xtreemos.xtreemfs.auth.capability import Signer
from xtreemos.xtreemfs.model import Capability, make_ino
from xtreemos.xtreemfs.mrc.machine import history, schema


@pytest.mark.guard
@pytest.mark.log_warnings("older than the data on honest|all files are compared")
def test_an_object_server_cannot_feign_a_restore(tmp_path):
    async def work(grid):
        client = await grid.client()
        await client.create(make_ino((await client.mkvol("v")).id, 1), "f")
        await grid.stop()
        server = await grid.start()
        given = history.read(server.store.kv).gaps[-1][0]

        async def show(node, *proofs):
            async def answer(_call):
                return [signer.capability(Capability("demo", "n1", "", "", 0, "r", epoch, 0, 0, 0)) for signer, epoch in proofs]

            listener = await rpc.serve_unix(grid.folder / f"{node}.sock", {"osd.proofs": answer})
            await grid.beat(node, free_bytes=0)
            await until(lambda: node in server.restore._heard)
            await listener.close()
            return server.store.kv.get(schema.FORMAT_KEY) == schema.OWNERS

        assert not await show("liar", (Signer(bytes(32)), given + 1), (server.signer, given))
        assert await show("honest", (server.signer, given + 1))

    run(tmp_path, work)


@pytest.mark.integrity
@pytest.mark.parametrize("is_killed", [False, True])
def test_a_restart_skips_no_epoch_that_was_given_for_any_purpose(tmp_path, is_killed):
    async def work(grid):
        given = []
        for leap in (0, 0, 1 << 24, 0):  # as when a volume arrives
            leasing = grid.server.leasing
            leasing.skip_epochs(leasing.last_epoch + leap)
            given += [leasing.new_epoch(), leasing.new_epoch()]  # no writer gets them, like the epoch of a reserved block
            await leasing.ordered(None)
            await (grid.kill() if is_killed else grid.stop())
            gaps = history.read((await grid.start()).store.kv).gaps
            assert not [epoch for epoch in given for low, high in gaps if low < epoch <= high]
            assert gaps[-1][0] == given[-1] < gaps[-1][1], "an older copy would notice the very next epoch"

    run(tmp_path, work)
