"""A seeded model of `--cwd copy`: a user and jobs change files at random, between commands and kills of the real code.

Each job also begins a target of its own, which it completes only at a clean end. The target of any other attempt must get a mark.
"""

import asyncio
import contextlib
import math

import pytest

from kits.copier import Client, Job, client_in, is_marked
from kits.versions import IGNORED, RESERVED, Versions, files_in, seeds
from xtreemos.errors import NotFound, TryLater, UsageError
from xtreemos.transfer import guard
from xtreemos.transfer.blocking import BlockingFarEnd
from xtreemos.transfer.copies.records import Records
from xtreemos.transfer.errors import CopyFailed, ResultsStale

STEPS = 60
SOURCE = f"{RESERVED}source"
DYING_FAR_END = """import os, sys
def count(event, _args, left=[{}]):
    left[0] -= event in ("os.rename", "os.link", "os.symlink", "os.remove", "os.mkdir", "os.rmdir")
    if left[0] < 0:
        os._exit(9)
sys.addaudithook(count)"""


def target_of(job: Job) -> str:
    return f"{RESERVED}{job.id}-{job.losses}.csv"


class Model:
    def __init__(self, client: Client, versions: Versions) -> None:
        self.client, self.versions, self.random = client, versions, versions.random
        self.calls_left = math.inf
        self.partial: dict[str, Job] = {}
        """The targets of the attempts that were killed or lost."""
        self.complete: dict[str, Job] = {}

    def dying(self, real):
        def call(*args, **how):
            self.calls_left -= 1
            if self.calls_left < 0:  # so no clean-up works either
                raise CopyFailed("killed")
            return real(*args, **how)

        return call

    def live(self) -> list[Job]:
        return [job for job in self.client.jobs.values() if not job.exit]

    def one_of(self, jobs) -> list[Job]:
        """Return one job, or none if there is none."""
        chosen = self.random.sample(jobs, min(1, len(jobs)))
        self.versions.story[-1] += "".join(f" {job.id}" for job in chosen)
        return chosen

    def options(self) -> dict:
        options = self.random.choice(({}, {}, {}, {"back": ["*.csv"]}, {"image": "mine"}))
        self.versions.story[-1] += f" {options}"
        return options

    def inputs(self, top) -> dict[str, str]:
        return {path: text for path, text in files_in(top, (".xos",)).items() if ".ckpt/" not in f"{path}/"}

    def begin(self, job: Job) -> None:
        (job.folder / target_of(job)).write_text("half\n")
        self.versions.work(job.id, job.folder)
        self.versions.use_database(job.id, job.folder)
        self.versions.keep_open(job.id, job.folder)

    def finish(self, job: Job, code: int | None) -> None:
        self.versions.close(job.id)
        self.versions.story[-1] += f" exit {code}"
        is_clean = code in (0, 1)
        (job.folder / target_of(job)).write_text("whole\n" if is_clean else "half\n")
        (self.complete if is_clean else self.partial)[target_of(job)] = job

    def check_partial(self, copy, folder) -> None:
        """Check in `folder` the targets that were made in `copy`."""
        for name in (name for name, job in self.partial.items() if job.folder == copy):
            assert is_marked(folder / name), f"{name} passes as complete in {folder}"

    async def edit(self):
        (self.client.root / SOURCE).write_text(str(len(self.versions.story)))
        self.versions.work("user", self.client.root)

    async def commit(self):
        self.versions.use_database(
            *self.random.choice([("user", self.client.root), *((job.id, job.folder) for job in self.live()[:1])])
        )

    async def ignore(self):
        (self.client.root / ".xosignore").write_text(self.random.choice((IGNORED, IGNORED, "")))

    async def compute(self):
        for job in self.one_of(self.live()):
            self.versions.work(job.id, job.folder)

    async def run(self):
        self.begin(job := await self.client.run(**self.options()))
        self.check_partial(job.folder, job.folder)

    async def retry(self):
        for job in self.one_of(self.live()):
            self.finish(job, code := self.random.choice((137, None)))
            self.client.exit(job, code)
            target = job.folder / target_of(job)
            self.client.retry(job)
            assert is_marked(target), "a retry starts on a partial file that passes as complete"
            self.begin(job)

    async def migrate(self):
        for job in self.one_of(self.live()):
            self.client.begin(job, is_restored=True, arrives=True)

    async def submit(self):
        running = {job.folder: files_in(job.folder) for job in self.live()}
        job = await self.client.submit(later=self.random.random() < 0.2, **self.options())
        assert self.inputs(job.folder) == self.inputs(self.client.root), "a submission has other inputs than the folder"
        assert running == {folder: files_in(folder) for folder in running}, "a submission has changed a running job's files"
        self.begin(job)

    async def follow(self):
        for first in self.one_of([job for job in self.live() if job.spec.notes]):
            job = await self.client.submit(after=[first.id], later=self.random.random() < 0.2)
            is_warned = any("gets its own copy" in line for line in self.client.said)
            assert (job.folder == first.folder) != is_warned, "a job silently lacks the results for which it waits"

    async def fork(self):
        for job in self.one_of(self.live()):
            self.begin(self.client.child_of(job, detached=self.random.random() < 0.5))

    async def checkpoint(self):
        self.client.checkpoints = {f"c{job.id[1:]}": job for job in self.one_of(self.live())}

    async def end(self):
        for job in self.one_of(self.live()):
            self.finish(job, code := self.random.choice((0, 0, 0, 1, 137, None)))
            await self.client.end(job, code)

    async def wait(self):
        for job in self.one_of([job for job in self.client.jobs.values() if job.spec.detached]):
            if not job.exit:
                self.finish(job, 0)
            with contextlib.suppress(ResultsStale):
                await self.client.wait(job)
            self.check_partial(job.folder, self.client.root)

    async def fetch(self):
        with contextlib.suppress(NotFound):
            await self.client.copier.fetch(".", self.client.hello, self.client.warn)

    async def forget(self):
        with contextlib.suppress(NotFound, TryLater, UsageError):
            await self.client.copier.forget(".", self.client.hello, force=False)

    async def kill_agent(self):
        self.calls_left = self.random.randrange(25)

    async def kill_far_end(self):
        await self.client.copier.close()
        self.client.before = DYING_FAR_END.format(self.random.randrange(20))

    async def step(self, action) -> None:
        client = self.client
        self.versions.story.append(action.__name__)
        try:
            await action()
        except CopyFailed as error:
            if not any(words in error.message for words in ("killed", "move your file away", "not in the grid any more")):
                raise
            client.said.append(error.message)
        await client.settle()
        self.versions.story[-1] += "".join(f"\n    {line}" for line in client.said)
        client.said.clear()
        if self.calls_left < 0:
            self.calls_left = math.inf
            await client.restart()
        self.versions.check(client.root, client.home, hidden=(guard.PART_PREFIX,))
        assert all(job.folder.is_dir() for job in (*self.live(), *client.checkpoints.values())), "a copy in use was removed"
        assert not any(map(is_marked, client.home.glob(f"*/*/project/{SOURCE}"))), "a source is marked, so its targets seem fresh"
        disturbed = {job.folder for job in self.partial.values()}
        whole = [job.folder / name for name, job in self.complete.items() if job.folder not in disturbed]
        assert not any(path.exists() and is_marked(path) for path in whole), "a file is marked although no job was killed"

    async def play(self) -> None:
        weights = {self.edit: 10, self.end: 10, self.run: 7, self.compute: 5, self.wait: 5, self.submit: 4, self.fork: 2}
        rare = (self.ignore, self.follow, self.checkpoint, self.fetch, self.forget, self.kill_agent, self.kill_far_end)
        weights |= dict.fromkeys(rare, 1) | {self.commit: 8, self.retry: 2, self.migrate: 1}
        for action in (self.ignore, *self.random.choices([*weights], [*weights.values()], k=STEPS)):
            await self.step(action)
        self.calls_left = math.inf
        while self.live():
            await self.step(self.end)
        await self.step(self.fetch)
        self.versions.check(self.client.root, self.client.home, hidden=(guard.PART_PREFIX, ".replaced"))


@pytest.mark.parametrize("seed", seeds(5))
def test_copies_lose_no_version_that_nobody_has_replaced(seed, tmp_path, monkeypatch):
    async def play(versions):
        async with client_in(tmp_path) as client:
            model = Model(client, versions)
            for owner, name in ((Records, "save"), (Records, "note_job"), (guard.Folder, "rename"), (BlockingFarEnd, "send")):
                monkeypatch.setattr(owner, name, model.dying(getattr(owner, name)))
            await model.play()

    with (versions := Versions(seed)).reporting():
        asyncio.run(play(versions))
