"""The checkpoint of a detached parallel job stays until its driver's success is stored."""

import asyncio
from types import SimpleNamespace

import pytest

from xtreemos.aem.manager.model import Cause
from xtreemos.node.jobs.running import Running
from xtreemos.node.moves.keeping import Keeping


@pytest.mark.parametrize(
    ("cause", "code", "is_removed"), [(Cause.EXITED, 0, True), (Cause.EXITED, 74, False), (Cause.LOST, 0, False)]
)
def test_only_a_stored_success_removes_it(cause, code, is_removed):
    removed = asyncio.Queue()
    store = SimpleNamespace(get=lambda *_job: [SimpleNamespace(attempt=1, cause=cause)])
    checkpoints = SimpleNamespace(remove=lambda _whose, name: removed.put(name))
    keeping = Keeping(SimpleNamespace(jobs=SimpleNamespace(store=store)), checkpoints, None)
    driver = Running("jaaaaaaaaaaaa", 1, "alice", "demo", "", "", True, True, False, 0.0, exit={"code": code})

    async def end():
        keeping.remove_at_success(driver, None, "caaaaaaaaaaaa")
        await asyncio.sleep(0)
        assert removed.empty()
        keeping.tidy(driver)
        await asyncio.sleep(0)

    asyncio.run(end())
    assert removed.qsize() == is_removed
