"""The job API of a session: everything that a client can do with jobs, nodes, reservations and services.

The commands in `commands/` are its first client. Methods take and return records; they parse no command line and format no
listing. A job's *name* is its id, an array, a task as `ARRAY.7`, or a URL `xos://VO/jobs/NAME`. A method that can wait for a long
time takes `warn`, which receives progress lines for the user. Failures are `XosError`s, which clients tell apart by `code`.

The work is done in `runs/`. `children.py` narrows this class to what a job may see and start.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import signal
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any, Final, TypedDict

import msgspec

from xtreemos.aem.agent.ghost.ports import Hello, Owned, Run
from xtreemos.aem.agent.hints.learner import Learner
from xtreemos.aem.agent.outbox.model import Entry
from xtreemos.aem.agent.runs.attributes import Attributes
from xtreemos.aem.agent.runs.control import checkpoint_and_migration, each_status, job_location, logs, status_query
from xtreemos.aem.agent.runs.control.cancellation import Canceller
from xtreemos.aem.agent.runs.control.details import JobDetails, details_of
from xtreemos.aem.agent.runs.control.job_changes import Changer
from xtreemos.aem.agent.runs.control.job_location import JobUnconfirmed
from xtreemos.aem.agent.runs.control.job_names import Named, ids_of
from xtreemos.aem.agent.runs.control.saved_output import SavedCopies
from xtreemos.aem.agent.runs.control.signalling import Signalled, Signaller, undelivered
from xtreemos.aem.agent.runs.control.status_query import JobFinder, until_manager_answers
from xtreemos.aem.agent.runs.control.unmanaged import Unmanaged
from xtreemos.aem.agent.runs.copies.copying import COPY, Copier, Plan
from xtreemos.aem.agent.runs.core import AgentCore
from xtreemos.aem.agent.runs.foreground.reattach import Attacher
from xtreemos.aem.agent.runs.reserving import Reservation, ReservationRequest
from xtreemos.aem.agent.runs.services import Services
from xtreemos.aem.agent.runs.submission import again, startable, submitting
from xtreemos.aem.agent.runs.submission.description import describe
from xtreemos.aem.agent.runs.submission.detached import Detached
from xtreemos.aem.agent.runs.submission.input import input_for
from xtreemos.aem.agent.runs.submission.numbers import NOT_NUMBERED, wants_number
from xtreemos.aem.agent.runs.submission.outage import WAIT_S_MAX, OutageWait
from xtreemos.aem.agent.runs.why import explaining, stalls
from xtreemos.aem.definition import changes
from xtreemos.aem.definition.amendment import Changes, restated
from xtreemos.aem.definition.conflicts import remark_on
from xtreemos.aem.definition.legacy import has_keep
from xtreemos.aem.definition.model import JobDefinition
from xtreemos.aem.definition.wrappers import NUMBER_VARIABLE
from xtreemos.aem.detached.model import JobUnknown, NoManager
from xtreemos.aem.discovery.attendance import Absent, Attendance
from xtreemos.aem.discovery.need import LISTING
from xtreemos.aem.discovery.nodes import GATHER_S, Candidate, with_attested
from xtreemos.aem.jobspec import Input, JobSpec
from xtreemos.aem.scheduling.explanation import Explanation
from xtreemos.aem.status import ExitRecord, Guest, JobStatus
from xtreemos.errors import NotFound, PermissionRefused, TryLater, UsageError, XosError
from xtreemos.foundation import query
from xtreemos.foundation.clocks import span
from xtreemos.foundation.values import attested_attributes
from xtreemos.names import check_node, numbers_in, split_name

POLL_S: Final = 0.2
Warn = Callable[[str], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class Submitted:
    """The ids of the jobs that the VO's log has accepted, in order, and the errors of further jobs or notices that it has not."""

    jobs: Sequence[str]
    errors: Sequence[XosError] = ()
    warnings: Sequence[str] = ()
    numbers: Sequence[int] = ()
    """The jobs' short numbers, if the caller has asked for them."""


@dataclass(frozen=True, slots=True)
class Finished:
    """The ended jobs behind one name. Their `exit` is current; their other fields date from the beginning of the wait."""

    named: Named
    jobs: Sequence[JobStatus]


class RelayTraffic(TypedDict):
    """The traffic that a relay carries for one node."""

    relay: str
    node: str
    connections: int
    bytes: int
    bytes_per_s_max: int


class JobsApi:
    """The job API of one log-in, or of one job that starts jobs."""

    own_job: JobSpec | None = None
    """The job whose agent this is; None for a log-in."""

    def __init__(
        self,
        core: AgentCore,
        detached: Detached,
        finder: JobFinder,
        *,
        whoami: Callable[[], dict[str, Any]],
        ssh_config: Callable[[], Awaitable[str]] | None = None,
        services: Services | None = None,
        copier: Copier | None = None,
    ) -> None:
        """`whoami` returns the fields of `xos whoami --json`. Only a log-in has `ssh_config` and `services`."""
        self.vo, self.user, self.grid = core.vo, core.user, core.grid
        self.whoami = whoami
        self.copier = copier
        self.outwait = core.outwait
        self.attributes = Attributes(core.pool, core.user, core.local.name if core.local else "")
        self._core = core
        self._detached = detached
        self._finder = finder
        self._ssh_config = ssh_config
        self._services = services
        self._signaller = Signaller(core.pool, detached, finder, core.outwait)
        final = Signaller(core.pool, detached, finder, core.outwait, cancels=True)
        self._canceller = Canceller(functools.partial(self._signal, final, all_processes=True, all_users=True), final)
        self._unmanaged = Unmanaged(core, detached)
        self._attacher = Attacher(core, finder)
        self._moving = checkpoint_and_migration.CheckpointsAndMigrations(core, detached, finder)
        core.locator.ask_manager_by(detached.statuses_of)
        core.take_numbers_from(detached)

    # -- foreground jobs: `caller` is the process whose environment, directory and terminal the job takes ----------------

    async def run(self, options: JobDefinition, caller: Hello) -> Run:
        """Begin to place and start a foreground job. The run's events report what happens next."""
        if options.into and options.into[0].isdecimal():
            options = dataclasses.replace(options, into=await self._finder.id_of(options.into))
        if self.copier and (plan := await self.copier.plan(options, caller, detached=False)):
            return await self.copier.run(plan, caller)
        return await self._core.run(options, caller)

    async def explain_run(self, options: JobDefinition, caller: Hello, *, would: str | None = None) -> Explanation:
        """Return where `run` would start a job now, and why. Nothing is started. An administrator may name the user who `would` run it."""
        if self.copier and (plan := await self.copier.plan(options, caller, detached=False)):
            options, caller = plan.options, plan.caller
        return await explaining.of_command(self._core, options, caller, would)

    async def attach(self, job: str, caller: Hello) -> Run:
        """Take over a running foreground job from its previous ghost."""
        run = await self._attacher.attach(job, caller)
        return await self.copier.rejoined(run, caller) if self.copier else run

    async def resume(self, job: str, caller: Hello) -> Run:
        """Reconnect a ghost that has outlived an earlier agent."""
        run = await self._attacher.resume(job, caller)
        return await self.copier.rejoined(run, caller) if self.copier else run

    # -- detached jobs ---------------------------------------------------------------------------------------------------

    async def submit(self, options: JobDefinition, caller: Hello, *, stdin: Owned | Input | None = None, warn: Warn) -> Submitted:
        """Submit a job or an array, or with `options.again` the failed jobs that `options.argv` names. Accepted jobs are durable.

        `stdin` is the job's standard input, or a descriptor from which to read it.
        """
        if options.later:
            raise UsageError("--later needs a log-in under a local account, which has a home without the grid", "leave it out here")
        if options.why:
            raise UsageError("--why submits nothing", "leave it out here")
        wait = self.outage_wait(warn)
        if options.again:
            parent = self.own_job.job if self.own_job else None
            resolved = functools.partial(self._core.resolved, hello=caller, is_new=False)
            if corrects := self.copier is not None and options.cwd == COPY:
                options = dataclasses.replace(options, cwd=None, given=tuple(one for one in options.given if one != "cwd"))
            plan = await wait.retry(lambda: again.plan(self._detached, options, self.vo, parent, resolved=resolved))
            if plan.note():
                await warn(plan.note())
            for one in {(spec.where, spec.node, tuple(spec.volumes or ())): spec for spec in plan.specs}.values():
                await self._core.reserving.check(one)
                await self._core.check_startable(one)
            for line in await startable.warnings(plan.specs, self._core.pool, self._core.registry):
                await warn(line)
            if self.copier:
                await (self.copier.correct if corrects else self.copier.repeat)(plan.specs, caller, warn)
            await again.remove_checkpoints(plan.checkpoints, self.remove_checkpoint)
            return await self.submit_specs(plan.specs, wait)
        options = await wait.retry(functools.partial(self._core.with_default_checkpoints, options))
        async with self.copier.submission(options, caller) if self.copier else contextlib.nullcontext() as copy:
            spec = await wait.retry(lambda: self._job_in(copy, options, caller))
            notices = await self.notices(options.notify, spec, spec.tasks(), warn=warn)
            if isinstance(stdin, Input):
                spec = msgspec.structs.replace(spec, input=stdin)
            elif stdin is not None and not options.no_stdin and spec.input is None:
                spec = msgspec.structs.replace(
                    spec, input=await input_for(stdin, caller.pid, spec.user, spec.vo, warn, spec.volumes)
                )
            spec = restated(spec)
            await wait.retry(lambda: self.check(spec))
            if self.copier and copy:
                await self.copier.send(copy, spec.job, warn)
            if options.name:
                await self.services.claim(spec, options)
            await wait.retry(lambda: submitting.submit(self._detached, spec, warn))
        secrets = self.secrets_warning(spec, caller)
        numbers = numbers_in(spec.notes) if NUMBER_VARIABLE in spec.env_named else ()
        of_nodes = await startable.warnings([spec], self._core.pool, self._core.registry)
        of_files = submitting.folder_warning(spec) or submitting.output_warning(copy.options if copy else options, spec)
        for line in filter(None, (*of_nodes, of_files, remark_on(options, spec), secrets, NOT_NUMBERED * wants_number(spec))):
            await warn(line)
        return Submitted(spec.tasks(), (await self.submit_specs(notices, wait)).errors, numbers=numbers)

    async def change(self, names: Sequence[str], changes: Changes, *, warn: Warn) -> Sequence[XosError]:
        """Hold or release detached jobs, or change their priority or limits; return the errors of those that keep their limits.

        A log-in may change its user's jobs, and a job its descendants. Waiting jobs keep their place.
        """
        return await Changer(self._core, self._detached).change(names, changes, warn)

    async def explain_submission(self, options: JobDefinition, caller: Hello) -> Explanation:
        """Return which nodes could take the job of `submit` now, and why. Nothing is submitted."""
        if options.again:
            changes.check(options)
        options, _script = await submitting.with_document(options, caller)
        return await self.explain_run(dataclasses.replace(options, retry=0, display=False, force_tty=False), caller)

    async def prepare_later(self, entry: Entry) -> Sequence[JobSpec]:
        """Do for a waiting entry of the outbox what `submit` does before it submits; return the job and its notices."""
        request = entry.request
        assert request is not None
        options = await self.with_image(request.options, request.origin or request.caller)
        spec = msgspec.structs.replace(await self.job_of(options, request.caller), input=request.stdin)
        notices = await self.notices(options.notify, spec, spec.tasks())
        await self.check(spec)
        if self.copier and entry.copy:
            await self.copier.send_frozen(entry.copy)
        if options.name:
            await self.services.claim(spec, options)
        return [spec, *notices]

    async def _job_in(self, copy: Plan | None, options: JobDefinition, caller: Hello) -> JobSpec:
        if copy is not None:
            options, caller = await self.with_image(copy.options, caller), copy.caller
        spec = await self.job_of(options, caller)
        if self.copier:
            self.copier.check_folder(spec, caller)
        return spec

    async def fetch_results(self, finished: Sequence[Finished], caller: Hello, *, warn: Warn) -> None:
        """Fetch the results of those jobs that ran in a copy of one of this machine's folders."""
        if self.copier:
            await self.copier.fetch_ended([status for one in finished for status in one.jobs], caller, warn)

    def describe(self, options: JobDefinition, caller: Hello) -> JobSpec:
        """Return the specification of a plain detached job, for `check` and `submit_specs`."""
        return describe(options, caller, self.vo, self.user, detached=True)

    def secrets_warning(self, spec: JobSpec, caller: Hello) -> str:
        """Return, once, the line that names the secrets which a job takes from a machine without a node; else ""."""
        return self._core.secrets_warning(spec, caller)

    async def with_image(self, options: JobDefinition, caller: Hello, *, wrapper: str = "") -> JobDefinition:
        """Return the options with their image and cluster resolved. `wrapper` names what needs a shell in that image."""
        return await self._core.resolved(options, caller, wrapper=wrapper)

    async def job_of(self, options: JobDefinition, caller: Hello) -> JobSpec:
        """Return the specification that `submit` would make; unlike `describe`, with what only the grid knows."""
        return await submitting.job_of(options, caller, self._core, self._detached)

    async def check(self, spec: JobSpec) -> None:
        """Refuse a job that could never start, for example because of a misspelt attribute or volume."""
        await self._core.check(spec)

    async def notices(
        self, targets: Sequence[str], like: JobSpec, jobs: Iterable[str], flow: str = "", *, warn: Warn | None = None
    ) -> Sequence[JobSpec]:
        """Return the specifications of the jobs that notify URLs or mail addresses when `jobs` have ended."""
        registry = None if self._core.own_job else self._core.registry
        posts = submitting.is_by_vo(targets) and await submitting.needs_webhook(registry, like.user, targets)
        if posts and warn:
            await warn("the VO has no mail server, so its webhook gets the notification: your user name, a job's id and the result")
        return await submitting.notices(self._core.pool, targets, like, jobs, flow, posts=posts)

    def outage_wait(self, warn: Warn) -> OutageWait:
        """Return the wait for core nodes that the steps of one submission share."""
        limit_s = self._core.away.policy.lost_after_s(self.own_job) if self.own_job else WAIT_S_MAX
        return OutageWait(self._detached.is_outage_local, warn, limit_s)

    async def submit_specs(self, specs: Sequence[JobSpec], wait: OutageWait | None = None) -> Submitted:
        """Submit finished specifications. A job may depend on earlier ones of the same call."""
        submit = self._detached.submit
        return Submitted(*await again.submit_all((lambda spec: wait.retry(lambda: submit(spec))) if wait else submit, specs))

    async def flow(self, key: str, *, patient: bool = False, may_start_anew: bool = False) -> Sequence[JobStatus]:
        """Return the latest job of each task of a flow. With `patient`, wait for a manager if there is none.

        With `may_start_anew`, ignore an unreachable site unless the flow is known to be under way there.
        """
        ask = functools.partial(self._detached.flow, key, may_start_anew=may_start_anew)
        return await (until_manager_answers(ask) if patient else ask())

    async def check_forgotten(self, key: str) -> None:
        """Raise NoManager if any site may have a flow of which `flow` has found no job."""
        await self._detached.check_forgotten(key)

    async def excluded_origin(self, key: str, spec: JobSpec) -> str:
        """Return the origin that `flow` has found, if it is another site and must not see this step; otherwise ""."""
        return await self._detached.excluded_origin(key, spec)

    def moving_flow(self, key: str) -> AbstractContextManager[None]:
        """Return a context in which a flow is read and submitted only at the own site."""
        return self._detached.moving_flow(key)

    # -- looking at jobs -------------------------------------------------------------------------------------------------

    async def list(
        self,
        *,
        ended_since: float | None = None,
        live: bool = False,
        all_users: bool = False,
        movability: bool = False,
        label: str | None = None,
        fold: bool = False,
        attendance: Attendance | None = None,
    ) -> Sequence[JobStatus]:
        """Return the live jobs and the ended detached jobs that the manager still knows, in the order of their start.

        Args:
            ended_since: also ask the nodes for jobs that ended since this time, foreground jobs included.
            live: the caller needs no ended jobs, except the tasks of live arrays.
            all_users: list the jobs of all users, if the session is an administrator's.
            movability: fill in `movable` and `stays`, which costs the nodes a look at each job.
            label: list only the jobs with this label, and their descendants.
            fold: the caller prints a table with one row for each array. A task may then stand for others (`JobStatus.fold`), and an
                ended job may lack the fields that no table shows.
            attendance: collects which nodes have answered, for `absent`.
        """
        all_users = all_users and self.is_admin()
        fold = fold and label is None  # descendants are found by the ids of all tasks
        found = await self._finder.statuses(
            all_users=all_users, ended_since=ended_since, live=live, movability=movability, fold=fold, attendance=attendance
        )
        return found if label is None else status_query.subtrees(found, (one.job for one in found if one.label == label))

    async def on_nodes(
        self, names: Sequence[str] = (), *, descendants: bool = False, label: str | None = None
    ) -> Sequence[JobStatus]:
        """Return the running jobs that the nodes report, for use after NoManager. A job that is missing here may still live."""
        found = await self._unmanaged.running(names, descendants=descendants)
        return found if label is None else status_query.subtrees(found, (one.job for one in found if one.label == label))

    async def get(self, names: Iterable[str], *, attendance: Attendance | None = None) -> Sequence[JobStatus]:
        """Return the named jobs, live or ended, with one status for each task of an array. Raises JobUnknown."""
        return await self._finder.named(names, attendance)

    def is_admin(self) -> bool:
        """Tell whether the session has the rights of the VO's administrators. No job has them."""
        return "admin" in self.whoami().get("roles", ())

    async def check_member(self, user: str) -> None:
        """Raise a usage error if the VO is known to have no such member. Only an administrator finds that out."""
        if self._core.registry:
            await self._core.registry.check_member(user)

    async def get_visible(self, names: Sequence[str], *, attendance: Attendance | None = None) -> Sequence[JobStatus]:
        """As `get`, but an administrator may also name the detached jobs of other users."""
        try:
            return await self.get(names, attendance=attendance)
        except (NotFound, JobUnconfirmed):
            theirs = {name: await self._finder.of_others(name) for name in names} if self.is_admin() else {}
            if not any(theirs.values()):
                raise
        own = [name for name, found in theirs.items() if not found]
        return [*(await self.get(own, attendance=attendance) if own else ()), *(one for found in theirs.values() for one in found)]

    async def get_one(self, name: str, *, all_users: bool = False) -> JobStatus:
        """Return one job, live or ended; with `all_users` as `get_visible`. Raises JobUnknown, or UsageError for an array."""
        status, *more = await (self.get_visible if all_users else self.get)([name])
        if more:
            raise status_query.is_an_array(name)
        return status

    async def get_detached(self, job: str) -> JobStatus:
        """Return a detached job by its id without asking any node, waiting for a manager if there is none."""
        return await self._finder.managed(job)

    async def submission(self, job: str) -> JobSpec | None:
        """Return what the user submitted as this job or its array; None if the VO's log has dropped that."""
        return await self._detached.submission(job)

    async def subtrees(self, statuses: Iterable[JobStatus], names: Iterable[str]) -> Sequence[JobStatus]:
        """Return those of `statuses` that are named, or that descend from a named job."""
        return status_query.subtrees(statuses, ids_of(await self._finder.resolve(names)))

    async def details(self, status: JobStatus, *, trail: bool = True) -> JobDetails:
        """Return the end of a job's standard error, and with `trail` its usage over time and its events."""
        if status.user not in ("", self._core.user):
            return JobDetails(unknown=f"only {status.user} sees them")
        return await details_of(self._core.pool, status, trail=trail)

    async def explain(self, status: JobStatus) -> Explanation:
        """Return what a job needs, and why it waits or has got its node."""
        return await explaining.of_job(self._core, self._detached, status)

    async def logs(
        self,
        names: Iterable[str],
        *,
        streams: Sequence[int] = (1, 2),
        follow: bool = False,
        earlier: bool = False,
        tail: int | None = None,
        write: logs.Write,
        warn: Warn,
    ) -> Sequence[XosError]:
        """Pass the output of detached jobs to `write(data, stream)`, job by job; return the errors of jobs without output.

        Each line of a whole array begins with its task's index. With `follow`, continue until the jobs have ended.
        With `earlier`, pass the saved output of their earlier attempts instead.
        With `tail`, begin with the last so many lines of each stream of each job.
        """
        resolve = functools.partial(self._finder.resolve, tuple(names))
        named = await (until_manager_answers(resolve, warn) if follow else resolve())
        pool, tickets = self._core.pool, self._core.tickets
        sources = logs.Sources(pool, SavedCopies(pool, tickets) if tickets and self.own_job is None else None)
        try:
            find = functools.partial(self._finder.find_all, named)
            found = await (until_manager_answers(find, warn) if follow else find())
        except (JobUnknown, JobUnconfirmed):
            if (
                earlier
                and len(jobs := ids_of(named)) == 1
                and await sources.copy_forgotten(jobs[0], streams, tail=tail, write=write, say=warn)
            ):
                return []
            raise
        wanted = [
            logs.of_task(found[job], one.array, tail) if one.array else logs.Log(found[job], one.word, tail=tail)
            for one in named
            for job in one.jobs
        ]
        if earlier:
            return await logs.copy_earlier_logs(sources, wanted, streams, write=write, say=warn)
        for line in await logs.batch_file_notes([one.status for one in wanted], self._detached.submission):
            await warn(line)
        repeated = {one.status.seq: one.status.job for one in wanted if logs.has_earlier(one.status)}
        kept = {seq for seq, job in repeated.items() if (spec := await self._detached.submission(job)) and has_keep(spec)}
        wanted = [logs.with_earlier(one, is_kept=one.status.seq in kept) for one in wanted]
        if follow:
            return await logs.follow_logs(sources, wanted, streams, status_of=self.get_detached, write=write, say=warn)
        return await logs.copy_logs(sources, wanted, streams, write=write, say=warn)

    # -- waiting ---------------------------------------------------------------------------------------------------------

    async def wait(self, names: Sequence[str], *, warn: Warn) -> Sequence[Finished]:
        """Wait until the named jobs have ended, across failovers of the manager. Cancelling leaves the jobs running."""
        named = await until_manager_answers(lambda: self._finder.resolve(names), warn)
        found = await until_manager_answers(lambda: self._finder.find_all(named, past=True), warn)
        managed = {job: None for job, status in found.items() if status.detached and not status.exit}
        # A node knows of an end before the manager does, whose word the user's next command will take.
        early = [job for job, status in found.items() if status.detached and status.exit and status.outcome is None]
        managed |= {status.job: None for status in await until_manager_answers(lambda: self._detached.statuses_of(early))}
        others = [job for job in found if job not in managed]
        records = dict(zip(others, await asyncio.gather(*(self._exit_of(found[job], warn) for job in others)), strict=True))
        if managed:
            async with stalls.watching(lambda: self._detached.statuses_of(managed), self._core.away.notice):
                records |= await self._detached.wait(managed, warn)
        return [Finished(one, [found[job].having(state="ended", exit=records[job]) for job in one.jobs]) for one in named]

    async def _exit_of(self, status: JobStatus, warn: Warn) -> ExitRecord:
        leader = self._finder.followed_run(status.job)
        if (end := self._core.parallel_end(status.job)) is not None and (whole := await asyncio.shield(end)) is not None:
            return each_status.with_result(status.exit or (leader.exit if leader else {}), whole)
        first = status.having(state="exited", exit=await self._exit_on_node(status, warn))
        limit_s, heard_s, said = self._core.away.policy.default_s, time.monotonic(), ""
        while not (part := await until_manager_answers(lambda: self._finder.deciding_part(first), warn)).has_ended:
            if part.state != "away":
                await self._exit_on_node(part, warn)
                heard_s = time.monotonic()
            elif time.monotonic() - heard_s > limit_s:
                raise TryLater(f"job {status.job}: {part.reason}", "see `xos nodes`")
            elif part.reason != said:
                said = part.reason
                await warn(f"job {status.job}: {part.reason}; waiting up to {span(limit_s)}")
            await asyncio.sleep(POLL_S + (time.monotonic() - heard_s) / 10)
        return part.exit or {}

    async def _exit_on_node(self, status: JobStatus, warn: Warn) -> ExitRecord:
        while not (status.node or status.exit):  # a foreground job of this agent that waits for a node
            await asyncio.sleep(POLL_S)
            try:
                status = await self._finder.find(status.job, past=True)
            except JobUnknown:
                return {"code": None, "signal": None, "reason": "it ended before a node took it"}
            except JobUnconfirmed:
                continue  # the late node will answer, or count as down
        if status.exit:
            return status.exit
        if (run := self._finder.followed_run(status.job)) is not None and (record := await run.wait_end()):
            return record
        node = run.node if run else job_location.undisputed(status).node
        return await checkpoint_and_migration.wait_end(
            self._core.pool, status.job, node, lost_after_s=self._core.away.policy.default_s, warn=warn
        )

    async def wait_for_children(self, job: str, *, adopts: bool, warn: Warn) -> Sequence[JobStatus]:
        """Wait until a job has no live child; return its detached children."""
        # A listing is no snapshot: it may show a child's end and lack the child's last submission, which `job` would adopt.
        looks = empty_max = 2 if adopts else 1
        nodes: set[str] = set()  # where the job and its children were seen: a listing lacks a late node's foreground jobs
        while True:
            attendance = Attendance()
            listed = await until_manager_answers(functools.partial(self.list, attendance=attendance))
            children = [one for one in listed if one.parent == job and not one.has_ended]
            late = nodes.intersection(attendance.late.names)
            nodes = late | {one.node for one in listed if job in (one.job, one.parent) and not one.has_ended}
            looks = empty_max if children or late else looks - 1
            if not looks:
                return [one for one in listed if one.parent == job and one.detached]
            if detached := [one.job for one in children if one.detached]:
                await self._detached.wait(detached, warn)
            else:
                await asyncio.sleep(POLL_S)

    # -- signals: with `all_processes` to every process of a job, otherwise to its program -------------------------------

    def signal(
        self, names: Sequence[str], number: int, *, all_processes: bool = False, all_users: bool = False
    ) -> AsyncIterator[Signalled]:
        """Send a signal to the named jobs while the caller iterates over the results. A queued job is cancelled.

        With `all_users`, an administrator may also name the detached jobs of other users, to end them.
        Without the manager, the user's own running jobs can still be ended.
        """
        return self._signal(self._signaller, names, number, all_processes=all_processes, all_users=all_users)

    async def _signal(
        self, signaller: Signaller, names: Sequence[str], number: int, *, all_processes: bool, all_users: bool
    ) -> AsyncIterator[Signalled]:
        all_users = all_users and self.is_admin()
        try:
            async for result in signaller.to_named(names, number, all_processes=all_processes, all_users=all_users):
                if isinstance(result.error, NoManager):
                    yield dataclasses.replace(result, error=undelivered(result.error, cancels=signaller.cancels))
                else:
                    yield result
        except NoManager as outage:
            if signaller.cancels:  # no manager records the cancellation, so the program must not exit by itself
                number = signal.SIGKILL
            error = undelivered(outage, cancels=signaller.cancels)
            async for result in self._unmanaged.cancel(names, number, error, all_processes=all_processes):
                yield result

    async def cancel(self, names: Sequence[str]) -> Sequence[Signalled]:
        """End the named jobs for good; return a result for each name. An administrator may also name the detached jobs of others."""
        return await self._canceller.cancel(names)

    async def survivors(self, results: Iterable[Signalled], timeout_s: float) -> Sequence[str]:
        """Return the names of the signalled jobs that have not ended within `timeout_s`."""
        return await self._signaller.survivors(results, timeout_s)

    async def signal_trees(self, names: Iterable[str], number: int, *, all_processes: bool = False) -> Sequence[XosError]:
        """Send a signal to the named jobs and all their descendants; return the failures. Raises NotFound: none is alive."""
        names = tuple(names)
        try:
            jobs, attendance = ids_of(await self._finder.resolve(names)), Attendance()
            errors = await self._signaller.to_trees(jobs, number, all_processes=all_processes, attendance=attendance)
            missed = self.why_partial(one for one in status_query.subtrees(attendance.hidden, jobs) if not one.has_ended)
            return [*errors, PermissionRefused(f"a part of the tree got no signal; {missed}")] if missed else errors
        except NoManager as outage:
            error = undelivered(outage, cancels=False)
            results = self._unmanaged.cancel(names, number, error, all_processes=all_processes, descendants=True)
            return [one.error async for one in results if one.error]

    async def signal_listed(self, statuses: Sequence[JobStatus], number: int, *, all_processes: bool = False) -> Sequence[XosError]:
        """Send a signal to jobs of a listing, parents before children, without looking them up again; return the failures."""
        return await self._signaller.to_generations(statuses, number, all_processes=all_processes)

    async def signal_detached(self, status: JobStatus, number: int, *, all_processes: bool = False) -> None:
        """Hand the manager a signal for a listed detached job. If the job's node is unreachable, the signal waits for it."""
        await self._detached.kill(status.job, number, tree=all_processes)

    # -- migration and checkpoints ---------------------------------------------------------------------------------------

    async def migrate(
        self, name: str, node: str | None = None, *, part: int | None = None, drop_connections: bool = False, warn: Warn
    ) -> checkpoint_and_migration.Migration:
        """Migrate a running job, or one part of a parallel job, to `node` or to the best node. After a failure it runs on."""
        return await self._moving.migrate(name, node, part=part, drop_connections=drop_connections, warn=warn)

    async def checkpoint(self, name: str, *, drop_connections: bool = False, warn: Warn) -> checkpoint_and_migration.Checkpoint:
        """Checkpoint a running job, which continues."""
        return await self._moving.checkpoint(name, drop_connections=drop_connections, warn=warn)

    async def checkpoints(self) -> Sequence[checkpoint_and_migration.Checkpoint]:
        """Return the user's checkpoints, including incomplete ones."""
        return await self._moving.checkpoints()

    async def check_unneeded(self, checkpoints: Sequence[str]) -> None:
        """Raise UsageError if an unfinished job depends on one of these checkpoints."""
        await self._moving.check_unneeded(checkpoints)

    async def remove_checkpoint(self, checkpoint: str) -> None:
        """Remove a checkpoint."""
        await self._moving.remove_checkpoint(checkpoint)

    async def checkpoint_named(self, name: str) -> str:
        """Return the checkpoint that a user means. A periodic one has the id of its job, which has other names: `1053`, `ARRAY.7`."""
        if name.startswith("j") and "." in name:  # the manager may have forgotten the array
            return split_name(name)[0]
        return await self._finder.id_of(name) if name[:1].isdigit() else name

    async def restore(
        self, checkpoint: str, caller: Hello, *, node: str | None = None, force: bool = False, detach: bool = False
    ) -> Run | Submitted:
        """Restore a checkpoint as a new job, which is detached if the original job was. For parallel jobs see `CheckpointsAndMigrations.restore`."""
        restored = await self._moving.restore(checkpoint, node, caller, force=force, detach=detach)
        if isinstance(restored, tuple):
            job, warnings = restored
            return Submitted([job], warnings=warnings)
        return await self.copier.rejoined(restored, caller) if self.copier else restored

    # -- reservations ----------------------------------------------------------------------------------------------------

    async def reserve(self, request: ReservationRequest) -> Reservation:
        """Reserve cores and memory on all requested nodes, or on none."""
        registry = self._core.registry
        if request.group and registry and self.is_admin() and not await registry.has_members(request.group):
            raise UsageError(f"the group {request.group} has no members", "see `xos vo group`")
        return await self._core.reserving.reserve(request)

    async def reservations(self, *, all_users: bool = False, attendance: Attendance | None = None) -> Sequence[Reservation]:
        """Return the reservations that the user may use, or with `all_users` may see, the earliest first."""
        return await self._core.reserving.reservations(all_users=all_users, attendance=attendance)

    async def withdrawals(self) -> Sequence[str]:
        """Say where and why reservations of the user were withdrawn, one line for each."""
        return [*(await self._core.reserving.withdrawals()).values()]

    async def guests(self, node: str) -> Sequence[Guest]:
        """Return the jobs of all members on a node. It refuses everybody but administrators and its owners."""
        return msgspec.convert((await self._core.pool.call(check_node(node), "node.guests", {}))["guests"], tuple[Guest, ...])

    async def end_reservation(self, reservation: str) -> Sequence[str]:
        """End a reservation; return the nodes where the user may not. Raises NotFound, or Unreachable if some may still hold it."""
        return await self._core.reserving.give_back(reservation)

    # -- the VO ----------------------------------------------------------------------------------------------------------

    async def nodes(
        self, where: str | None = None, *, tolerant: bool = False, attendance: Attendance | None = None
    ) -> Sequence[Candidate]:
        """Return the nodes that match and answer. Their site, owner and labels come from the VO, never from the node.

        With `tolerant`, an unreachable fabric yields no nodes instead of an error.
        """
        pool, registry, attendance = self._core.pool, self._core.registry, attendance or Attendance()
        await pool.check_query(where)
        found = await (
            self._finder.answering_nodes(where or "", attendance, LISTING)
            if tolerant
            else pool.ask_all(where, GATHER_S, attendance, LISTING)
        )
        return with_attested(found, await registry.attested_to_show([one.node for one in found]) if registry else {})

    async def late_nodes(self, names: Sequence[str], where: str | None = None) -> Sequence[Candidate]:
        """Return the last answers of the late nodes that `nodes` has left out, if these match. They offer no room."""
        found, registry = self._core.pool.last_answers(names), self._core.registry
        values = await registry.attested_to_show([one.node for one in found]) if registry and found else {}
        asked = query.parse(where)
        return [
            dataclasses.replace(one, free=0)
            for one in with_attested(found, values)
            if attested_attributes.may_match(asked, one.facts)
        ]

    async def absent(self, attendance: Attendance, *, with_transient: bool = False) -> Absent:
        """Return the nodes whose answers the listings that were made with `attendance` lack. Transient nodes are expected to vanish."""
        registry = self._core.registry
        absent = attendance.absent(await registry.attested_to_show() if registry and attendance.needs_registry else ())
        if with_transient or registry is None or not absent.names:
            return absent
        transient = await registry.transient_among(absent.names)
        return dataclasses.replace(absent, names=tuple(name for name in absent.names if name not in transient))

    def why_partial(self, hidden: Iterable[JobStatus]) -> str:
        """Return the warning for a listing that lacks these jobs of `Attendance.hidden`; "" if there are none."""
        return f"some of your jobs are hidden here: {self._detached.why_hidden()}" if any(hidden) else ""

    async def excluded(self, nodes: Iterable[Candidate]) -> set[str]:
        """Return the names of the nodes that the user's standing `--on` excludes."""
        standing = query.parse(await self._core.registry.standing_on_to_show() if self._core.registry else "")
        return {one.node for one in nodes if not attested_attributes.judge(standing, one.facts)}

    async def relay_traffic(self, nodes: Sequence[Candidate]) -> Sequence[RelayTraffic]:
        """Return the traffic of the relays that these nodes use, omitting relays that do not answer."""
        used = {relay for one in nodes for relay in one.relays}
        rows: list[RelayTraffic] = []
        for relay in sorted(one.node for one in nodes if f"{one.address}:{one.port}" in used):
            with contextlib.suppress(XosError):
                answer = await self._core.pool.call(relay, "relay.list", timeout_s=status_query.LIST_S)
                rows += [row | {"relay": relay} for row in answer["nodes"]]
        return rows

    @property
    def services(self) -> Services:
        """The VO's services. Raises UsageError in a job."""
        if self._services is None:
            raise UsageError("services are not offered here", "do that in your own log-in")
        return self._services

    @property
    def learner(self) -> Learner:
        """The needs that are booked for the user's programs. Raises UsageError in a job."""
        if self._core.learner is None:
            raise UsageError("needs are not learned here", "do that in your own log-in")
        return self._core.learner

    async def ssh_config(self) -> str:
        """Return the OpenSSH configuration for this session. Raises UsageError in a job."""
        if self._ssh_config is None:
            raise UsageError("`xos ssh-config` is not offered here")
        return await self._ssh_config()
