"""Migration, checkpoints and restores, as the agent requests them. The job's node does the work."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, NotRequired, TypedDict, TypeVar, cast

import msgspec

from xtreemos.aem.agent.ghost.ports import Hello, Run
from xtreemos.aem.agent.runs.control import checkpoint_children
from xtreemos.aem.agent.runs.control.job_location import undisputed
from xtreemos.aem.agent.runs.control.status_query import JobFinder
from xtreemos.aem.agent.runs.core import AgentCore
from xtreemos.aem.agent.runs.foreground.remote import RemoteRun
from xtreemos.aem.agent.runs.parts.coordinated_checkpoint import save_parts, settled
from xtreemos.aem.agent.runs.parts.membership import parts_running
from xtreemos.aem.agent.runs.parts.parallel import ParallelRun
from xtreemos.aem.agent.runs.parts.specs import named
from xtreemos.aem.agent.runs.submission.again import notes_of_successor
from xtreemos.aem.agent.runs.submission.detached import Detached
from xtreemos.aem.checkpoint_rules import GONE_MEANWHILE, NO_CHECKPOINT, READS_MAX, checkpoints_of_driver
from xtreemos.aem.definition.compiler import recompiled
from xtreemos.aem.definition.legacy import definition_of, is_driver
from xtreemos.aem.detached.migration import moved_to
from xtreemos.aem.detached_options import DetachedOptions
from xtreemos.aem.discovery.nodes import NodePool
from xtreemos.aem.discovery.registry import within_standing
from xtreemos.aem.jobspec import PREDECESSORS_MAX, JobSpec, Winsize, from_wire
from xtreemos.aem.recovery.timeouts import LOST_S
from xtreemos.aem.roster import roster_in
from xtreemos.aem.status import ExitRecord, JobStatus
from xtreemos.errors import ConnectionLost, NotFound, RemoteError, TryLater, Unreachable, UsageError, XosError
from xtreemos.foundation.clocks import span
from xtreemos.foundation.ipc.frames import Kind
from xtreemos.foundation.jobd.model import Seen
from xtreemos.foundation.util.async_tasks import cancel_all, side_by_side
from xtreemos.names import check_checkpoint, check_job, check_node, checkpoint_id, is_job, job_id, task_id, task_index

LOOK_S = 0.05
SAY_AFTER_S = 3.0
ASK_S = 60.0  # the volume's server may be changing its node
OUTCOME_S = 5.0  # a cancelled migration waits so long to learn where its job is
ENDING_S = 10.0  # the removal of a checkpoint waits so long for the end of its job
NOTE_CHARS_MAX = 1000
NOT_HERE = "job-not-here"
REPEATED = "xos: warning: the job was already restored as job {job}; this restart also rolls back that job's results"

T = TypeVar("T")

Warn = Callable[[str], Awaitable[None]]
Migration = TypedDict("Migration", {"job": str, "from": str, "node": str, "bytes": int, "precopied_bytes": int, "pause_s": float})
"""A finished migration: the job, its old and its new node, the bytes sent in all and before the pause, and that pause."""


class Checkpoint(TypedDict):
    """A stored checkpoint. Of an `incomplete` one only the id is certain to be there."""

    id: str
    job: str
    command: str
    made_at: float
    bytes: int
    incomplete: NotRequired[bool]
    expires_at: NotRequired[float]


async def wait_end(pool: NodePool, job: str, node: str, *, lost_after_s: float, warn: Warn) -> ExitRecord:
    """Return the exit record of a foreground job that runs on `node` now, wherever it ends. Raises Unreachable after `lost_after_s`."""
    while True:
        try:
            await pool.wait_answering(node, LOST_S)
        except Unreachable:
            await warn(f"job {job}: no contact with node {node}; waiting up to {span(lost_after_s)}")
            await pool.wait_answering(node, lost_after_s)
        try:
            record: ExitRecord = dict(await (await pool.open(node, "job.wait", {"job": job})).result())
        except ConnectionLost:
            await asyncio.sleep(LOOK_S)
            continue
        if (to := moved_to(record)) is None:
            return record
        await _wait_there(pool, job, node := to.node)


async def _wait_there(pool: NodePool, job: str, node: str) -> None:
    """Wait until a job that has left for a node runs there, or has ended there. Raises TryLater: its manager has not followed it."""
    since_at, end_s = time.time() - LOST_S, time.monotonic() + LOST_S
    while not any(row["job"] == job for row in (await pool.call(node, "job.list", {"since_at": since_at}))["jobs"]):
        if time.monotonic() > end_s:
            raise TryLater(
                f"job {job} has left for node {node} and waits there for the VO's manager, or its log-in", "see `xos ps`"
            )
        await asyncio.sleep(LOOK_S)


async def _with_job(word: str, work: Callable[[], Awaitable[T]], doing: str, say: Warn) -> T:
    """Do something with a job that runs, which takes as long as the job is large."""
    answer = asyncio.ensure_future(settled(work))
    try:
        if not (await asyncio.wait([answer], timeout=SAY_AFTER_S))[0]:
            await say(f"job {word} is being {doing} as you asked; a large job takes a while")
        return await answer
    except RemoteError as error:
        said = f"job {word} is not {doing}, and runs on where it is: {error.message}"
        raise (
            error
            if error.code == NOT_HERE or error.message.endswith(GONE_MEANWHILE)
            else RemoteError({**error.wire, "message": said})
        ) from None
    except ConnectionLost as error:
        raise ConnectionLost(f"{error.message}, so job {word} may still be {doing}", "check that before you try again") from error
    finally:
        await cancel_all([answer])


async def _say_nothing(_line: str) -> None:
    """Drop a remark on a silent node."""


class CheckpointsAndMigrations:
    """Requests the checkpoints, restores and migrations of one session. `JobsApi` describes the methods."""

    def __init__(self, core: AgentCore, detached: Detached, finder: JobFinder) -> None:
        self._core = core
        self._detached = detached
        self._finder = finder

    async def _running(self, word: str) -> JobStatus:
        status = undisputed(await self._finder.find_one(word))
        if status.has_ended or not status.node or status.state == "queued":
            raise NotFound(f"job {word} {'has ended' if status.has_ended else 'does not run yet'}", "see `xos ps -a`")
        return status

    async def _parts(self, job: str) -> dict[int, JobStatus]:
        known = [run.node for run in self._core.runs.values() if run.spec.part is not None and run.spec.part.of == job]
        return await parts_running(self._core.pool, self._core.user, job, known, self._core.locator.proofs)

    async def _part(self, word: str, index: int) -> JobStatus:
        """Return the status of a part of a parallel job, which goes by the name of its part 0 also when that has ended."""
        status = (await self._parts(check_job(word))).get(index)
        if status is None:
            raise NotFound(f"no parallel job {word} of yours has a part p{index} that runs", "see `xos ps`")
        return status

    async def _call(self, status: JobStatus, method: str, params: dict[str, Any], warn: Warn) -> Any:
        """Ask a job's node, and pass on what it says meanwhile."""
        await self._core.pool.wait_answering(status.node)
        with contextlib.closing(await self._core.pool.open(status.node, method, {"job": status.job, **params})) as call:
            while (frame := await call.receive()).kind is not Kind.RESULT:
                if isinstance(frame.body, dict) and "note" in frame.body:
                    await warn(str(frame.body["note"])[:NOTE_CHARS_MAX])
            return frame.body

    async def migrate(self, name: str, node: str | None, *, part: int | None, drop_connections: bool, warn: Warn) -> Migration:
        """Migrate a job, and return when it runs on its new node."""
        params = {"node": node and check_node(node), "drop_connections": drop_connections}
        if node:
            await self._check_exists(node)
        status = await (self._running(name) if part is None else self._part(name, part))
        called = name if part is None else f"{name} (p{part})"
        moved = None
        try:
            moved = await _with_job(called, lambda: self._call(status, "job.move", params, warn), "moved", warn)
            await _wait_there(self._core.pool, status.job, moved["node"])
        except asyncio.CancelledError:
            text = (
                f"too late to cancel: job {called} has left for node {moved['node']}"
                if moved
                else await self._outcome(status, called)
            )
            with contextlib.suppress(TimeoutError):  # the caller reads no more
                await asyncio.wait_for(warn(text), OUTCOME_S)
            raise
        return cast("Migration", {"job": status.job, "from": status.node, "precopied_bytes": 0, **moved})

    async def _outcome(self, status: JobStatus, called: str) -> str:
        """Say what has become of a job whose `job.move` was closed. Nodes before release 0.4 cannot tell."""
        unknown = f"node {status.node} has not confirmed the cancellation, so job {called} may still move; see `xos ps`"
        try:
            async with asyncio.timeout(OUTCOME_S):
                if (await self._core.pool.call(status.node, "job.stays", {"job": status.job}))["stays"]:
                    return f"the migration is cancelled; job {called} continues on node {status.node}"
        except TimeoutError:
            return unknown
        except XosError as error:
            if error.code != NOT_HERE:
                return unknown
        return f"too late to cancel: job {called} has left node {status.node} or has ended; see `xos ps -a`"

    async def _check_exists(self, node: str) -> None:
        """Raise NotFound if the VO has no such node."""
        registry = self._core.registry
        if registry is not None and await registry.lacks(node):
            raise NotFound(f"VO {self._core.vo} has no node {node}", "see `xos nodes`")

    async def checkpoint(self, name: str, *, drop_connections: bool, warn: Warn) -> Checkpoint:
        """Checkpoint a running job."""
        status = await self._running(name)
        return cast("Checkpoint", await _with_job(name, lambda: self._save(status, warn, drop=drop_connections), "saved", warn))

    async def checkpoints(self) -> list[Checkpoint]:
        """Return the user's checkpoints."""
        return list(await self._ask("checkpoint.list", {}))

    async def saved_job(self, checkpoint: str) -> JobSpec:
        """Return the job of a checkpoint."""
        return from_wire(await self._ask("checkpoint.read", {"id": check_checkpoint(checkpoint)}))

    async def check_unneeded(self, checkpoints: Sequence[str]) -> None:
        """Raise UsageError for the periodic checkpoint of an unfinished detached job. Its next attempt could not tell that it has run."""
        jobs = {row["job"] for row in await self.checkpoints() if row["id"] in checkpoints}
        for status in await self._detached.statuses_of(sorted(jobs)) if jobs else ():
            own = {status.job, *checkpoints_of_driver(status.job, status.ancestors)}
            if status.has_ended or status.always or not (needed := own.intersection(checkpoints)):
                continue
            try:  # a script may have killed the job just before
                await asyncio.wait_for(self._detached.wait([status.job], _say_nothing), ENDING_S)
            except TimeoutError:
                raise UsageError(
                    f"job {status.job} needs checkpoint {min(needed)} to roll its files back after a failure",
                    f"remove it when that job has ended, or end the job: xos kill {status.job}",
                ) from None

    async def remove_checkpoint(self, checkpoint: str) -> None:
        """Remove a checkpoint. Raises UsageError while a job reads old inputs that only this checkpoint keeps."""

        async def remove(ended: str) -> str:
            return str(
                (await self._ask("checkpoint.remove", {"id": check_checkpoint(checkpoint), "ended": ended})).get("reader", "")
            )

        if (reader := await remove("")) and await self._has_ended(reader):
            reader = await remove(reader)
        if reader:
            raise UsageError(
                f"checkpoint {checkpoint} keeps the old version of an input for job {reader}", "remove it when that job has ended"
            )

    async def _has_ended(self, job: str) -> bool:
        try:
            return (await self._finder.find_one(job)).has_ended
        except NotFound:
            return True

    async def _save(self, status: JobStatus, warn: Warn, *, drop: bool) -> Any:
        """Save a job; with any part of a parallel one, or its driver, all parts."""
        run = self._core.runs.get(status.job)
        job = run.spec.part.of if run is not None and run.spec.part is not None else status.part_of
        if status.parts or is_driver(status.wrapper or status.command):
            job = status.job
        if job is None:
            return await self._call(status, "job.save", {"drop_connections": drop}, warn)
        parts = await self._parts(job)
        return (await save_parts(self._core.pool, parts, checkpoint_id(os.urandom(8)), self.remove_checkpoint)).row

    async def _ask(self, method: str, params: dict[str, Any]) -> Any:
        """Ask about checkpoints, on this machine or a core node: whoever answers gets the user's files."""
        assert self._core.tickets is not None, "only a log-in has these commands"
        return await self._core.tickets.ask_trusted(
            lambda node: self._core.pool.call(node, method, params, ASK_S),
            lambda error: error.fault != "caller" or error.code in ("EACCES", UsageError.code),  # the user has no files there
        )

    async def restore(
        self, checkpoint: str, node: str | None, hello: Hello, *, force: bool = False, detach: bool = False
    ) -> Run | tuple[str, list[str]]:
        """Restore a checkpoint; return the run of a foreground job, or the id of a detached one and the warnings for its user.

        Scripts rely on a parallel job's checkpoint running in the foreground, so only `detach` or the job's id submits a driver.
        """
        try:
            read = await self._ask("checkpoint.read", {"id": check_checkpoint(checkpoint)})
        except RemoteError as error:
            if error.code != NO_CHECKPOINT or not (last := await self._last_of(checkpoint)):
                raise
            return await self.restore(last, node, hello, force=force, detach=True)
        saved = from_wire(read)
        generation, restored = read.get("restored", (-1, ""))  # a node of an earlier release does not say
        own = saved.part.of if saved.part else saved.job
        for job in {own, saved.whole_job, restored or own}:
            await self._check_over(job, is_parallel=saved.part is not None, may_drive=bool(saved.parent) and job != own)
        spec = await within_standing(self._core.registry, _restarted(saved, checkpoint, node, hello, force=force))
        spec = msgspec.structs.replace(spec, generation=generation + 1)
        warnings = [] if restored in ("", own, saved.whole_job) else [REPEATED.format(job=restored)]
        if saved.part is not None:
            if node:
                raise UsageError(f"checkpoint {checkpoint} is of a parallel job, which takes no --node")
            roster = roster_in(read["roster"])

            async def read_part(index: int) -> JobSpec:
                part = from_wire(await self._ask("checkpoint.read", {"id": checkpoint, "part": index}))
                return await within_standing(self._core.registry, _restarted(part, checkpoint, None, hello, force=force))

            parts = await side_by_side(read_part, roster.living[1:], READS_MAX)
            await self._check_children(checkpoint, [spec, *parts])
            if not detach:
                return _warned(self._core.follow_parts(named([spec, *parts], spec.job), len(roster.nodes)), warnings)
        else:
            await self._check_children(checkpoint, [spec])
        if detach and not saved.detached:
            saved = await self._driver_of(saved, checkpoint)
            spec = msgspec.structs.replace(_restarted(saved, checkpoint, None, hello, force=force), generation=generation + 1)
        if spec.detached:
            spec = msgspec.structs.replace(await self._in_flow(spec, saved), notes=notes_of_successor(saved))
            await self._detached.submit(spec)
            return spec.job, warnings
        return _warned(self._core.follow(spec, None), warnings)

    async def _last_of(self, job: str) -> str:
        """Return the last checkpoint of a detached job's parts, or else the one that it was restarted from; "" if there is none."""
        spec = await self._detached.submission(job) if is_job(job) else None
        if spec is None:
            return ""
        made = {row["id"]: row["made_at"] for row in await self.checkpoints() if not row.get("incomplete")}
        if own := made.keys() & checkpoints_of_driver(job, spec.ancestors):
            return max(own, key=made.__getitem__)
        if spec.resume == job or spec.resume not in made:
            return ""
        await self._check_over(job, is_parallel=spec.drives_parts, may_drive=True)
        has_failed = any(one.has_failed for one in await self._detached.statuses_of([job]))
        return spec.resume if has_failed else ""  # the rollback would undo a finished job's results

    async def _driver_of(self, part: JobSpec, checkpoint: str) -> JobSpec:
        """Return the detached job of a saved part, which has its options, its input and its file of `-o`. Raises UsageError."""
        hint = f"restore it in the foreground: xos restart {checkpoint}"
        if part.part is None or part.part.is_charged or not part.parent or (part.predecessors and part.anchor is None):
            raise UsageError(f"--detach: checkpoint {checkpoint} is of a foreground job", hint)
        await self._check_over(part.parent, is_parallel=True, may_drive=True)
        if (driver := await self._detached.submission(part.parent)) is None or not driver.drives_parts:
            raise UsageError(f"--detach: the job manager no longer knows the parallel job {part.parent}", hint)
        # A node wrote `part`, and must not gain the volumes of another job by naming it.
        if (driver.volumes, driver.within, definition_of(driver).nodes) != (part.volumes, part.within, part.part.count):
            raise UsageError(f"--detach: job {part.parent} has other --files, --within or --nodes than its checkpoint", hint)
        return msgspec.structs.replace(
            driver.task(part.parent), cwd=part.cwd if driver.own_folder else driver.cwd, own_folder=False
        )

    async def _in_flow(self, spec: JobSpec, saved: JobSpec) -> JobSpec:
        """Let a restarted job take the place of `saved` in its flow, if that job has failed and is still the latest of its task."""
        step = saved.course.step if saved.course else None
        rows = await self._detached.flow(step.flow) if step else []
        if not any((row.job, row.step) == (saved.job, step) and row.has_failed for row in rows):  # a node wrote `saved`
            return spec
        if step and await self._detached.excluded_origin(step.flow, spec):
            return spec
        course = msgspec.structs.replace(spec.course or DetachedOptions(), step=step)
        return msgspec.structs.replace(spec, job=task_id(spec.job, task_index(saved.job)), course=course)

    async def _check_children(self, checkpoint: str, restarted: list[JobSpec]) -> None:
        parents = {job for spec in restarted if not spec.forced for job in spec.predecessors}
        listed = await self._detached.statuses(ended_since=0.0) if parents else []
        if any(one.descends_from(parents) for one in listed):
            saved_at = next((row.get("made_at") for row in await self.checkpoints() if row["id"] == checkpoint), None)
            checkpoint_children.check_finished(listed, parents, saved_at)

    async def _check_over(self, job: str, *, is_parallel: bool, may_drive: bool) -> None:
        parts: list[JobStatus] = []
        if is_parallel:
            drivers = await self._detached.statuses_of([job]) if may_drive else []  # one may wait for nodes, without any part
            parts += [one for one in drivers if not one.has_ended] or (await self._parts(job)).values()
        else:
            with contextlib.suppress(NotFound):
                parts.append(await self._finder.find_one(job))
        if away := next((status for status in parts if status.state == "away"), None):
            raise UsageError(
                f"job {job} may still run, and its files would go back under it: {away.reason or 'its node is unreachable'}",
                f"run `xos kill {away.job}` unless you have done so, then `xos wait {away.job}`",
            )
        if left := [status.job for status in parts if not status.has_ended]:
            raise UsageError(
                f"job {job} still runs, and its files would go back under it", f"end it first: xos kill {' '.join(left)}"
            )


def _warned(run: RemoteRun | ParallelRun, warnings: list[str]) -> Run:
    for line in warnings:
        run.say(line)
    return run


def _restarted(saved: JobSpec, checkpoint: str, node: str | None, hello: Hello, *, force: bool = False) -> JobSpec:
    """Return the job that goes on from a checkpoint of `saved`. A node that does not know checkpoints would run it from its beginning."""
    return recompiled(
        saved,
        dataclasses.replace(definition_of(saved), resume=checkpoint, node=node, reservation="", at_once=0, begin_at=0.0),
        job=job_id(os.urandom(8)),
        forced=checkpoint if force else "",
        predecessors=(*saved.predecessors, saved.job)[-PREDECESSORS_MAX:],
        chain_ends_at=0.0,
        first_submitted_at=saved.first_submitted_at or saved.submitted_at,
        course=None,  # it waits for nothing, and is no step
        seen=None if saved.detached else Seen(anew=True),
        tty=Winsize(hello.tty.rows, hello.tty.cols) if saved.tty and hello.tty else saved.tty,
        submitted_at=time.time(),
        files=b"",
        count=1,  # the node that saved the job wrote its description, and neither an array nor a job beside another can be saved
        into="",
        anchor=None,
        subleased=False,
        anew="",
        has_run=False,
    )
