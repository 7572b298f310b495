"""The clock of a driver whose parts are restored."""

import asyncio
from types import SimpleNamespace

from xtreemos.aem.agent.ghost.ports import Ended
from xtreemos.aem.agent.runs.parts.driver import Driver
from xtreemos.aem.agent.runs.parts.keptparts import KeptParallelRun
from xtreemos.aem.jobspec import JobSpec, Part

JOB = "jaaaaaaaaaaaa"


def test_the_driver_waits_from_the_loss_of_a_part_until_the_new_parts_run():
    driver, waited = Driver("jbbbbbbbbbbbb", 1, None), []

    def start(_specs, _driver):
        waited.append(bool(driver.restore.at(0)))
        started = asyncio.Event()

        async def wait_started():
            started.set()

        async def read():
            await started.wait()
            waited.append(bool(driver.restore.at(0)))
            return Ended({"code": 75})

        return SimpleNamespace(
            token=JOB,
            is_ending=True,
            has_lost_part=True,
            wait_started=wait_started,
            read=read,
            detach=lambda: None,
            follow_on=lambda _former: None,
            as_former=tuple,
        )

    async def follow():
        spec = JobSpec(job=JOB, vo="demo", user="alice", argv=("true",), retry=1, part=Part(JOB, 0, 1, keep_s=1))
        run = KeptParallelRun([spec], pool=None, start=start, no_stdin=True, driver=driver)
        while not isinstance(await run.read(), Ended):
            pass

    asyncio.run(follow())
    assert waited == [False, False, True, False]
