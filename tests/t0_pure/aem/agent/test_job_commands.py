"""A command inside a job waits for the job's credentials."""

import asyncio
import time
from types import SimpleNamespace

import pytest

from kits.virtualtime import run_virtual
from xtreemos.aem.agent import jobsagent
from xtreemos.aem.jobspec import JobSpec
from xtreemos.aem.manager.model import NoManager
from xtreemos.aem.scheduling.family import Parent
from xtreemos.errors import PermissionRefused


@pytest.mark.parametrize(("error", "waited_s"), [(NoManager("it is down"), 200), (PermissionRefused("no"), 0)])
def test_a_command_outwaits_a_silent_manager_for_its_jobs_lost_after(monkeypatch, error, waited_s):
    class Calling(jobsagent.Calling):
        async def _open(self):
            raise error

    async def scene():
        monkeypatch.setattr(jobsagent, "time", SimpleNamespace(monotonic=asyncio.get_running_loop().time))
        spec = JobSpec(job="jaaaaaaaaaaaa", vo="demo", user="alice", argv=["sh"], lost_after_s=200)
        calling = Calling(Parent(spec, 1, time.time()), SimpleNamespace(grid=None))
        with pytest.raises(type(error)):
            await calling._connected_agent()
        return asyncio.get_running_loop().time()

    monkeypatch.setattr(jobsagent.noticing, "record", lambda *_text, **_how: asyncio.sleep(0))
    assert run_virtual(scene()) == pytest.approx(waited_s, abs=1)
