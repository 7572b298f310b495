"""Who may join the parts of a job, and send them packets: its user, and the nodes that he has named."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from kits.nodejobs import USER, VO, NodeKit
from xtreemos.errors import XosError
from xtreemos.fabric.caller import Caller
from xtreemos.node.parts.service import Parts

pytestmark = pytest.mark.guard

JOB = "jaaaaaaaaaaaa"
LINK = {"job": JOB, "user": USER, "to": 0, "from": 1}
JOIN = {"job": JOB, "nodes": ["n1", "n2"]}


@pytest.mark.parametrize(
    ("caller", "method", "params", "code"),
    [
        (Caller("node", vo=VO, name="n2"), "part.join", JOIN, "not-for-you"),
        (Caller("user", vo=VO, name="other"), "part.join", JOIN, "job-not-here"),
        (Caller("user", vo=VO, name=USER), "part.join", JOIN | {"nodes": []}, "usage"),
        (Caller("user", vo=VO, name=USER), "part.link", LINK, "not-for-you"),
        (Caller("node", vo="other", name="n2"), "part.link", LINK, "job-not-here"),
        (Caller("node", vo=VO, name="n2"), "part.link", LINK | {"user": "other"}, "job-not-here"),
        (Caller("node", vo=VO, name="n3"), "part.link", LINK, "refused"),
        (Caller("node", vo=VO, name="n2"), "part.link", LINK | {"from": 0}, "refused"),
        (Caller("node", vo=VO, name="n2"), "part.link", LINK | {"from": -1}, "refused"),
        (Caller("node", vo=VO, name="n2"), "part.drained", JOIN, "not-for-you"),
        (Caller("user", vo=VO, name=USER), "part.carry", LINK, "not-for-you"),
        (Caller("node", vo="other", name="n2"), "part.carry", LINK, "job-not-here"),
        (Caller("node", vo=VO, name="n3"), "part.carry", LINK, "refused"),
    ],
)
def test_all_others_are_refused(tmp_path, caller, method, params, code):
    kit = NodeKit(tmp_path)
    meta = {"user": USER, "vo": VO, "sid": "s", "name": "true", "started_at": 1.0, "part": {"of": JOB, "index": 0, "count": 2}}
    kit.jobd.known[f"{JOB}.1"] = {"job": f"{JOB}.1", "state": "running", "meta": meta, "exit": None, "started_at": 1.0}

    async def ask():
        parts = Parts(kit.jobs, {}, SimpleNamespace)
        parts._carriers[f"{JOB}.1"] = SimpleNamespace(nodes=JOIN["nodes"])
        async with kit.serving():
            with pytest.raises(XosError) as refused:
                await parts.methods()[method](SimpleNamespace(caller=caller, method=method, params=params))
        return refused.value.code

    try:
        assert asyncio.run(ask()) == code
    finally:
        kit.close()
