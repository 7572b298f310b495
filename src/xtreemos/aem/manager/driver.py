"""Carries out what the manager's machine decides: campaigns for the VO's lease, folds the log, appends, sends. It decides nothing.

One runs on every core node; the one that holds the lease leads. Fencing is by the log: taking over appends an empty batch of
the new epoch, and every append names the sequence that it follows, so an older leader's next append fails, whatever it
believes. Until then its orders carry a lower fence, which nodes that heard of the new leader refuse.

A leader whose lease has lapsed stays in office until it finds a rival. Meanwhile each turn appends before it sends anything, which
proves without a clock that no successor had begun. The lease only saves that append.

The epoch is the lease's token, but at least one more than the log's last epoch: tokens go back when the fabric is restored.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable
from typing import Any

import msgspec

from xtreemos.aem.detached import model
from xtreemos.aem.detached.model import Batch, Deposed, OrdersReply, Query, QueryReply, Report, Row, State, Usage, decode, encode
from xtreemos.aem.discovery.need import Question
from xtreemos.aem.jobspec import JobSpec, to_wire
from xtreemos.aem.manager.amendments import original_key, pending_key
from xtreemos.aem.manager.cleaner import Cleaner
from xtreemos.aem.manager.events import (
    Answered,
    AnswerNode,
    AnswerUser,
    Asked,
    AskOrigin,
    AuditEffect,
    AuditHold,
    AuditKill,
    Effect,
    Event,
    Fence,
    FindSites,
    LogEnded,
    ReadSubmission,
    Reported,
    SendOrders,
    SendSignal,
    SendSync,
    Settle,
    Stalled,
    Submitted,
    TellSite,
)
from xtreemos.aem.manager.machine import Machine
from xtreemos.aem.manager.ports import LOG_STREAM, LOG_SUBJECT, Incoming, LeaseLike, Port, Stored, orders_subject
from xtreemos.aem.manager.role import LISTINGS
from xtreemos.aem.manager.scheduling import pool_demand
from xtreemos.aem.manager.signed import Submission, peek_spec, reason_of
from xtreemos.aem.manager.sites.calls import Calls
from xtreemos.aem.manager.sites.ports import NO_PEERS, Peers
from xtreemos.aem.manager.state.placement import Matches
from xtreemos.aem.rate_limit import Pace
from xtreemos.aem.scheduling.fairshare import Share
from xtreemos.aem.scheduling.model import Resources
from xtreemos.errors import RemoteError, TryLater, XosError, errors_in
from xtreemos.fabric import subjects
from xtreemos.fabric.errors import RevisionMismatch, TooLarge, Unreachable
from xtreemos.vo.pki.certificate_limits import Limits

logger = logging.getLogger(__name__)

TICK_S = 0.5
GATHER_S = 0.01  # a turn costs an append to the log: submissions and reports that come one upon the other share it
ORDERS_S_MAX = 5.0
RETRY_S = 0.3
BOUNDS_TRIES = 10
"""A server that lags behind tells an earlier end of the submissions. Only when it is told so often are those beyond it gone, and their jobs lost."""
EVENTS_MAX = 2000
"""Events of one turn; more wait for the next."""
QUESTIONS_MAX = EVENTS_MAX // 2
QUESTIONS_BYTES_MAX = 4 << 20
"""Read for one turn. Further questions stay in the fabric's queue, which is bounded and serves the members in turn."""
ROWS_PER_BATCH = 400
BATCH_BYTES_MAX = 400_000
"""Of its rows. A message also has room for the names of all jobs that are forgotten at once."""
COMPACT_AFTER = 20_000
"""Batches in the log after which all rows are written again and the log before them is dropped."""
COMPACT_BYTES = 4 << 20
"""The log is also compacted when it has grown by so much beyond twice its compacted size."""
RESTORE_HINT = "restore the fabric's backup: see `xos vo recover --help`"


class LogDamaged(XosError):
    """The log of detached jobs lacks records, so no job manager starts: it would kill the jobs that it does not know. Restore a backup."""

    fault = "environment"
    code = "log-damaged"


def batches_of(rows: list[Row]) -> list[list[Row]]:
    """Cut rows into at least one batch, each of which fits into a message. Pure."""
    batches: list[list[Row]] = [[]]
    room = BATCH_BYTES_MAX
    for row in rows:
        size = len(encode(row))
        if batches[-1] and (size > room or len(batches[-1]) == ROWS_PER_BATCH):
            batches.append([])
            room = BATCH_BYTES_MAX
        batches[-1].append(row)
        room -= size
    return batches


class _Leader:
    """One term of leadership, from the lease to its loss. Raises Deposed or Unreachable to end."""

    def __init__(self, owner: ManagerDriver, lease: LeaseLike, token: int) -> None:
        self._owner = owner
        self._port = owner.port
        self._lease = lease
        self._token = self._epoch = token
        self._confirmed_lapses = lease.lapses
        """The lapses of the lease after which an append has shown that nobody else has led."""
        self._number = 0
        self._needed_from = 0
        self._last = 0
        self._first = 1
        self._rows: dict[str, Row] = {}
        self._seq = self._next_number = 0
        self._usage: Usage | None = None
        self._inbox: list[Event] = []
        self._turn_begun = asyncio.Event()
        self._wake = asyncio.Event()
        self._guest_records: dict[int, bytes] = {}
        self._logged: set[int] = set()
        """The guests' submissions that we have written since our last compaction."""
        self._log_bytes = self._compacted_bytes = 0
        self._rows_wanted: asyncio.Future[tuple[int, list[Row]]] | None = None
        self._cleaner = Cleaner(owner.port, self._committed, owner.clock_s)
        self._sites = Calls(
            owner.peers, verify=self._verify_guest, push=self._push, answer=_answer, clock_s=owner.clock_s,
            guests=lambda site: self.machine.guest_count(site) if self.machine else 0,
        )  # fmt: skip
        self.machine: Machine | None = None

    @property
    def is_confirmed(self) -> bool:
        """Whether the lease alone shows that no other manager leads."""
        return self._lease.held and self._lease.lapses == self._confirmed_lapses

    # ---- taking over

    async def lead(self) -> None:
        """Fold, take over, serve until deposed."""
        self._first, end = await self._port.bounds(LOG_STREAM)
        self._last, self._needed_from = self._first - 1, self._first  # unless the log has batches, which say it
        await self._fold(end)
        while not await self._try_append(self._batch()):
            _, end = await self._port.bounds(LOG_STREAM)
            await self._fold(end)
        records, rejected = await self._load_submissions()
        self._compacted_bytes = sum(len(encode(row)) for row in self._rows.values())
        self.machine = Machine(
            epoch=self._epoch,
            seq=self._seq,
            rows=self._rows.values(),
            records=records,
            matches=self._owner.matches,
            withdrawn_at=self._owner.withdrawn_at,
            revocations=self._owner.revocations,
            is_removed=self._owner.is_removed,
            allows=self._owner.allows,
            lost_after_s=self._owner.lost_after_s,
            now_s=self._owner.clock_s(),
            now_at=self._owner.wall_at,
            share=self._owner.share,
            preempt_s=self._owner.preempt_s,
            oldest_release=self._owner.oldest_release,
            is_member=self._owner.is_member,
            erased=self._owner.erased,
            members=self._owner.members,
            usage=self._usage,
            peers=self._owner.peers,
            room_bytes=self._cleaner.room_bytes,
            next_number=self._next_number,
        )
        for job, reason in rejected.items():
            logger.warning("job %s of the log cannot be read any more: %s", job, reason)
        self._rows, self._guest_records = {}, {}
        logger.info("leads the VO's jobs: epoch %d, %s", self._epoch, self.machine.statistics())
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._watch_lease())
            tasks.create_task(self._read_submissions(self.machine.seq + 1))
            tasks.create_task(self._hear(subjects.BEATS_FILTER, self._reported))
            tasks.create_task(self._hear(subjects.PERSONAL_BEATS_FILTER, self._reported))
            tasks.create_task(self._hear_questions(tasks))
            tasks.create_task(self._hear(subjects.MOVING_FILTER, self._announced))
            tasks.create_task(self._name_nodes(self.machine))
            tasks.create_task(self._cleaner.run())
            tasks.create_task(self._check_log_end(self.machine))
            tasks.create_task(self._port.tell_new_manager())
            await self._turns(self.machine, tasks)

    async def _fold(self, end: int) -> None:
        if self._last >= end:
            return
        async with contextlib.aclosing(self._port.consume(LOG_STREAM, self._last + 1)) as messages:
            async for message in messages:
                if message.seq != self._last + 1:  # each append names its predecessor, so a whole log has no holes
                    raise LogDamaged(f"the log of jobs lacks the records {self._last + 1} to {message.seq - 1}", RESTORE_HINT)
                batch = decode(message.data, Batch)
                self._needed_from = batch.needed_from
                self._epoch = max(self._epoch, batch.epoch + 1)
                self._last, self._seq = message.seq, max(self._seq, batch.seq)
                self._usage = batch.usage or self._usage
                self._next_number = batch.next_number or self._next_number
                self._log_bytes += len(message.data)
                self._guest_records |= batch.guest_records
                self._rows.update((row.job, row) for row in batch.rows)
                for job in batch.forget:
                    self._rows.pop(job, None)
                if message.seq >= end:
                    break
        # The `end` may be stale, and lie within a compaction.
        if 0 < self._needed_from < self._first and await self._port.read_at(LOG_STREAM, self._last + 1) is None:
            raise LogDamaged(f"the log of jobs lacks the records {self._needed_from} to {self._first - 1}", RESTORE_HINT)

    async def _load_submissions(self) -> tuple[dict[str, tuple[JobSpec, bytes]], dict[str, str]]:
        """Read again the submissions of jobs that have not ended."""
        live: dict[int, list[str]] = {}
        for row in self._rows.values():
            if row.state is not State.ENDED:
                live.setdefault(row.record_seq, []).append(row.job)
                if row.record_seq != row.seq:
                    live.setdefault(row.seq, []).append(original_key(row.job))
                if row.pending_seq:
                    live.setdefault(row.pending_seq, []).append(pending_key(row.job))
        records: dict[str, tuple[JobSpec, bytes]] = {}
        rejected: dict[str, str] = {}

        def take(seq: int, data: bytes) -> None:
            names = live.pop(seq, ())
            try:
                record = (peek_spec(data), data) if names else None
                records.update((name, record) for name in names if record)
            except XosError as error:
                rejected.update((name, error.line()) for name in names)

        for seq, data in self._guest_records.items():
            take(seq, data)
        for _ in range(BOUNDS_TRIES):
            first, last = await self._port.bounds(subjects.SUBMIT_STREAM)
            if last >= max(live, default=0):
                break
            await asyncio.sleep(RETRY_S)
        start = max(first, min(live, default=last + 1))
        end = min(last, max(live, default=0))
        if start > end:
            return records, rejected
        async with contextlib.aclosing(self._port.read_stored(subjects.SUBMIT_STREAM, start)) as messages:
            async for message in messages:
                take(message.seq, message.data)
                if message.seq >= end:
                    break
        for seq in [seq for seq in live if start <= seq <= end]:  # a job is lost without it, so ask the stream's leader
            if (record := await self._port.read_at(subjects.SUBMIT_STREAM, seq)) is not None:
                take(seq, record)
        return records, rejected

    # ---- the log

    def _batch(self, rows: tuple[Row, ...] = (), forget: tuple[str, ...] = (), usage: Usage | None = None) -> Batch:
        self._number += 1
        return Batch(
            self._epoch,
            self._number,
            self._seq,
            list(rows),
            list(forget),
            usage,
            token=self._token,
            next_number=self._next_number,
            needed_from=self._needed_from,
        )

    async def _try_append(self, batch: Batch) -> bool:
        """Append after what we know; False: there is more in the log than we know."""
        data = encode(batch)
        self._log_bytes += len(data)
        while not self._lease.lost.is_set():
            if self.machine is not None or self._lease.held:  # a takeover needs the lease: its holder may answer without an append
                with contextlib.suppress(Unreachable):  # not known whether it is in: the same append again cannot go in twice
                    try:
                        self._last = await self._port.append(LOG_SUBJECT, data, expected_last=self._last)
                    except RevisionMismatch:
                        return await self._was_ours(batch)
                    return True
            await asyncio.sleep(RETRY_S)
        raise Deposed("the lease was lost before the log could be written")

    async def _was_ours(self, batch: Batch) -> bool:
        """After a mismatch: see whether the next message is the very one that we tried to append before."""
        _, end = await self._port.bounds(LOG_STREAM)
        if end <= self._last:
            await asyncio.sleep(RETRY_S)  # an old answer about the bounds; whoever wrote there will show up
            return False
        async with contextlib.aclosing(self._port.consume(LOG_STREAM, self._last + 1)) as messages:
            async for message in messages:
                found = decode(message.data, Batch)
                if (found.token, found.epoch, found.number) != (batch.token, batch.epoch, batch.number):
                    return False
                self._last = message.seq
                return True
        return False

    async def _persist(self, rows: list[Row], forget: list[str], usage: Usage | None, *, rewrites_from: int = 0) -> None:
        assert self.machine is not None
        self._epoch, self._next_number = self.machine.epoch, self.machine.numbering.next_number
        self._cleaner.note_change()
        await self._persist_guests(self.machine.guest_records(rows))
        parts = batches_of(rows)
        for part in parts:
            if part is parts[-1]:
                self._seq = self.machine.seq  # not before the last part: a successor reads again what has no rows in the log yet
                self._needed_from = rewrites_from or self._needed_from
            batch = self._batch(tuple(part), tuple(forget), usage) if part is parts[0] else self._batch(tuple(part))
            if not await self._try_append(batch):
                raise Deposed("another manager wrote to the log")

    async def _persist_guests(self, records: dict[int, bytes]) -> None:
        """These stay out of the log of submissions, so that another site cannot fill it."""
        missing = [seq for seq in records if seq not in self._logged]
        while missing:
            part, room = dict[int, bytes](), BATCH_BYTES_MAX
            while missing and (not part or len(records[missing[-1]]) <= room):
                seq = missing.pop()
                part[seq], room = records[seq], room - len(records[seq])
            if not await self._try_append(msgspec.structs.replace(self._batch(), guest_records=part)):
                raise Deposed("another manager wrote to the log")
            self._logged.update(part)

    async def _compact(self, machine: Machine) -> None:
        """Write all rows again, then drop the log before them."""
        below = self._last + 1
        self._logged, self._log_bytes = set(), 0
        await self._persist(machine.rows(), [], machine.usage(), rewrites_from=below)
        self._compacted_bytes = self._log_bytes
        with contextlib.suppress(Unreachable):  # only housekeeping: the next time will do
            await self._port.purge(LOG_STREAM, below)
            self._first = below

    async def _committed(self) -> tuple[int, list[Row]]:
        """Wait for the end of a turn, when the machine's rows are those of the log, and return them with the last submission taken."""
        self._rows_wanted = asyncio.get_running_loop().create_future()
        return await self._rows_wanted

    # ---- serving

    def _push(self, event: Event) -> None:
        self._inbox.append(event)
        self._wake.set()

    async def _watch_lease(self) -> None:
        await self._lease.lost.wait()
        raise Deposed("the lease was lost")

    async def _read_submissions(self, from_seq: int) -> None:
        first, _last = await self._port.bounds(subjects.SUBMIT_STREAM)  # the very first one may have been refused by a full disk: then there is no 1
        async with contextlib.aclosing(self._port.consume(subjects.SUBMIT_STREAM, max(from_seq, first))) as messages:
            async for message in messages:
                self._cleaner.add(message)
                self._push(self._submitted(message))

    async def _check_log_end(self, machine: Machine) -> None:
        """While a question waits for a submission, tell the machine where the log ends."""
        while True:
            as_of_s = self._owner.clock_s()
            await asyncio.sleep(TICK_S)
            if machine.awaits_submissions(as_of_s):
                with contextlib.suppress(Unreachable):  # the next round asks again
                    _first, last = await self._port.bounds(subjects.SUBMIT_STREAM)
                    last = max(last, machine.seq)
                    if await self._port.read_at(subjects.SUBMIT_STREAM, last + 1) is None:  # the bounds may be a follower's
                        self._push(LogEnded(last, as_of_s))

    def _submitted(self, message: Stored) -> Submitted:
        user, job = subjects.part(message.subject, 2), subjects.part(message.subject, 3)
        try:
            submission = self._owner.verify(message.data, message.stored_at)
            spec = submission.spec
            if (spec.user, spec.job) != (user, job):
                raise model.BadSubmission(f"the submission of {spec.job} was published as {job}")
        except XosError as error:
            return Submitted(message.seq, user, job, b"", None, reason_of(error))
        return Submitted(message.seq, user, job, message.data, spec, amendment=submission.amendment)

    def _verify_guest(self, record: bytes) -> JobSpec:
        spec = self._owner.verify(record, 0.0).spec  # only its origin knows when it was stored
        if spec.where is not None:
            self._owner.matches(spec.where, {})  # placement must never meet a query that cannot be read
        return spec

    def _routed(self, incoming: Incoming, tasks: asyncio.TaskGroup) -> Event | None:
        if not self._sites.takes(incoming):
            return self._asked(incoming)
        tasks.create_task(self._sites.serve(incoming))
        return None

    async def _hear(self, pattern: str, read: Callable[[Incoming], Event | None], pace: Callable[[Incoming], Awaitable[None]] | None = None) -> None:
        """`pace` is awaited after each message, and holds the next one back."""
        listening = await self._port.listen(pattern)
        try:
            while True:
                incoming = await listening.next()
                if (event := read(incoming)) is not None:
                    self._push(event)
                if pace is not None:
                    await pace(incoming)
        finally:
            await listening.close()

    async def _hear_questions(self, tasks: asyncio.TaskGroup) -> None:
        """Unlike reports, questions may wait: no node counts as lost for that."""
        count = size_bytes = 0

        async def pace(incoming: Incoming) -> None:
            nonlocal count, size_bytes
            if self._turn_begun.is_set():
                self._turn_begun.clear()
                count = size_bytes = 0
            count, size_bytes = count + 1, size_bytes + len(incoming.data)
            if count >= QUESTIONS_MAX or size_bytes >= QUESTIONS_BYTES_MAX:
                self._wake.set()
                await self._turn_begun.wait()

        await self._hear(subjects.QUESTIONS_FILTER, lambda incoming: self._routed(incoming, tasks), pace)

    async def _name_nodes(self, machine: Machine) -> None:
        """Answer from the table of nodes. That changes no job, so it need not wait for a turn and for the log."""
        listening = await self._port.listen(subjects.DIRECTORY)
        try:
            while True:
                incoming = await listening.next()
                if not self.is_confirmed:
                    continue
                try:
                    page = machine.directory.answer(decode(incoming.data, Question), self._owner.clock_s())
                    data = encode(msgspec.structs.replace(page, has_sites=self._owner.has_sites(), has_personal=self._owner.has_personal()))
                except XosError as error:
                    data = encode(QueryReply(error=error.to_wire()))
                await _answer(incoming, data)
                await asyncio.sleep(0)  # a flood of questions must not starve the reports and the lease
        finally:
            await listening.close()

    def _reported(self, incoming: Incoming) -> Event | None:
        try:
            report = decode(incoming.data, Report)
        except model.BadMessage:
            logger.warning("a report on %s cannot be read", incoming.subject)
            return None
        if report.node != subjects.part(incoming.subject, 1):
            logger.warning("a report of %s came as %s", report.node[:64], incoming.subject)
            return None
        return Reported(report, incoming)

    def _asked(self, incoming: Incoming) -> Event | None:
        user, method = subjects.part(incoming.subject, 2), subjects.part(incoming.subject, 3)
        if method in ("kill", "control") and not self.is_confirmed:
            return None  # the user's retries have piled up during a stall, and each would act again
        try:
            query = decode(incoming.data, Query)
        except model.BadMessage:
            return None
        query = msgspec.structs.replace(query, method=method)  # the server checked the subject, not the message
        if method == "control":
            return Asked(user, False, query, incoming, self._owner.signer_limits(user, query.role))
        is_admin = bool(query.role) and "admin" in self._owner.login_roles(user, query.role)
        is_of_session = bool(query.role) and not is_admin and method in LISTINGS
        return Asked(user, is_admin, query, incoming, self._owner.signer_limits(user, query.role) if is_of_session else None)

    def _announced(self, incoming: Incoming) -> Event | None:
        """Read a node's announcement of a move; the server has checked the node's name in the subject."""
        try:
            params = decode(incoming.data, Query).params | {"node": subjects.part(incoming.subject, 2)}
        except model.BadMessage:
            return None
        return Asked(model.SYSTEM, False, Query(method=subjects.MOVING, params=params), incoming)

    async def _turns(self, machine: Machine, tasks: asyncio.TaskGroup) -> None:
        pace = Pace(GATHER_S)
        while True:
            await pace.wait()
            last, only_questions = self._last, all(isinstance(event, Asked) for event in self._inbox)
            await self._turn(machine, tasks)
            if only_questions and self._last == last:  # nothing was appended, so the next turn has no reason to wait
                pace = Pace(GATHER_S)
            if self._rows_wanted is not None and not self._rows_wanted.done():
                self._rows_wanted.set_result((self._seq, machine.rows()))
            self._rows_wanted = None
            is_large = self._log_bytes >= COMPACT_BYTES + 2 * self._compacted_bytes
            if is_large or self._last - self._first >= COMPACT_AFTER + 2 * machine.statistics()["jobs"] // ROWS_PER_BATCH:
                await self._compact(machine)
            if not self._inbox:
                self._wake.clear()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(TICK_S):
                        await self._wake.wait()

    async def _turn(self, machine: Machine, tasks: asyncio.TaskGroup) -> None:
        events, self._inbox = self._inbox[:EVENTS_MAX], self._inbox[EVENTS_MAX:]
        self._turn_begun.set()
        steps = [machine.on(event, self._owner.clock_s()) for event in events]
        now_s, lapses = self._owner.clock_s(), self._lease.lapses
        is_confirmed = self.is_confirmed  # after the clock is read: the process can be stopped between any two lines
        if not is_confirmed:
            steps.append(machine.on(Stalled(), now_s))
        steps.append(machine.on(Settle(), now_s))
        rows: dict[str, Row] = {}
        forget: list[str] = []
        send: list[Effect] = []
        for step in steps:
            rows.update((row.job, row) for row in step.rows)
            forget.extend(step.forget)
            send.extend(step.send)
        has_changed = rows or forget or step.usage or machine.seq != self._seq  # only `Settle`, the last event, saves the usage
        has_changed = has_changed or machine.numbering.next_number != self._next_number
        if has_changed or not is_confirmed or any(isinstance(effect, Fence) for effect in send):
            await self._persist(list(rows.values()), forget, step.usage)
            self._confirmed_lapses = lapses
        for effect in send:
            tasks.create_task(self._carry_out(effect))

    def _carry_out(self, effect: Effect) -> Coroutine[Any, Any, None]:
        match effect:
            case AnswerNode():  # the time is that of sending: before, the log was written
                return _answer(effect.reply, encode(msgspec.structs.replace(effect.message, now_at=self._owner.wall_at())))
            case AnswerUser():
                reply = msgspec.structs.replace(effect.message, has_sites=self._owner.peers.has_others(), seq=self._seq)
                return _answer(effect.reply, encode(reply))
            case FindSites() | SendSync() | TellSite() | AskOrigin():
                return self._sites.carry_out(effect)
            case Fence():
                return asyncio.sleep(0)  # `_turn` has appended
            case SendOrders():
                return self._order(effect)
            case SendSignal():
                return self._signal(effect)
            case ReadSubmission():
                return self._submission(effect)
            case AuditKill() | AuditHold():
                return self._audit(effect)

    async def _audit(self, effect: AuditEffect) -> None:
        try:
            await self._owner.audit(effect)
        except XosError as error:  # a full disk must not end the manager's term
            logger.warning("%s is not in the audit log: %s", effect, error)

    async def _order(self, effect: SendOrders) -> None:
        try:
            raw = await self._port.request(orders_subject(effect.node), encode(effect.orders), ORDERS_S_MAX)
            reply: OrdersReply | None = decode(raw, OrdersReply)
        except (Unreachable, RemoteError, TooLarge, model.BadMessage) as error:  # a node can list any number of jobs to kill
            logger.info("orders to %s: %s", effect.node, error)
            reply = None
        self._push(Answered(effect.node, reply))

    async def _submission(self, effect: ReadSubmission) -> None:
        """Answer with the description that was signed; nothing if the log has dropped it. Only a log-in reads that of a service with input: a notebook's is its token."""
        try:
            record = await self._port.read_at(subjects.SUBMIT_STREAM, effect.seq)
        except Unreachable:
            return  # who asks will ask again
        wire = None
        if record is not None:
            spec = peek_spec(record)
            is_secret = spec.service and spec.input and not self._owner.login_roles(effect.user, decode(effect.reply.data, Query).role)
            wire = None if is_secret else to_wire(spec)
        is_signed = wire is not None and decode(effect.reply.data, Query).params.get("signed")  # for an agent at another site
        await _answer(effect.reply, encode(QueryReply({"record": record} if is_signed else {"spec": wire})))

    async def _signal(self, effect: SendSignal) -> None:
        reply = QueryReply(effect.result)
        try:
            raw = await self._port.request(orders_subject(effect.node), encode(effect.orders), ORDERS_S_MAX)
            answer = decode(raw, OrdersReply)
            if not answer.valid:
                reply = QueryReply(error=TryLater(f"node {effect.node} is just starting", "try again").to_wire())
            elif answer.missed:
                reply = QueryReply(error=model.NoProcess("the signal found no process of the job", "see `xos ps -a`: it may have ended").to_wire())
        except (Unreachable, RemoteError, model.BadMessage):
            silent = Unreachable(f"node {effect.node} does not answer; the signal may or may not have arrived", "try again")
            reply = QueryReply(error=silent.to_wire())
        await _answer(effect.reply, encode(reply))


async def _answer(incoming: Incoming, data: bytes) -> None:
    with contextlib.suppress(Unreachable):  # who asked will ask again
        try:
            await incoming.answer(data)
        except TooLarge as error:  # one user's question must not end the manager's term
            await incoming.answer(encode(QueryReply(error=TooLarge(error.message, "name fewer jobs at once").to_wire())))


async def _log_audit(effect: AuditEffect) -> None:
    logger.info("%s", effect)


class ManagerDriver:
    """A candidate for managing a VO's detached jobs. `run` campaigns, leads and stands by for ever; cancel it to stop."""

    def __init__(
        self,
        port: Port,
        make_lease: Callable[[], LeaseLike],
        *,
        verify: Callable[[bytes, float], Submission],
        matches: Matches,
        login_roles: Callable[[str, bytes], frozenset[str]],
        signer_limits: Callable[[str, bytes], Limits | None] = lambda _user, _role: None,
        withdrawn_at: Callable[[str], float] = lambda _user: 0,
        revocations: model.Revocations = model.NO_REVOCATIONS,
        is_removed: Callable[[str], bool] = lambda _node: False,
        lost_after_s: Callable[[], float] = lambda: model.GONE_S,
        allows: Callable[[str, str], bool] = lambda _node, _where: True,
        share: Callable[[str], Share] = Share,
        preempt_s: Callable[[], float | None] = lambda: None,
        oldest_release: Callable[[], str] = str,
        is_member: Callable[[str], bool] = lambda _user: True,
        erased: Collection[str] = (),
        members: Callable[[], Collection[str]] = tuple,
        has_sites: Callable[[], bool] = bool,
        has_personal: Callable[[], bool] = bool,
        audit: Callable[[AuditEffect], Awaitable[None]] = _log_audit,
        peers: Peers = NO_PEERS,
        clock_s: Callable[[], float],
        wall_at: Callable[[], float] = time.time,
    ) -> None:
        """Take what it needs.

        Args:
            port: the VO's account with the rights of a service.
            make_lease: a new lease object for each term, all on one key.
            verify: checks a submission's signature and certificates, given when it was stored (signed.verify_submission bound to a judge).
            matches: range query over a node's facts; raises XosError for a query that cannot be read.
            login_roles: the roles of a user who shows this statement (see `role`); none unless a log-in has signed it.
            signer_limits: the limits of the user's log-in or job that has signed such a statement; None if neither has.
            withdrawn_at: up to when what a user submitted is void, seconds since 1970; 0 if nothing is, inf if all is.
            revocations: which submissions are signed by credentials that were revoked since.
            is_removed: whether a node was taken out of the VO and has not joined again.
            lost_after_s: how long a node may be silent before its jobs are lost, if their users do not say.
            allows: whether a node's name and attested values permit a query.
            share: the share under which a user is served.
            preempt_s: after which wait a job may preempt others; None: never.
            oldest_release: the oldest release that the VO admits; see `releases.admits`.
            is_member: whether the VO has a user of that name.
            erased: the users whose ended jobs are forgotten at once; it only grows.
            members: the nodes that the registry has for this fabric.
            has_sites: whether the VO has other fabrics.
            has_personal: whether the VO has personal nodes.
            audit: records that an administrator has signalled another user's job, or that room was held for a job.
            peers: the VO's other sites.
            clock_s: monotonic seconds, the same clock that the lease runs on; must go on while the machine sleeps.
            wall_at: seconds since 1970.
        """
        self.port = port
        self._make_lease = make_lease
        self.verify, self.matches = verify, matches
        self.login_roles, self.signer_limits = login_roles, signer_limits
        self.withdrawn_at = withdrawn_at
        self.revocations = revocations
        self.is_removed, self.allows = is_removed, allows
        self.share, self.preempt_s, self.oldest_release = share, preempt_s, oldest_release
        self.is_member, self.erased, self.members = is_member, erased, members
        self.has_sites, self.has_personal = has_sites, has_personal
        self.audit = audit
        self.peers = peers
        self.lost_after_s = lost_after_s
        self.clock_s = clock_s
        self.wall_at = wall_at
        self._leader: _Leader | None = None

    @property
    def leads(self) -> bool:
        """Whether this one leads now. Not while its lease has lapsed: the duties that depend on this have no fence."""
        return self._leader is not None and self._leader.machine is not None and self._leader.is_confirmed

    def node_facts(self) -> list[dict[str, Any]]:
        """Return what the nodes have reported about themselves; nothing while standing by."""
        machine = self._leader.machine if self._leader else None
        return machine.directory.node_facts() if machine else []

    def silent_among(self, names: Iterable[str]) -> set[str] | None:
        """See `Directory.silent_among`; None unless this one leads."""
        machine = self._leader.machine if self._leader and self.leads else None
        return machine.directory.silent_among(names, self.clock_s()) if machine else None

    def survey_pool(self, asked: pool_demand.Question) -> pool_demand.Survey | None:
        """See `Machine.survey_pool`; None unless this one leads."""
        machine = self._leader.machine if self._leader and self.leads else None
        return machine.survey_pool(asked) if machine else None

    def free_capacity(self) -> list[tuple[dict[str, Any], Resources]]:
        """Return the facts and the free capacity of the nodes that would start a job; nothing while standing by."""
        return self._leader.machine.directory.free_capacity() if self._leader and self._leader.machine else []

    def submitters(self) -> list[str]:
        """See `Machine.submitters`; none while standing by."""
        return self._leader.machine.submitters() if self._leader and self._leader.machine else []

    def statistics(self) -> dict[str, int]:
        """Return counts of the machine; empty while standing by."""
        machine = self._leader.machine if self._leader else None
        return machine.statistics() if machine else {}

    async def run(self) -> None:
        """Campaign and lead, for ever. Errors of the fabric end a term, never the candidate."""
        while True:
            lease = self._make_lease()
            try:
                token = await lease.acquire_wait()
                self._leader = _Leader(self, lease, token)
                await self._leader.lead()
            except* XosError as group:
                for error in errors_in(group):
                    level = logging.INFO if isinstance(error, Deposed | Unreachable) else logging.ERROR
                    logger.log(level, "no longer leads the VO's jobs: %s", error)
            finally:
                self._leader = None
                with contextlib.suppress(Unreachable):
                    await lease.release()
            await asyncio.sleep(RETRY_S)
