"""The agent's real `Copier` with a real far end, on a grid that is a folder and a table of jobs. Tests play the jobs."""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest

from kits import farend
from xtreemos.aem.agent.ghost.ports import Ended, Hello, Run
from xtreemos.aem.agent.runs.copies.copying import Copier
from xtreemos.aem.agent.runs.copies.copyusers import Queries
from xtreemos.aem.jobspec import Ancestor, JobSpec
from xtreemos.aem.options import RunOptions
from xtreemos.aem.status import EDITS_LISTED, JobStatus, was_cut_off
from xtreemos.foundation import datemarks
from xtreemos.names import job_id
from xtreemos.node.files import copy_attempts
from xtreemos.transfer import launch
from xtreemos.transfer.copies import tree
from xtreemos.transfer.copies.attempts import AttemptLog
from xtreemos.transfer.farend import FarEnd


def is_marked(path: Path) -> bool:
    return datemarks.is_mark(path.stat().st_mtime_ns)


@dataclass
class Job:
    spec: JobSpec
    folder: Path
    exit: dict | None = None
    ghost: Run | None = None
    started_at: float | None = None
    losses: int = 0
    edits: list[tuple[int, int, int]] | None = None
    """As a mount lists them. None: the node cannot."""

    @property
    def id(self) -> str:
        return self.spec.job

    def writes(self, name: str, mode: str = "w") -> None:
        with (path := self.folder / name).open(mode) as file:
            found_ns = path.stat().st_size and path.stat().st_mtime_ns
            file.write(self.id)
        os.utime(path, ns=(time.time_ns(),) * 2)  # as unique as on a volume
        self.edits = [*(self.edits or ()), (path.stat().st_ino, found_ns, path.stat().st_mtime_ns)]

    def status(self) -> JobStatus:
        spec, state = self.spec, "ended" if self.exit else "running"
        return JobStatus(
            job=self.id,
            state=state,
            attempt=1 + self.losses,
            losses=self.losses,
            started_at=self.started_at,
            exit=self.exit,
            detached=spec.detached,
            notes=spec.notes,
            ancestors=spec.ancestors,
        )


class _Run:
    token, reads_input, wants_tty, replay_bytes_max, program_words = "", False, False, 0, 0

    def __init__(self, job: Job) -> None:
        self.spec, self._job = job.spec, job

    async def read(self) -> Ended:
        return Ended(self._job.exit or {})

    async def signal(self, number: int, *, group: bool = False) -> None:
        self._job.exit = {"code": None, "signal": number}

    def detach(self) -> None:
        self._job.ghost = None


class Client:
    """A laptop with the project `root`. `said` has the lines for the user, and `before` is Python for the next far end."""

    def __init__(self, top: Path) -> None:
        self.root, self.home = top / "project", top / "grid"
        self.root.mkdir()
        self.home.mkdir()
        self.hello = Hello(argv=(), cwd=os.fsencode(self.root))
        self.jobs: dict[str, Job] = {}
        self.checkpoints: dict[str, Job] = {}
        self.said: list[str] = []
        self.has_old_nodes = False
        """Whether jobs run on nodes of release 0.4, which record no attempts."""
        self.before, self._count = "", 0
        self._far: FarEnd | None = None
        self.copier = self._new_copier()

    def _new_copier(self) -> Copier:
        def answering(function):
            return lambda *args: asyncio.sleep(0, function(*args))

        core: Any = SimpleNamespace(
            user="alice", vo="demo", local=None, grid=self.home, when_full=lambda _call: None, run=self._run
        )
        core.away = SimpleNamespace(policy=SimpleNamespace(default_s=0.0))
        core.imaging = SimpleNamespace(resolved=answering(lambda options, *_: options))
        queries = Queries(
            detached=answering(lambda *_: [job.status() for job in self.jobs.values() if job.spec.detached]),
            everywhere=answering(lambda: [job.status() for job in self.jobs.values() if job.spec.detached or not job.exit]),
            submission=answering(lambda job: self.jobs[job].spec),
            checkpoints=answering(lambda: [{"id": name, "job": job.id} for name, job in self.checkpoints.items()]),
            saved_job=answering(lambda name: self.checkpoints[name].spec),
        )
        return Copier(core, queries)

    async def start_far_end(self, modules, **_how):
        before, self.before = self.before, ""
        self._far = await farend.local(self.home, modules, before=before)
        return self._far

    async def warn(self, line: str) -> None:
        self.said.append(line)

    async def settle(self) -> None:
        """Wait for the work that commands leave to the background."""
        await asyncio.gather(*self.copier._beside._running)
        if self._far and not self._far.failure:
            await asyncio.wait([await self._far.send("hello")])

    async def restart(self) -> None:
        """Replace the agent. Foreground jobs continue without their ghosts."""
        await self.settle()
        await self.copier.close(for_good=True)
        self.copier = self._new_copier()
        for job in self.jobs.values():
            job.ghost = None

    def _job(self, cwd: str | None, **fields) -> Job:
        assert cwd
        self._count += 1
        spec = JobSpec(job=job_id(self._count.to_bytes(8, "little")), vo="demo", user="alice", argv=["true"], cwd=cwd, **fields)
        spec = msgspec.structs.replace(spec, submitted_at=time.time())
        return Job(spec, self.home / cwd[cwd.index(tree.TOP) :])

    def _started(self, job: Job) -> Job:
        self.begin(job)
        return self.jobs.setdefault(job.id, job)

    def _wait_tick(self) -> None:
        """Unlike a volume, a local disk gives the same time to all changes within some milliseconds."""
        now_ns = time.time_ns()
        while self.home.stat().st_mtime_ns <= now_ns:
            os.utime(self.home)

    def begin(self, job: Job, **how: bool) -> None:
        """Do a node's part in the start of a job's present attempt."""
        job.exit = None
        if not self.has_old_nodes:
            self._wait_tick()
            copy_attempts.begin(AttemptLog(str(self.home), job.spec.copy), job.spec, 1 + job.losses, **how)

    def retry(self, job: Job, **how: bool) -> None:
        """Start a job's next attempt without the agent's knowledge."""
        job.losses += 1
        self.begin(job, **how)

    def exit(self, job: Job, code: int | None) -> None:
        """End a job without the agent's knowledge. None: its node has died."""
        job.exit = {"code": code, EDITS_LISTED: job.edits is not None}
        if code is not None:
            log = AttemptLog(str(self.home), job.folder.parent.name)
            log.end(job.id, 1 + job.losses, is_clean=not was_cut_off(job.exit), edits=job.edits)

    async def _run(self, options, _caller, *, before) -> _Run:
        job = self._job(options.cwd)
        await before(job.spec, self.said.append)
        return _Run(self._started(job))

    async def run(self, **options) -> Job:
        plan = await self.copier.plan(RunOptions(["true"], cwd="copy", **options), self.hello, detached=False)
        assert plan
        ghost = await self.copier.run(plan, self.hello)
        *_, job = self.jobs.values()
        job.ghost = ghost
        return job

    async def submit(self, *, later: bool = False, error: Exception | None = None, **options) -> Job:
        async with self.copier.submission(RunOptions(["true"], cwd="copy", later=later, **options), self.hello) as plan:
            assert plan
            job = self._job(plan.options.cwd, detached=True, notes=plan.options.notes)
            if not later:
                await self.copier.send(plan, job.id, self.warn)
            elif key := await self.copier.freeze(plan, job.id, self.warn):
                await self.copier.send_frozen(key)
            if error:
                raise error
        return self._started(job)

    def child_of(self, parent: Job, *, detached: bool = True) -> Job:
        return self._started(
            self._job(parent.spec.cwd, detached=detached, ancestors=(*parent.spec.ancestors, Ancestor(parent.id, 1)))
        )

    async def restore(self, saved: Job) -> Job:
        """Continue a foreground job under a new id."""
        job = self._started(self._job(saved.spec.cwd, first_submitted_at=saved.spec.submitted_at))
        job.ghost = await self.copier.rejoined(cast("Run", _Run(job)), self.hello)
        return job

    async def resume_ended(self, job: Job) -> None:
        """Reconnect the ghost of a job that has ended without an agent, and whose directory is therefore unknown."""
        job.spec = msgspec.structs.replace(job.spec, cwd=None)
        job.ghost = await self.copier.rejoined(cast("Run", _Run(job)), self.hello)
        await self.end(job)

    async def end(self, job: Job, code: int | None = 0) -> None:
        self.exit(job, code)
        if job.ghost:
            while not isinstance(event := await job.ghost.read(), Ended):
                self.said.append(event.text)
            job.ghost.detach()

    async def wait(self, *jobs: Job) -> None:
        """End those of the jobs that still run, and fetch the results of all."""
        for job in jobs:
            if not job.exit:
                self.exit(job, 0)
        await self.copier.fetch_ended([job.status() for job in jobs], self.hello, self.warn)


@contextlib.asynccontextmanager
async def client_in(top: Path) -> AsyncIterator[Client]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("HOME", str(top / "home"))
        patch.delenv("XDG_STATE_HOME", raising=False)
        client = Client(top)
        patch.setattr(launch, "start", client.start_far_end)
        try:
            yield client
        finally:
            await client.restart()
