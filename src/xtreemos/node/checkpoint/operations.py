"""The operations on checkpoints: create, restore, list and remove.

A checkpoint saves a running job to its user's checkpoint volume. Later, any suitable node can roll the job's files back to that
time and restore the job.
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import functools
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import msgspec
from msgspec.structs import replace

from xtreemos.aem.checkpoint_rules import (
    APPENDS_TWICE,
    GONE_MEANWHILE,
    WARNING,
    checkpoints_of_driver,
    fate_after_refusal,
    in_conflict,
    is_repeatable,
    may_begin_anew,
    not_saved,
    starts_anew,
)
from xtreemos.aem.detached.migration import PREEMPTED, MovedTo
from xtreemos.aem.detached.model import short_name
from xtreemos.aem.jobspec import RETRY_MAX, JobSpec
from xtreemos.aem.recovery import policy
from xtreemos.aem.recovery.failures import Scope, classify, is_silence, spares_checkpoint
from xtreemos.errors import TryLater, Unreachable, XosError
from xtreemos.foundation import filescope
from xtreemos.foundation.clocks import moment, span
from xtreemos.foundation.criu import fitness
from xtreemos.foundation.criu.wire import BadImage
from xtreemos.foundation.jobd.model import SAVED_BYTES_MAX, SAVED_NAME, Restore, Saved
from xtreemos.foundation.releases import Feature
from xtreemos.foundation.util.async_tasks import Tasks
from xtreemos.node.checkpoint import store
from xtreemos.node.checkpoint.image import last_checkpoint, owner_folders, software_choice, space_check
from xtreemos.node.checkpoint.image.dump_restore import Checkpointer, Held
from xtreemos.node.checkpoint.image.file_locks import Locks
from xtreemos.node.checkpoint.image.model import LAYERED_FORMAT, CannotMove, Image, Layers
from xtreemos.node.checkpoint.image.node_trust import NotTrusted, Trust
from xtreemos.node.checkpoint.image.software_capture import AGAIN_S, NotCaptured, Tell
from xtreemos.node.checkpoint.incremental.chains import Chains
from xtreemos.node.checkpoint.incremental.draft import Draft
from xtreemos.node.checkpoint.incremental.model import Way
from xtreemos.node.checkpoint.incremental.replay import Replay
from xtreemos.node.checkpoint.precopy.model import PrecopyFailed
from xtreemos.node.checkpoint.read_timeout import ReadTimeout
from xtreemos.node.checkpoint.rollback import expiry
from xtreemos.node.checkpoint.rollback.restore_points import line_of
from xtreemos.node.checkpoint.rollback.undo import FilesCannotGoBack, Terms
from xtreemos.node.checkpoint.store import CheckpointStore, Label, NoCheckpoint, in_volume
from xtreemos.node.jobs.checkpoint_origin import Origin
from xtreemos.node.jobs.hooks import Start
from xtreemos.node.jobs.refusals import CannotRestore, NeverRestored
from xtreemos.node.jobs.running_attempt import RunningAttempt
from xtreemos.node.vo.runtime import VoRuntime
from xtreemos.node.volumes import checkpoint_volume, thread_pools
from xtreemos.node.volumes.checkpoint_volume import ShelfAway, Whose
from xtreemos.vo.pki.signed_statement import check_signature, sign_statement
from xtreemos.vo.pki.x509 import verify_node_x509

log = logging.getLogger(__name__)

T = TypeVar("T")

FAILING_MAX = 10_000
WORTH_CAPTURE_S = 600.0
"""A job that has run so long gets a capture for its checkpoints even if all nodes have the same software, which an update may end."""


class Stop(NamedTuple):
    """The terms on which a job ends in its checkpoint. It stays frozen for at most `timeout_s` while that is stored."""

    is_safe: Callable[[Image, int], Awaitable[bool]]
    """Takes the image, and the bytes that the checkpoint has yet to write to the volume."""
    is_wanted: Callable[[], bool]
    timeout_s: float
    end: Callable[[], Awaitable[None]] | None = None
    """Is called while the saved job is still frozen, in place of ending it as preempted."""


def row_of(label: Label) -> dict[str, Any]:
    """Return a checkpoint as listings have it."""
    return {"id": label.id, "job": label.job, "command": label.command, "node": label.node, "made_at": label.made_at, "bytes": label.size_bytes}


def _parts_in_label(image: Image) -> tuple[int, ...]:
    """Of a wide job only the leader names all parts, because a listing reads every label."""
    part = image.spec.part
    return () if image.roster is None or (part and part.is_wide and part.index != image.roster.leader) else tuple(image.roster.living)


def _with_layers(label: Label, image: Image, layers: Layers) -> tuple[Label, Image]:
    label = replace(
        label,
        size_bytes=label.size_bytes + layers.size_bytes,
        layers_bytes=layers.size_bytes,
        reused_bytes=layers.reused_bytes,
        memory_bytes=max(label.memory_bytes, layers.peak_bytes),
    )
    return label, replace(image, format=LAYERED_FORMAT, layers=layers)


def rows_of(labels: Sequence[Label]) -> list[dict[str, Any]]:
    """Return a row for each checkpoint, however many parts it has; `incomplete` says that a part is missing. Pure.

    A label without an image is no checkpoint: it only records the files at the start of a job with `--keep`.
    """
    together: dict[str, list[Label]] = {}
    for label in labels:
        if label.size_bytes:
            together.setdefault(store.checkpoint_of(label.id), []).append(label)
    rows = []
    for name, its in together.items():
        first = min(its, key=lambda label: label.id)
        row = row_of(first) | {"id": name, "bytes": sum(label.size_bytes for label in its)}
        if len(its) < len(first.parts) or first.id != name:  # agents of earlier versions print every row, so the command says it too
            row |= {"incomplete": True, "command": f"{first.command}   (incomplete)"}
        rows.append(row)
    return rows


class Checkpoints:
    """Creates, restores, lists and removes checkpoints on one node."""

    def __init__(
        self,
        saver: Checkpointer,
        vos: Mapping[str, VoRuntime],
        trust: Trust,
        *,
        show: software_choice.Show,
        others_differ: Callable[[RunningAttempt], Awaitable[bool]],
        chains: Chains,
        others_lack: Callable[[str, Feature], Awaitable[bool]] | None = None,
    ) -> None:
        """`others_differ`, `others_lack`: see `MigrationSource`."""
        self._show = show
        self._chains = chains
        self._others_differ = others_differ
        self._others_lack = others_lack
        self._tied: set[str] = set()
        """The attempts that were warned that no other node could restore them."""
        self._saver = saver
        self._jobs = saver.jobs
        self._vos = vos
        self._trust = trust
        self._timeout = ReadTimeout()
        self._failures: collections.OrderedDict[str, collections.Counter[bool]] = collections.OrderedDict()
        """How often the restore of a detached job has failed here, by `spares_checkpoint`, for the latest FAILING_MAX jobs."""
        self._in_conflict: set[str] = set()
        """The attempts that were warned of a file which another program changes too."""
        self._swept_s: dict[Path, float] = {}
        self._beside = Tasks()

    async def shelf(self, whose: Whose) -> CheckpointStore:
        """Return where a user's checkpoints are put."""
        folder = await checkpoint_volume.folder_of(self._jobs.paths, whose, make=True)
        assert folder is not None
        return CheckpointStore(folder, whose)

    async def _find(self, whose: Whose, name: str) -> tuple[CheckpointStore, bytes] | None:
        """Return where a checkpoint is and its signed label."""
        folder = await checkpoint_volume.folder_of(self._jobs.paths, whose, make=False)
        record = await in_volume(whose, CheckpointStore(folder, whose).record, name) if folder else None
        return (CheckpointStore(folder, whose), record) if folder and record else None

    async def _find_own(self, whose: Whose, spec: JobSpec) -> tuple[CheckpointStore, bytes] | None:
        """Find the checkpoint of a job with `--keep`. `--again` has removed that of the failed run, but a save may have been under way."""
        found = await self._find(whose, spec.job)
        if found is not None and spec.course is not None and spec.course.run_from and _is_stale(found[1], spec.course.run_from):
            return None
        if found is None or spec.course is None or not spec.course.replaces:
            return found
        saved = await self._read_head(found[0], store.label_of(found[1])[0], spec.job)
        return found if saved.spec.submitted_at == spec.submitted_at else None

    async def follow_own(self, running: RunningAttempt, spec: JobSpec) -> None:
        """Count the changes of an attempt as its job's, although it has not been restored: it was refused, or is a driver."""
        whose = self._saver.whose_job(spec)
        for name in filter(None, (*(checkpoints_of_driver(spec.job, spec.ancestors) if spec.drives_parts else [spec.job]), spec.resume)):
            if found := await self._find(whose, name):
                with contextlib.suppress(BadImage, msgspec.DecodeError):  # no rollback will use such a checkpoint
                    return await self._saver.moments.follow_others(whose, store.label_of(found[1])[0].moment, running.container)
        return None

    async def _need(self, whose: Whose, name: str) -> tuple[CheckpointStore, bytes]:
        found = await self._find(whose, name)
        if found is None:
            raise NoCheckpoint(f"you have no checkpoint {name}", "see `xos checkpoint`")
        return found

    async def _read_head(self, place: CheckpointStore, label: Label, name: str) -> Image:
        with self._timeout.reading(place.whose, label, name):
            return await in_volume(place.whose, place.describe, name)

    async def _read_image(self, place: CheckpointStore, label: Label, running: RunningAttempt) -> Image:
        with self._timeout.reading(place.whose, label, "image"):
            return await in_volume(place.whose, place.get, label, self._saver.folder(running))

    # -- saving ----------------------------------------------------------------------------------------------------------

    async def _needs_capture(self, running: RunningAttempt) -> bool:
        try:
            if self._saver.captures.obstacle(running) or not self._saver.is_plain(running, self._jobs.spec_of(running)):
                return False
            return time.time() - running.started_at >= WORTH_CAPTURE_S or await self._others_differ(running)
        except XosError as error:
            log.info("no software is stored for %s now: %s", running.key, error)
            return False

    async def begin_capture(self, running: RunningAttempt) -> None:
        """Have this node's software stored for a job's later checkpoints, if they need that. The user is told of a first capture."""
        if await self._needs_capture(running):
            self._saver.captures.keep_current(running)

    async def wait_captured(self, running: RunningAttempt, tell: Tell, *, drop: bool) -> None:
        """Wait until this node's software is stored, if a job's checkpoints need that and it can be done."""
        if await self._needs_capture(running):
            async with self._saver.saving_turn(running, drop=drop or running.drop_connections):
                pass  # a job that cannot be saved is refused before the wait
            try:
                await self._saver.captures.wait(running, AGAIN_S, tell)
            except NotCaptured as error:
                tell(f"{error.message}; the checkpoint needs a node of the same distribution")

    async def prepare(self, place: CheckpointStore, running: RunningAttempt, spec: JobSpec, draft: Draft | None, *, stops: bool = False) -> Image:
        """Do all that needs no freeze, in the job's turn. Return its description. Raises XosError."""
        self._sweep_daily(running, place.whose, place)
        await self._saver.moments.presync(place.whose, running.container, since_at=running.started_at)
        spare_bytes, precopy_bytes = await in_volume(place.whose, place.spare_bytes), draft.plan_spool() if draft else 0
        about = await self._saver.measured(
            running, spec, is_checkpoint=True, precopy_bytes=precopy_bytes, volume_bytes=spare_bytes, stops=stops
        )
        with space_check.naming(about.largest_tmp):
            await in_volume(place.whose, place.check_space, about.expected_bytes - (draft.repeated_bytes if draft else 0))
        await self._warn_if_tied(running, about)
        return about

    async def _warn_if_tied(self, running: RunningAttempt, about: Image) -> None:
        if not about.addresses.is_needed or running.key in self._tied or self._others_lack is None:
            return
        try:
            is_tied = await self._others_lack(running.vo, Feature.KEPT_ADDRESSES)
        except XosError as error:
            log.info("the releases of the other nodes are unknown: %s", error)
            return
        if is_tied:
            self._tied = {running.key, *(self._tied & self._jobs.live.keys())}
            why = f"the job has sockets at its own address, which needs release {Feature.KEPT_ADDRESSES.since}"
            self._jobs.say(running, f"{WARNING}only node {self._jobs.node} can restore job {running.job}: {why}; upgrade another node")

    async def save(
        self, running: RunningAttempt, name: str, *, drop: bool = False, stop: Stop | None = None, is_urgent: bool = False
    ) -> tuple[Label, int]:
        """Save a job under a name; it goes on, unless `stop` ends it. Returns the label, and how much of its standard input the checkpoint has. Raises XosError.

        A checkpoint under the job's own name may be incremental. `is_urgent`: see `CheckpointStrategy.choose`.
        """
        if running.part is not None:
            raise CannotMove("is part of a parallel job, and not saved alone")
        spec = self._jobs.spec_of(running)
        spec = replace(spec, drop_connections=drop or spec.drop_connections)
        async with self._saver.saving_turn(running, drop=spec.drop_connections):
            place = await self.shelf(self._saver.whose_job(running))
            save = functools.partial(self._save, place, running, spec, name=name, stop=stop)
            if name != running.job:
                return await self.save_once(place, running, name, lambda draft: save(draft=draft))
            while running.exit is None:
                try:
                    async with self._chains.drafting(running, place, is_urgent=is_urgent) as (way, draft):
                        if draft and way is Way.AHEAD:
                            await self.prepare(place, running, spec, draft)  # refuse the job before the long round
                            await draft.store_ahead()
                        return await save(draft=draft)
                except PrecopyFailed as error:
                    log.info("%s is saved in another way: %s", running.key, error)
            raise TryLater(f"job {running.job} {GONE_MEANWHILE}", "see `xos ps -a`")

    async def save_once(self, place: CheckpointStore, running: RunningAttempt, name: str, save: Callable[[Draft | None], Awaitable[T]]) -> T:
        """Call `save` for a checkpoint that is not incremental: with layers if forks share much memory, and again without if they fail."""
        try:
            async with self._chains.drafting_once(running, place, name) as draft:
                return await save(draft)
        except PrecopyFailed as error:
            log.info("%s is saved without layers: %s", running.key, error)
        return await save(None)

    async def _save(
        self, place: CheckpointStore, running: RunningAttempt, spec: JobSpec, *, name: str, stop: Stop | None, draft: Draft | None
    ) -> tuple[Label, int]:
        about = await self.prepare(place, running, spec, draft, stops=stop is not None)
        self._jobs.spares.discard(lambda spare: spare.name == running.spare)  # the changes of a next job in it would be noted as this one's
        async with self._saver.held(running, about, hide=draft.hide if draft else None, replaces=name == running.job) as held:
            if draft:
                await draft.read_frozen(held)
            image = await self._saver.with_originals(held)
            taken = self._saver.moments.take(
                place.whose, running.container, held.pids, name=name, since_at=running.started_at, links=held.links
            )
            image = replace(image, moment=await taken)
            if stop is not None and await stop.is_safe(image, image.size_bytes + (draft.spooled_bytes if draft else 0)):
                return await self._store_and_stop(place, held, image, stop, draft), held.stdin
        return await self.store(place, running, name, image, draft), held.stdin

    async def _store_and_stop(self, place: CheckpointStore, held: Held, image: Image, stop: Stop, draft: Draft | None = None) -> Label:
        """End a job once its checkpoint is on the disks. jobd refuses that if the job has run meanwhile, as it does after a signal."""
        loop = asyncio.get_running_loop()
        thawing = loop.call_later(stop.timeout_s, held.call.peer.close)
        try:
            label = await self.store(place, held.running, held.running.job, image, draft)
        finally:
            thawing.cancel()
        if loop.time() < thawing.when() and self._saver.stands_still(held.running) and stop.is_wanted():
            await (stop.end() if stop.end else held.leave(MovedTo(self._jobs.node, self._jobs.store.store_id, PREEMPTED)))
        return label

    async def store(self, place: CheckpointStore, running: RunningAttempt, name: str, image: Image, draft: Draft | None = None) -> Label:
        """Store an image, whose moment was just taken. Of it and the one that had this name only one is left."""
        issued, whose = self._vos[running.vo].issued, self._saver.whose_job(running)
        label = Label(
            id=name, job=image.spec.whole_job if running.part else running.job, attempt=running.attempt, user=running.user, vo=running.vo, node=self._jobs.node,
            command=short_name([image.spec.command]) or running.name,
            made_at=time.time(), size_bytes=image.size_bytes, moment=image.moment, parts=_parts_in_label(image),
            software=image.software, memory_bytes=image.memory_bytes,
        )  # fmt: skip
        self._saver.note_moment(running, image.moment)
        before = await in_volume(whose, place.record, name)
        try:
            if draft:
                label, image = _with_layers(label, image, await draft.finish())
            if image.members:  # the syncs of its moment may have found a loss
                await self._saver.check_no_loss(running)
            with space_check.naming(image.largest_tmp):
                await in_volume(
                    whose, place.put, label, image, self._saver.folder(running),
                    lambda body: sign_statement(store.DOMAIN, body, issued.credentials.x509, issued.keys.x509),
                )  # fmt: skip
        except (XosError, OSError):
            if await in_volume(whose, place.record, name) == before:
                await self._saver.moments.drop(whose, image.moment)
            raise
        if image.members and (running.part or name == running.job):  # at once: it is listed now, and the job may end in the next step
            self._note_progress(running, store.checkpoint_of(name), label.made_at)
        if before is not None:
            foresees = name == running.job and bool(image.members) and running.key not in self._in_conflict
            if files := await self._saver.moments.drop(whose, store.label_of(before)[0].moment, foresees=foresees):
                self._in_conflict = {running.key, *(self._in_conflict & self._jobs.live.keys())}
                self._jobs.say(running, in_conflict(running.job, files, is_repeatable=is_repeatable(image.spec)))
        return label

    # -- going on --------------------------------------------------------------------------------------------------------

    def origin_of(self, spec: JobSpec) -> Origin | None:
        """Tell where a job comes from that is to start here; None: it just starts."""
        is_saved = (spec.resume and not spec.drives_parts) or spec.keep_s is not None or spec.baseline
        return Origin(functools.partial(self._prepared, spec=spec)) if is_saved else None

    async def furnish(self, start: Start) -> None:
        """Give a plain job the capture that its checkpoint names, unless this node is equal or alike. `check_fit` decides about all others."""
        spec, running = start.spec, start.running
        if spec.image is not None or not (spec.resume or running.attempt > 1):
            return
        await start.wait_background()  # for the user's ticket
        with self._giving_up(spec):
            if (found := await self._saved_image(start)) is None or (label := found[1]).software is None:
                return
            if label.software.fingerprint == await self._saver.captures.refresh() or not label.software.digest:
                return
            saved = await self._read_head(found[0], label, label.id)
            if await self._saver.captures.is_alike(saved.requirements):
                return
            try:
                self._jobs.hooks.admit(software_choice.on_capture(spec, label.software))
                await software_choice.furnish(self._show, label.software, start)
            except XosError as error:
                if error.code == TryLater.code:
                    raise
                if saved.machine.os != fitness.this_machine().os:
                    raise CannotRestore(f"it has other software, and {error.message}", is_lasting=True) from error
                running.notes.append(f"it resumes with the software of node {self._jobs.node}, since {error.message}")

    async def book_saved_card(self, start: Start) -> None:
        """Give a job a GPU like the one on which its checkpoint was made, if it has a checkpoint."""
        spec, running = start.spec, start.running
        if self.origin_of(spec) is None or not (spec.resume or running.attempt > 1):
            return
        await start.wait_background()  # for the user's ticket
        with self._giving_up(spec):
            if (found := await self._saved_image(start)) is None:
                return
            shelf, label = found
            if kind := (await self._read_head(shelf, label, label.id)).card_kind:
                self._saver.cards.book(running, kind)

    async def _saved_image(self, start: Start) -> tuple[CheckpointStore, Label] | None:
        """Return the store and the verified label of the checkpoint from which a job starts, if that checkpoint has an image."""
        whose = self._saver.whose_job(start.spec)
        if (found := await self._locate(whose, start.running, start.spec)) is None:
            return None
        label = await self._verify(found[1], whose)
        return (found[0], label) if label.size_bytes else None

    async def _locate(self, whose: Whose, running: RunningAttempt, spec: JobSpec) -> tuple[CheckpointStore, bytes] | None:
        """Find the checkpoint from which an attempt goes on. Raises NoCheckpoint."""
        if spec.anew:
            return None
        found = await self._find_own(whose, spec) if spec.keep_s is not None and running.attempt > 1 else None
        name = store.part_name(spec.resume, spec.part.index, spec.part.leader) if spec.part else spec.resume
        return found or (await self._need(whose, name) if spec.resume and not spec.drives_parts else None)

    @contextlib.asynccontextmanager
    async def _prepared(self, running: RunningAttempt, spec: JobSpec) -> AsyncIterator[Restore | None]:
        with self._giving_up(spec):
            async with self._laid_out(running, spec) as restore:
                yield restore
        self._failures.pop(_run_of(spec), None)

    @contextlib.contextmanager
    def _giving_up(self, spec: JobSpec) -> Iterator[None]:
        """The manager offers a detached job again and again, so it is told when that is useless. An agent counts its own tries."""
        try:
            yield
        except (BadImage, NoCheckpoint, NotTrusted, CannotRestore, FilesCannotGoBack) as error:
            if isinstance(error, FilesCannotGoBack) and error.is_outage and (spec.detached or spec.part):
                raise ShelfAway(error.message, error.hint, is_outage=True) from error
            failure, is_preempted = classify(error), spec.resume == spec.job
            awaits_space = (is_preempted or spec.always) and isinstance(error.__cause__, space_check.NoSpaceForJob)
            may_pass = spares_checkpoint(error)
            tries = self._count_failure(_run_of(spec), may_pass=may_pass) if spec.detached and not awaits_space else None
            if tries and (failure.is_permanent or tries.total() >= policy.RESTORE_TRIES):
                own = spec.keep_s is not None and spec.resume in ("", spec.job) and not isinstance(error, BadImage | NoCheckpoint)
                is_everywhere = failure.scope is Scope.JOB or isinstance(error, BadImage | FilesCannotGoBack)
                fate = fate_after_refusal(spec, awaits_node=failure.is_permanent and not is_everywhere)
                hint = "; ".join(filter(None, (error.hint, fate * own)))
                needed = policy.PASSING_TRIES if may_pass else 1 if failure.is_permanent else policy.RESTORE_TRIES
                raise NeverRestored(error.message, hint, is_everywhere=is_everywhere, is_lasting=tries[may_pass] >= needed) from error
            raise

    def _count_failure(self, run: str, *, may_pass: bool) -> collections.Counter[bool]:
        self._failures[run] = self._failures.pop(run, collections.Counter()) + collections.Counter([may_pass])
        if len(self._failures) > FAILING_MAX:
            self._failures.popitem(last=False)
        return self._failures[run]

    @contextlib.asynccontextmanager
    async def _laid_out(self, running: RunningAttempt, spec: JobSpec) -> AsyncIterator[Restore | None]:
        whose = self._saver.whose_job(spec)
        found = await self._locate(whose, running, spec)
        async with self._saver.turn(running):
            if spec.anew:
                await self._discard(whose, running, spec)
            elif found is None and spec.keep_s is not None and _has_had_record(spec) and not spec.gpu_count:
                raise _gone(spec)
            if found is None:
                await self._begin(whose, running, spec)
                self._note_progress(running, "", 0.0)
                yield None
                return
            label = await self._verify(found[1], whose)
            if not label.size_bytes and label.id != spec.job:  # its description would simply start, and any node may sign such a label
                raise NoCheckpoint(f"{label.id} is no checkpoint: its job had not been saved", "see `xos checkpoint`", is_everywhere=True)
            if not label.size_bytes and not may_begin_anew(spec):
                hint = f"repeat it with `xos sub --again {spec.job}`; with --requeue, such a job starts again by itself"
                raise NoCheckpoint("its node has failed before the job was saved", hint, is_everywhere=True)
            self._saver.book_restore(running, label.size_bytes - label.layers_bytes, label.memory_bytes)
            image = await self._read_image(found[0], label, running)
            replay = Replay(self._saver, found[0], label.id, image.layers) if image.layers else None
            if image.members:
                _check_same_job(image.spec, spec)
                self._saver.check_fit(running, image)
                if replay:
                    with self._timeout.reading(whose, label, "layers"):
                        await replay.check()
                if spec.forced != store.checkpoint_of(label.id):
                    await owner_folders.check_unchanged(image, self._jobs.bundle_of(running))
                if label.id != spec.job:
                    await thread_pools.locally(_reset_time_used, self._saver.folder(running) / SAVED_NAME)
                await self._saver.restore_tmp(running, image)
            if spec.part is None or spec.part.index == spec.part.leader:  # it comes first, and takes the files of all back
                running.notes.extend([_goes_on(label), *await self._roll_back(running, spec, found[0], label, image)])
                running.notes.extend(owner_folders.notices(image))
            if spec.forced == store.checkpoint_of(label.id):
                image = replace(image, locked=())
            self._saver.note_moment(running, image.moment)
            async with (replay or self._saver).restoring(running, image) if image.members else contextlib.nullcontext() as restore:
                self._note_progress(running, store.checkpoint_of(label.id) if image.members else "", label.made_at)
                yield restore

    async def _discard(self, whose: Whose, running: RunningAttempt, spec: JobSpec) -> None:
        """Remove the checkpoint that has the name of an attempt's first record. The agent of a parallel job tells its user itself."""
        if spec.part is None:
            running.notes.append(starts_anew(spec.anew))
        if spec.part is None or not spec.part.index:
            try:
                await self.remove(whose, spec.baseline or spec.job)
            except NoCheckpoint:
                log.info("%s has no checkpoint to discard", running.key)

    async def _begin(self, whose: Whose, running: RunningAttempt, spec: JobSpec) -> None:
        """Start a job that has no checkpoint. If checkpoints are only its default, it also starts when their volume refuses it."""
        try:
            await (self._begin_part if spec.baseline else self._begin_anew)(whose, running, spec)
        except XosError as error:
            is_passing = isinstance(error, Unreachable) or (isinstance(error, ShelfAway) and error.is_outage)
            if "keep_s" not in spec.defaulted or is_passing or isinstance(error, NoCheckpoint | FilesCannotGoBack):
                raise
            if spec.part is None or not spec.part.index:  # the others only miss the record of part 0
                running.notes.append(not_saved(spec.whole_job, error.line()))

    async def _begin_part(self, whose: Whose, running: RunningAttempt, spec: JobSpec) -> None:
        """Part 0 starts first, and stores the job's baseline or rolls back to it. The others add their changes to its notes."""
        place, moments, leads = await self.shelf(whose), self._saver.moments, not (spec.part and spec.part.index)
        record = await in_volume(whose, place.record, spec.baseline)
        label = await self._verify(record, whose) if record else None
        if label is not None and label.id == spec.baseline and not label.size_bytes:
            self._saver.note_moment(running, label.moment)
            if leads:
                await self._roll_back_parts(running, spec, place, label)
            else:
                await moments.follow_others(whose, label.moment, running.container)
        elif label is not None:
            raise NoCheckpoint(f"its checkpoint {spec.baseline} is incomplete, and its files cannot go back", "see `xos checkpoint`", is_everywhere=True)
        elif leads and _has_had_record(spec):
            raise _gone(spec)
        if leads and not running.is_rolled_back:
            await self._begin_anew(whose, running, spec)
        elif not moments.is_followed(whose, running.container):
            raise ShelfAway(f"node {self._jobs.node} does not find the record of the job's start", "try again")

    async def _roll_back_parts(self, running: RunningAttempt, spec: JobSpec, place: CheckpointStore, label: Label) -> None:
        """A parallel job that also has `--retry` begins anew even if the rollback is refused: its user has declared it repeatable."""
        image = await self._read_image(place, label, running)
        try:
            running.notes.extend(await self._roll_back(running, spec, place, label, image))
        except NoCheckpoint as error:
            if spec.retry == RETRY_MAX:
                raise
            running.notes.append(f"{WARNING}its files are not rolled back, {APPENDS_TWICE}: {error.message}")
        else:
            running.note_rollback()

    async def _begin_anew(self, whose: Whose, running: RunningAttempt, spec: JobSpec) -> None:
        """Record the files of now, to which a job returns if it is lost before its first save.

        One with `--always` takes them as they are. So does one with a GPU, whose saves may all be refused while it saves its own state.
        """
        if not (spec.always or spec.gpu_count):
            name = spec.baseline or spec.job
            began = await self._saver.moments.take(whose, running.container, None, name=name)
            await self.store(await self.shelf(whose), running, name, replace(self._saver.describe(running, spec), moment=began))
        elif running.attempt > 1 and not spec.anew:
            running.notes.append("it has no checkpoint to resume from, and begins anew with the files as they are")
            try:
                await self.remove(whose, spec.job, up_to=running.attempt)
            except XosError as error:
                log.info("no stale checkpoint of %s is removed: %s", running.key, error)

    async def _roll_back(self, running: RunningAttempt, spec: JobSpec, place: CheckpointStore, label: Label, image: Image) -> list[str]:
        whose, moments, parts = self._saver.whose_job(spec), self._saver.moments, [image]
        parts += [await self._read_head(place, label, store.part_name(label.id, index)) for index in label.parts[1:]]
        if spec.forced != label.id and (locked := [one for part in parts for one in part.locked]):
            await Locks(self._jobs.paths).check_marked(whose, locked, line_of(image.moment))
        inputs = {one for part in parts for one in part.inputs}
        is_task, repeatable = "XOS_INDEX" in image.spec.env, image.spec.repeatable_children
        terms = Terms(spec.forced == label.id, tuple(inputs), is_task=is_task, repeatable_children=repeatable)
        terms = terms if image.members else replace(terms, point="the job's start")
        try:
            with self._timeout.reading(whose, label, "files"):
                await moments.claim(whose, image.moment, spec.whole_job, spec.generation)
                return await moments.go_back(whose, image.moment, running.container, terms)
        except FilesCannotGoBack as error:
            if image.members or not error.is_lasting:
                raise
            again = f"`xos sub --again {spec.whole_job}`" if spec.detached or spec.whole_job != spec.job else "the job again"
            raise NoCheckpoint(
                f"it had not been saved yet, and {error.message}",
                f"check what the job has written so far, and run {again}, which begins anew with the files as they are; "
                "with --retry, such a job does that by itself",
                is_everywhere=True,
            ) from error

    def _note_progress(self, running: RunningAttempt, checkpoint: str, made_at: float) -> None:
        if (running.part or running).keep_s is not None:
            last_checkpoint.write(self._saver.folder(running).parent, last_checkpoint.Progress(time.time(), checkpoint, made_at))

    async def _verify(self, record: bytes, whose: Whose) -> Label:
        """Return a label if a node has signed it for this user whose word counts here. Raises BadImage, NotTrusted, ShelfAway."""
        label, statement = store.label_of(record)
        runtime = self._vos[whose.vo]
        try:
            signer, issued_at = verify_node_x509(statement.chain, runtime.issued.trust, int(label.made_at))
        except XosError as error:
            raise BadImage(f"checkpoint {label.id} was made by no node that VO {whose.vo} knows") from error
        check_signature(statement, store.DOMAIN, what="checkpoint", refuse=BadImage)
        if (label.user, label.vo) != (whose.user, whose.vo):
            raise BadImage(f"checkpoint {label.id} is not yours")
        if label.size_bytes:  # else nothing of it reaches CRIU: an image of no bytes has no members
            try:
                await self._trust.look_up(signer.vo, [signer.name])
            except XosError as error:  # a parallel job waits for its restore only after this error
                raise ShelfAway(f"checkpoint {label.id} cannot be verified now: {error.message}", error.hint, is_outage=is_silence(error)) from error
            self._trust.check_signer(signer, statement.chain[0], issued_at)
        return label

    # -- keeping house ---------------------------------------------------------------------------------------------------

    def _sweep_daily(self, running: RunningAttempt, whose: Whose, place: CheckpointStore) -> None:
        """A node can use a volume only while it runs a job of the volume's user, and that job gets the notice."""
        now_s = time.monotonic()
        self._swept_s = {folder: at_s for folder, at_s in self._swept_s.items() if now_s - at_s < expiry.DAY_S}
        if place.folder not in self._swept_s:
            self._swept_s[place.folder] = now_s
            self._beside.start(self._sweep(running, whose, place), f"sweep {place.folder}")

    async def _sweep(self, running: RunningAttempt, whose: Whose, place: CheckpointStore) -> None:
        try:
            announced, expired = await in_volume(whose, place.sweep, time.time())
            if announced:
                self._jobs.say(running, expiry.notice(place.folder, announced))
            for name in expired:
                await self.remove(whose, name)
                log.info("checkpoint %s of %s has expired", name, whose.user)
            await self._saver.moments.sweep(whose, place.folder, time.time())
        except (XosError, OSError) as error:
            log.info("%s is not swept today: %s", place.folder, error)

    async def rows(self, whose: Whose) -> list[dict[str, Any]]:
        """Return a user's checkpoints, the oldest first."""
        labels: list[Label] = []
        ends: dict[str, float] = {}
        for one in await checkpoint_volume.shelves_of(self._jobs.paths, whose):
            folder = await checkpoint_volume.folder_of(self._jobs.paths, one, make=False)
            if folder is not None:
                labels += (its := await in_volume(whose, CheckpointStore(folder, one).labels))
                ends |= await in_volume(whose, CheckpointStore(folder, one).expiring, its, time.time())
        rows = rows_of(sorted(labels, key=lambda label: label.made_at))
        return [row | {"expires_at": ends[row["id"]]} if row["id"] in ends else row for row in rows]

    async def locate(self, whose: Whose, name: str) -> Whose:
        """Return `whose` with the volume that holds a checkpoint; as it is if none does."""
        for one in await checkpoint_volume.shelves_of(self._jobs.paths, whose):
            folder = await checkpoint_volume.folder_of(self._jobs.paths, one, make=False)
            if folder and name in map(store.checkpoint_of, await in_volume(whose, CheckpointStore(folder, one).names)):
                return one
        return whose

    async def describe(self, whose: Whose, name: str) -> Image:
        """Return what a checkpoint, or a part of one, says of its job."""
        place, record = await self._need(whose, name)
        image = await self._read_head(place, store.label_of(record)[0], name)
        if image.spec.part and not image.members:
            raise NoCheckpoint(f"{name} is no checkpoint: its job had not been saved", "see `xos checkpoint`")
        if whose.shelf != filescope.checkpoints_of(whose.user, image.spec.volumes, image.spec.within):  # its node has written it, and the user will sign it
            raise BadImage(f"checkpoint {name} names other --files than its job had")
        return image

    async def made_at(self, whose: Whose, name: str) -> float:
        """Return when a checkpoint was stored. Raises NoCheckpoint."""
        return store.label_of((await self._need(whose, name))[1])[0].made_at

    async def reader_of(self, whose: Whose, name: str) -> str:
        """Return the job that may have stand-ins open which only this checkpoint keeps; "" if there is none."""
        if (found := await self._find(whose, name)) is None:
            return ""
        label, moments = store.label_of(found[1])[0], self._saver.moments
        if not await (await moments.stand_ins(whose, label.moment)).is_last_in_use():
            return ""
        return (await moments.last_restored(whose, label.moment))[1] or label.job

    async def remove(
        self, whose: Whose, name: str, *, up_to: int | None = None, only_empty: bool = False, has_ended: bool = False, foresees: bool = False
    ) -> str:
        """Remove a checkpoint; with `up_to` only if no later attempt has made it, with `only_empty` only if it has no image. Raises NoCheckpoint.

        `has_ended`: see `preserved_inputs.needless`. The node that names an attempt by `up_to` knows that, too.
        `foresees`, and the result: see `RestorePoints.drop`.
        """
        folder = await checkpoint_volume.folder_of(self._jobs.paths, whose, make=False)
        names = sorted(one for one in await in_volume(whose, CheckpointStore(folder, whose).names) if store.checkpoint_of(one) == name) if folder else []
        place, record = await self._need(whose, names[0] if names else name)
        label = _label_unless_damaged(record)
        if label is not None and ((up_to is not None and label.attempt > up_to) or (only_empty and label.size_bytes)):
            return ""
        for one in names:
            await in_volume(whose, place.remove, one)
        if label is None:
            return ""
        return await self._saver.moments.drop(whose, label.moment, has_ended=has_ended or up_to is not None, foresees=foresees)


def _run_of(spec: JobSpec) -> str:
    """Return a key that changes when a job with `--always` starts anew."""
    return f"{spec.job}.{spec.course.run_from if spec.course else 0}"


def _label_unless_damaged(record: bytes) -> Label | None:
    """A damaged label counts as stale, and can be removed. It would otherwise refuse every later start."""
    try:
        return store.label_of(record)[0]
    except BadImage:
        return None


def _is_stale(record: bytes, run_from: int) -> bool:
    return (label := _label_unless_damaged(record)) is None or label.attempt < run_from


def _has_had_record(spec: JobSpec) -> bool:
    """Tell whether a job has run, and so has stored a checkpoint or the record of its start."""
    return (spec.seen is not None or spec.has_run) and not spec.anew


def _gone(spec: JobSpec) -> NoCheckpoint:
    """A single job tries the other nodes first. A parallel job would wait for ever for a node in place of this one."""
    return NoCheckpoint(
        f"the checkpoint of job {spec.whole_job} is gone, so its files cannot be rolled back",
        "check what the job has written so far, and run it again",
        is_everywhere=spec.part is not None,
    )


def _goes_on(label: Label) -> str:
    if not label.size_bytes:
        return "it had not been saved yet, and begins anew"
    age_s = time.time() - label.made_at
    when = f"{span(age_s)} ago" if age_s < 24 * 3600 else f"on {moment(label.made_at)}"
    return f"the job resumes from the checkpoint made {when}"


def _reset_time_used(path: Path) -> None:
    """Give a job that `xos restart` has started its whole time limit: the job that was saved may have used all of it."""
    try:
        with path.open("rb") as file:
            saved = msgspec.msgpack.decode(file.read(SAVED_BYTES_MAX), type=Saved)
    except (FileNotFoundError, msgspec.DecodeError) as error:
        raise BadImage("the saved job's streams cannot be read") from error
    path.write_bytes(msgspec.msgpack.encode(replace(saved, past=replace(saved.past, ran_s=0.0))))


def _check_same_job(saved: JobSpec, wanted: JobSpec) -> None:
    if len({(one.tty is None, one.detached, one.merged, one.stderr_apart, one.part and one.part.index) for one in (saved, wanted)}) > 1:
        raise BadImage("the checkpoint is of a job with other streams")
    if saved.image != wanted.image:  # a node of an earlier version has read the checkpoint, and left the image out
        raise BadImage("the checkpoint is of a job with another --image", "upgrade the core nodes, and the machine that you work on")
