"""`--cwd copy`: runs jobs in a copy of the caller's folder, and fetches their results. The file work is in `transfer/copies`.

It reads and writes the caller's files, so only the agent of a person's own log-in has a `Copier`: neither the agent of jobs nor
that of a shared console does.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import logging
import math
import os
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path
from typing import Final, NamedTuple, TypeVar

import msgspec

from xtreemos.aem.agent.ghost.ports import Hello, Run
from xtreemos.aem.agent.runs import exposed, localfolder, relocating
from xtreemos.aem.agent.runs.copiedrun import CopiedRun
from xtreemos.aem.agent.runs.core import AgentCore
from xtreemos.aem.jobspec import JobSpec, is_everywhere
from xtreemos.aem.options import RunOptions
from xtreemos.aem.status import JobStatus
from xtreemos.errors import NotFound, TryLater, UsageError, XosError
from xtreemos.foundation import query
from xtreemos.foundation.cancelling import Tasks
from xtreemos.foundation.paths import user_state_dir
from xtreemos.foundation.words import readable, text_of
from xtreemos.images.model import MINE, VARIABLE
from xtreemos.names import array_of, unix_name
from xtreemos.transfer import guard, launch
from xtreemos.transfer.copies import far, model, sending, tree
from xtreemos.transfer.copies.keeper import IDLE_S, Keeper, local_errors
from xtreemos.transfer.copies.records import KEY, UNFETCHED_DAYS, Record, Records
from xtreemos.transfer.copies.syncing import Caller, Syncer, rules_of
from xtreemos.transfer.errors import CopyFailed, CopyTooLarge, FarFailed
from xtreemos.transfer.farend import FarEnd, Say

log = logging.getLogger(__name__)

COPY: Final = "copy"
NOTE: Final = "copy"
"""In a detached job's notes: the key of its copy."""
BRIEF_S: Final = 5.0
"""So long the far end stays after work for a detached job, which may be waiting for its slot."""
SWEEP_S: Final = 86400.0
Warn = Callable[[str], Awaitable[None]]
_T = TypeVar("_T")


class Plan(NamedTuple):
    """A command line that has been rewritten for the copy `record`. `shared` is the copy of its folder's foreground jobs."""

    options: RunOptions
    caller: Hello
    record: Record
    shared: Record
    bytes_max: int
    warnings: Sequence[str]
    program_words: int


def _limit(hello: Hello) -> int:
    text = hello.environment.get(model.LIMIT_VARIABLE)
    size = query.number(text) if text else model.SENT_BYTES_MAX
    if size is None or not 0 < size < math.inf:
        raise UsageError(f"{model.LIMIT_VARIABLE} is no size", "write for example 20G")
    return int(size)


def _caller(say: Say, bytes_max: int) -> Caller:
    loop = asyncio.get_running_loop()

    def from_thread(line: str) -> None:
        loop.call_soon_threadsafe(say, line)

    return Caller(from_thread, bytes_max)


async def _on_disk(work: Callable[[], _T]) -> _T:
    with local_errors():
        return await asyncio.to_thread(work)


@contextlib.asynccontextmanager
async def _saying(warn: Warn) -> AsyncIterator[Say]:
    said: list[asyncio.Future[None]] = []
    try:
        yield lambda line: said.append(asyncio.ensure_future(warn(line)))
    finally:
        await asyncio.gather(*said)


class Copier:
    """The copies of one log-in."""

    def __init__(self, core: AgentCore, statuses: Callable[[], Awaitable[Sequence[JobStatus]]]) -> None:
        """`statuses` lists the user's detached jobs."""
        self._core = core
        self._statuses = statuses
        self._node = core.local.name if core.local else ""
        self.top = f"/home/{unix_name(core.user, core.vo)}/{tree.TOP}"
        self._records = Records(user_state_dir() / "copies" / f"{core.user}@{core.vo}" / self._node)
        self._keeper = Keeper(self._records, self._start)
        self._is_closed = False
        core.when_full(self._keeper.release)
        self._running = defaultdict[str, set[str]](set)
        """The foreground jobs in each copy."""
        self._swept_at = 0.0
        self._beside = Tasks()

    async def _start(self, say: Say) -> FarEnd:
        if self._is_closed:
            raise CopyFailed("no files are copied, because the session has ended", "log in again")
        return await launch.start(far.MODULES, vo=self._core.vo, idle_s=int(IDLE_S) + 60, say=say)

    async def close(self, *, for_good: bool = False) -> None:
        """End the far end. `for_good`: the session ends, so jobs must end without waiting for their results."""
        self._is_closed |= for_good
        await self._keeper.close()

    # -- deciding --------------------------------------------------------------------------------------------------------

    async def plan(self, chosen: RunOptions, hello: Hello, *, detached: bool) -> Plan | None:
        """Return how a command runs in a copy, or None if it uses none. It needs no network. Raises UsageError, CopyFailed."""
        is_shared = is_everywhere(text_of(hello.cwd), self._core.user, self._core.vo)
        if chosen.cwd not in (None, COPY) or chosen.again or not hello.cwd or (is_shared and not chosen.cwd):
            return None
        if not chosen.cwd and (chosen.into or text_of(hello.cwd) in ("/", *localfolder.NEVER_COPIED)):
            return None  # without a look at the records: on a node they lie in the grid home, which may be down
        return await _on_disk(lambda: self._plan(chosen, hello, detached=detached, is_shared=is_shared))

    def _plan(self, chosen: RunOptions, hello: Hello, *, detached: bool, is_shared: bool) -> Plan | None:
        here = os.fsdecode(hello.cwd)
        if is_shared:
            if os.path.isdir(f"{here}/{COPY}"):
                return None  # as in earlier releases
            raise UsageError("every node has this folder, so it needs no copy", "leave out --cwd copy")
        root = self._records.remembered(here) or (here if chosen.cwd else None)
        if root is None:
            return None
        is_mine = (chosen.image or hello.environment.get(VARIABLE)) == MINE
        rules = rules_of(Record(key="", root=root, name="", with_software=is_mine, back=chosen.back))
        if here != root and any(rules.leaves_out(root, one, is_folder=True) for one in tree.lineage(os.path.relpath(here, root))):
            if not chosen.cwd:
                raise UsageError("this folder is left out of the copy of a folder above it", "--cwd copy gives it its own copy")
            root = here
        own = (self._records.folder, self._core.grid)
        if localfolder.is_too_wide(root) or any(path.resolve().is_relative_to(root) for path in own):
            raise UsageError("--cwd copy takes neither your home, /tmp, nor a folder with xos's own files", "cd to your project")
        back = [one.removeprefix(root) if one.startswith(f"{root}/") else one for one in chosen.back]
        record = shared = msgspec.structs.replace(self._records.shared(root), with_software=is_mine, back=back)
        if detached:
            key = f"job-{os.urandom(8).hex()}"
            record = msgspec.structs.replace(shared, key=key, name=key, tasks=chosen.count, rows={})
            chosen = dataclasses.replace(chosen, notes=chosen.notes | {NOTE: key})
        source, copy = text_of(os.fsencode(root)), text_of(os.fsencode(f"{self.top}/{record.place}"))
        lines = [] if self._node else relocating.warnings(chosen, hello, source, str(Path.home()), is_mine=is_mine)
        lines += [relocating.FEW_VARIABLES] * (self._records.remembered(root) != root)
        options, caller = relocating.relocated(chosen, hello, source, copy, is_mine=is_mine)
        if not self._node:
            passed = {*caller.environment, *(row.partition("=")[0] for row in options.env)}
            lines += exposed.newly_left_out(hello.environment.keys() - passed)
        return Plan(options, caller, record, shared, _limit(hello), lines, len(chosen.argv))

    def check_folder(self, spec: JobSpec, hello: Hello) -> None:
        """On a machine that is no node, refuse a detached job that would start in a local folder. Raises UsageError."""
        if not self._node:
            localfolder.check(spec, text_of(hello.cwd))

    # -- foreground jobs -------------------------------------------------------------------------------------------------

    async def run(self, plan: Plan, hello: Hello) -> Run:
        """Send the folder, run the job, and fetch its results. `hello` is the caller with all its variables."""
        key, jobs = plan.record.key, list[str]()

        async def send(spec: JobSpec, tell: Say) -> None:
            caller = _caller(lambda line: tell(f"xos: {line}"), plan.bytes_max)
            for line in plan.warnings:
                caller.say(line)

            def step(syncer: Syncer) -> None:
                syncer.send(plan.record, caller, is_in_use=bool(self._running[key]))
                self._records.note_job(array_of(spec.job), key)

            await self._keeper.do(key, step, caller.say)
            self._running[key].add(spec.job)
            jobs.append(spec.job)
            self._sweep_soon()

        options = await self._core.imaging.resolved(plan.options, hello, None)
        try:
            run = await self._core.run(options, plan.caller, before=send)
        except BaseException:
            self._running[key].difference_update(jobs)
            raise
        return self._wrapped(run, key, jobs, plan.bytes_max, plan)

    async def rejoined(self, run: Run, hello: Hello) -> Run:
        """Return a run that was attached or resumed; if it is in a copy, one that fetches its results."""
        spec = getattr(run, "spec", None)
        if spec is None or spec.detached or (self._node and not (spec.cwd or "").startswith(self.top)):
            return run
        if (key := (await _on_disk(self._records.jobs)).get(array_of(spec.job))) is None:
            return run
        mark = f"{spec.job} {id(run)}"  # the ghost that it replaces removes its own
        self._running[key].add(mark)
        return self._wrapped(run, key, [mark], _limit(hello), None)

    def _wrapped(self, run: Run, key: str, jobs: list[str], bytes_max: int, plan: Plan | None) -> Run:
        def leave() -> None:
            self._running[key].difference_update(jobs)

        async def fetch(say: Say) -> None:
            caller, back = _caller(say, bytes_max), plan.record.back if plan else None

            def step(syncer: Syncer) -> None:
                syncer.fetch(key, caller, is_last=self._running[key] <= set(jobs), back=back)
                if getattr(run, "exit", True):  # otherwise it may still run, and be attached
                    self._records.note_job(array_of(jobs[0].split()[0]), None)

            if jobs:
                await self._keeper.do(key, step, say)
                leave()

        words = plan.program_words if plan and run.program_words else 0
        return CopiedRun(run, fetch=fetch, on_detach=leave, program_words=words)

    # -- detached jobs ---------------------------------------------------------------------------------------------------

    async def send(self, plan: Plan, job: str, warn: Warn) -> None:
        """Make the copy of a job that is about to be submitted."""
        async with _saying(warn) as say:
            caller, key = _caller(say, plan.bytes_max), plan.shared.key
            for line in plan.warnings:
                say(line)

            def step(syncer: Syncer) -> None:
                syncer.send(plan.shared, caller, is_in_use=bool(self._running[key]), for_job=False)
                syncer.send_own(plan.record, caller)
                self._records.note_job(array_of(job), plan.record.key)

            await self._keeper.do(key, step, say, idle_s=BRIEF_S)
        self._sweep_soon()

    async def freeze(self, plan: Plan, job: str, warn: Warn) -> str:
        """In place of `send`: store the folder's present files on this machine. Return the key for `send_frozen` or `discard`."""
        record = plan.record

        def store() -> str:
            record.note_sent(time.time_ns())
            try:
                with contextlib.closing(guard.Folder(record.root)) as folder:
                    line = sending.freeze(folder, rules_of(record), self._records.frozen(record.key), plan.bytes_max)
                self._records.save(record)
            except BaseException:
                self._records.remove(record.key)
                raise
            self._records.note_job(array_of(job), record.key)
            if self._records.remembered(record.root) != record.root:
                self._records.save(plan.shared)
            return line

        for line in (*plan.warnings, await _on_disk(store)):
            await warn(line)
        return record.key

    async def send_frozen(self, key: str) -> None:
        """Make the copy of a frozen folder, before its job is submitted. After a success, further calls do nothing."""

        def step(syncer: Syncer) -> None:
            if self._records.frozen(key).exists() and (record := self._records.load(key)):
                syncer.send_own(record, Caller(log.info))

        if await _on_disk(lambda: self._records.load(key)) is None:
            raise CopyFailed("the files that were set aside for this job are gone", "submit it again")
        if await _on_disk(self._records.frozen(key).exists):
            await self._keeper.do(key, step, log.info, idle_s=BRIEF_S)

    async def discard(self, key: str) -> None:
        """Remove the frozen files of a job that will never be submitted."""
        if KEY.fullmatch(key) is not None and await _on_disk(self._records.frozen(key).exists):
            await _on_disk(lambda: self._records.remove(key))

    async def fetch_ended(self, ended: Sequence[JobStatus], hello: Hello, warn: Warn) -> None:
        """Fetch the results of ended jobs. A copy is removed once all its jobs have succeeded; `--again` needs the others."""
        keys = {} if self._node else await _on_disk(self._records.jobs)  # a manager of an earlier release drops notes
        by_key = defaultdict[str, dict[str, JobStatus]](dict)
        for status in ended:
            if status.detached and KEY.fullmatch(key := keys.get(array_of(status.job)) or status.notes.get(NOTE, "")):
                by_key[key][status.job] = status
        failures = []
        for key, jobs in by_key.items():
            try:
                await self._fetch_jobs(key, jobs, hello, warn)
            except (CopyFailed, CopyTooLarge, FarFailed, UsageError) as error:  # the other copies are still fetched
                failures.append(error)
        for failure in failures[:-1]:
            await warn(failure.line())
        if failures:
            raise failures[-1]

    async def _fetch_jobs(self, key: str, jobs: dict[str, JobStatus], hello: Hello, warn: Warn) -> None:
        record = await _on_disk(functools.partial(self._records.load, key))
        if record is None:
            await warn(f"job {min(jobs)} ran in ~/{tree.TOP}/{key}; `xos wait` fetches results where it was submitted")
        elif record.tasks and not record.is_removed:
            is_last = len(jobs) >= record.tasks
            await self._fetch(key, hello, warn, is_last=is_last, drop=is_last and not any(one.shell_code for one in jobs.values()))

    async def _fetch(
        self, key: str, hello: Hello, warn: Warn, *, is_last: bool, drop: bool = False, back: list[str] | None = None
    ) -> None:
        async with _saying(warn) as say:
            caller = _caller(say, _limit(hello))
            await self._keeper.do(
                key, lambda syncer: syncer.fetch(key, caller, is_last=is_last, drop=drop, back=back), say, idle_s=BRIEF_S
            )

    # -- `xos copies` ----------------------------------------------------------------------------------------------------

    async def listing(self) -> Sequence[tuple[Record, str]]:
        """Return the copies, each with its detached job or ""."""
        jobs = {key: job for job, key in (await _on_disk(self._records.jobs)).items()}
        return await _on_disk(lambda: [(one, jobs.get(one.key, "?") if one.tasks else "") for one in self._records.all()])

    async def _named(self, name: str, hello: Hello) -> tuple[Record, bool]:
        """Return the copy of a job or a folder, and whether it is in use."""

        def find() -> Record | None:
            jobs = self._records.jobs()
            if key := jobs.get(name) or jobs.get(array_of(name)):
                return self._records.load(key)
            path = os.path.realpath(os.path.join(os.fsdecode(hello.cwd), name))
            return self._records.load(self._records.key_of((os.path.isdir(path) and self._records.remembered(path)) or path))

        if (record := await _on_disk(find)) is None or record.is_removed:
            raise NotFound(f"{'this folder' if name == '.' else readable(name)} has no copy", "see `xos copies`")
        if await _on_disk(self._records.frozen(record.key).exists):
            raise TryLater(f"job {name} has not been sent yet", "see `xos ps`")
        return record, record.key in await self._in_use() if record.tasks else bool(self._running[record.key])

    async def _in_use(self) -> set[str]:
        keys = await _on_disk(self._records.jobs)
        return {keys.get(array_of(one.job)) or one.notes.get(NOTE, "") for one in await self._statuses() if not one.has_ended}

    async def fetch(self, name: str, hello: Hello, warn: Warn) -> None:
        """Fetch all that the copy of a job or a folder has now, whatever `--back` said."""
        record, is_in_use = await self._named(name, hello)
        await self._fetch(record.key, hello, warn, is_last=not is_in_use, back=[])
        pending = [job for one, job in await self.listing() if job and one.sent_ns and one.root == record.root]
        if pending and not record.tasks:
            await warn(f"the jobs that you submitted here have copies of their own; to fetch those: xos wait {' '.join(pending)}")

    async def forget(self, name: str, hello: Hello, *, force: bool) -> None:
        """Remove the copy of a job or a folder, and the choice for that folder."""
        record, is_in_use = await self._named(name, hello)
        if is_in_use:
            raise TryLater("a job that has not ended uses this copy", "see `xos ps`")
        if record.sent_ns and not force:
            raise UsageError("this copy may have results that were not fetched", "use --fetch first, or add --force")
        if record.has_more and not force:
            raise UsageError("this copy has files that were left in the grid", f"add --force, or first get them: {record.download}")
        await self._keeper.do(record.key, lambda syncer: syncer.drop(record), log.info, idle_s=0)
        await _on_disk(lambda: self._records.remove(record.key))

    def _sweep_soon(self) -> None:
        if time.time() - self._swept_at > SWEEP_S:
            self._swept_at = time.time()
            self._beside.start(self._sweep(), "remove expired copies")

    async def _sweep(self) -> None:
        """Remove the expired copies of all the user's machines, except those of live jobs."""

        def find(syncer: Syncer) -> set[str]:
            names = syncer.link.call("copy.expired", days_max=UNFETCHED_DAYS).head.get("names")
            return set(filter(KEY.fullmatch, map(str, names if isinstance(names, list) else ())))

        def drop(syncer: Syncer) -> None:
            for name in expired - used:
                syncer.link.call("copy.drop", name=name)
            for key in set(old) - used:
                self._records.remove(key)

        try:
            expired, old = await self._keeper.do("", find, log.info, idle_s=None), await _on_disk(self._records.old)
            if expired or old:
                used = await self._in_use()
                await self._keeper.do("", drop, log.info, idle_s=None)
        except XosError as error:
            log.warning("expired copies were not removed: %s", error.line())
