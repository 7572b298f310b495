"""The source side of a migration: chooses the target, and keeps the job until the target has a complete copy."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import secrets
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

import msgspec
from msgspec.structs import replace

from xtreemos.aem.checkpoint_rules import GONE_MEANWHILE
from xtreemos.aem.detached.migration import MovedTo
from xtreemos.aem.discovery.need import SMALL_MAX, SOME, Need
from xtreemos.aem.discovery.nodes import ALL_NODES, GATHER_S, Candidate, NodePool, NotAttested
from xtreemos.aem.jobspec import JobSpec, both
from xtreemos.aem.roster import Roster, Unsettled
from xtreemos.aem.scheduling.fit import explain, fits
from xtreemos.aem.scheduling.model import Request
from xtreemos.errors import RemoteError, Unreachable, XosError
from xtreemos.fabric.rpc import ClientCall
from xtreemos.foundation import gpus, releases
from xtreemos.foundation.ipc.frames import CHUNK_BYTES
from xtreemos.foundation.util.async_tasks import Tasks
from xtreemos.images import model as images
from xtreemos.node.checkpoint.image import downgrade, image_stream, node_trust, owner_folders, program_copies, software_fingerprint
from xtreemos.node.checkpoint.image.dump_restore import Checkpointer, Held
from xtreemos.node.checkpoint.image.model import Image, NotMoved, OtherSoftware, Requirements, Software
from xtreemos.node.checkpoint.image.software_capture import AGAIN_S, NotCaptured, Tell
from xtreemos.node.checkpoint.migration.target import WAITS_S
from xtreemos.node.checkpoint.precopy import pager, sender
from xtreemos.node.checkpoint.precopy.channel import Outlet
from xtreemos.node.checkpoint.precopy.model import FORMAT, JOB_BYTES_MIN, Offer, PrecopyFailed
from xtreemos.node.checkpoint.rollback.open_files import MAPPED, opened_by
from xtreemos.node.files.placed import announce_move, files_at
from xtreemos.node.jobs.running_attempt import RunningAttempt
from xtreemos.node.rss.pools import pool_for
from xtreemos.node.tree.rights import submission_of
from xtreemos.node.vo.runtime import VoRuntime
from xtreemos.node.volumes import thread_pools

log = logging.getLogger(__name__)

TRIES_MAX = 3  # nodes for which a job stands still
FOLLOW_S = 10.0
DROP_AGAIN_S = 5.0
COMPARE_AGAIN_S = 60.0
COMPARE_S = 10.0
VERDICTS_MAX = 1024
PAUSED_STALL_S = 10.0
"""How long a large job stays paused for a target that answers no ping. A small job is cheaper to move again."""

CheckManager = Callable[[RunningAttempt], Awaitable[None]]
"""See `Launcher.check_manager`."""

Save = Callable[[RunningAttempt, bool], Awaitable[object]]
"""Makes the next periodic checkpoint of a job, and drops its connections if the second argument says so."""


class Quiet(Protocol):
    """Keeps connections away from a job while it migrates: see `Serving.quiet`."""

    def __call__(self, running: RunningAttempt, *, drop: bool) -> contextlib.AbstractAsyncContextManager[None]: ...


@dataclass(frozen=True, slots=True)
class _Move:
    """The arguments of `MigrationSource._try`, which are the same for each node."""

    running: RunningAttempt
    spec: JobSpec
    software: Software | None
    captures: bool
    must: bool
    tell: Tell | None


class MigrationSource:
    """The source side of migrations: sends this node's jobs to other nodes."""

    def __init__(self, saver: Checkpointer, vos: Mapping[str, VoRuntime], check_manager: CheckManager, quiet: Quiet, save: Save) -> None:
        self._save = save
        self._saver = saver
        self._node = saver.jobs.node
        self._vos = vos
        self._check_manager = check_manager
        self._quiet = quiet
        self._asked: dict[tuple[str, str], asyncio.Event] = {}
        """(job, node) -> set when the job's agent is ready to follow it there."""
        self._compared: dict[str, tuple[float, list[Candidate]]] = {}
        """VO -> until when this row holds, and the nodes that could go on with this node's jobs."""
        self._verdicts: dict[tuple[str, str, int], bool] = {}
        """(VO, another node's fingerprint, hash of a job's requirements) -> whether that node is alike."""
        self._beside = Tasks()

    @contextlib.asynccontextmanager
    async def pool(self, vo: str) -> AsyncIterator[NodePool]:
        """Yield the way to the VO's other nodes."""
        runtime = self._vos[vo]
        pool = pool_for(runtime, registry=runtime.all_attested)
        try:
            yield pool
        finally:
            await pool.close()

    def is_large(self, vo: str) -> bool:
        """Tell whether a VO has so many nodes that their searches add up."""
        return vo in self._vos and self._vos[vo].node_count > SMALL_MAX

    async def others(self, pool: NodePool, where: str | None = None, need: Need | None = None) -> list[Candidate]:
        """Return the nodes that match and take running programs from this one, the least loaded first; in a large fabric, some of them."""
        need = need or Need(limit=SOME, is_optional=True)
        return pool.ordered(await pool.ask(both(where, node_trust.query(self._node)), ALL_NODES, GATHER_S, need), ())

    async def others_differ(self, running: RunningAttempt) -> bool:
        """Tell whether a node that could go on with a job would need a capture for that. Raises XosError."""
        return bool(await self._unlike(running, await self._recent_others(running.vo)))

    async def others_lack(self, vo: str, feature: releases.Feature) -> bool:
        """Tell whether other nodes could go on with a job, but all are too old for a feature. Raises XosError."""
        others = await self._recent_others(vo)
        return bool(others) and not any(releases.can(one.release, feature) for one in others)

    async def _recent_others(self, vo: str) -> list[Candidate]:
        if self._compared.get(vo, (0.0, []))[0] <= time.monotonic():
            async with self.pool(vo) as pool:
                others = await self.others(pool, images.FACT)
            self._compared[vo] = time.monotonic() + COMPARE_AGAIN_S, others
        return self._compared[vo][1]

    async def _unlike(self, running: RunningAttempt, others: Sequence[Candidate]) -> set[str]:
        """Return those of some nodes that are neither equal nor alike for a job. One node answers for all with its fingerprint."""
        fingerprints = {one.node: str(one.facts[software_fingerprint.FACT]) for one in others if self._differs(one)}
        if not fingerprints or (wanted := await self._saver.requirements(running, self._saver.jobs.spec_of(running))) is None:
            return set(fingerprints)
        asked = {fingerprint: node for node, fingerprint in fingerprints.items()}
        verdicts = await asyncio.gather(*(self._is_alike(running.vo, node, one, wanted) for one, node in asked.items()))
        alike = {fingerprint for fingerprint, is_alike in zip(asked, verdicts, strict=True) if is_alike}
        return {node for node, fingerprint in fingerprints.items() if fingerprint not in alike}

    async def _is_alike(self, vo: str, node: str, fingerprint: str, wanted: Requirements) -> bool:
        """A node that gives no answer counts as unlike. So does one of an earlier release, which would ask for a capture.

        The published `fingerprint` may be minutes old, and the node may since have got the same update as this node.
        """
        if (key := (vo, fingerprint, hash(wanted))) not in self._verdicts:
            try:
                async with asyncio.timeout(COMPARE_S), self.pool(vo) as pool:
                    answer = await pool.call(node, "move.compare", msgspec.structs.asdict(wanted))
            except (XosError, TimeoutError) as error:
                log.info("node %s does not compare its software: %s", node, error)
                return False
            said = answer if isinstance(answer, dict) else {}
            if said.get("fingerprint") != fingerprint:
                return said.get("alike") is True or said.get("fingerprint") == await self._saver.captures.refresh()
            if len(self._verdicts) >= VERDICTS_MAX:
                self._verdicts.clear()
            self._verdicts[key] = said.get("alike") is True
        return self._verdicts[key]

    def _differs(self, other: Candidate) -> bool:
        return other.facts.get(software_fingerprint.FACT) not in (None, self._saver.captures.fingerprint.value)

    async def move(
        self, running: RunningAttempt, node: str | None = None, *, drop: bool = False, must: bool = True, tell: Tell | None = None
    ) -> dict[str, Any]:
        """Move a job to `node`, or to the best that takes it. Returns `{node, pause_s, bytes, precopied_bytes}`.

        If it `must` move, this node's software is captured for a node that has other software, and large temporary files that it
        has not used may stay behind. `tell` hears the progress.

        Raises:
            XosError: it runs on here.
        """
        spec = self._saver.jobs.spec_of(running)
        spec = replace(spec, node=None, seen=None, drop_connections=drop or spec.drop_connections)
        if running.cards:
            await self._save_first(running, spec, node, tell)
        if not self._saver.is_plain(running, spec):
            return await self._try(running, spec, node, must=must, tell=tell)
        own = Software(await self._saver.captures.refresh())  # without an earlier capture, which its user may have removed
        try:
            return await self._try(running, spec, node, own, captures=must, must=must, tell=tell)
        except NotMoved as refused:
            is_exact = not any(error.code == OtherSoftware.code for error in refused.refusals)  # the fingerprint has missed a file
            if not must or (is_exact and not program_copies.is_about_software(refused.message)):
                raise
        try:
            captured = await self._captured(running, tell)
        except NotCaptured as error:
            try:
                return await self._try(running, spec, node, own, tell=tell)  # the two may differ only in what the job does not use
            except NotMoved as refused:
                raise NotMoved(f"{refused.message}; {error.message}") from error
        return await self._try(running, spec, node, replace(captured, fingerprint="") if is_exact else captured, tell=tell)

    async def _save_first(self, running: RunningAttempt, spec: JobSpec, node: str | None, tell: Tell | None) -> None:
        """The target restores a GPU's state only after the original has ended. If that fails, the job continues from this checkpoint."""
        await self._check_may_leave(running)
        async with self._saver.saving_turn(running, drop=spec.drop_connections), self.pool(running.vo) as pool:
            await (pool.verify(node, spec.where) if node else self._choose(pool, running, spec))
        await self._save(running, spec.drop_connections)
        if tell:
            tell("the job has a new checkpoint, from which it continues if the target cannot restore its GPU after the move")

    async def _check_may_leave(self, running: RunningAttempt) -> None:
        if running.detached:
            await self._check_followed(running)  # a wait during the turn would delay the job's checkpoints and connections
        if running.exit is not None:
            raise NotMoved(f"job {running.job} {GONE_MEANWHILE}", "see `xos ps -a`")
        if running.eviction:  # on another node, the exit of a warned program would count as its result
            raise NotMoved(f"node {self._node} is ending job {running.job}")

    async def _captured(self, running: RunningAttempt, tell: Tell | None) -> Software:
        """Wait for a capture outside the job's turn, so that the job is saved and reached meanwhile."""
        if self._saver.captures.begin(running, AGAIN_S) and tell is None:
            self._saver.jobs.say(running, self._saver.captures.announcement(running))
        return await self._saver.captures.wait(running, AGAIN_S, tell or (lambda _text: None))

    async def _try(
        self,
        running: RunningAttempt,
        spec: JobSpec,
        node: str | None,
        software: Software | None = None,
        *,
        captures: bool = False,
        must: bool = True,
        tell: Tell | None,
    ) -> dict[str, Any]:
        """`software`: what the nodes are told in place of what `describe` says. `captures`: see `MigrationTarget.take`."""
        await self._check_may_leave(running)
        async with self._saver.saving_turn(running, drop=spec.drop_connections), self.pool(running.vo) as pool:
            refusals: list[tuple[str, XosError]] = []
            for one in [node] if node else await self._choose(pool, running, spec):
                try:
                    await pool.verify(one, spec.where)
                    async with files_at(self._vos[running.vo], running, one):
                        return await self._move_to(pool, one, _Move(running, spec, software, captures, must, tell))
                except (RemoteError, Unreachable, NotAttested, downgrade.TargetTooOld) as error:
                    refusals.append((one, error))
            why = "; ".join(_naming(one, error) for one, error in refusals)
            raise NotMoved(why, refusals[-1][1].hint if node else "", refusals=[error for _node, error in refusals])

    async def _choose(self, pool: NodePool, running: RunningAttempt, spec: JobSpec) -> list[str]:
        request, found = Request.of(spec), await self.others(pool, spec.where, Need.of(Request.of(spec)))
        reasons = {one.node: f"it {refusal.reason}" for one in found if (refusal := fits(request, one.state())) is not None}
        card = self._saver.cards.card_of(running)
        for one in found:
            if card and not gpus.has_free(one.facts, card.kind):
                reasons.setdefault(one.node, f"it has no free {card.kind}")
            if not one.free:  # it may be paused, and a lent slot is no reason to move there
                reasons.setdefault(one.node, "it has no free job slot")
        if len(reasons) == len(found):
            why = f" ({explain(reasons.items())})" if reasons else ""
            raise NotMoved(f"no other node fits, has room and takes running programs from node {self._node}{why}", "see `xos trust --help`")
        taken = (self._saver.roster(running) or Roster()).nodes  # beside another part of its job only if there is no other way
        best = pool.ordered([one for one in found if one.node not in reasons], taken, request)
        if self._saver.is_plain(running, spec):
            best.sort(key=lambda one: (one.node in taken, self._differs(one)))
            if len(best) > TRIES_MAX and self._differs(best[0]):  # else all are tried, or an equal one comes first
                unlike = await self._unlike(running, best)
                best.sort(key=lambda one: (one.node in taken, one.node in unlike))
        return [one.node for one in best][:TRIES_MAX]

    async def _move_to(self, pool: NodePool, node: str, move: _Move) -> dict[str, Any]:
        running = move.running
        may_precopy = self._saver.jobs.jobd_precopies and not running.cards  # the state of a GPU reaches the memory only in the pause
        if may_precopy and (size := await thread_pools.locally(pager.gain_bytes, self._saver.pids(running))):
            try:
                return await self._transfer(pool, node, move, Offer(FORMAT, size))
            except PrecopyFailed as error:
                if running.exit is not None:
                    raise NotMoved(f"job {running.job} {GONE_MEANWHILE}", "see `xos ps -a`") from error
                log.info("pre-copy of %s to node %s: %s", running.key, node, error)
                if move.tell:
                    move.tell(f"pre-copy has failed ({error.message}); trying again with the job paused")
        async with self._quiet(running, drop=move.spec.drop_connections):
            return await self._transfer(pool, node, move, None)

    async def _transfer(self, pool: NodePool, node: str, move: _Move, offer: Offer | None) -> dict[str, Any]:
        """Without an `offer` of pre-copy, the job is quiet already. With one, it serves connections until its pause."""
        running, spec = move.running, move.spec
        precopy_bytes = offer.size_bytes if offer else 0
        about = await self._saver.measured(running, spec, is_checkpoint=False, precopy_bytes=precopy_bytes, must=move.must)
        about = replace(about, software=move.software or about.software)
        await self._introduce(running, node)
        copy = {"job": running.job, "attempt": running.attempt + 1, "arrives": secrets.token_hex(16)}
        shown = {"submission": submission_of(self._saver.jobs, running)} if running.detached else {}
        offered = {"captures": move.captures, "precopy": offer, "image": msgspec.msgpack.encode(about)}
        call = await pool.open(node, "move.take", {**copy, **shown, **offered})
        try:
            ready = (await call.receive()).body  # it would take it, and the sandbox is ready
            release = await _release_of(pool, node, ready)
            async with contextlib.AsyncExitStack() as stack:
                stack.enter_context(pool.bearing_stalls(PAUSED_STALL_S if about.expected_bytes >= JOB_BYTES_MIN else 0.0))
                ahead = await stack.enter_async_context(self._ahead(pool, move, node, call, ready)) if offer else None
                began_s = time.monotonic()
                async with self._saver.held(running, about, release, ahead.hide if ahead else None) as held:
                    if about.folders:  # the job has run since `measured`
                        await thread_pools.locally(owner_folders.check_no_lock, held.pids, about.folders)
                    if ahead:
                        await ahead.send_last(held.room_bytes)
                    await _send(call, self._saver.folder(running), await self._saver.for_move(held))
                    is_early = ahead is not None and await _may_end_early(held)
                    to = MovedTo(node, str((await call.result())["store"]), str(copy["arrives"]))
                    await self._check_followed(running)
                    self._check_same_parts(running, held.image)
                    await asyncio.shield(held.leave(to, is_early=is_early))
                pause_s = time.monotonic() - began_s
        except (XosError, asyncio.CancelledError) as error:
            if isinstance(error, XosError) or not running.is_leaving:
                self._beside.start(self._drop(running.vo, node, copy), f"drop {running.key} at {node}")
            raise
        finally:
            call.close()
        log.info("%s has moved to node %s", running.key, node)
        rounds = ahead.sent_bytes if ahead else []
        return {"node": node, "pause_s": pause_s, "bytes": held.image.size_bytes + sum(rounds), "precopied_bytes": sum(rounds[:-1])}

    @contextlib.asynccontextmanager
    async def _ahead(self, pool: NodePool, move: _Move, node: str, call: ClientCall, ready: object) -> AsyncIterator[sender.Sender | None]:
        """Copy memory ahead if the target's `ready` accepts that, and keep the job quiet from then on."""
        running, quiet = move.running, self._quiet(move.running, drop=move.spec.drop_connections)
        if isinstance(ready, dict) and isinstance(accepted := ready.get("precopy"), dict):
            huge_pages = bool(accepted.get("huge_pages"))
            async with contextlib.AsyncExitStack() as stack:
                outlet = stack.enter_context(contextlib.closing(await self._connect(pool, running.vo, node, accepted.get("ticket"))))
                rounds = sender.copied_ahead(self._saver, running, call, outlet=outlet, huge_pages=huge_pages, tell=move.tell)
                with pool.bearing_stalls(math.inf):  # the job runs, and the rounds have their own limit
                    ahead = await stack.enter_async_context(rounds)
                await announce_move(self._vos[running.vo], running, node)  # the rounds may have outlasted the first announcement
                async with quiet:
                    yield ahead
        else:
            await self._saver.measured(running, move.spec, is_checkpoint=False, must=move.must)  # all memory needs the disk
            async with quiet:
                yield None

    async def _connect(self, pool: NodePool, vo: str, node: str, ticket: object) -> Outlet:
        if not isinstance(ticket, bytes):
            raise PrecopyFailed(f"node {node} offers no connection for the job's memory")
        try:
            return Outlet(await pool.connect_again(node), ticket, self._vos[vo].issued.identity, node)
        except (OSError, XosError) as error:
            raise PrecopyFailed(f"no second connection to node {node} can be made") from error

    def _check_same_parts(self, running: RunningAttempt, image: Image) -> None:
        """Who has come or gone since the image was made tells nobody a second time."""
        if (self._saver.roster(running) or Roster()).living != (image.roster or Roster()).living:
            raise Unsettled("another part of its job has just begun or ended", "try again")

    async def _check_followed(self, running: RunningAttempt) -> None:
        if running.detached:
            await self._check_manager(running)
        if not running.detached and running.follower is None:
            raise NotMoved("nobody is attached to it", f"first: xos attach {running.job}")

    async def _introduce(self, running: RunningAttempt, node: str) -> None:
        """Give the other node the job's files: through the manager, or by a ticket from the agent of a foreground job."""
        await self._check_followed(running)
        await announce_move(self._vos[running.vo], running, node)  # a manager that was silent may have missed the first announcement
        if running.detached or running.follower is None:
            return
        ready = self._asked[running.job, node] = asyncio.Event()
        running.follower.send_event({"type": "moving", "node": node})
        try:
            await asyncio.wait_for(ready.wait(), FOLLOW_S)
        except TimeoutError:
            raise Unreachable(f"the log-in that runs it does not reach node {node}, takes none of its output, or is of an earlier version") from None
        finally:
            del self._asked[running.job, node]

    def follows(self, job: str, node: str) -> None:
        """The job's agent is connected to that node."""
        if (job, node) in self._asked:
            self._asked[job, node].set()

    async def _drop(self, vo: str, node: str, copy: dict[str, Any]) -> None:
        """Tell a node that the copy which it may have will never run: it holds memory and locks."""
        end_s = time.monotonic() + WAITS_S
        while time.monotonic() < end_s and vo in self._vos:
            try:
                async with self.pool(vo) as pool:
                    await pool.call(node, "move.drop", copy)
            except Unreachable:
                await asyncio.sleep(DROP_AGAIN_S)
            except RemoteError as error:
                log.info("node %s has no copy of %s: %s", node, copy["job"], error)
                return
            else:
                return


async def _release_of(pool: NodePool, node: str, ready: object) -> releases.Release:
    """Return the release of a node that has answered `move.take` with `ready`. Releases 0.2 and 0.3 name none there."""
    if isinstance(ready, dict) and (named := releases.parse(ready.get(releases.FACT))):
        return named
    return next((one.release for one in await pool.ask(f"node=='{node}'", 1, GATHER_S) if one.release), downgrade.OLDEST)


async def _may_end_early(held: Held) -> bool:
    """Tell whether the copy may run while the kernel still frees the original, which keeps its locks, mappings and sockets till then.

    What the job has written through descriptors is at the file servers already: see `Checkpointer.check_no_loss`.
    """
    image = held.image
    if image.locks or image.folders or image.spec.service or held.running.part:
        return False
    return all(one.fd != MAPPED for one in await thread_pools.locally(opened_by, held.pids))


def _naming(node: str, error: XosError) -> str:
    message = program_copies.explain(error.message, node, is_move=True) or downgrade.explain(error.message)
    return message if f"node {node}" in message else f"node {node}: {message}"


async def _send(call: ClientCall, folder: Path, image: Image) -> None:
    """Send an image. Nothing is acknowledged: the connection is the move's own, and holds us up while the other side writes."""
    call.send_event(msgspec.msgpack.encode(image))
    pieces, offset = image_stream.pieces(folder, image), 0
    while not call.peer.is_lost and (piece := await thread_pools.locally(next, pieces, b"")):
        for at in range(0, len(piece), CHUNK_BYTES):
            call.send_data(0, offset + at, piece[at : at + CHUNK_BYTES])
        offset += len(piece)
        await call.peer.drain()
