"""Which jobs get connections."""

import asyncio
from types import SimpleNamespace

from xtreemos.node.services import serving
from xtreemos.vo.records.temporary_view import TemporaryView


def test_a_job_that_has_migrated_gets_no_connection_before_its_end_is_reported(monkeypatch):
    monkeypatch.setattr(serving, "record_of", lambda _runtime, _name: SimpleNamespace(user="alice", within=""))
    job = SimpleNamespace(
        key="j.1", service="wiki", vo="demo", user="alice", within="", state="running", is_leaving=False, is_frozen=False
    )
    node = serving.Serving(SimpleNamespace(live={job.key: job}), {"demo": SimpleNamespace(temporary=TemporaryView(float))})
    assert node.names("demo") == ["wiki"]
    job.is_leaving = True
    assert node.names("demo") == []
    assert not asyncio.run(node.carry(None, job.key, None, ("127.0.0.1", 1), member=("demo", "alice")))
