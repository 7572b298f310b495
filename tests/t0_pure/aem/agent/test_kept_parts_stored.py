"""A parallel job with --keep whose node fails before it has confirmed a save. The volume decides which checkpoint the job has."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from xtreemos.aem import keep
from xtreemos.aem.agent.ghost.ports import Ended
from xtreemos.aem.agent.runs.parts import keptparts
from xtreemos.aem.agent.runs.parts.driver import Driver
from xtreemos.aem.jobspec import RETRY_MAX, JobSpec, Part, to_wire
from xtreemos.aem.roster import Roster
from xtreemos.aem.status import JobStatus
from xtreemos.errors import ConnectionLost
from xtreemos.node.moves.shelf import NoCheckpoint, ShelfAway

JOB = "jaaaaaaaaaaaa"
SPEC = JobSpec(job=JOB, vo="demo", user="alice", argv=["true"], retry=RETRY_MAX, part=Part(JOB, 0, 1, keep_s=0.001))
NAMES = keep.checkpoints_of(JOB)


class Volume:
    """The nodes and their volume. Node n1 dies in the save number `fatal`, and the next `silent` reads fail."""

    def __init__(self, fatal=0, is_stored=True, silent=0):
        self.fatal, self.is_stored, self.silent = fatal, is_stored, silent
        self.made, self.saves, self.death, self.resumed = {}, 0, asyncio.Event(), []

    async def open(self, _node, _method, params):
        steps = iter([{}, {"parts": [0]}, {"moment": b""}])

        async def receive():
            if (body := next(steps, None)) is not None:
                return Mock(body=body)
            self.saves += 1
            if self.saves != self.fatal or self.is_stored:
                self.made[params["id"]] = self.saves
            if self.saves == self.fatal:
                self.death.set()
                raise ConnectionLost("the connection to n1 ended")
            return Mock(body={"bytes": 1})

        return Mock(receive=receive)

    async def call(self, node, method, params, _timeout_s):
        if self.death.is_set() and node == "n1":
            raise ConnectionLost("the connection to n1 ended")
        if self.death.is_set() and self.silent:
            self.silent -= 1
            raise ShelfAway("no server answers")
        if params["id"] not in self.made:
            raise NoCheckpoint("none")
        if method == "checkpoint.remove":
            return self.made.pop(params["id"])
        return to_wire(SPEC) | {"roster": Roster(("n1",)).to_wire(), "made_at": self.made[params["id"]]}

    def start(self, specs, _driver):
        async def read():
            if is_first:
                await self.death.wait()
                run.is_ending = True
            return Ended({"code": 75 if is_first else 0})

        is_first = bool(self.fatal) and not self.death.is_set()
        self.resumed += [] if is_first else [self.made.get(specs[0].resume)]
        run = Mock(token=JOB, read=read, wait_started=AsyncMock(return_value=None), usage=dict, last_node="n2", nodes=["n1", "n2"])
        run.configure_mock(is_ending=not is_first, has_lost_part=is_first, is_in_outage=False, paused_s=0, cut_short=set())
        run.living = lambda: {0: JobStatus(job=JOB, node="n1")}
        return run

    async def follow(self, **how):
        run = keptparts.KeptParallelRun([SPEC], pool=self, start=self.start, no_stdin=True, **how)
        while not isinstance(event := await asyncio.wait_for(run.read(), 30), Ended):
            pass
        return SimpleNamespace(code=event.exit["code"], resumed=self.resumed)


@pytest.mark.parametrize("is_detached", [False, True])
@pytest.mark.parametrize(
    ("fatal", "is_stored", "silent", "resumed"),
    [(1, True, 0, [1]), (1, True, 1, [1]), (1, True, 9, [1]), (1, False, 0, []), (2, True, 0, [2]), (2, False, 0, [1])],
)
def test_the_job_goes_on_from_the_last_save_that_is_stored(monkeypatch, is_detached, fatal, is_stored, silent, resumed):
    monkeypatch.setattr(keptparts, "LOOK_S", 0.001)
    how = {"driver": Driver(JOB, 1, AsyncMock()), "own_node": "n2"} if is_detached else {}
    end = asyncio.run(Volume(fatal, is_stored, silent).follow(**how))
    assert (end.resumed, end.code == 0) == (resumed, bool(resumed))


@pytest.mark.parametrize("names", [NAMES, NAMES[::-1]])
def test_a_new_driver_takes_the_later_of_two_checkpoints(names):
    volume = Volume()
    volume.made = dict(zip(names, (1, 2), strict=True))
    assert asyncio.run(volume.follow(driver=Driver(JOB, 2, AsyncMock()), own_node="n2")).resumed == [2]
