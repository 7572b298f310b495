"""When `xos leave --drain` asks the owner about the files that have their only replica on the node."""

from unittest import mock

import pytest

from xtreemos.cli.machine import node


@pytest.mark.parametrize(("within", "steps"), [(None, ["drain", "ask", "leave"]), ("90s", ["ask", "drain", "leave"])])
def test_no_question_uses_up_a_deadline(monkeypatch, within, steps):
    done = []

    async def look(_vo, *, drain=None):
        done.extend(["drain"] if drain else [])
        return "demo", True

    async def leave(_vo, _drain):
        done.append("leave")

    monkeypatch.setattr(node.context, "need_root", lambda: None)
    monkeypatch.setattr(node.context, "admin_call", mock.AsyncMock(return_value={"release": "0.6"}))
    monkeypatch.setattr(node, "_look_at_leaving", look)
    monkeypatch.setattr(node, "_leave", leave)
    monkeypatch.setattr(node, "_ask", lambda _question: done.append("ask"))
    node.leave("demo", drain=True, within=within)
    assert done == steps
