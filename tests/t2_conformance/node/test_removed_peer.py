"""A node's own connections to a removed node that goes on listening, with real certificates; and the connection of a logout."""

import asyncio
import contextlib
import time
from unittest.mock import AsyncMock, MagicMock

import pytest

from kits.nats import free_ports
from kits.osd import OsdGrid
from xtreemos.errors import RemoteError, Unreachable
from xtreemos.fabric import rpc
from xtreemos.fabric.caller import Caller
from xtreemos.node.membership import revocations
from xtreemos.node.parts.pools import Pools
from xtreemos.node.rss import pools
from xtreemos.vo.model import Revocation
from xtreemos.vo.pki.admission import Admission
from xtreemos.vo.pki.revocation import RevocationSet, subject_key
from xtreemos.vo.pki.tls import Gate
from xtreemos.xtreemfs.auth.credential import CredentialFolder


async def hold(call):
    call.send_event({})
    await asyncio.Future()


def test_connections_to_a_removed_node_end_and_only_its_successor_gets_new_ones(tmp_path, monkeypatch):
    monkeypatch.setattr(revocations, "LAST_WORDS_S", 0)
    monkeypatch.setattr(pools, "gather_for", lambda _runtime: AsyncMock(return_value=[]))
    grid, gates = OsdGrid(), {"n2": Gate(), "n3": Gate()}
    own = CredentialFolder(grid.certify("n1", tmp_path / "n1")).identity
    runtime = MagicMock(vo="demo", revoked=RevocationSet(), pools=set(), issued=MagicMock(trust=own.trust, identity=own))
    others = dict.fromkeys(("jobs", "availability", "core", "ssh", "seats"), MagicMock())
    revoking = revocations.Revocations(MagicMock(peers=list), **others)

    def join(name):
        identity = CredentialFolder(grid.certify(name, tmp_path / name)).identity
        gates[name].set_identity(identity, Admission(own.trust, RevocationSet(), MagicMock(), time.time))

    async def story():
        async with asyncio.timeout(30), contextlib.AsyncExitStack() as stack:
            pool = Pools().take(runtime, "alice")
            stack.push_async_callback(pool.close)
            for (name, gate), port in zip(gates.items(), free_ports(2), strict=True):
                join(name)
                server = await rpc.serve_tls("127.0.0.1", port, gate.context, {"part.carry": hold}, gate.identify, gate.failed)
                stack.push_async_callback(server.close)
                pool.know(name, "127.0.0.1", port)
            call, bystander = await pool.open("n2", "part.carry", {}), await pool.peer("n3")
            await call.receive()
            key, record = subject_key("node", "n2"), Revocation(at=1, until=1 << 40, serials=(call.peer.caller.serial,))
            runtime.revoked.apply(key, record)
            await revoking.revoked(runtime, key, record)
            with pytest.raises(Unreachable):
                await call.result()
            with pytest.raises(rpc.NoConnection):
                await pool.peer("n2")
            assert not bystander.is_lost
            join("n2")
            await (await pool.open("n2", "part.carry", {})).receive()

    asyncio.run(story())


def test_a_slow_logout_is_answered_before_its_connection_ends_and_nothing_else_is_served(tmp_path):
    others = dict.fromkeys(("jobs", "availability", "core", "ssh", "seats"), MagicMock())
    revoking, sid = revocations.Revocations(MagicMock(), **others), "a" * 32

    async def story():
        dropped, may_answer = asyncio.Event(), asyncio.Event()

        async def logout(call):
            call.peer.caller = Caller("user", "demo", "alice", sid=sid)
            revoking._drop(MagicMock(vo="demo"), "sid", sid, Revocation(at=1, until=2), [call.peer])
            dropped.set()
            await may_answer.wait()
            return {"sid": sid}

        async with asyncio.timeout(30), contextlib.AsyncExitStack() as stack:
            stack.push_async_callback((await rpc.serve_unix(tmp_path / "s", {"cda.logout": logout, "hold": hold})).close)
            peer = await rpc.connect_unix(tmp_path / "s")
            call = peer.open("cda.logout")
            await dropped.wait()
            with pytest.raises(RemoteError, match="not offered"):
                await peer.call("hold")
            may_answer.set()
            assert await call.result() == {"sid": sid}
            await peer.lost

    asyncio.run(story())
