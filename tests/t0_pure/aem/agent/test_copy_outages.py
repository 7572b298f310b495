"""A run in a copied folder outlasts the node of the job that copies its files."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from xtreemos.aem.agent.ghost.ports import Ended
from xtreemos.aem.agent.runs.copies.copying import Copier
from xtreemos.aem.agent.runs.submission import outage
from xtreemos.aem.recovery.outage import Policy
from xtreemos.transfer.copies import keeper
from xtreemos.transfer.errors import FarEndLost


def starts(*codes):
    """Return the start of a far end that first fails with these exit codes of `xos run`."""
    return AsyncMock(side_effect=[*(FarEndLost("it cannot start", start_code=code) for code in codes), Mock()])


@pytest.mark.parametrize(("codes", "is_done"), [([75], True), ([75, 75], False), ([69], False)])
def test_a_far_end_whose_node_is_gone_is_started_once_more(codes, is_done):
    async def send():
        try:
            return await keeper.Keeper(None, starts(*codes), None).do("", lambda _syncer: True, print)
        except FarEndLost:
            return False

    assert asyncio.run(send()) == is_done


@pytest.mark.parametrize(("codes", "code"), [([69, 75, 75, 69], 0), ([127], 69)])
def test_the_fetch_of_results_waits_out_an_outage_but_no_lasting_refusal(tmp_path, monkeypatch, codes, code):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(outage, "RETRY_S", 0)
    monkeypatch.setattr(keeper, "Syncer", Mock())
    monkeypatch.setattr(Copier, "_start", starts(*codes))

    async def run():
        copier = Copier(Mock(local=None, user="alice", vo="demo", away=SimpleNamespace(policy=Policy(60))), None)
        job = Mock(read=AsyncMock(return_value=Ended({"code": 0})), exit=None, retried_at=0.0, spec=None)
        copied = copier._wrapped(job, Mock(key="key"), ["job"], 1, None)
        while not isinstance(event := await copied.read(), Ended):
            pass
        return event.exit["code"]

    assert asyncio.run(run()) == code
