"""Queries job statuses: asks the nodes and the VO's manager, and combines their reports into one `JobStatus` for each job."""

from __future__ import annotations

import asyncio
import functools
import operator
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any, Final, TypeVar

from msgspec.structs import replace

from xtreemos.aem.agent.ghost.ports import Run
from xtreemos.aem.agent.runs.control import each_status, job_location
from xtreemos.aem.agent.runs.control.job_names import Named, ids_of, mark_arrays, meaning_of, one_submission, resolve
from xtreemos.aem.agent.runs.control.proofs import Proofs, Weight, sifted
from xtreemos.aem.agent.runs.core import AgentCore
from xtreemos.aem.agent.runs.foreground.remote import RemoteRun
from xtreemos.aem.agent.runs.submission.detached import Detached
from xtreemos.aem.detached.model import LISTED_S, JobUnknown, NoManager
from xtreemos.aem.discovery.attendance import Absent, Attendance
from xtreemos.aem.discovery.need import ANY_NEED, ANYBODY, SMALL_MAX, Need
from xtreemos.aem.discovery.nodes import GATHER_S, Candidate
from xtreemos.aem.status import OF_LISTING, JobStatus, gpu_use_of_parts, has_lost_data, is_success, protection_of_parts, task_bitmap
from xtreemos.errors import NotFound, PermissionRefused, Unreachable, UsageError, XosError
from xtreemos.foundation.util.async_tasks import cancel_all
from xtreemos.names import array_of, check_job, is_job, without_tasks

LIST_S: Final = 5.0
RETRY_S: Final = 0.2
ENDS_MAX: Final = 2000
"""A node lists no more ended jobs than this."""
ENDS_S: Final = 0.5
"""The nodes are asked without the manager's ends after this time, so that a silent site and a silent node are awaited together."""
CLOCKS_APART_S: Final = 600.0
T = TypeVar("T")
_Known = dict[str, Any]
"""The parameters of `job.list` that name the ends which the caller has from the manager."""
_parts_of: Final = operator.attrgetter("parts")


def _is_final(claim: JobStatus, managed: JobStatus) -> bool:
    """Tell whether the end of an attempt, as its node reports it, is certain to be the end of a detached job. Pure.

    A signal may be that of a fence or a request to requeue, and a driver also exits when its job returns to the queue.
    """
    record = claim.exit or {}
    is_own_exit = claim.code is not None and not (managed.parts or claim.exit_reason or has_lost_data(record))
    return is_success(record) or is_own_exit


def combine(managed: Iterable[JobStatus], claims: Iterable[JobStatus]) -> list[JobStatus]:
    """Return one status for each job, from the manager's reports and the nodes'. Pure.

    The latest attempt counts, because the earlier ones were lost. The manager decides how a detached job ended.
    """
    known, claims = {status.job: status for status in managed}, list(claims)
    detached = {claim.job for claim in claims if claim.job in known and known[claim.job].detached}
    for claim in claims:
        before = known.get(claim.job)
        if before is None:
            known[claim.job] = claim
        elif before.has_ended and before.detached:
            known[claim.job] = before.completed_by(claim)
        elif (before.always or before.state == "queued") and claim.has_ended:
            continue  # the manager starts the job again
        elif claim.has_ended and claim.job in detached and not _is_final(claim, before):
            continue  # the manager has yet to decide
        elif claim.attempt >= before.attempt:
            merged = before.updated_by(claim)
            known[claim.job] = (
                merged.having(reason=claim.reason) if before.state == "away" else merged
            )  # its node has just answered
    parts: dict[str, list[JobStatus]] = {}
    kept: dict[str, list[JobStatus]] = {}
    for job, status in known.items() if any(map(_parts_of, known.values())) else ():
        driver = known.get(status.started_by or status.parent or "")  # of a job that has ended, a node reports only the parent
        if driver and driver.parts and driver.wrapper:  # the argv of its parts may be a wrapper, too
            known[job] = status.having(command=driver.command, label=driver.label, wrapper=status.wrapper or status.command)
        if driver and driver.lacks_use_of_parts and status.part_of:
            parts.setdefault(driver.job, []).append(status)
        if driver and driver.parts and driver.state == "running" and "checkpoint_at" in status.reported:
            kept.setdefault(driver.job, []).append(status)
    known |= {job: known[job].having(**protection_of_parts(its)) for job, its in kept.items()}
    return list((known | {job: _with_use_of(known[job], its) for job, its in parts.items()}).values())


def _with_use_of(driver: JobStatus, parts: Sequence[JobStatus]) -> JobStatus:
    """Return a driver with the use of its last attempt's parts, as their nodes remember it. Pure."""
    last = max(parts, key=lambda one: one.started_at or 0.0).part_of
    parts = [one for one in parts if one.part_of == last]
    driver = driver.having(**gpu_use_of_parts(parts))
    return driver.having(cpu_s=sum(one.cpu_s for one in parts), memory_bytes=sum(one.memory_bytes for one in parts))


def _possible_drivers(claims: Iterable[JobStatus], jobs: set[str]) -> list[str]:
    """Return the parents of those of `jobs` that may be parts of a detached parallel job, unless they are among `jobs`."""
    parents = {claim.started_by or claim.parent or "" for claim in claims if claim.job in jobs and not claim.detached}
    return sorted(filter(is_job, parents - jobs))


def _nodes_of(jobs: Sequence[str], managed: Iterable[JobStatus], own: Mapping[str, str]) -> set[str] | None:
    """Return the nodes of some jobs; None if only the nodes know where one of them is. Pure."""
    known = {**own, **{status.job: status.node for status in managed}}
    return {known[job] for job in jobs} if all(job in known for job in jobs) else None


def _ends_by_node(managed: Iterable[JobStatus]) -> dict[str, _Known]:
    """Return the latest jobs that have ended on each node. The manager decides how they ended, so the node need not list them. Pure."""
    ends, folds = defaultdict[str, list[str]](list), defaultdict[str, list[JobStatus]](list)
    for status in managed:
        if status.fold is not None:
            for node in status.fold.nodes:
                folds[node].append(status)
        elif status.node and status.state == "ended":
            ends[status.node].append(status.job)
    return {
        node: {"known": ends[node][-ENDS_MAX:], "known_tasks": _folded_tasks(folds[node][-ENDS_MAX:])}
        for node in ends.keys() | folds.keys()
    }


def _folded_tasks(managed: Iterable[JobStatus]) -> dict[str, bytes]:
    """Return the tasks that the folds among these statuses stand for: a `TaskBitmap` for each array. Pure."""
    masks = defaultdict[str, int](int)
    for status in managed:
        if status.fold is not None:
            masks[array_of(status.job)] |= int.from_bytes(status.fold.tasks, "little")
    return {array: task_bitmap(mask) for array, mask in masks.items()}


def _not_folded(claims: list[JobStatus], managed: Iterable[JobStatus]) -> list[JobStatus]:
    """Drop the claims on tasks that a fold has counted. Pure.

    Nodes of earlier releases list ended tasks, and so do those of lost attempts. A waiting task may have started since the fold.
    """
    if not claims or not (tasks := _folded_tasks(managed)):
        return claims
    others = set(without_tasks((claim.job for claim in claims), tasks))
    return [claim for claim in claims if claim.job in others]


def mark_parents(statuses: Sequence[JobStatus], also_living: Iterable[str] = ()) -> list[JobStatus]:
    """Return the statuses with their `parent` filled in. Pure."""
    has_children = any(map(operator.attrgetter("ancestors"), statuses))
    living = {status.job for status in statuses if not status.has_ended}.union(also_living) if has_children else ()
    return [
        one if one.reported is OF_LISTING and not one.ancestors else one.having(parent=one.parent_among(living)) for one in statuses
    ]


def subtrees(statuses: Iterable[JobStatus], jobs: Iterable[str]) -> list[JobStatus]:
    """Return the statuses of `jobs` and of all their descendants. Pure."""
    roots = set(jobs)
    return [status for status in statuses if status.job in roots or status.descends_from(roots)]


async def until_manager_answers(ask: Callable[[], Awaitable[T]], warn: Callable[[str], Awaitable[None]] | None = None) -> T:
    """Return the result of `ask`, retrying for as long as the VO has no manager. `warn` is told of that once."""
    while True:
        try:
            return await ask()
        except XosError as error:
            if error.code != NoManager.code:
                raise
            if warn is not None:
                await warn(f"{error.message}; waiting (Ctrl-C gives up)")
                warn = None
            await asyncio.sleep(RETRY_S)


class JobFinder:
    """The jobs that one session can see. Every look-up goes through `statuses`, which the agent of a job narrows."""

    def __init__(self, core: AgentCore, detached: Detached) -> None:
        self._core = core
        self._detached = detached

    async def statuses(
        self,
        *,
        all_users: bool = False,
        jobs: Sequence[str] | None = None,
        ended_since: float | None = None,
        live: bool = False,
        movability: bool = False,
        fold: bool = False,
        attendance: Attendance | None = None,
    ) -> list[JobStatus]:
        """Return jobs in the order of their start; see `JobsApi.list`. With `jobs`, the manager is asked only about those."""
        asked: dict[str, Any] = {"everybody": all_users, "since_at": ended_since, "moves": movability}
        attendance, proofs = attendance or Attendance(), None if all_users else self._core.locator.proofs
        if proofs is not None and not jobs and proofs.were_required:
            asked["prove"] = "live" if jobs is None else "all"  # a whole history has too many proofs
        where = "" if all_users or ended_since is not None else f"users=={self._core.user}"
        need = ANY_NEED if where else Need(from_table=True, visitor=ANYBODY if all_users else self._core.user, since_at=ended_since)
        located: asyncio.Future[set[str] | None] = asyncio.get_running_loop().create_future()
        if not jobs:
            located.set_result(None)
        ends: asyncio.Future[dict[str, _Known]] = asyncio.get_running_loop().create_future()
        if ended_since is None or jobs is not None:
            ends.set_result({})
        of_nodes = asyncio.ensure_future(self._claims(where, need, asked, attendance, located=located, ends=ends))
        try:
            managed = await (
                self._detached.statuses(everybody=all_users, ended_since=ended_since, live=live, fold=fold, attendance=attendance)
                if jobs is None
                else self._detached.statuses_of(jobs)
            )
            if jobs:
                if proofs is not None and (unmanaged := set(jobs).difference(status.job for status in managed)):
                    asked["prove"] = sorted(unmanaged)
                located.set_result(_nodes_of(jobs, managed, self._core.locator.own()))
            if not ends.done():
                ends.set_result(_ends_by_node(managed))
            claims = _not_folded(await of_nodes, managed)
        finally:
            await cancel_all([of_nodes])
        if proofs is not None and "prove" in asked:
            again = functools.partial(self._claims, where, need, asked, attendance, located=located, ends=ends)
            claims = await self._proven(claims, proofs, jobs, {one.job for one in managed}, attendance=attendance, again=again)
        if jobs is not None and (drivers := _possible_drivers(claims, set(jobs))):  # only the manager has the user's command
            managed = [*managed, *await self._detached.statuses_of(drivers)]
        reported = {status.job: status for status in managed}
        claims = [claim for claim in claims if claim.job in reported or not self._may_have_gone_on(claim)]
        believed = job_location.believed(claims, reported, self._core.locator.own())
        started = {claim.job for claim in believed}
        waiting = [status for status in (*self._core.waiting(), *self._core.unreachable()) if status.job not in started]
        folded = [array_of(status.job) for status in managed if status.fold and status.fold.count > 1]
        found = mark_parents(mark_arrays(combine(managed, believed) + waiting, folded))
        if not fold and (spared := {job for on_node in ends.result().values() for job in on_node["known"]}):
            found = [one.having(vo=self._core.vo, pids=0) if one.job in spared else one for one in found]  # as their nodes report
        return sorted(found, key=lambda status: (status.started_at or status.submitted_at or 0.0, status.job))

    async def _proven(
        self,
        claims: list[JobStatus],
        proofs: Proofs,
        jobs: Sequence[str] | None,
        managed: set[str],
        *,
        attendance: Attendance,
        again: Callable[[], Awaitable[list[JobStatus]]],
    ) -> list[JobStatus]:
        """Return the claims that count by their proofs. A named job whose claims have none makes the nodes be asked `again`, in full."""
        named = set(jobs or ())

        def is_judged(claim: JobStatus) -> bool:
            return claim.job not in managed and (claim.job in named if named else jobs is not None or not claim.has_ended)

        weighed = proofs.weighed(filter(is_judged, claims))
        proven = {claim.job for claim, weight in weighed if weight}
        if named and not attendance.hears_all and any(claim.job not in proven for claim, _weight in weighed):
            attendance.listen_in_full()
            claims = await again()
            weighed = proofs.weighed(filter(is_judged, claims))
            proven = {claim.job for claim, weight in weighed if weight}
        if all(weight == Weight.LOGIN for _claim, weight in weighed) or not await proofs.are_required():
            return claims
        may_be_unlisted = not named or self._detached.lacks_sites

        def is_excused(claim: JobStatus) -> bool:
            """A detached job has no proof. Its manager may have forgotten it, be silent, or have got it after its own listing."""
            return claim.detached and claim.job not in proven and (claim.has_ended or may_be_unlisted)

        exempt = [claim for claim in claims if not is_judged(claim) or is_excused(claim)]
        return exempt + sifted(row for row in weighed if not is_excused(row[0]))

    def _listens_again(self, attendance: Attendance) -> bool:
        """Tell whether a search that has missed a job is to be repeated in full. Forged answers may have ended its queries early."""
        if self._core.locator.proofs is None or attendance.hears_all or attendance.late:
            return False
        attendance.listen_in_full()
        return True

    def _may_have_gone_on(self, claim: JobStatus) -> bool:
        """Tell whether a node reports a failed attempt of a job whose origin may be silent. Only the origin knows of later attempts."""
        return claim.detached and claim.has_ended and not is_success(claim.exit or {}) and self._detached.lacks_sites

    async def _claims(
        self,
        where: str,
        need: Need,
        asked: dict[str, Any],
        attendance: Attendance,
        *,
        located: Awaitable[set[str] | None],
        ends: asyncio.Future[dict[str, _Known]],
    ) -> list[JobStatus]:
        """Ask the nodes that may have jobs of the user. If these are many, ask only those on which the wanted jobs are `located`."""
        if (wanted := await located) is not None:
            need = replace(need, only=tuple(filter(None, wanted)))
        nodes = await self.answering_nodes(where, attendance, need)
        if len(nodes) > SMALL_MAX and wanted is not None:
            nodes = [one for one in nodes if one.node in wanted]
        if not ends.done():
            await asyncio.wait([ends], timeout=ENDS_S)
        known = ends.result() if ends.done() else {}
        calls = (
            self._core.pool.call(one.node, "job.list", {**asked, "known": [], **known.get(one.node, {})}, timeout_s=LIST_S)
            for one in nodes
        )
        claims = []
        for one, answer in zip(nodes, await asyncio.gather(*calls, return_exceptions=True), strict=True):
            if isinstance(answer, XosError):
                attendance.note_failure(one.node)
                if isinstance(answer, Unreachable) and not one.is_shut:
                    attendance.note_late(Absent((one.node,)))
                continue
            if isinstance(answer, BaseException):
                raise answer
            claims += job_location.claims_of(one.node, answer["jobs"])
        return claims

    async def answering_nodes(self, where: str, attendance: Attendance, need: Need) -> list[Candidate]:
        """Return the nodes that match, and none if none answers: a listing still shows what the manager knows."""
        try:
            return await self._core.pool.ask_all(where, GATHER_S, attendance, need)
        except Unreachable:
            return []

    async def resolve(self, names: Iterable[str]) -> list[Named]:
        """Translate names into job ids: an id, a task as `ARRAY.7`, a whole array, or a number."""
        return await resolve(names, self._detached, self._core.vo, lambda: self.statuses(ended_since=time.time() - LISTED_S))

    async def named(self, names: Iterable[str], attendance: Attendance | None = None) -> list[JobStatus]:
        """Return the jobs with these names, including those that have ended. Raises JobUnknown."""
        named = await self.resolve(names)
        jobs, attendance = ids_of(named), attendance or Attendance()
        listed = await self.statuses(jobs=jobs, ended_since=0.0, movability=True, attendance=attendance)
        found = {status.job: status for status in listed}
        for one in named:
            if not found.keys() & set(one.jobs):
                if self._listens_again(attendance):
                    return await self.named([one.word for one in named], attendance)
                own = self._core.locator.own()  # these jobs exist, even if the manager counts their nodes as down
                silent = {own[job] for job in one.jobs if own.get(job)} - attendance.heard
                raise self._detached.unless_absent(_unknown(one.word, Absent(tuple(sorted(silent))) or attendance.late))
        arrays = {array_of(one.jobs[0]) for one in named if one.word != one.jobs[0]}
        return mark_arrays([await self._whole(found[job]) for job in jobs if job in found], arrays)

    async def _whole(self, first: JobStatus) -> JobStatus:
        """Return a foreground parallel job in place of its ended first part, and any other job as it is."""
        if first.has_ended and (end := self._core.parallel_end(first.job)) is not None:
            if not end.done():
                return first.having(state="running", exit=None)
            if record := end.result():
                return first.having(exit=each_status.with_result(first.exit or {}, record))
        part = await self.deciding_part(first)
        return first if part is first else first.having(state=part.state, exit=part.exit, reason=part.reason)

    async def deciding_part(self, status: JobStatus) -> JobStatus:
        """See `each_status.deciding_part`. Any other job decides its own result."""
        if (terms := each_status.other_parts(status)) is None:
            return status
        since_at, attendance = (status.started_at or 0.0) - CLOCKS_APART_S, Attendance()
        ids = {one.job for one in await self.statuses(ended_since=since_at, attendance=attendance) if one.part_of == status.job}
        proven = await self.statuses(jobs=sorted(ids | {status.job}), ended_since=since_at, attendance=attendance)
        parts = [one for one in proven if one.job in ids]  # only the ends of named jobs are checked for proofs
        is_complete = len(parts) >= terms.count or (not attendance.late and await self._core.away.all_answer())
        return each_status.deciding_part(status, terms, parts, is_complete=is_complete)

    async def of_others(self, name: str) -> list[JobStatus]:
        """Return another user's detached job, task or array as an administrator's listing has it; [] if there is none."""
        meant = meaning_of(name, self._core.vo)
        found = await self._detached.of_others("", meant.number) if meant.number else []
        found = one_submission(found, meant.number) or await self._detached.of_others(meant.array or array_of(meant.job))
        return list(filter(meant.covers, mark_arrays(found)))

    async def why_not_signalled(self, name: str) -> PermissionRefused | None:
        """Return the error for another user's foreground job that an administrator's listing has; None if there is none."""
        job = meaning_of(name, self._core.vo).job
        for status in await self.statuses(all_users=True, jobs=[job]) if job else ():
            if status.job == job and status.user != self._core.user and not status.detached:
                return PermissionRefused(
                    f"job {name} is a foreground job of {status.user}, and an administrator can end only detached jobs",
                    f"ask {status.user} or the owner of node {status.node}; `xos vo suspend {status.user}` ends all sessions and jobs of that member",
                )
        return None

    async def find(self, job: str, name: str = "", *, past: bool = False) -> JobStatus:
        """Return a job by its id, with `past` also an ended foreground job. Raises JobUnknown, which calls the job `name`."""
        check_job(job)
        if (waiting := self._core.waiting_run(job)) is not None:
            return waiting.placing.status(waiting.spec)
        if (run := self._core.runs.get(job)) is not None:
            return JobStatus(job=job).having(node=run.node, state="running", detached=False)
        if (whole := self._core.parallel_run(job)) is not None:  # the part with this id has ended, or has yet to start
            return whole.placing.status(whole.spec).having(job=job, state="running")
        attendance = Attendance()

        async def look(ended_since: float | None) -> JobStatus | None:
            listed = await self.statuses(jobs=[job], ended_since=ended_since, attendance=attendance)
            return next((status for status in listed if status.job == job), None)

        status = await look(None)
        if past and (status is None or status.is_unproven):  # the history of all nodes is large
            status = await look(0.0)
        if status is None and self._listens_again(attendance):
            status = await look(0.0 if past else None)
        if status is None:
            raise self._detached.unless_absent(_unknown(name or job, attendance.late))
        return status

    async def live_parts(self, job: str) -> list[JobStatus]:
        """Return the running parts of a foreground parallel job."""
        return [status for status in await self.statuses(live=True) if status.part_of == job and not status.has_ended]

    def own_run(self, job: str) -> Run | None:
        """Return the run of a foreground job of this agent, whether it waits or has a node."""
        return self._core.parallel_run(job) or self._core.runs.get(job)

    def followed_run(self, job: str) -> RemoteRun | None:
        """Return the run of a foreground job or a part that this agent follows on a node."""
        return run if (run := self._core.runs.get(job)) is not None and run.node else None

    async def find_one(self, name: str) -> JobStatus:
        """Return the job with this name. Raises UsageError for an array."""
        return await self.find(await self.id_of(name), name)

    async def id_of(self, name: str) -> str:
        """Return the id of the job with this name. Raises UsageError for an array."""
        [named] = await self.resolve([name])
        if len(named.jobs) > 1:
            raise is_an_array(name)
        return named.jobs[0]

    async def find_all(self, named: Iterable[Named], *, past: bool = False) -> dict[str, JobStatus]:
        """Return the jobs by id, as far as possible from one listing. Raises JobUnknown."""
        names = {job: one.word for one in named for job in one.jobs}
        listed = {job: status for job, status in (await self.listed_together(list(names))).items() if not status.is_unproven}
        return {job: listed.get(job) or await self.find(job, name, past=past) for job, name in names.items()}

    async def listed_together(self, jobs: Sequence[str]) -> dict[str, JobStatus]:
        """Return one listing for several jobs, by id; nothing for a single job, for which `find` is cheaper."""
        return {status.job: status for status in await self.statuses(jobs=jobs)} if len(jobs) > 1 else {}

    async def managed(self, job: str) -> JobStatus:
        """Return a detached job as the manager reports it, waiting for a manager if necessary. Raises NotFound."""
        for status in await until_manager_answers(lambda: self._detached.statuses_of([job])):
            return status
        raise NotFound(f"there is no detached job {job} of yours", "see `xos ps -a`")


def _unknown(name: str, late: Absent) -> XosError:
    if late:
        return job_location.JobUnconfirmed.of(name, late)
    return JobUnknown(f"there is no job {name} of yours", "see `xos ps -a`")


def is_an_array(name: str) -> UsageError:
    """Return the error for an array in a place that takes a single job."""
    return UsageError(f"{name} is an array", f"name one of its tasks, such as {name}{'_1' if name.isdecimal() else '.0'}")
