"""Moves and checkpoints as the daemon has them: their parts put together, and the methods of users and other nodes."""

from __future__ import annotations

import asyncio
import dataclasses
import os
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Annotated, Any

import msgspec

from xtreemos.aem.definition.outputs import PATHS_MAX
from xtreemos.aem.detached.model import Cause
from xtreemos.aem.jobspec import to_wire
from xtreemos.aem.status import JobStatus
from xtreemos.errors import UsageError, XosError
from xtreemos.fabric.caller import Caller, CallerKind
from xtreemos.fabric.rpc import Handler, ServerCall, params_as
from xtreemos.foundation import filescope
from xtreemos.foundation.gpus import CHECKPOINTS as GPU_CHECKPOINTS
from xtreemos.foundation.identity.accounts import Account
from xtreemos.foundation.util.async_tasks import run_to_end
from xtreemos.names import check_checkpoint, check_node, checkpoint_id
from xtreemos.node.checkpoint import operations
from xtreemos.node.checkpoint.error_file import ErrorFiles
from xtreemos.node.checkpoint.image import software_choice, software_fingerprint
from xtreemos.node.checkpoint.image.dump_restore import Checkpointer, CutOff
from xtreemos.node.checkpoint.image.node_trust import Trust
from xtreemos.node.checkpoint.image.software_capture import Tell
from xtreemos.node.checkpoint.incremental import support
from xtreemos.node.checkpoint.incremental.chains import Chains
from xtreemos.node.checkpoint.migration.consent import Consents
from xtreemos.node.checkpoint.migration.rebalancer import Rebalancer, Stays
from xtreemos.node.checkpoint.migration.source import CheckManager, MigrationSource, Quiet
from xtreemos.node.checkpoint.migration.target import MigrationTarget
from xtreemos.node.checkpoint.operations import Checkpoints
from xtreemos.node.checkpoint.parallel import OTHERS_UNSAVED, PartSaving
from xtreemos.node.checkpoint.periodic import PeriodicCheckpoints
from xtreemos.node.checkpoint.precopy.channel import Inlets
from xtreemos.node.checkpoint.preemption import PreemptionOffers
from xtreemos.node.checkpoint.store import part_name
from xtreemos.node.component import Component
from xtreemos.node.gpus.service import Gpus
from xtreemos.node.jobs.hooks import JobHook, Start
from xtreemos.node.jobs.local import LocalJobs
from xtreemos.node.jobs.running_attempt import IMAGE_FILE, RunningAttempt
from xtreemos.node.jobs.service import after, guarded, job_of_agent
from xtreemos.node.vo.runtime import VoRuntime
from xtreemos.node.volumes.checkpoint_volume import Whose
from xtreemos.vo.pki.tls import Gate

LOOK_S = 0.5
IDLE_LOOK_S = 5.0


def _telling(call: ServerCall) -> Tell:
    return lambda text: call.send_event({"note": text})


class _PartNotice(msgspec.Struct, frozen=True):
    text: str
    paths: Annotated[tuple[Annotated[str, msgspec.Meta(max_length=4096)], ...], msgspec.Meta(max_length=PATHS_MAX)]


class MoveService(JobHook, Component):
    """Of one node. `evicts`, `stays`: see `Rebalancer`; `show`: see `software_choice.Show`."""

    def __init__(
        self,
        jobs: LocalJobs,
        vos: Mapping[str, VoRuntime],
        check_manager: CheckManager,
        *,
        cut_off: CutOff,
        quiet: Quiet,
        show: software_choice.Show,
        has_files: bool,
        gate: Gate,
        gpus: Gpus,
        is_to_preempt: Callable[[RunningAttempt], bool] = lambda _running: False,
        evicts: Callable[[], bool] = lambda: False,
        stays: Stays = lambda _running, _error: asyncio.sleep(0),
        service_at: Callable[[str, str], str] = lambda _vo, _address: "",
    ) -> None:
        self._jobs = jobs
        self._has_files = has_files
        self.saver = Checkpointer(jobs, cut_off, gpus, service_at)
        self.trust = Trust(jobs.paths, jobs.node, vos)
        self.leaving = MigrationSource(self.saver, vos, check_manager, quiet, self._save_periodic)
        self._support = support.Support(self.saver, self.leaving.pool)
        self._chains = Chains(self.saver, self._support)
        self.checkpoints = Checkpoints(
            self.saver, vos, self.trust, show=show, others_differ=self.leaving.others_differ, chains=self._chains,
            others_lack=self.leaving.others_lack,
        )  # fmt: skip
        self.handing = Rebalancer(self.saver, self.leaving, evicts, stays)
        self._consents = Consents(vos)
        self.inlets = Inlets(gate)
        self._arriving = MigrationTarget(self.saver, self.trust, self._consents, show, self.inlets)
        self.keeping = PeriodicCheckpoints(self.saver, self.checkpoints, lambda vo: vos[vo].settings().keep_s if vo in vos else None)
        self.error_files = ErrorFiles(self.saver, self.checkpoints)
        self.preempting = PreemptionOffers(
            self.saver, self.keeping, is_on=lambda vo: vo in vos and bool(vos[vo].settings().preempt_s), is_asked=is_to_preempt
        )

    def facts(self, vo: str) -> dict[str, Any]:
        """Return what this node says of itself in a VO about moves."""
        said = {"checkpoints": not self.saver.restore_trouble, "trusts": self.trust.accepted(vo), "busy": self.handing.busy}
        if not (self.saver.restore_trouble or self.saver.cards.trouble):
            said[GPU_CHECKPOINTS] = True
        return said | {software_fingerprint.FACT: self.saver.captures.fingerprint.value, support.FACT: self._support.format}

    async def agent_starts_child(self, account: Account, call: ServerCall) -> Any:
        """Take `{attempt}` from the agent of an account's jobs: that job is about to start a child."""
        running = job_of_agent(self._jobs, account, call, may_have_exited=True)
        if self._has_files:
            await self.saver.moments.note_child(self.saver.whose_job(running), running.container)
            self.keeping.warn_of_child(running)
        return {}

    async def startup(self) -> None:
        await self.saver.look_at_tools(has_files=self._has_files)
        await self._support.look_at_tools()

    async def run(self) -> None:
        await asyncio.gather(self._look_for_ever(), self.saver.captures.run(), self.handing.run())

    async def _look_for_ever(self) -> None:
        """See to what is due, for ever."""
        await self._jobs.wait_life()
        if self.saver.has_tools:
            self.saver.tmp_watches.recover()
        while True:
            self.trust.look()
            self.saver.tmp_watches.look()
            self.preempting.look()
            self.keeping.look()
            await self._chains.look()
            await self._arriving.look()
            await asyncio.sleep(LOOK_S if self._jobs.live else IDLE_LOOK_S)

    async def _save_periodic(self, running: RunningAttempt, drop: bool) -> None:  # see `source.Save`
        await self.checkpoints.save(running, running.job, drop=drop)

    async def book_saved_card(self, start: Start) -> None:
        """Give a job that is restored a GPU of the kind on which it was saved. Raises CannotRestore, NodeFull."""
        if start.origin is not None and start.origin.arrives:
            self._arriving.book_saved_card(start, start.origin)
        else:
            await self.checkpoints.book_saved_card(start)

    async def prepare(self, start: Start) -> None:
        if self.saver.has_tools:
            self.saver.tmp_watches.expect(start.running)
        if start.origin is None and (origin := self.checkpoints.origin_of(start.spec)) is not None:
            start.restore_from(origin)
        if start.running.attempt > 1:
            software_choice.note(start.folder, None)
            (start.folder / IMAGE_FILE).unlink(missing_ok=True)  # of a failed start
        if start.origin is not None:
            await (self._arriving.furnish(start, start.origin) if start.origin.arrives else self.checkpoints.furnish(start))

    async def ended(self, running: RunningAttempt, _cause: Cause) -> None:
        """An attempt is over here."""
        if not running.array:  # a task in a shared sandbox has no control group of its own, and is never saved
            self.saver.moments.forget(running.container)
        self.keeping.tidy(running)

    async def take_arrival(self, caller: Caller, job: str, attempt: int, word: str) -> None:
        """See `MigrationTarget`."""
        await self._arriving.take_arrival(caller, job, attempt, word)

    async def obstacles(self, attempts: Sequence[RunningAttempt]) -> list[str]:
        """Say for each why it cannot move, "" if nothing is known."""
        obstacles = zip(attempts, await self.saver.obstacles(attempts), strict=True)
        return [why or self.keeping.trouble(one) or self.saver.captures.restriction(one) for one, why in obstacles]

    def with_protection(self, running: RunningAttempt, status: JobStatus) -> JobStatus:
        """See `PeriodicCheckpoints`."""
        return self.keeping.with_protection(running, status)

    def methods(self) -> dict[str, Handler]:
        """Return the table for the connections of users and nodes."""
        user: frozenset[CallerKind] = frozenset({"user"})
        node: frozenset[CallerKind] = frozenset({"node"})
        table: dict[str, tuple[frozenset[CallerKind], Handler]] = {
            "job.move": (user, self.move),
            "job.stays": (user, self.stays),
            "job.follow": (user, self.follow),
            "job.save": (user, self.save),
            "part.save": (user, self.save_part),
            "part.notice": (user, self.notice_part),
            "checkpoint.list": (user, self.listing),
            "checkpoint.read": (user, self.read),
            "checkpoint.remove": (user, self.remove),
            "move.expect": (user, self._consents.expect),
            "move.placed": (node, self._consents.placed),
            "move.take": (node, self._arriving.take),
            "move.compare": (node, self._arriving.compare),
            "move.drop": (node, self._arriving.drop),
        }
        return {name: guarded(kinds, after(self._jobs.wait_life, handler)) for name, (kinds, handler) in table.items()}

    async def _own(self, call: ServerCall) -> RunningAttempt:
        running = self._jobs.find(str(call.params.get("job", "")), call.caller.vo, call.caller.name)
        await running.started.wait()
        return running

    def _whose(self, call: ServerCall) -> Whose:
        """Listing and removing checkpoints needs no CRIU, so every core node can do it."""
        if not (self._jobs.paths.run / "fs" / call.caller.vo / "users.sock").exists():
            raise UsageError(f"node {self._jobs.node} has no checkpoints: it has no files of the grid", "ask another one")
        return self.saver.whose(call.caller.name, call.caller.vo)

    async def _locate(self, call: ServerCall, name: str) -> Whose:
        """The agent of a running job names the `volume`, because a node may lack the rights to search the user's other ones."""
        whose, volume = self._whose(call), str(call.params.get("volume", ""))
        if volume and not filescope.is_checkpoints_of(whose.user, volume):
            raise UsageError(f"{volume[:64]!r} is no volume of your checkpoints")
        return dataclasses.replace(whose, shelf=volume) if volume else await self.checkpoints.locate(whose, name)

    async def move(self, call: ServerCall) -> Any:
        """`job.move {job, node?, drop_connections?}` of a user: moves a job of theirs, and answers `{node, pause_s, bytes, precopied_bytes}` when it has left. EVENTs `{note}` say what takes time."""
        node = check_node(str(call.params["node"])) if call.params.get("node") else None
        running = await self._own(call)
        if node == self._jobs.node:
            raise UsageError(f"it is on node {node} already")
        return await self.leaving.move(running, node, drop=bool(call.params.get("drop_connections")), tell=_telling(call))

    async def stays(self, call: ServerCall) -> Any:
        """`job.stays {job}` of a user: waits until a cancelled `job.move` is over, and answers `{stays}`: whether the job still runs here."""
        running = await self._own(call)
        await self.saver.wait_turn_over(running)
        return {"stays": running.exit is None and not running.is_leaving}

    async def follow(self, call: ServerCall) -> Any:
        """`job.follow {job, node}` of a user: the answer to the EVENT `moving` on a job's line: its agent is connected to that node."""
        self.leaving.follows((await self._own(call)).job, str(call.params.get("node")))
        return {}

    async def save(self, call: ServerCall) -> Any:
        """`job.save {job, drop_connections?}` of a user: makes a checkpoint of a job of theirs; answers as a row of `checkpoint.list`. EVENTs as `job.move`."""
        running = await self._own(call)
        await self.checkpoints.wait_captured(running, _telling(call), drop=bool(call.params.get("drop_connections")))
        saving = self.checkpoints.save(running, checkpoint_id(os.urandom(8)), drop=bool(call.params.get("drop_connections")))
        return operations.row_of((await run_to_end(saving, f"the save of {running.key}"))[0])

    async def save_part(self, call: ServerCall) -> Any:
        """`part.save {job, id}` of a user: saves a part of a parallel job of theirs. It waits for an EVENT after each of its own: `ready {can_lead}`, `held {parts, stdin}`, `noted {moment}`; answers as `job.save`, and with `usual_s`, the interval that this node would choose for `--checkpoint-every`.

        The word after `held` has the `moment` of the lowest running part, for all others; unless that is part 0, it needs `can_lead`. In a wide job, `held` has `count` and `gone` in place of `parts`.
        """
        running, name = await self._own(call), check_checkpoint(str(call.params.get("id")))
        if running.part is None:
            raise UsageError(f"job {running.job} is no parallel job")
        await self.checkpoints.begin_capture(running)
        began_s = time.monotonic()
        try:
            label = await PartSaving(self.saver, self.checkpoints, running, call, name).run()
        except XosError as error:
            self.keeping.note_part_saved(running, "" if error.message == OTHERS_UNSAVED else error.line())
            raise
        self.keeping.note_part_saved(running, "")
        return operations.row_of(label) | {"usual_s": await self.keeping.usual_s(running.vo, time.monotonic() - began_s)}

    async def notice_part(self, call: ServerCall) -> Any:
        """`part.notice {job, text, paths}` of a user: adds a notice to the error file that a part of theirs has open under one of these paths."""
        asked, running = params_as(call, _PartNotice), await self._own(call)
        if running.part is None:
            raise UsageError(f"job {running.job} is no parallel job")
        self.error_files.take_from_driver(running, asked.text, asked.paths)
        return {}

    async def listing(self, call: ServerCall) -> Any:
        """`checkpoint.list` of a user: their checkpoints, the oldest first: rows `{id, job, command, node, made_at, bytes, incomplete?, expires_at?}`."""
        return await self.checkpoints.rows(self._whose(call))

    async def read(self, call: ServerCall) -> Any:
        """`checkpoint.read {id, part?, volume?}` of a user: the `spec` that the job of a checkpoint of theirs, or a part of it, was started with; without `part` that of its lowest part, with `roster`, `made_at` and `restored`, the generation and id of the job that was last restored with the same files."""
        name, index = check_checkpoint(str(call.params.get("id"))), call.params.get("part", 0)
        if not isinstance(index, int):
            raise UsageError("a part has a number")
        whose = await self._locate(call, name)
        image = await self.checkpoints.describe(whose, part_name(name, index))
        if index:
            return to_wire(image.spec)
        restored = await self.saver.moments.last_restored(whose, image.moment)
        about = {"restored": restored, "made_at": await self.checkpoints.made_at(whose, name)}
        return to_wire(image.spec) | about | ({"roster": image.roster.to_wire()} if image.roster else {})

    async def remove(self, call: ServerCall) -> Any:
        """`checkpoint.remove {id, ended?, at_success?, foresees?, volume?}` of a user: removes a checkpoint of theirs; with `at_success`, once the calling job has succeeded on this node.

        If a job other than `ended` may read old inputs that only this checkpoint keeps, nothing is removed, and the answer is `{reader}`. Without `ended`, the checkpoint is removed and these inputs stay.
        With `foresees`, the answer `{conflict}` names the files for which a restore would have been refused, if there are any.
        """
        name = check_checkpoint(str(call.params.get("id")))
        whose = await self._locate(call, name)
        if call.params.get("at_success"):
            running = self._jobs.find(call.caller.job, call.caller.vo, call.caller.name, None)
            if not running.always:  # its next run begins anew in any case
                self.keeping.remove_at_success(running, whose, name)
                return {}
        reader = await self.checkpoints.reader_of(whose, name) if "ended" in call.params else ""
        if reader and reader != call.params["ended"]:
            return {"reader": reader}
        files = await self.checkpoints.remove(whose, name, has_ended=bool(reader), foresees=bool(call.params.get("foresees")))
        return {"conflict": files} if files else {}
