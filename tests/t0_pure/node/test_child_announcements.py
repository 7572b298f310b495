"""Who may tell a node that a job starts a child."""

import asyncio
from types import SimpleNamespace

import pytest

from xtreemos.node.jobs.refusals import NoSuchJob
from xtreemos.node.moves.service import MoveService


@pytest.mark.parametrize(("user", "vo", "attempt"), [("bob", "demo", "j.1"), ("alice", "other", "j.1"), ("alice", "demo", "j.2")])
def test_only_the_agent_of_a_jobs_account_announces_its_children(user, vo, attempt):
    job = SimpleNamespace(user="alice", vo="demo", exit=None)
    service = SimpleNamespace(_jobs=SimpleNamespace(live={"j.1": job}), _has_files=False)

    def announce(user, vo, attempt):
        account, call = SimpleNamespace(user=user, vo=vo), SimpleNamespace(params={"attempt": attempt})
        return asyncio.run(MoveService.agent_starts_child(service, account, call))

    assert announce("alice", "demo", "j.1") == {}
    with pytest.raises(NoSuchJob):
        announce(user, vo, attempt)
