"""`xos flow FILE`: submits what is due, all at once, and then only looks on. The VO's manager holds the needs, so nothing here has to live.

A flow is known by its user and the real path of its file. The manager keeps its jobs; the only other state is the marks of `survey`.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import dataclasses
import functools
import hashlib
import os
import signal
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from typing import TypeVar

import msgspec

import xtreemos.foundation.pinning  # noqa: F401  # first: it refuses a process of release 0.4 or older
from xtreemos.aem.agent.api import JobsApi
from xtreemos.aem.agent.commands import stat
from xtreemos.aem.agent.commands.invocation import Invocation
from xtreemos.aem.agent.ghost.ports import Hello
from xtreemos.aem.definition.conflicts import remark_on
from xtreemos.aem.detached_options import DetachedOptions, FlowStep, When
from xtreemos.aem.flow import confined, disk, file, picture, plan, released, script, survey
from xtreemos.aem.flow.copy import FlowCopy
from xtreemos.aem.jobspec import JobSpec, is_everywhere
from xtreemos.aem.status import JobStatus
from xtreemos.errors import TryLater, UsageError, XosError
from xtreemos.foundation import documents, filescope
from xtreemos.foundation.documents import BadDocument
from xtreemos.foundation.paths import GRID_FILES
from xtreemos.foundation.util.argument_encoding import bytes_of, readable
from xtreemos.names import task_id, task_index, unix_name

_T = TypeVar("_T")
LOOK_S = (0.1, 1.0)
"""The pause between two looks: after a change, and at last; and a millisecond more for each job."""
FAILURES_TOLD = 10
STOP_AT_ONCE = 16
SINGLY_MAX = 200
"""Up to so many tasks with sources of their own are submitted one by one, so that a change of one source repeats only its task."""


def repetitions(flow: file.Flow, tasks: plan.Tasks) -> list[str]:
    """Return a line for each step in which a task was lost and then ended well, over the files that it had left. Pure."""
    lines = []
    for step in flow.steps:
        succeeded = (row for row in tasks[step.name].values() if row.has_ended and not row.has_failed)
        again = [row for row in succeeded if row.losses or (row.restarts and not row.preemption)]
        if again and step.chosen.keep_s is None:
            lines.append(
                f"step {step.name}: {len(again)} of its tasks started again after a node failure; a file that existed "
                "before, or that is not named in its makes, may hold output of the lost attempt, "
                f"and so may a directory or pattern in its makes; see `xos stat {again[0].job}`"
            )
    return lines[:FAILURES_TOLD]


def _old_output_warnings(step: file.Step, files: plan.Files, indexes: list[int], rows: Mapping[int, JobStatus]) -> Iterator[str]:
    """Yield how earlier runs may spoil the outputs of the due tasks `indexes`; `rows`: the step's latest jobs. Pure."""
    for name in script.only_appended(step.run, [name for name in step.makes if name not in step.reads])[:1]:
        yield (
            f"step {step.name} appends to its output {readable(name)}, so a repetition "
            "adds to the earlier lines; remove or empty the file at the start of the step"
        )
    failed = (index for index in indexes if step.resumes is None and index in rows and plan.state_of(rows[index]) == "failed")
    if kept := next((files.kept[task] for index in failed for task in (index, None) if task in files.kept), ""):
        yield (
            f"step {step.name}: its output {readable(kept)} may hold unfinished files of the failed attempt, "
            "so the step must replace or remove them, or have the key `resumes`; see `xos flow --help`"
        )


class FlowCommand:
    """One invocation of `xos flow`. The console passes the file's real path and its content as `document`; see `confined`."""

    def __init__(self, api: JobsApi, call: Invocation, document: bytes | None = None) -> None:
        self._api, self._call, self._document = api, call, document
        self._source: disk.Source = os if document is None else confined.Volumes(api.user, api.vo)
        self._name = self._key = ""
        self._wait = api.outage_wait(call.warn) if hasattr(api, "outage_wait") else None  # an agent of release 0.4 has none
        self._caller = call.hello
        self._as_read = self._flow = file.Flow((), ())
        self._copy: FlowCopy | None = None
        self._is_far = False
        """Whether the steps run in the grid's files, which this machine does not mount."""
        self._settings: dict[str, survey.Setting] = {}
        self._described: dict[str, JobSpec] = {}
        self._home = f"/home/{unix_name(api.user, api.vo)}"

    @property
    def key(self) -> str:
        """The flow's name at the manager, after `run`."""
        return self._key

    async def _patiently(self, step: Callable[[], Awaitable[_T]]) -> _T:
        return await (self._wait.retry(step) if self._wait else step())

    def _read(self, path: bytes) -> file.Flow:
        return file.read(documents.read(path, self._name) if self._document is None else self._document, self._name)

    async def _with_image(self, step: file.Step) -> file.Step:
        """Resolve a step's image before its digest is made: a step runs again when its image has changed."""
        with self._blaming(step):
            return dataclasses.replace(step, chosen=await self._api.with_image(step.chosen, self._caller, wrapper="a step"))

    async def _placed(self, step: file.Step, cwd: str | None) -> file.Step:
        """Move a step to the flow's copy if it runs in a copied folder. `cwd` is the default of the command line."""
        step = dataclasses.replace(step, chosen=dataclasses.replace(step.chosen, cwd=step.chosen.cwd or cwd))
        with self._blaming(step):
            if self._document is not None:
                confined.check(step.chosen)
            elif (copier := self._api.copier) and (
                found := await copier.plan(step.chosen, self._caller, detached=True, flow=self._key)
            ):
                self._copy = self._copy or FlowCopy(copier, found, self._call, self._name)
                return self._copy.add(step, found)
        return step

    def _caller_of(self, step: file.Step) -> Hello:
        return self._copy.callers.get(step.name, self._caller) if self._copy else self._caller

    async def run(self, chosen: argparse.Namespace) -> int:
        """Carry it out; the exit code is 1 if it was waited for and not all steps are done."""
        hello = self._call.hello
        self._name = readable(chosen.file)
        path = os.path.join(hello.cwd or b"/nonexistent", bytes_of(chosen.file))
        if self._document is None:
            path = await asyncio.to_thread(os.path.realpath, path)
        self._key = hashlib.sha256(path).hexdigest()[:24]
        if chosen.stop:  # whatever the file says by now
            return await self._stop()
        self._caller = dataclasses.replace(hello, cwd=os.path.dirname(path))  # steps run there, wherever the command was typed
        self._as_read = await asyncio.to_thread(self._read, path)
        self._as_read = dataclasses.replace(
            self._as_read, steps=tuple([await self._with_image(await self._placed(one, chosen.cwd)) for one in self._as_read.steps])
        )
        for step in self._as_read.steps:
            with self._blaming(step):
                spec = self._described[step.name] = self._api.describe(step.chosen, self._caller_of(step))
            self._settings[step.name] = survey.Setting(None if spec.own_folder else spec.cwd or self._home, spec.env)
        # Before the files: the outputs of an ended job then exist.
        once = chosen.show or chosen.svg or chosen.json
        look = functools.partial(self._api.flow, self._key, may_start_anew=chosen.all)
        rows = await (look() if once else self._patiently(look))
        tasks = plan.by_step(self._as_read, rows)
        if self._copy:
            await self._copy.prepare(rows, submits=not (once or chosen.watch))
        seen = await self._first_survey(tasks)
        self._flow, planned = seen.flow, plan.Plan(seen.flow, tasks, seen.files)
        stale = await asyncio.to_thread(planned.due, failed=not (once or chosen.watch), everything=chosen.all)
        if not (once or chosen.watch):
            self._check_skipped(seen.files, tasks, stale)
            if not (rows or chosen.all) and any(files.marks for files in seen.files.values()):
                await self._api.check_forgotten(self._key)
            if not (why := await self._why_move(stale)):
                await self._submit(seen, planned, tasks, stale)
            elif all(row.has_ended for row in rows):
                await self._call.warn(f"{why}: the flow moves to this site, and repeats the steps that were submitted only there")
                await self._move(stale)
            else:
                await self._call.warn(f"{why}: waiting for the flow's jobs there to end")
                await self._wait_ended()
                return await FlowCommand(self._api, self._call).run(chosen)
            tasks, stale = await self._look(), {}
        if not once and not chosen.detach:
            return await self._watch(tasks, stale, seen.files, colour=self._call.terminal and not hello.environment.get("NO_COLOR"))
        steps = plan.shown(self._flow, tasks, stale, time.time())
        if chosen.json:
            await self._call.write_json([dataclasses.asdict(step) for step in steps])
        else:
            await self._call.write(
                picture.svg(steps, self._name) if chosen.svg else "".join(f"{line}\n" for line in picture.lines(steps))
            )
        return 0

    @contextlib.contextmanager
    def _blaming(self, step: file.Step) -> Iterator[None]:
        """Give a refusal the file and line of its step."""
        try:
            yield
        except UsageError as error:
            raise BadDocument(f"{step.place}step {step.name}: {error.message}", error.hint) from error

    async def _with_files(self, work: Callable[[disk.Source], _T]) -> _T:
        """Call a function in a thread, with the files as the steps see them."""
        if self._is_far and self._api.copier:
            return await self._api.copier.look(self._key, work)
        return await (self._copy.look(work) if self._copy else asyncio.to_thread(work, self._source))

    async def _first_survey(self, tasks: plan.Tasks) -> survey.Survey:
        """Look at the files on this machine, or through the grid if only that shows a step's folder."""
        look = functools.partial(self._survey, tasks, {})
        seen = await self._with_files(look)
        folders = (self._settings[name].folder or self._home for name, files in seen.files.items() if not files.is_seen)
        is_in_grid = any(is_everywhere(folder, self._api.user, self._api.vo) for folder in folders)
        if is_in_grid and self._api.copier and not self._copy and self._document is None:
            self._is_far = True
            seen = await self._with_files(look)
        if unseen := [name for name, files in seen.files.items() if not files.is_seen]:
            await self._call.warn(
                f"this machine does not have the files of step {unseen[0]}: a step with reads runs every time, "
                "and changes of other files are not noticed"
            )
        return seen

    def _check_skipped(self, files: Mapping[str, plan.Files], tasks: plan.Tasks, due: Mapping[str, list[int]]) -> None:
        """Refuse to skip a step of a finished flow without a look at its files. An unfinished flow is resumed."""
        counts = {step.name: step.chosen.count for step in self._flow.steps}
        if any(sum(plan.state_of(row) == "done" for row in tasks[name].values()) < count for name, count in counts.items()):
            return
        if name := next((name for name, count in counts.items() if not files[name].is_seen and len(due[name]) < count), ""):
            raise UsageError(
                f"the flow has finished, and this machine cannot tell whether step {name} is still up to date",
                "run the flow on a node that has the step's files, or repeat all steps with --all",
            )

    def _survey(self, tasks: plan.Tasks, unsent: Mapping[str, str], source: disk.Source) -> survey.Survey:
        """Look at the flow's files. Blocks."""
        user, vo = self._api.user, self._api.vo
        same = {f"{GRID_FILES}/{vo}/{filescope.home_of(user)}": self._home}
        entries_max = disk.ENTRIES_MAX if self._document is None else confined.ENTRIES_MAX
        site = survey.Site(self._key, self._home, lambda path: is_everywhere(path, user, vo), same, source, entries_max, unsent)
        seen = survey.look(self._as_read, self._settings, dataclasses.replace(site, shows_only_shared=self._is_far))
        if (self._copy or self._is_far) and tasks:  # its files cannot be looked at later
            seen = dataclasses.replace(seen, argv={name: argv().copy for name, argv in seen.argv.items()})
        counts = {name: count for name, rows in tasks.items() if (count := plan.released_count(rows))}
        if not counts:
            return seen
        files, makers, on_disk = dict(seen.files), released.outputs(seen.flow), disk.Disk(same, source)
        for step in (step for step in seen.flow.steps if step.name in counts):
            folder = self._settings[step.name].folder
            digests = (released.digest(step, count, makers, folder, on_disk) for count in {counts[step.name], step.chosen.count})
            files[step.name] = dataclasses.replace(files[step.name], released=frozenset(filter(None, digests)))
        return dataclasses.replace(seen, files=files)

    async def _look(self) -> plan.Tasks:
        return plan.by_step(self._flow, await self._api.flow(self._key, patient=True))

    async def _why_move(self, due: Mapping[str, list[int]]) -> str:
        """Return why the tasks that are due cannot be submitted at the flow's origin; "" if they can."""
        for step in (step for step in self._flow.steps if due[step.name]):
            with self._blaming(step):
                if site := await self._api.excluded_origin(self._key, self._described[step.name]):
                    return f"step {step.name} excludes site {site}, where the flow was submitted"
        return ""

    async def _wait_ended(self) -> None:
        while True:
            rows = await self._api.flow(self._key, patient=True)
            if all(row.has_ended for row in rows):
                return
            await asyncio.sleep(LOOK_S[1] + len(rows) / 1000)

    async def _move(self, due: Mapping[str, list[int]]) -> None:
        """Make the own site the flow's origin. Its earlier jobs count, except for the tasks that are `due` at the former origin."""
        with self._api.moving_flow(self._key):
            tasks = {name: {at: rows[at] for at in rows.keys() - due[name]} for name, rows in (await self._look()).items()}
            seen = await self._with_files(functools.partial(self._survey, tasks, {}))
            self._flow, planned = seen.flow, plan.Plan(seen.flow, tasks, seen.files)
            await self._submit(seen, planned, tasks, await asyncio.to_thread(planned.due, failed=True))

    async def _check(
        self, step: file.Step, spec: JobSpec, files: plan.Files, indexes: list[int], rows: Mapping[int, JobStatus]
    ) -> None:
        """Refuse a step whose tasks `indexes` are due and cannot be submitted; `rows`: its latest jobs."""
        if missing := next((name for index in indexes for one in files.of_task(index) for name in one.missing), ""):
            absent = "not there" if self._document is None else "in no volume"
            raise BadDocument(f"{step.place}step {step.name} reads {missing}, which is {absent} and which no step makes")
        if not all(rows[index].has_ended for index in indexes if index in rows):
            raise TryLater(
                f"step {step.name} has to run anew, and has not ended",
                f"wait: xos flow --watch {self._name}, or end it with --stop",
            )
        with self._blaming(step):
            await self._patiently(lambda: self._api.check(spec))

    async def _submit(self, seen: survey.Survey, planned: plan.Plan, tasks: plan.Tasks, due: dict[str, list[int]]) -> None:
        """Submit the tasks that are due. If this is cut short, the next command submits the rest."""
        jobs = {name: {index: row.job for index, row in rows.items()} for name, rows in tasks.items()}
        well = {row.job for rows in tasks.values() for row in rows.values() if row.has_ended and not row.has_failed}

        def with_course(step: file.Step, spec: JobSpec, indexes: range) -> JobSpec:
            parts = planned.needed(step, None) | planned.needed(step, indexes)
            awaited = sorted((jobs[part[0]][index], part[0]) for part in parts for index in planned.indexes(part))
            after: dict[str, When] = {job: step.needs[need] for job, need in awaited if job not in well}
            return msgspec.structs.replace(
                spec,
                course=msgspec.structs.replace(
                    spec.course or DetachedOptions(),
                    after=after,
                    step=FlowStep(self._key, step.name, planned.digest(step, indexes)),
                ),
            )

        groups: list[Sequence[JobSpec]] = []
        for step in (step for step in self._flow.steps if due[step.name]):
            with self._blaming(step):
                argv = await asyncio.to_thread(seen.argv[step.name])
                chosen = dataclasses.replace(step.chosen, argv=argv)
                spec = await self._patiently(functools.partial(self._api.job_of, chosen, self._caller_of(step)))
                if self._api.copier:
                    self._api.copier.check_folder(spec, self._caller)
                if line := self._api.secrets_warning(spec, self._caller):
                    await self._call.warn(line)
            if remark := remark_on(step.chosen, spec):
                await self._call.warn(f"step {step.name}: {remark}")
            indexes, files = due[step.name], seen.files[step.name]
            await self._check(step, spec, files, indexes, tasks[step.name])
            for line in _old_output_warnings(step, files, indexes, tasks[step.name]):
                await self._call.warn(line)
            jobs[step.name] |= {index: task_id(spec.job, index) for index in indexes}
            if len(indexes) == spec.count and (spec.count > SINGLY_MAX or not any(one.sources for one in files.own)):
                groups.append([with_course(step, spec, range(spec.count))])
            elif files.own:
                groups.append([with_course(step, spec.task(jobs[step.name][at]), range(at, at + 1)) for at in indexes])
            else:  # the tasks share one list of the jobs that they wait for
                groups.append(list(map(with_course(step, spec, range(spec.count)).task, (jobs[step.name][at] for at in indexes))))
        if groups:
            every = [job for step in jobs.values() for job in step.values()]
            is_alike = len({(step.chosen.where, step.chosen.within) for step in self._flow.steps}) == 1
            like = groups[0][0] if is_alike else msgspec.structs.replace(groups[0][0], where=None)
            try:
                groups.append(await self._api.notices(self._flow.notify, like, every, self._name, warn=self._call.warn))
            except UsageError as error:
                raise BadDocument(self._flow.notify_place + error.message.removeprefix("--"), error.hint) from error
        if groups and self._copy:
            await self._copy.note_job(groups[0][0].job)
        for group in groups:
            submitted = await (self._api.submit_specs(group, self._wait) if self._wait else self._api.submit_specs(group))
            if submitted.errors:
                raise submitted.errors[0]

    async def _stop(self) -> int:
        """End the latest first: else a step that needs another only to end would start."""
        live = sorted((row for row in await self._api.flow(self._key) if not row.has_ended), key=lambda row: -row.seq)
        for at in range(0, len(live), STOP_AT_ONCE):
            await asyncio.gather(*(self._end(row) for row in live[at : at + STOP_AT_ONCE]))
        await self._call.write(f"flow {self._name}: {len(live)} {'job is' if len(live) == 1 else 'jobs are'} told to end\n")
        return 0

    async def _end(self, job: JobStatus) -> None:
        try:
            await self._api.signal_detached(job, signal.SIGTERM, all_processes=True)
        except XosError as error:
            if not error.retry:
                raise
            await self._api.signal_detached(job, signal.SIGKILL)  # it is ending or moving; this is taken in any state

    async def _watch(self, tasks: plan.Tasks, stale: dict[str, list[int]], files: Mapping[str, plan.Files], *, colour: bool) -> int:
        drawn, pause_s, before = 0, LOOK_S[0], dict[str, str]()
        while True:
            rows = [row for step in tasks.values() for row in step.values()]
            culprits: dict[str, str] = {}
            if over := all(row.has_ended for row in rows):
                unsent = await self._copy.unsent() if self._copy else {}
                before_end, files = files, (await self._with_files(functools.partial(self._survey, {}, unsent))).files
                overtaken, culprits = await asyncio.to_thread(plan.Plan(self._flow, tasks, files).overtaken, before_end)
                stale = {name: [*indexes, *stale.get(name, ())] for name, indexes in overtaken.items()}
            steps = plan.shown(self._flow, tasks, stale, time.time())
            changed = [step for step in steps if before.get(step.name, "waiting") != step.state]
            if self._call.terminal:
                drawn = await self._draw(steps, drawn, whole=over, colour=colour)
            else:
                await self._call.write(
                    "".join(f"{step.name}: {step.state}{f' ({step.note})' * bool(step.note)}\n" for step in changed)
                )
            if over:
                await self._tell_failures(rows)
                for line in repetitions(self._flow, tasks):
                    await self._call.warn(line)
                for name, changed_file in list(culprits.items())[:FAILURES_TOLD]:
                    await self._call.warn(
                        f"{readable(changed_file)} has changed since step {name} began: run the flow again; "
                        "if a step writes this file, name it in the makes of that step"
                    )
                if self._copy:
                    await self._copy.fetch(rows)
                return int(any(step.state != "done" for step in steps))
            pause_s, before = LOOK_S[0] if changed else min(LOOK_S[1], 1.5 * pause_s), {step.name: step.state for step in steps}
            await asyncio.sleep(pause_s + len(rows) / 1000)
            tasks = await self._look()

    async def _draw(self, steps: list[plan.Shown], drawn: int, *, whole: bool, colour: bool) -> int:
        """Draw over the `drawn` lines before; return how many there are now. What does not fit the window is left out until the end."""
        size = self._call.size
        lines = picture.lines(steps, width=(size.cols or 80) - 1, colour=colour)
        room = max(1, (size.rows or 24) - 1)
        if not whole and len(lines) > room:
            first = min(
                (at for at, step in enumerate(steps) if step.state in ("running", "waiting")),
                key=lambda at: steps[at].state,
                default=0,
            )
            lines = lines[min(first, len(lines) - room) :][:room]
        screen = f"\x1b[{drawn}A" * bool(drawn) + "".join(f"\r{line}\x1b[K\n" for line in lines) + "\x1b[J"
        await self._call.write(screen.encode())
        return len(lines)

    async def _tell_failures(self, rows: list[JobStatus]) -> None:
        failed = [row for row in rows if plan.state_of(row) == "failed"]
        counts = {step.name: step.chosen.count for step in self._flow.steps}
        for row in failed[:FAILURES_TOLD]:
            assert row.step is not None, "`plan.by_step` keeps only the jobs of steps"
            name = row.step.name
            task = f".{task_index(row.job)}" * (counts[name] > 1)
            await self._call.warn(await stat.failure_line(self._api, row, f"step {name}{task}"))
        if len(failed) > FAILURES_TOLD:
            await self._call.warn(f"and {len(failed) - FAILURES_TOLD} more jobs failed")
