"""Dumps a running job into an image, and restores a job from an image: the steps that migrations and checkpoints share."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import errno
import json
import math
import os
import shutil
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

import msgspec
from msgspec.structs import replace

from xtreemos.aem.checkpoint_rules import GONE_MEANWHILE
from xtreemos.aem.durability import needs_sync
from xtreemos.aem.jobspec import JobSpec
from xtreemos.aem.roster import Roster, Unsettled
from xtreemos.errors import RemoteError, TryLater, XosError
from xtreemos.fabric import rpc
from xtreemos.foundation import filescope, portable, releases, tools
from xtreemos.foundation.criu import bundle, fitness, obstacles
from xtreemos.foundation.criu.obstacles import Kind, Obstacle
from xtreemos.foundation.jobd.model import RESTORE_LOG, NotSaved, Restore, StartFailed
from xtreemos.foundation.jobd.spool import SPOOL_NAMES
from xtreemos.foundation.namelists import first_names
from xtreemos.foundation.network import address_ranges, netsockets
from xtreemos.foundation.values import outage_errnos
from xtreemos.node.checkpoint.image import (
    card_state,
    downgrade,
    dump_notes,
    job_addresses,
    last_checkpoint,
    memory_check,
    node_programs,
    owner_folders,
    program_copies,
    software_choice,
    space_check,
    tmp_archive,
    tmp_selection,
)
from xtreemos.node.checkpoint.image.file_locks import Locks
from xtreemos.node.checkpoint.image.model import PRECOPIED_FORMAT, CannotMove, Image, NotMoved, Requirements
from xtreemos.node.checkpoint.image.software_capture import Captures
from xtreemos.node.checkpoint.image.tmp_watch import TmpWatches
from xtreemos.node.checkpoint.rollback import input_versions
from xtreemos.node.checkpoint.rollback.open_files import OtherLinks
from xtreemos.node.checkpoint.rollback.restore_points import RestorePoints
from xtreemos.node.folders.model import misfit as folders_misfit
from xtreemos.node.folders.store import noted as noted_folders
from xtreemos.node.gpus import suspension
from xtreemos.node.gpus.service import Gpus
from xtreemos.node.jobs import notices
from xtreemos.node.jobs.local import LocalJobs
from xtreemos.node.jobs.refusals import CannotRestore
from xtreemos.node.jobs.running_attempt import IMAGE_FILE, RunningAttempt
from xtreemos.node.parts import layout, packets
from xtreemos.node.sandbox import checkpoint_tmp, scratch
from xtreemos.node.tree.shells import shell_of
from xtreemos.node.volumes import thread_pools
from xtreemos.node.volumes.checkpoint_volume import ShelfAway, Whose, ask_mount

TMP_NAME = "tmp.tar"
AGENT_SOCKET = "ghost.sock"
COMPANIONS = (notices.FILE, last_checkpoint.FILE, suspension.FILE)
"""Files of an attempt's folder that go with the job."""
CONTAINERS = "proc setting for containers"
"""Among the `places` of a job that may run containers, so that nodes of earlier releases refuse the job, too."""
OWN_ACCOUNTS = "bind /etc/passwd"  # of a mapped account; every sandbox has some file there
WAITING_MAX = 2  # requests for one job: a periodic checkpoint, and one of its user
DELIVERY_S = 15.0
NO_SPACE = os.strerror(errno.ENOSPC)
LEFT_NAMED_MAX = 3
LOOKED_AT_MAX = 256  # jobs of one listing: each look takes about a millisecond

Hide = Callable[[], Awaitable[tuple[Sequence[tuple[int, int, int]], int]]]
"""Is called when the job is frozen. Returns the areas that CRIU must leave out, as (pid, start, end), and `Pager.wanted_bytes`."""


@dataclass(frozen=True, slots=True)
class Held:
    """A job that is saved and stands still. `stdin`: how much of its input the image has."""

    running: RunningAttempt
    image: Image
    pids: Sequence[int]
    stdin: int
    call: rpc.ClientCall
    room_bytes: float = math.inf
    """How much data the hidden areas may have, if the job is to be restored within its memory limit."""
    links: OtherLinks = field(default_factory=dict)

    async def leave(self, to: msgspec.Struct, *, is_early: bool = False) -> None:
        """End it here. RemoteError: it goes on here. Unreachable: jobd has died, and the job with it."""
        self.running.leaves()
        self.call.send_event({"type": "leave", "to": to, "early": is_early})
        try:
            await self.call.result()
        except RemoteError:
            self.running.leaves(after_all=False)
            raise


class _TmpSurvey(msgspec.Struct, frozen=True):
    """See `Packer.survey`."""

    size_bytes: int = 0
    largest: str = ""
    left_out: dict[str, str] = {}

    @property
    def named(self) -> str:
        return first_names(list(self.left_out.values()), LEFT_NAMED_MAX)


class CutOff(Protocol):
    """Holds a job's network traffic back while the job is saved: see `Parts.cut_off`."""

    def __call__(self, running: RunningAttempt) -> contextlib.AbstractAsyncContextManager[None]: ...


class Checkpointer:
    """Dumps and restores the jobs of one node, for both checkpoints and migrations."""

    def __init__(self, jobs: LocalJobs, cut_off: CutOff, gpus: Gpus, service_at: Callable[[str, str], str] = lambda _vo, _address: "") -> None:
        """`service_at`: see `Reaching.name_at`."""
        self.jobs = jobs
        self._service_at = service_at
        self._cut_off = cut_off
        self.moments = RestorePoints(jobs.paths)
        self.captures = Captures(jobs)
        self.cards = card_state.CardStates(jobs, gpus)
        self.tmp_watches = TmpWatches(jobs)
        self._locks = Locks(jobs.paths)
        self._bookings = space_check.Bookings(jobs.node)
        self._tmp_turns = collections.defaultdict[int, asyncio.Lock](asyncio.Lock)
        self._paused_s: dict[str, float] = {}
        self._refused: dict[str, memory_check.Refused] = {}
        self._trouble = "it is just starting"
        self._busy: dict[str, asyncio.Event] = {}
        """Attempt -> set when the save, move or restore that is under way has ended."""
        self._waiting: list[str] = []
        """The attempt of each request that waits for its turn."""
        self._in_rounds: dict[str, asyncio.Event] = {}
        """Attempt -> set when its move must give up its turn."""

    async def look_at_tools(self, *, has_files: bool) -> None:
        """Find out whether this machine can save jobs."""
        self._trouble = await thread_pools.locally(fitness.trouble) if has_files else "it has no files of the grid"
        await self.captures.refresh()

    def disable(self, reason: str) -> None:
        """Save no job, in place of `look_at_tools`."""
        self._trouble = reason

    @property
    def has_tools(self) -> bool:
        """Whether `look_at_tools` has found all that is needed."""
        return not self._trouble

    @property
    def trouble(self) -> str:
        """Why this node can neither save nor restore; "" if it can."""
        return self._trouble or ("" if self.jobs.jobd_saves else "its jobd is of an earlier version until the node is started anew")

    @property
    def restore_trouble(self) -> str:
        """Why this node cannot restore; "" if it can. It may still save, so that its jobs can leave."""
        old = "its jobd is of an earlier version, until its owner types `xos up --restart` while it has no jobs"
        return self.trouble or ("" if self.jobs.jobd_restores else old)

    def whose(self, user: str, vo: str) -> Whose:
        """Return a member with the numbers that they have here."""
        return Whose(user, vo, self.jobs.accounts.uid_for(user, vo), self.jobs.guests.gids(user, vo), filescope.checkpoints_of(user, None))

    def whose_job(self, job: RunningAttempt | JobSpec) -> Whose:
        """Return the user of a job, with the volume of that job's checkpoints."""
        return self.whose(job.user, job.vo).for_job(job.volumes, job.within)

    def folder(self, running: RunningAttempt) -> Path:
        """Return where the files of a job's image are while somebody has its turn."""
        return self.jobs.paths.jobs / running.key / "images"

    def pids(self, running: RunningAttempt) -> list[int]:
        """Return a job's processes."""
        return self.jobs.cgroups.pids(self.jobs.group_of(running))

    def stands_still(self, running: RunningAttempt) -> bool:
        """Tell whether a job that was held still is: a signal lets it go on."""
        return running.exit is None and self.jobs.cgroups.is_to_freeze(self.jobs.group_of(running))

    async def check_held(self, held: Held) -> None:
        """Raise NotSaved unless a job has stood still ever since it was saved. A signal may have thawed it for a moment."""
        await held.call.peer.call("hello", timeout_s=DELIVERY_S)  # jobd ends the hold before it thaws, so that error has arrived by now
        try:
            async with asyncio.timeout(0):
                await held.call.receive()
        except RemoteError as error:
            raise NotSaved(error.message) from error
        except TimeoutError:
            if self.stands_still(held.running) and set(self.pids(held.running)) == set(held.pids):
                return
        raise NotSaved("one of its processes has run or ended meanwhile")

    async def holds_lock(self, running: RunningAttempt) -> bool:
        """Tell whether a job holds a lock on a file of the grid. If that cannot be found out, it may."""
        try:
            return await self._locks.has_any(self.pids(running))
        except (XosError, OSError):
            return True

    def roster(self, running: RunningAttempt) -> Roster | None:
        """Return where the parts of a parallel job are, as one of them knows it."""
        return layout.noted(self.jobs.paths.jobs / running.key) if running.part else None

    # -- what stands in the way ------------------------------------------------------------------------------------------

    async def obstacles(self, attempts: Sequence[RunningAttempt], *, is_optional: bool = False) -> list[str]:
        """Say for each why it cannot move, "" if nothing is known. `is_optional`: it could as well stay."""
        looked_at = {one.key for one in attempts[:LOOKED_AT_MAX]} - self._busy.keys()  # CRIU traces the processes that it saves
        found = await thread_pools.locally(
            lambda: [self._obstacle(one, drop=one.drop_connections, look=one.key in looked_at, is_optional=is_optional) for one in attempts]
        )
        return [one.text if one is not None else "" for one in found]

    def _obstacle(
        self, running: RunningAttempt, *, drop: bool, look: bool = True, is_optional: bool = False, is_dumped: bool = False
    ) -> Obstacle | None:
        if self.trouble:
            return Obstacle(Kind.OTHER, f"node {self.jobs.node} cannot save programs: {self.trouble}")
        if running.array:
            return Obstacle(Kind.SHARED, "shares its sandbox with other tasks of its array")
        if running.cards and (why := self.cards.obstacle(running, is_optional=is_optional)):
            return Obstacle(Kind.GPU, why)
        if running.has_display:
            return Obstacle(Kind.OTHER, "has its user's display")
        if running.into:
            return Obstacle(Kind.OTHER, f"runs beside job {running.into}")
        if running.own_streams:
            return Obstacle(Kind.SHARED, "reads and writes its caller's own descriptors")
        if shell_of(self.jobs.paths, running.key).exists():
            return Obstacle(Kind.OTHER, "runs in a grid shell")
        if not look:
            return None
        with contextlib.suppress(OSError):  # the job is just starting or ending; a restore checks again
            if self._is_in_image(running) and bundle.has_preload(self.jobs.bundle_of(running)):
                return Obstacle(Kind.OTHER, bundle.PRELOADS)
        if running.part is None:
            may_hold_gpu = bool(running.cards) and not is_dumped
            found = obstacles.obstacle(self.pids(running), drop_connections=drop, is_optional=is_optional, may_hold_gpu=may_hold_gpu)
        else:  # CRIU drops all connections or none
            ranges = layout.ranges_of(running.part, self.jobs.ranges)
            found = obstacles.obstacle(self.pids(running), inside=layout.addresses_begin(ranges))
            found = found or _unsettled(running.netns, ranges.part_numbers)
        return found and self._named(running, found)

    def _named(self, running: RunningAttempt, found: Obstacle) -> Obstacle:
        """Return an obstacle with its peer called as the user knows it."""
        address, _colon, port = found.peer.rpartition(":")
        if found.kind is Kind.UNIX and found.peer.endswith(AGENT_SOCKET):
            return found._replace(text="waits for a command of xos")
        if found.kind is Kind.TCP and (service := self._service_at(running.vo, address)):
            return found._replace(text=f"talks to the service {service}:{port}")
        if found.kind is Kind.TCP and job_addresses.is_own(self.jobs, running, address):
            return found._replace(text="serves a connection from outside the job")
        return found

    async def check(self, running: RunningAttempt, *, drop: bool, is_dumped: bool = False) -> None:
        """Raise CannotMove or Unsettled if something is known to be in the way. A job that `is_dumped` must have released its GPU."""
        if (found := await thread_pools.locally(self._obstacle, running, drop=drop, is_dumped=is_dumped)) is None:
            return
        if found.kind is Kind.UNSETTLED:
            raise Unsettled(found.text, "try again")
        hint = "say --drop-connections if it can do without" if found.kind is Kind.TCP and not running.part else ""
        raise CannotMove(found.text, "start it with --checkpoint-every" if found.kind is Kind.SHARED else hint)

    # -- saving ----------------------------------------------------------------------------------------------------------

    @contextlib.asynccontextmanager
    async def turn(self, running: RunningAttempt) -> AsyncIterator[None]:
        """Wait to be the only one who saves, moves or restores a job; its image is removed afterwards.

        Raises:
            TryLater: the job has moved or ended during the wait, too many requests wait, or it is a busy part of a parallel job.
                Parts do not wait, because two checkpoints of one parallel job could each hold a part that the other needs.
        """
        while running.key in self._busy:
            if running.part is not None or self._waiting.count(running.key) >= WAITING_MAX:
                raise TryLater(f"job {running.job} is being saved or moved just now", "try again")
            self._waiting.append(running.key)
            try:
                await self._busy[running.key].wait()
            finally:
                self._waiting.remove(running.key)
            if running.exit is not None:
                raise TryLater(f"job {running.job} {GONE_MEANWHILE}", "see `xos ps -a`")
        if running.is_leaving or running.has_moved:  # jobd reports the end later; a second move would replace the copy that the first one made
            raise TryLater(f"job {running.job} has moved meanwhile", "see `xos ps -a`")
        self._busy[running.key] = asyncio.Event()
        try:
            with running.lease.covering():
                yield
        finally:
            try:
                await thread_pools.locally(shutil.rmtree, self.folder(running), ignore_errors=True)  # the job's folder may be gone
            finally:
                self._bookings.release(self.folder(running))
                self._busy.pop(running.key).set()

    @contextlib.asynccontextmanager
    async def saving_turn(self, running: RunningAttempt, *, drop: bool) -> AsyncIterator[None]:
        """Take the `turn` of a running job and `check` it. In the other order, an earlier save's CRIU would look like a debugger."""
        async with self.turn(running):
            await self.check(running, drop=drop)
            try:
                await self.captures.refresh()
                yield
            except (OSError, XosError) as error:  # the job's processes, control group and folder vanish at its end
                if running.is_leaving or running.has_moved or (running.exit is None and self.pids(running)):
                    if isinstance(error, OSError) and error.errno in outage_errnos.IN_TRANSFER:
                        why = f"the files of job {running.job} do not answer: {error.strerror}"
                        raise ShelfAway(why, "try again", is_outage=True) from error
                    raise
                raise TryLater(f"job {running.job} {GONE_MEANWHILE}", "see `xos ps -a`") from error

    async def wait_turn_over(self, running: RunningAttempt) -> None:
        """Wait for the end of the save, move or restore that is under way, if any."""
        if running.key in self._busy:
            await self._busy[running.key].wait()

    async def wait_rounds_cancelled(self, running: RunningAttempt) -> None:
        """Run beside the rounds of a pre-copy, and raise NotMoved at `cancel_rounds`."""
        cancelled = self._in_rounds[running.key] = asyncio.Event()
        try:
            await cancelled.wait()
        finally:
            del self._in_rounds[running.key]
        raise NotMoved(f"job {running.job} is close to its time limit, and must be saved now")

    def cancel_rounds(self, running: RunningAttempt) -> None:
        """Cancel a job's move if it is still copying ahead: it has the job's turn while the job's time runs out."""
        if running.key in self._in_rounds:
            self._in_rounds[running.key].set()

    def describe(self, running: RunningAttempt, spec: JobSpec) -> Image:
        """Return the image of a job without its files."""
        uid = self.jobs.accounts.uid_for(running.user, running.vo)
        captured, machine = software_choice.noted(self.jobs.paths.jobs / running.key), fitness.this_machine()
        return Image(
            spec=spec, sid=running.sid, uid=uid, places=self._places(running), ranges=self.jobs.ranges,
            machine=replace(machine, os=software_choice.IN_IMAGE) if spec.image or captured else machine,
            software=None if spec.image else captured or self.captures.stored(running), init_protocol=node_programs.PROTOCOL,
            folders=noted_folders(self.jobs.paths.jobs / running.key), card_kind=card.kind if (card := self.cards.card_of(running)) else "",
        )  # fmt: skip

    async def measured(
        self,
        running: RunningAttempt,
        spec: JobSpec,
        *,
        is_checkpoint: bool,
        precopy_bytes: int = 0,
        volume_bytes: float = math.inf,
        must: bool = True,
        stops: bool = False,
    ) -> Image:
        """Return `describe` with the job's sizes, and book the space to save it for the rest of its `turn`. Raises NoSpaceForJob, CannotMove.

        `volume_bytes`: what the volume of a checkpoint can spare. Unless the job `must` be saved, it is refused rather than lose files.
        A job that `stops` in its checkpoint takes the same temporary files as one that migrates.
        """
        await self.check_no_loss(running)
        about, folder = await self._with_addresses(running, self.describe(running, spec)), self.folder(running)
        about = replace(about, requirements=await self.requirements(running, spec))
        if about.folders and not is_checkpoint:
            await thread_pools.locally(owner_folders.check_no_lock, self.pids(running), about.folders)
        of_card = await self.cards.bytes_to_copy(running)
        dumped = await thread_pools.locally(space_check.memory_in_image, self.pids(running)) + of_card
        space = min(volume_bytes, self.spare_bytes(is_alone=True) + min(dumped, precopy_bytes)), dumped
        job = self._tmp_job(running) | {"keeps_running": is_checkpoint and not stops}
        survey = await thread_pools.for_user(about.uid, self._survey_tmp, running, about.uid, job, space)
        if survey.left_out and not must:
            raise CannotMove(f"may need {survey.named}, which would stay behind")
        about, tmp = replace(about, largest_tmp=survey.largest, left_in_tmp=survey.named), survey.size_bytes
        with space_check.naming(survey.largest):
            memory_bytes = of_card + (space_check.DAEMONS_BYTES if is_checkpoint else 0)
            self._book(running, max(0, dumped - precopy_bytes) + tmp, memory_bytes, is_saving=True)
        self._leave_out(running, survey, is_checkpoint=is_checkpoint)
        output = space_check.bytes_in(folder.with_name("spool"))
        return replace(about, expected_bytes=dumped + tmp + output, memory_bytes=min(dumped, self.jobs.usage(running).memory_bytes + of_card))

    def _tmp_job(self, running: RunningAttempt) -> dict[str, Any]:
        """Return the arguments of `Packer` that describe a job, but for its open files."""
        usage = self.tmp_watches.of(running).read()
        jobs = [running.job, *([running.part.of] if running.part else [])]
        return {"since_at": running.started_at, "jobs": jobs, "usage": usage._replace(opened_at=dict(usage.opened_at))}

    def _survey_tmp(self, running: RunningAttempt, uid: int, job: dict[str, Any], space: tuple[float, int]) -> _TmpSurvey:
        top = self._tmp_of(running, uid)
        if not top.is_dir() or shutil.disk_usage(top).used < tmp_selection.SMALL_BYTES:
            return _TmpSurvey()
        arguments = job | {"open_files": sorted(obstacles.open_files(self.pids(running))), "space": space}
        with open(portable.memfd_create("survey"), "w+b") as found:
            if why := _copy_tmp("survey", top, uid, arguments, stdout=found.fileno()):
                raise CannotMove(why)
            found.seek(0)
            return _TmpSurvey(**json.load(found))

    def _leave_out(self, running: RunningAttempt, survey: _TmpSurvey, *, is_checkpoint: bool) -> None:
        if self.tmp_watches.of(running).leave_out(list(survey.left_out), is_checkpoint=is_checkpoint):
            self.jobs.say(running, _without_tmp(f"job {running.job} {'is saved' if is_checkpoint else 'migrates'}", survey.named))

    async def requirements(self, running: RunningAttempt, spec: JobSpec) -> Requirements | None:
        """Return what a job needs of another node's own software; None if it does not run on this node's."""
        if not self.is_plain(running, spec):
            return None
        pids = self.pids(running)
        return await thread_pools.locally(lambda: self.captures.inventory.requirements(obstacles.open_files(pids)))

    async def _with_addresses(self, running: RunningAttempt, about: Image) -> Image:
        return replace(about, addresses=await thread_pools.locally(job_addresses.to_save, self.jobs, running, self.pids(running)))

    async def check_no_loss(self, running: RunningAttempt, *, wait_s: float = 0.0) -> None:
        """Raise CannotMove if data that a job wrote was lost. Only this node knows that, so a copy of the job could end with success.

        With `wait_s`, raise TryLater unless all of the job's data reaches the file servers in that time.
        """
        asked: dict[str, Any] = {"job": running.container, "wait_s": wait_s, "since_at": running.started_at}
        if wait_s and needs_sync(running):  # the job's next node will not know of these files
            asked["sync_as"] = self.jobs.accounts.uid_for(running.user, running.vo)
        try:
            said = await ask_mount(self.jobs.paths, running.vo, "fs.drain", **asked)
        except RemoteError as error:
            if error.code == rpc.NoSuchMethod.code:  # the mount process is still of an earlier release
                return
            raise
        if said["lost"]:
            raise CannotMove("has lost data that it wrote to a file", "end it, and restore an earlier checkpoint or run it anew")
        if wait_s and not said["settled"]:
            raise TryLater("its data has not reached the file servers", "try again")

    def spare_bytes(self, *, is_alone: bool = False) -> int:
        """Return how much of the node's disk a save could book: now, or if no other were under way."""
        booked = 0 if is_alone else self._bookings.unwritten_bytes()
        return space_check.usable_of(space_check.free_on(self.jobs.paths.jobs, is_saving=True) - booked)

    def book_restore(self, running: RunningAttempt, disk_bytes: int, memory_bytes: int, largest_tmp: str = "") -> None:
        """Book the space to restore a job for the rest of its `turn`. Raises CannotRestore, after which agents try another node."""
        try:
            self._book(running, disk_bytes, memory_bytes, is_saving=False)
        except space_check.NoSpaceForJob as error:
            raise CannotRestore(space_check.with_largest(error.message, largest_tmp), lacks_space=True) from error

    def _book(self, running: RunningAttempt, disk_bytes: int, memory_bytes: int, *, is_saving: bool) -> None:
        free = int(self.jobs.facts(running.vo)["memory_free"])
        self._bookings.book(
            self.folder(running), disk_bytes=disk_bytes, memory_bytes=memory_bytes, free_memory_bytes=free, is_saving=is_saving
        )

    def take_pause_s(self, running: RunningAttempt) -> float:
        """Return how long a job has been frozen to be saved since the last call."""
        return self._paused_s.pop(running.key, 0.0)

    def add_pause(self, running: RunningAttempt, pause_s: float) -> None:
        """Count time towards `take_pause_s`."""
        self._paused_s = {key: paused_s for key, paused_s in self._paused_s.items() if key in self.jobs.live}
        self._paused_s[running.key] = self.take_pause_s(running) + pause_s

    def _tmp_of(self, running: RunningAttempt, uid: int) -> Path:
        return checkpoint_tmp.top_of(scratch.disk_of(self.jobs.paths, uid), running.key)

    def is_plain(self, running: RunningAttempt, spec: JobSpec) -> bool:
        """Tell whether a job has no image to go on with. One with `--image mine` has, even while it runs on this node's own files."""
        return spec.image is None and software_choice.noted(self.jobs.paths.jobs / running.key) is None

    def _is_in_image(self, running: RunningAttempt) -> bool:
        """Tell whether a job's sandbox shows an image. This node's own record says so, since a saved job may be forged."""
        return (self.jobs.paths.jobs / running.key / IMAGE_FILE).exists()

    def _places(self, running: RunningAttempt) -> frozenset[str]:
        """Return the mounts that a restore needs."""
        config = json.loads((self.jobs.bundle_of(running) / "config.json").read_bytes())
        mounts = software_choice.places_of(config) | ({card_state.PLACE} if running.cards else set())
        return mounts if config["linux"]["readonlyPaths"] else mounts | {CONTAINERS}

    @contextlib.asynccontextmanager
    async def held(
        self, running: RunningAttempt, about: Image, target: releases.Release = releases.CURRENT, hide: Hide | None = None, *, replaces: bool = False
    ) -> AsyncIterator[Held]:
        """Save a job, in its `turn`. It stands still until the block ends, and goes on then unless it has left.

        `target` is the release of the node that will restore the job. `replaces`: see jobd's `Wanted`.

        Raises:
            CannotMove, NoSpaceForJob, or what jobd and the grid's files say: it goes on.
        """
        earlier = self._refused.get(running.key)
        if hide is None and (limit := about.spec.memory_bytes) and (earlier or about.expected_bytes > limit):
            await thread_pools.locally(memory_check.check_ahead, self.pids(running), limit, earlier)
        folder = self.folder(running)
        await thread_pools.locally(shutil.rmtree, folder, ignore_errors=True)  # of a daemon that died
        try:
            folder.mkdir(mode=0o700)
        except FileNotFoundError as error:
            raise NotSaved(f"job {running.job} {GONE_MEANWHILE}") from error
        async with (
            self.cards.suspended(running, self.add_pause),
            self._cut_off(running),
            self._held(running, replace(about, roster=self.roster(running)), target, hide, replaces=replaces) as held,
        ):
            yield held

    @contextlib.asynccontextmanager
    async def _held(self, running: RunningAttempt, about: Image, target: releases.Release, hide: Hide | None, *, replaces: bool) -> AsyncIterator[Held]:
        folder = self.folder(running)
        reserve_bytes = space_check.reserve_on(folder)
        peer, began_s = await rpc.connect_unix(self.jobs.paths.jobd_socket), time.monotonic()
        try:
            wanted = {"job": running.key, "images": str(folder), "uid": about.uid, "reserve_bytes": reserve_bytes}
            call = peer.open("hold", wanted | {"hides": hide is not None, "replaces": replaces})
            wanted_bytes = 0
            try:
                if hide:
                    await call.receive()
                    hidden, wanted_bytes = await hide()
                    call.send_event({"type": "hide", "areas": hidden})
                    about = replace(about, format=PRECOPIED_FORMAT)
                stdin = int((await call.receive()).body["stdin"])
            except RemoteError as error:
                if error.code != NotSaved.code:
                    raise
                if NO_SPACE in error.message:
                    raise space_check.overrun(about.expected_bytes, self.jobs.node) from error
                await self.check(running, drop=about.spec.drop_connections, is_dumped=True)  # our words are plainer than CRIU's
                raise NotSaved(error.message) from error
            await self.check(running, drop=about.spec.drop_connections, is_dumped=True)
            about = await self._with_addresses(running, about)
            downgrade.check_addresses(about, target)
            await self.check_no_loss(running, wait_s=DELIVERY_S)
            pids = self.pids(running)
            links = await thread_pools.locally(self._apply_notes, running, drop=about.spec.drop_connections)
            room = await self._room_bytes(running, about.uid, pids, wanted_bytes)
            locks = await self._locks.lend(self.whose_job(running), pids, folder)
            job = self._tmp_job(running) | {"reserve_bytes": reserve_bytes, "is_merged": not releases.can(target, releases.Feature.EXACT_TMP)}
            await thread_pools.for_user(about.uid, self._add_tmp, running, about, pids, links, job, self.tmp_watches.of(running).left_out)
            if links and pids:
                await thread_pools.for_user(about.uid, dump_notes.check_tmp_links, pids[0], links)
            members = await thread_pools.for_user(about.uid, self._add_files, running, about.uid, pids, target)
            yield Held(running, replace(about, members=members, locks=locks, moment=self.moment_of(running)), pids, stdin, call, room, links)
        finally:
            peer.close()
            self.add_pause(running, time.monotonic() - began_s)

    def _apply_notes(self, running: RunningAttempt, *, drop: bool) -> OtherLinks:
        """Complete CRIU's images of the job's connections, and return the links that they name. Raises NotSaved."""
        folder = self.folder(running)
        if running.part is not None:
            dump_notes.detach_closed_connections(folder, layout.addresses_begin(layout.ranges_of(running.part, self.jobs.ranges)))
        elif not drop:
            dump_notes.detach_closed_connections(folder, ())
        return dump_notes.other_links(folder.parent)

    async def _room_bytes(self, running: RunningAttempt, uid: int, pids: Sequence[int], wanted_bytes: int) -> float:
        """Return `Held.room_bytes`, or remember why a plain save is refused. The pager may still be able to save that job."""
        try:
            return await thread_pools.for_user(uid, self._check_limit, running, pids, wanted_bytes)
        except space_check.NoSpaceForJob as error:
            if not wanted_bytes:
                dumped = await thread_pools.locally(space_check.memory_in_image, pids)
                self._refused = {key: one for key, one in self._refused.items() if key in self.jobs.live}
                self._refused[running.key] = memory_check.Refused(error.message, frozenset(pids), dumped, time.monotonic())
            raise

    def _check_limit(self, running: RunningAttempt, pids: Sequence[int], wanted_bytes: int) -> float:
        """See `memory_check.check_limit`."""
        cgroups, group = self.jobs.cgroups, self.jobs.group_of(running)
        try:
            if not (limit_bytes := cgroups.memory_limit(group)):
                return math.inf
            other_bytes = cgroups.holding_of(group).shared_bytes + memory_check.overhead_bytes(pids)
            return memory_check.check_limit(self.folder(running), limit_bytes, other_bytes=other_bytes, wanted_bytes=wanted_bytes)
        except OSError as error:  # as after a kill
            raise NotSaved(f"its memory cannot be measured: {error.strerror}") from error

    def _add_tmp(
        self, running: RunningAttempt, about: Image, pids: Sequence[int], links: OtherLinks, job: dict[str, Any], left_out: Sequence[str]
    ) -> None:
        """Put the job's /tmp beside CRIU's images, unless it is empty or in memory."""
        disk = self._tmp_of(running, about.uid)
        if not any((disk / name).is_dir() and any((disk / name).iterdir()) for name in tmp_archive.PLACES):
            return
        arguments = job | {"open_files": sorted({*obstacles.open_files(pids), *links.values()}), "left_out": left_out}
        with (self.folder(running) / TMP_NAME).open("wb") as archive:
            why = _copy_tmp("pack", disk, about.uid, arguments, stdout=archive.fileno())
        if NO_SPACE in why:
            with space_check.naming(about.largest_tmp):
                raise space_check.overrun(about.expected_bytes, self.jobs.node)
        if why:
            raise downgrade.TargetTooOld(why) if why.startswith(tmp_archive.LOSES) else CannotMove(why)

    def _add_files(self, running: RunningAttempt, uid: int, pids: Sequence[int], target: releases.Release) -> tuple[tuple[str, int], ...]:
        """Put the job's init, and the output of a detached job, beside CRIU's images; return all members."""
        folder = self.folder(running)
        for name in SPOOL_NAMES.values() if running.detached else ():
            os.link(folder.parent / "spool" / name, folder / name)
        for name in COMPANIONS:
            with contextlib.suppress(FileNotFoundError):
                os.link(folder.parent / name, folder / name)
        node_programs.add(folder, uid, pids)
        downgrade.adapt(folder, pids, target)
        return _members(folder)

    async def for_move(self, held: Held) -> Image:
        """Return the image of a held job with what only a migration needs."""
        folder = self.folder(held.running)
        await thread_pools.locally(input_versions.note_shared, folder, held.pids, held.links)
        return replace(held.image, members=await thread_pools.locally(_members, folder))

    async def with_originals(self, held: Held) -> Image:
        """Return the image of a held job with a record of all that may change before a restore: programs, inputs and locks."""
        running, folder = held.running, self.folder(held.running)
        copied = await thread_pools.for_user(held.image.uid, program_copies.add, folder, self.whose_job(running), held.pids, held.links)
        read = await thread_pools.for_user(held.image.uid, input_versions.read_by, self.whose_job(running), held.pids, copied, held.links)
        locked = await self._locks.mark(self.whose_job(running), held.pids) if held.image.locks else ()
        used = await thread_pools.for_user(held.image.uid, owner_folders.versions, held.pids, held.image.folders, copied, held.links)
        used = await owner_folders.identified(used, self.jobs.bundle_of(running))
        image = replace(held.image, requirements=await self.requirements(running, held.image.spec))  # it has run since `measured`
        return replace(image, inputs=read, locked=locked, folder_files=used, members=await thread_pools.locally(_members, folder))

    def moment_of(self, running: RunningAttempt) -> bytes:
        """Return the job's last moment, b"" if it has none."""
        path = self.folder(running).with_name("moment")
        return path.read_bytes() if path.exists() else b""

    def note_moment(self, running: RunningAttempt, moment: bytes) -> None:
        """Remember the job's last moment for as long as it runs here."""
        self.folder(running).with_name("moment").write_bytes(moment)

    # -- restoring -------------------------------------------------------------------------------------------------------

    def check_fit(self, running: RunningAttempt, image: Image) -> None:
        """Raise CannotRestore if this machine, or the sandbox that the job has here, is not like the one that it was saved in."""
        here = self.describe(running, image.spec)
        machine, places = software_choice.as_seen(image, here)
        lacking = [place.partition(" ")[2] for place in sorted(places - here.places - {CONTAINERS, OWN_ACCOUNTS})]
        if self.restore_trouble:
            raise CannotRestore(self.restore_trouble)
        if image.init_protocol > node_programs.PROTOCOL:
            raise CannotRestore("the job was started by a newer version of XtreemOS", "upgrade this node", is_lasting=True)
        why = fitness.misfit(machine, here.machine) or folders_misfit(image.folders, here.folders)
        why = why or ("" if image.card_kind == here.card_kind else f"the job was saved with {image.card_kind or 'no GPU'}")
        why = why or address_ranges.misfit(image.ranges, self.jobs.ranges, is_part=running.part is not None)
        if not why and "/tmp" in lacking:  # noqa: S108
            why = "it does not keep /tmp as the job had it, in memory or on a disk"
        if why or lacking:
            hint = "" if running.arrives else software_choice.remedy(image, here)
            raise CannotRestore(why or f"its programs have another {lacking[0]}, or none", hint, is_lasting=True)
        if CONTAINERS in places - here.places:
            if running.arrives:
                raise CannotRestore("the job may run containers, which that node does not allow", is_lasting=True)
            # Most such jobs never start a container, and a refusal could cost them their checkpoint.
            running.notes.append(f"the job cannot run containers on node {self.jobs.node}")

    async def restore_addresses(self, running: RunningAttempt, image: Image) -> None:
        """See `job_addresses.restore`. A migration calls this ahead of the pause, which then has only the changes to make."""
        await thread_pools.locally(job_addresses.restore, self.jobs, running, image.addresses)
        self.jobs.own_hosts.refresh_job(running.key)  # not in a thread: the event loop rewrites these files, too

    @contextlib.asynccontextmanager
    async def restoring(self, running: RunningAttempt, image: Image) -> AsyncIterator[Restore]:
        """Make all ready for jobd to restore an image whose files are in `folder`. Raises CannotRestore, also for jobd's refusal in the block."""
        whose = self.whose_job(running)
        await self.restore_addresses(running, image)
        await thread_pools.for_user(whose.uid, self._lay_out, running, image, whose)
        if image.moment:
            self.note_moment(running, image.moment)
            await (self.moments.follow_others if running.part else self.moments.follow)(whose, image.moment, running.container)
            if not running.arrives:
                await (await self.moments.stand_ins(whose, image.moment)).offer(self.folder(running))
        if image.locks:
            await self._locks.inherit(whose, image.locks, running.job, running.attempt, image.locked)
        try:
            yield Restore(str(self.folder(running)), whose.uid)
        except RemoteError as error:
            if error.code != StartFailed.code:
                raise
            if not running.arrives and (why := program_copies.explain(error.message, self.jobs.node)):
                raise CannotRestore(why, "put the old file back", is_lasting=True) from error
            raise CannotRestore(error.message) from error
        else:
            with contextlib.suppress(FileNotFoundError):  # the node's disk is full
                running.notes.extend(program_copies.used(self.folder(running).with_name(RESTORE_LOG).read_text(errors="replace")))
        finally:
            if image.locks:
                await self._locks.settle(whose, running.job, running.attempt)

    def _lay_out(self, running: RunningAttempt, image: Image, whose: Whose) -> None:
        folder = self.folder(running)
        if running.arrives and image.roster is not None:
            layout.note(folder.parent, image.roster)
        for name in SPOOL_NAMES.values() if running.detached else ():
            (folder / name).replace(folder.parent / "spool" / name)
        for name in COMPANIONS:
            with contextlib.suppress(FileNotFoundError):
                (folder / name).replace(folder.parent / name)
        if not image.init_protocol:
            node_programs.offer_earlier(folder, whose.uid)
        if image.format != PRECOPIED_FORMAT:  # else the sandbox runs already
            self.configure_restore(running, image)

    def configure_restore(self, running: RunningAttempt, image: Image, early_offsets_ns: Mapping[str, int] | None = None) -> None:
        """See `bundle.write_restore_config`. Blocks."""
        drop = image.spec.drop_connections and running.part is None
        place, folder, in_image = self.jobs.bundle_of(running), self.folder(running), self._is_in_image(running)
        keeps = bool(image.addresses.addresses)
        bundle.write_restore_config(
            place, folder, drop_connections=drop, keeps_address=keeps, in_image=in_image, early_offsets_ns=early_offsets_ns
        )

    def make_tmp(self, running: RunningAttempt, uid: int) -> Path | None:
        """Make the empty private /tmp of a sandbox that starts before `restore_tmp`. Blocks."""
        return checkpoint_tmp.make(scratch.disk_of(self.jobs.paths, uid), running.key, self.jobs.bundle_of(running))

    async def restore_tmp(self, running: RunningAttempt, image: Image, made: Path | None = None) -> None:
        """Give a job a private /tmp with the files that were saved with it, before `restoring`. Raises CannotRestore, OSError."""
        uid = self.whose_job(running).uid
        async with self._tmp_turns[uid]:  # each must see how much space the others have left
            await thread_pools.for_user(uid, self._unpack_tmp, running, uid, made, image.largest_tmp)
        if image.left_in_tmp and not running.arrives:
            running.notes.append(_without_tmp("the job resumes", image.left_in_tmp))

    def _unpack_tmp(self, running: RunningAttempt, uid: int, made: Path | None, largest_tmp: str) -> None:
        top = made or self.make_tmp(running, uid)
        packed = self.folder(running) / TMP_NAME
        if top is None or not packed.exists():
            return
        disk, size_bytes = shutil.disk_usage(top), packed.stat().st_size
        if size_bytes > max(disk.free // 2, disk.free - disk.total // 10):  # the user's other jobs need the rest
            why = f"the job has {size_bytes >> 20} MiB in /tmp, and your /tmp there has only {disk.free >> 20} MiB free"
            raise CannotRestore(space_check.with_largest(why, largest_tmp), lacks_space=True)
        with packed.open("rb") as archive, (top / tmp_archive.INHERITED).open("wb") as inherited:
            if why := _copy_tmp("unpack", top, uid, {}, stdin=archive.fileno(), stdout=inherited.fileno()):
                raise CannotRestore(why)


def _without_tmp(event: str, named: str) -> str:
    return f"{event} without {named}, which it has not used; a job keeps what it has opened in /tmp"


def _members(folder: Path) -> tuple[tuple[str, int], ...]:
    return tuple((path.name, path.stat().st_size) for path in sorted(folder.iterdir()))


def _unsettled(netns: str | None, numbers: range) -> Obstacle | None:
    """CRIU saves the sockets of processes. What the kernel alone has of a connection would be lost."""
    try:
        parts = packets.unsettled(netsockets.tcp_table(netns), numbers) if netns else set()
    except OSError:  # it has just ended
        return None
    text = "has a connection that is not accepted yet, or closed with bytes on their way, to part p{}"
    return Obstacle(Kind.UNSETTLED, text.format(min(parts))) if parts else None


def _copy_tmp(
    action: str, disk: Path, uid: int, arguments: object, *, stdin: int = subprocess.DEVNULL, stdout: int = subprocess.DEVNULL
) -> str:
    """Run `tmp_archive.py`; return why it failed, "" if it did not."""
    with open(portable.memfd_create("arguments"), "w+", encoding="ascii") as file:
        json.dump(arguments, file)
        file.seek(0)
        argv = [sys.executable, "-SP", "-Xutf8", "-m", tmp_archive.__name__, action, str(disk), str(uid), str(file.fileno())]
        env = os.environ | {"PYTHONPATH": str(tools.modules())}
        done = subprocess.run(argv, env=env, stdin=stdin, stdout=stdout, stderr=subprocess.PIPE, pass_fds=[file.fileno()], check=False)
    return (done.stderr.decode(errors="replace").strip().rpartition("\n")[2] or "its /tmp cannot be copied") if done.returncode else ""
