"""The target side of a migration: restores a complete copy of the job, and keeps the copy frozen.

The copy runs only when the job's agent or the VO's manager starts its attempt.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from xtreemos.aem.jobspec import JobSpec
from xtreemos.errors import PermissionRefused, TryLater, XosError
from xtreemos.fabric.caller import Caller
from xtreemos.fabric.rpc import ServerCall
from xtreemos.foundation import releases
from xtreemos.foundation.clocks import boot_clock_s
from xtreemos.foundation.criu import fitness
from xtreemos.foundation.criu.wire import BadImage
from xtreemos.foundation.ipc.frames import Frame, Kind
from xtreemos.foundation.jobd.model import Restore
from xtreemos.foundation.util.async_tasks import Tasks
from xtreemos.node.checkpoint.image import image_stream, software_choice
from xtreemos.node.checkpoint.image.dump_restore import Checkpointer
from xtreemos.node.checkpoint.image.model import FORMAT, PRECOPIED_FORMAT, Image, OtherSoftware, Requirements, Software, read_image
from xtreemos.node.checkpoint.image.node_trust import Trust
from xtreemos.node.checkpoint.migration.consent import Consent, Consents, NoConsent
from xtreemos.node.checkpoint.precopy import receiver
from xtreemos.node.checkpoint.precopy.channel import Inlets
from xtreemos.node.checkpoint.precopy.model import Offer
from xtreemos.node.jobs.checkpoint_origin import Origin
from xtreemos.node.jobs.hooks import Start
from xtreemos.node.jobs.orphans import KEEP_ENDED_S
from xtreemos.node.jobs.refusals import CannotRestore
from xtreemos.node.jobs.running_attempt import RunningAttempt
from xtreemos.node.volumes import thread_pools

log = logging.getLogger(__name__)

WAITS_S = KEEP_ENDED_S
"""So long a copy waits for its word: as long as the other node keeps the record that says where it is."""
SAVING_S_MAX, SILENT_S_MAX = 1800.0, 120.0
"""How long a sender may take to save its job, and how long it may then pause. The copy occupies a slot meanwhile."""


async def _next_frame(call: ServerCall, within_s: float, received_bytes: Callable[[], int] = int) -> Frame:
    """The wait goes on while `received_bytes` grows: a long round of pre-copy sends nothing on the call."""
    while True:
        before = received_bytes()
        try:
            async with asyncio.timeout(within_s):
                return await call.receive()
        except TimeoutError:
            if received_bytes() == before:
                raise BadImage("the saved job breaks off") from None


class MigrationTarget:
    """The target side of migrations: receives the jobs of other nodes."""

    def __init__(self, saver: Checkpointer, trust: Trust, consents: Consents, show: software_choice.Show, inlets: Inlets) -> None:
        self._inlets = inlets
        self._show = show
        self._consents = consents
        self._trust = trust
        self._saver = saver
        self._jobs = saver.jobs
        self._needs: dict[Origin, tuple[Software | None, str]] = {}
        """The capture and the kind of GPU of each copy that is being made."""
        self._beside = Tasks()

    async def take(self, call: ServerCall) -> Any:
        """`move.take {attempt, arrives, image, submission?, captures?, precopy?}` of a node that runs a job, if the owner accepts that node: makes a frozen copy of the job, and answers `{store}` when that is complete.

        `image` is without files. After the EVENT `{type: "ready", release}` the caller sends the whole one as an EVENT, and its files as DATA.
        With `captures` the caller offers to store its software, and OtherSoftware asks for that.
        With `precopy` it offers to send memory before the image, and `precopy` in `ready` accepts that.
        """
        await self._trust.look_up(call.caller.vo)
        self._trust.check_sender(call.caller)
        about = read_image(bytes(call.params.get("image") or b""))
        attempt, word = int(call.params.get("attempt") or 0), str(call.params.get("arrives") or "")
        if about.spec.vo != call.caller.vo or attempt < 2 or not word:
            raise PermissionRefused(f"{call.caller} cannot send attempt {attempt} of a job of VO {about.spec.vo}")
        about = await self._as_consented(call, about)
        await self._admit_one_copy(about.spec, attempt)
        refusal = self._jobs.refusal(about.spec, is_arriving=True)
        self._jobs.hooks.decided(about.spec, refusal)
        if refusal is not None:
            raise refusal
        restoring, captured = asyncio.Event(), await self._capture_for(about, is_offered=bool(call.params.get("captures")))
        origin = Origin(lambda running: self._received(running, call, about, restoring), word)
        copying = asyncio.ensure_future(self._jobs.start(about.spec, attempt=attempt, sid=about.sid, origin=origin))
        self._needs[origin] = captured, about.card_kind
        copying.add_done_callback(lambda _copying: self._needs.pop(origin))
        try:
            await asyncio.shield(copying)
        except asyncio.CancelledError:
            if not restoring.is_set():  # else jobd has to come to an end first
                copying.cancel()
            self._beside.start(self._give_up(copying, f"{about.spec.job}.{attempt}", word), f"give up {about.spec.job}")
            raise
        return {"store": self._jobs.store.store_id}

    async def compare(self, call: ServerCall) -> Any:
        """`move.compare {installed, files}` of a node, if the owner accepts that node: answers `{alike, fingerprint}`.

        `alike` tells whether a job with these requirements would go on here without a capture.
        """
        await self._trust.look_up(call.caller.vo)
        self._trust.check_sender(call.caller)
        try:
            wanted = msgspec.convert(call.params, Requirements)
        except msgspec.ValidationError as error:
            raise BadImage("the requirements of the job cannot be read") from error
        return {"alike": await self._saver.captures.is_alike(wanted), "fingerprint": await self._saver.captures.refresh()}

    async def _admit_one_copy(self, spec: JobSpec, attempt: int) -> None:
        """Remove the complete copies of earlier attempts, whose senders have failed. Raises TryLater if another copy is left."""

        def others() -> list[RunningAttempt]:
            live = self._jobs.live.values()
            return [one for one in live if one.arrives and (one.vo, one.job) == (spec.vo, spec.job) and one.attempt != attempt]

        for copy in others():
            if copy.arrives and (copy.user, copy.state) == (spec.user, "held") and copy.attempt < attempt:
                await self._jobs.discard(copy)
        if others():
            raise TryLater(f"another copy of job {spec.job} waits on node {self._jobs.node}", "try again")

    async def furnish(self, start: Start, origin: Origin) -> None:
        """Give the copy of a job the capture that `take` has chosen for it."""
        await software_choice.furnish(self._show, self._needs[origin][0], start)

    def book_saved_card(self, start: Start, origin: Origin) -> None:
        """Give the copy of a job a GPU like the one that it has on the source."""
        self._saver.cards.book(start.running, self._needs[origin][1])

    async def _capture_for(self, about: Image, *, is_offered: bool) -> Software | None:
        """Return the capture on which a job is to go on; None: on this node's own software, or on the job's `--image`.

        A job that has had its node's own software is tried on ours if we run no image for it. `check_fit` and CRIU then compare.

        Raises:
            OtherSoftware: the caller should come again with a capture. XosError: the job is refused.
        """
        saved = about.software
        if saved is None or about.spec.image or saved.fingerprint == await self._saver.captures.refresh():
            return None
        if saved.fingerprint and await self._saver.captures.is_alike(about.requirements):
            return None
        here = fitness.this_machine()
        if why := self._saver.restore_trouble or fitness.misfit(replace(about.machine, os=here.os), here):
            raise CannotRestore(why)
        try:
            self._jobs.hooks.admit(software_choice.on_capture(about.spec, saved))
        except XosError as error:
            if about.machine.os == here.os:
                return None
            raise CannotRestore(f"it has other software, and {error.message}", error.hint) from error
        if is_offered and not saved.digest:
            raise OtherSoftware("it has other software")
        return saved if saved.digest else None

    async def _as_consented(self, call: ServerCall, about: Image) -> Image:
        """Return the description of a job as its user has given it. Raises NoConsent."""
        claimed, sender, submission = about.spec, call.caller.name, call.params.get("submission")
        consent = await self._consents.find(call.caller, claimed, submission if isinstance(submission, bytes) else b"")
        why = f"node {sender} does not show that it runs job {claimed.job} for {claimed.user}"
        if consent is None and not self._trust.is_typed():
            hint = f"upgrade that node, the log-in's and the core nodes; or the owner of node {self._jobs.node} says: xos trust {sender}"
            raise NoConsent(why, hint)
        if consent is None and self._consents.is_required(call.caller.vo):
            raise NoConsent(why, "upgrade that node and the log-in's machine")
        consent = consent or Consent(claimed, about.sid)
        spec = replace(consent.spec, node=None, seen=None, drop_connections=claimed.drop_connections)
        return replace(about, spec=spec, sid=consent.sid)

    async def _give_up(self, copying: asyncio.Future[RunningAttempt], key: str, word: str) -> None:
        if (running := self._jobs.live.get(key)) is not None and running.arrives == word:
            await self._jobs.break_off_restore(running)
        await asyncio.wait([copying])
        if not copying.cancelled() and copying.exception() is None:
            await self._jobs.discard(copying.result())

    @contextlib.asynccontextmanager
    async def _received(
        self, running: RunningAttempt, call: ServerCall, about: Image, restoring: asyncio.Event
    ) -> AsyncIterator[Restore]:
        self._saver.check_fit(running, about)
        await self._saver.restore_addresses(running, about)
        self._spec_path(running).write_bytes(msgspec.msgpack.encode(about.spec))
        async with self._saver.turn(running), contextlib.AsyncExitStack() as stack:
            offer = receiver.accepted(call.params.get("precopy"), running) if self._jobs.jobd_precopies else None
            disk_bytes = max(0, about.expected_bytes - (offer.size_bytes if offer else 0))
            self._saver.book_restore(running, disk_bytes, about.memory_bytes, about.largest_tmp)
            inlet = stack.enter_context(self._inlets.expect(call.caller)) if offer else None
            accepted = {"precopy": {"huge_pages": receiver.has_huge_pages(), "ticket": inlet.ticket}} if inlet else {}
            call.send_event({"type": "ready", releases.FACT: str(releases.CURRENT), **accepted})
            receive = partial(self._receive, running, call, offer)
            if inlet:
                next_frame = partial(_next_frame, call, SAVING_S_MAX, lambda: inlet.received_bytes)
                feeder = receiver.Receiver(
                    self._saver, running, call, next_frame=next_frame, receive_image=receive, pour=inlet.pour
                )
                prepared = feeder.restoring(about)
            else:
                prepared = self._saver.restoring(running, await receive(await _next_frame(call, SAVING_S_MAX)))
                restoring.set()
                await self._saver.restore_tmp(running, about)
            async with prepared as restore:
                restoring.set()
                yield restore

    async def _receive(self, running: RunningAttempt, call: ServerCall, offer: Offer | None, first: Frame) -> Image:
        image = read_image(first.body if isinstance(first.body, bytes) else b"", PRECOPIED_FORMAT if offer else FORMAT)
        if offer and image.format != PRECOPIED_FORMAT:
            raise BadImage("the saved job does not belong to the memory that came before it")
        memory_bytes = min(image.memory_bytes, image.size_bytes) if offer else image.memory_bytes  # the rest is here already
        self._saver.book_restore(running, image.size_bytes, memory_bytes, image.largest_tmp)  # the estimate may have been too low
        unpacker = await thread_pools.locally(image_stream.Unpacker, self._saver.folder(running), image)
        left = image.size_bytes
        while left > 0:
            parts: list[bytes] = []
            enough = max(0, left - image_stream.PIECE_BYTES)
            while left > enough:
                frame = await _next_frame(call, SILENT_S_MAX)
                if frame.kind is not Kind.DATA:
                    raise BadImage("the saved job breaks off")
                parts.append(frame.body)
                left -= len(frame.body)
            await thread_pools.locally(unpacker.put, *parts)
        return image

    def _spec_path(self, running: RunningAttempt) -> Path:
        """Until the attempt is in the store: this daemon may die while the copy waits."""
        return self._saver.folder(running).with_name("spec")

    async def drop(self, call: ServerCall) -> Any:
        """`move.drop {job, attempt, arrives}` of a node: the copy that it has sent will never run."""
        asked = call.params
        running = self._jobs.live.get(f"{asked.get('job')}.{asked.get('attempt')}")
        if running is not None and running.arrives and (running.vo, running.arrives) == (call.caller.vo, asked.get("arrives")):
            await self._jobs.discard(running)
        return {}

    async def take_arrival(self, caller: Caller, job: str, attempt: int, word: str) -> None:
        """Let the copy of a caller's foreground job run, if it waits here under that word."""
        running = self._jobs.arrival(caller.vo, job, attempt, word)
        if running is not None and running.user == caller.name and not running.detached:
            spec = msgspec.msgpack.decode(self._spec_path(running).read_bytes(), type=JobSpec)
            await asyncio.shield(self._jobs.take_arrival(running, spec))

    async def look(self) -> None:
        """Remove copies that nobody came for."""
        for running in [one for one in self._jobs.live.values() if one.arrives and one.state == "held"]:
            if boot_clock_s() - running.left_s > WAITS_S:
                try:
                    await self._jobs.discard(running)
                except XosError as error:
                    log.warning("the copy of %s stays: %s", running.key, error)
