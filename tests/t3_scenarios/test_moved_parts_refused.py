"""Who may tell a part that others have moved, or have it saved: its user alone."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from kits.nodejobs import USER, VO, NodeKit
from xtreemos.errors import XosError
from xtreemos.fabric.caller import Caller
from xtreemos.node.parts.service import Parts

pytestmark = pytest.mark.guard

PART, SINGLE = "jaaaaaaaaaaaa", "jbbbbbbbbbbbb"
ASKED = {"job": PART, "moves": [[1, 2, "n3"]], "id": "caaaaaaaaaaaa"}


@pytest.mark.parametrize("method", ["part.moved", "part.save"])
@pytest.mark.parametrize(
    ("caller", "params", "code"),
    [
        (Caller("node", vo=VO, name="n2"), ASKED, "not-for-you"),
        (Caller("user", vo=VO, name="other"), ASKED, "job-not-here"),
        (Caller("user", vo="other", name=USER), ASKED, "job-not-here"),
        (Caller("user", vo=VO, name=USER), ASKED | {"job": SINGLE}, "usage"),
    ],
)
def test_all_others_are_refused(tmp_path, method, caller, params, code):
    kit = NodeKit(tmp_path)
    for job, part in ((PART, {"of": PART, "index": 0, "count": 2}), (SINGLE, None)):
        meta = {"user": USER, "vo": VO, "sid": "s", "name": "true", "started_at": 1.0, "part": part}
        kit.jobd.known[f"{job}.1"] = {"job": f"{job}.1", "state": "running", "meta": meta, "exit": None, "started_at": 1.0}

    async def ask():
        methods = Parts(kit.jobs, {}, SimpleNamespace).methods() | kit.moves({}).methods()
        async with kit.serving():
            with pytest.raises(XosError) as refused:
                await methods[method](SimpleNamespace(caller=caller, method=method, params=params))
        return refused.value.code

    try:
        assert asyncio.run(ask()) == code
    finally:
        kit.close()
