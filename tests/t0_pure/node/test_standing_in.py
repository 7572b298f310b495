"""When a node asks a head in place of the core nodes."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import msgspec
import pytest

from xtreemos.errors import NotFound, PermissionRefused, TryLater, Unreachable
from xtreemos.node.sites.standing_in import CoreOrHead, check_volumes
from xtreemos.xtreemfs.model import VolumeRecord


def test_a_job_whose_volumes_are_at_another_site_waits_for_a_core_node():
    public = {
        f"volume.{name}": msgspec.json.encode(VolumeRecord(id=1, name=name, owner="bob", mrc="n1", site=site))
        for name, site in (("home-bob", ""), ("near", "s2"))
    }
    check_volumes(public, "s2", "bob", {"near": "rw"})
    for scope in (None, {"near": "rw", "home-bob": "ro"}):
        with pytest.raises(TryLater, match="home-bob"):
            check_volumes(public, "s2", "bob", scope)


def test_a_head_is_asked_only_during_an_outage_and_its_refusal_is_not_final():
    asker = CoreOrHead()

    def ask(**answers):
        asked = []

        async def call(who):
            asked.append(who)
            if isinstance(answers[who], Exception):
                raise answers[who]
            return answers[who]

        runtime = SimpleNamespace(
            vo="demo", sites={"s2"}, is_cut_from=lambda _: False, ask_core=lambda *_: call("core"), ask_site=lambda *_: call("head")
        )
        asyncio.run(asker.ask(runtime, "s2", "job.credentials", {}))
        return asked

    with pytest.raises(PermissionRefused):
        ask(core=PermissionRefused("no"), head={})
    with pytest.raises(Unreachable):
        ask(core=Unreachable("down"), head=NotFound("no core node"))
    assert ask(core=Unreachable("down"), head={}) == ["core", "head"]
    assert ask(head={}) == ["head"]
    assert ask(core={}, head=NotFound("no core node")) == ["head", "core"]
    assert ask(core={}) == ["core"]
