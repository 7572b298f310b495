"""The primary's side: its log goes to whoever follows it, and the journal hears what is safe. The driver of `machine.Primary`, which decides.

A copy calls `mrc.follow` and gets what it lacks: from the log, or the whole store first, while all go on. From then on each command reaches it
in the turn of the event loop in which it was executed, so that its disk and ours write at the same time. As long as nobody follows and nobody is a standby, nothing of
this is in the way of a server alone.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
from collections.abc import Awaitable, Callable
from typing import Final

import lmdb

from xtreemos.errors import PermissionRefused, TryLater, XosError
from xtreemos.fabric.caller import Caller
from xtreemos.fabric.rpc import Peer, ServerCall
from xtreemos.foundation.clocks import boot_clock_s as now_s
from xtreemos.foundation.ipc.frames import Kind
from xtreemos.foundation.util.async_tasks import Tasks
from xtreemos.foundation.util.log_limit import Repeats
from xtreemos.xtreemfs.model import MrcRecord, Standby
from xtreemos.xtreemfs.mrc.errors import LogDamaged, Replaced
from xtreemos.xtreemfs.mrc.group.machine import Primary
from xtreemos.xtreemfs.mrc.group.model import (
    BEAT_S,
    Effect,
    Event,
    HangUp,
    Joined,
    Left,
    Reached,
    Record,
    Recorded,
    Tick,
    Unrecorded,
    Verdict,
    judge,
)
from xtreemos.xtreemfs.mrc.group.post import Post, standing
from xtreemos.xtreemfs.mrc.machine import schema
from xtreemos.xtreemfs.mrc.store.database import Store
from xtreemos.xtreemfs.mrc.store.journal import Journal
from xtreemos.xtreemfs.mrc.store.log import Reader
from xtreemos.xtreemfs.protocol import calls
from xtreemos.xtreemfs.protocol.standby import Commands, Follow, Have, Lead, Over, Stored

log = logging.getLogger(__name__)

RECENT_BYTES: Final = 4 << 20
"""Of the newest commands in memory, for copies that follow; older ones are read from the log."""
MESSAGE_BYTES: Final = 256 << 10
AGAIN_S: Final = 0.3  # between tries to change the directory
REACH_S: Final = 10.0  # between looks whether clients would reach a copy
REACHED_S: Final = 3.0
ALONE_S: Final = 10.0
HOME_S = 60.0
FAR: Final = 1 << 63


class _Reader:
    """Who follows. `next`: the command that goes next."""

    def __init__(self, call: ServerCall, node: str) -> None:
        self.call = call
        self.node = node
        self.next = 0
        self.is_live = False
        """Gets commands as they are executed; else it is still being given older ones."""


class Shipping:
    """See the module. One for each server; `mrc.follow` is `follow`."""

    def __init__(
        self,
        store: Store,
        journal: Journal,
        post: Post,
        key: bytes,
        *,
        standbys: frozenset[str],
        has_begun: bool,
        home: str,
        may_follow: Callable[[Caller], bool],
        is_anybody_late: Callable[[], bool],
        reach: Callable[[Standby], Awaitable[Peer]],
        replaced: Callable[[Replaced], None],
    ) -> None:
        """Make it.

        Args:
            store: of the server.
            journal: asks us what is safe, from now on if there are `standbys`.
            post: our record in the directory.
            key: with which capabilities are signed.
            standbys: nodes that may take our place, by all that is known.
            has_begun: whether the log says that another server has begun to write it; else nobody can follow.
            home: node whose names these are: if it is another one it gets them back when it has been a standby for HOME_S.
            may_follow: whether a node may keep a copy.
            is_anybody_late: whether a client may just have died.
            reach: connects to a copy as a client would.
            replaced: is called once when another server has taken our place.
        """
        self._may_follow = may_follow
        self._store, self._journal, self._post, self._key, self._reach = store, journal, post, key, reach
        self._replaced, self._home, self._home_s = replaced, home, math.inf
        self._is_anybody_late = is_anybody_late
        self._machine = Primary(standbys, store.seq, now_s())
        self._readers: dict[str, _Reader] = {}
        self._places: dict[str, Standby] = {}
        self._upgraded: set[str] = set()
        """Nodes that have said that they understand `schema.FORMAT`."""
        self._later: dict[str, tuple[str, ...]] = {}
        """The later formats that each node has named."""
        self._recent: list[bytes] = []
        self._first = store.seq + 1
        """Number of the first of the recent commands, or the next one."""
        self._recent_bytes = 0
        self._flushing = False
        self._asked_s = now_s()
        self._said = Repeats(again_s=600.0, most=100)
        self._beside = Tasks()
        self._copying: set[asyncio.Future[bool]] = set()
        """Threads that read the store."""
        self._is_over, self._is_alone = False, not has_begun
        if standbys:
            self._begin()

    # -- what the journal asks -------------------------------------------------------------------------------------------

    def safe(self, durable: int) -> int:
        """See `journal.Copies`."""
        return self._machine.safe(durable) if self._machine.may_answer(now_s()) else -1

    def ask(self) -> int:
        """See `journal.Copies`."""
        if not self._machine.standbys:
            return 0
        question = self._machine.ask(now_s())
        self._flush_soon()
        return question

    def answered(self, question: int) -> bool:
        """See `journal.Copies`."""
        return self._machine.heard_all(question)

    def outdated(self) -> list[str]:
        """See `journal.Copies`."""
        return sorted({*self._readers, *self._machine.standbys} - self._upgraded)

    def without_moves(self) -> list[str]:
        """See `journal.Copies`."""
        return self._without(schema.MOVES)

    def without_encryption(self) -> list[str]:
        """See `journal.Copies`."""
        return self._without(schema.ENCRYPTION)

    def without_owners(self) -> list[str]:
        """See `journal.Copies`."""
        return self._without(schema.OWNERS)

    def _without(self, later: bytes) -> list[str]:
        return sorted(node for node in {*self._readers, *self._machine.standbys} if later.decode() not in self._later.get(node, ()))

    def status(self) -> dict[str, object]:
        """For `mrc.status`."""
        return {"copies": self._machine.copies, "standbys": sorted(self._machine.standbys)}

    # -- who follows -----------------------------------------------------------------------------------------------------

    async def follow(self, call: ServerCall) -> None:
        """`mrc.follow`: see `protocol/standby.py`. Stays open until one of the two ends it."""
        m = calls.message_of(call.params, Follow)
        if call.caller.kind != "local" and not (self._may_follow(call.caller) and call.caller.name == m.place.node):
            raise PermissionRefused("only core nodes keep copies of names, or the heads of a site for its own volumes")
        is_upgraded = schema.FORMAT.decode() in (m.format, m.newest)
        store = self._store
        needed = {schema.MOVES: store.has_moves, schema.ENCRYPTION: store.has_encryption, schema.OWNERS: store.has_owners}
        is_too_old = not is_upgraded and (m.format != schema.SHARED.decode() or self._store.is_newest)
        if is_too_old or any(is_needed and later.decode() not in m.later for later, is_needed in needed.items()):
            raise TryLater("the two metadata servers are of different versions", "upgrade both machines")
        if self._is_alone:
            raise TryLater("this server is about to be stopped for a repair, or its disk was full when it began", "follow again later")
        verdict = self._judge(m)
        before = self._readers.pop(m.place.node, None)
        if before is not None:
            before.call.peer.close()
            self._feed(Left(m.place.node))
        reader = self._readers[m.place.node] = _Reader(call, m.place.node)
        self._places[m.place.node] = m.place
        (self._upgraded.add if is_upgraded else self._upgraded.discard)(m.place.node)
        self._later[m.place.node] = m.later
        try:
            reader.next = await self._lead(reader, verdict) + 1
            self._send_older(reader)
            await self._hear(reader)
        except LogDamaged as error:  # it was too slow: the log is shorter by now
            raise TryLater(str(error), "follow anew") from error
        finally:
            if self._readers.get(reader.node) is reader:
                del self._readers[reader.node]
                self._hold()
                self._feed(Left(reader.node))

    async def be_alone(self, call: ServerCall) -> None:
        """`mrc.alone` of root of this machine: until this process ends nobody follows, and nobody takes its place while it is away. TryLater: the directory cannot be told."""
        if call.caller.kind != "local":
            raise PermissionRefused("that is for root of this machine")
        self._is_alone = True
        for reader in list(self._readers.values()):
            reader.call.peer.close()
        try:
            async with asyncio.timeout(ALONE_S):
                while self._machine.standbys or self._readers:
                    await asyncio.sleep(BEAT_S / 10)
        except TimeoutError:
            self._is_alone = False
            raise TryLater("the VO's directory cannot be told that this server is away for a while", "start most core nodes") from None

    def _judge(self, m: Follow) -> Verdict:
        """Tell how it can follow. TryLater: not now."""
        store, node = self._store, m.place.node
        eras = schema.to_eras(store.kv.get(schema.ERAS))
        verdict = judge(eras, store.seq, m.eras, m.last, m.held)
        if verdict.kind == "lost":
            if not self._said.is_repeat(node, now_s()):
                log.warning("%s has names that this server was never told of, or has lost", node)
            if node in self._machine.standbys:
                self._give_way(Replaced(""))
            raise TryLater("that server has names which this one lacks", "the manual says how its copy is put in place: A core node's disk died")
        if verdict.kind == "log" and not store.log.has(verdict.after + 1):
            verdict = Verdict("copy")
        if verdict.kind == "copy" and node in self._machine.standbys:
            self._feed(Left(node))  # it is about to lose what it has
            raise TryLater("it has to be known first that that server takes nobody's place", "follow again")
        return verdict

    async def _lead(self, reader: _Reader, verdict: Verdict) -> int:
        """Tell it from where on commands follow; return the last one that it has by then."""
        self._begin()
        after = verdict.after if verdict.kind == "log" else await self._copy(reader)
        self._store.log.keep_from(min(self._store.log.wanted, after + 1))
        reader.call.send_event(Lead(after, self._key))
        return after

    async def _copy(self, reader: _Reader) -> int:
        """Send the store as it is; return its last command."""
        self._journal.commit()
        after = self._store.committed
        self._store.log.keep_from(min(self._store.log.wanted, after + 1))
        log.info("%s gets a copy of the names, up to command %d", reader.node, after)
        source, sink = os.pipe()
        copying = asyncio.ensure_future(asyncio.to_thread(_copy_into, self._store, sink))
        self._copying.add(copying)
        copying.add_done_callback(self._copying.discard)
        stream = asyncio.StreamReader()
        pipe, _protocol = await asyncio.get_running_loop().connect_read_pipe(
            lambda: asyncio.StreamReaderProtocol(stream), os.fdopen(source, "rb", buffering=0)
        )
        try:
            while data := await stream.read(MESSAGE_BYTES):
                reader.call.send_event(Stored(data))
                await reader.call.peer.drain()
        finally:
            pipe.close()  # whoever writes into it hears that nobody reads
        if not await copying:
            raise TryLater("the copy of the names was not finished", "follow again")
        reader.call.send_event(Stored(b""))
        return after

    async def _hear(self, reader: _Reader) -> None:
        """Take what a copy says, until it goes."""
        is_known = False
        while True:
            frame = await reader.call.receive()
            if frame.kind is not Kind.EVENT:
                continue
            m = calls.answer_of(frame.body, Have)
            if not is_known:
                is_known = True
                self._feed(Joined(reader.node, m.last))
                self._beside.start(self._look_whether_reached(reader), f"reach {reader.node}")
                self._machine.ask(now_s())
                self._flush_soon()
            self._machine.heard(reader.node, m.last, m.beat, now_s())
            self._journal.deliver()
            if reader.node == self._home and self._may_go_home():
                log.info("%s is back: it keeps its names again", reader.node)
                reader.call.send_event(Over())  # a standby has everything that was answered, and in this step we stop answering
                self._give_way(Replaced(reader.node))

    def _may_go_home(self) -> bool:
        """Not while a dead client's session runs out: the next primary would count its 10 s anew. But not much later either."""
        back_s = now_s() - self._home_s
        return back_s > HOME_S and (back_s > 2 * HOME_S or not self._is_anybody_late())

    async def _look_whether_reached(self, reader: _Reader) -> None:
        """Find out whether clients would reach that server; else it would be of no use in our place."""
        is_told = False
        while self._readers.get(reader.node) is reader:
            try:
                async with asyncio.timeout(REACHED_S):
                    (await self._reach(self._places[reader.node])).close()
                self._feed(Reached(reader.node, fit=True))
                return
            except (XosError, OSError, TimeoutError) as error:
                if not is_told:
                    log.warning("%s keeps a copy of the names, but cannot be reached at %s: %s", reader.node, self._places[reader.node].address, error)
                is_told = True
            await asyncio.sleep(REACH_S)

    # -- what goes out ---------------------------------------------------------------------------------------------------

    def _begin(self) -> None:
        """From now on the journal asks us, and new commands are kept here until all have them."""
        if self._journal.copies is None:
            self._store.sync()  # what is older is read from the disk
            self._first = self._store.seq + 1
            self._machine.executed(self._store.seq)
            self._store.log.on_append(self._tap)
            self._journal.wait_for(self)

    def _rest(self) -> None:
        """Nobody follows, and nobody may take our place: this is a server alone again."""
        if self._journal.copies is not None and not self._readers and not self._machine.standbys:
            self._journal.wait_for(None)
            self._store.log.on_append(None)
            self._recent, self._recent_bytes = [], 0

    def _tap(self, seq: int, payload: bytes) -> None:
        self._machine.executed(seq)
        self._recent.append(payload)
        self._recent_bytes += len(payload)
        if self._recent_bytes > 2 * RECENT_BYTES:
            self._shorten()
        self._flush_soon()

    def _shorten(self) -> None:
        """Forget commands that are on the disk until RECENT_BYTES are left."""
        count = 0
        while self._recent_bytes > RECENT_BYTES and self._first + count <= self._store.durable:
            self._recent_bytes -= len(self._recent[count])
            count += 1
        del self._recent[:count]
        self._first += count

    def _flush_soon(self) -> None:
        if not self._flushing:
            self._flushing = True
            asyncio.get_running_loop().call_soon(self._flush)

    def _flush(self) -> None:
        self._flushing = False
        safe = self._machine.safe(self._store.durable)
        for reader in list(self._readers.values()):
            if reader.is_live:
                self._send(reader, safe)

    def _send(self, reader: _Reader, safe: int) -> None:
        """Send what is new, in any case the last question."""
        if reader.next < self._first:
            self._send_older(reader)
            return
        while True:
            payloads = self._some(reader.next) if reader.call.peer.takes_more else ()
            reader.call.send_event(Commands(reader.next, payloads, safe, self._machine.beat))
            reader.next += len(payloads)
            if not payloads or reader.next > self._store.seq:
                return

    def _some(self, first: int) -> tuple[bytes, ...]:
        """Return recent commands from `first` on, as many as one message takes."""
        at, size = first - self._first, 0
        for end in range(at, len(self._recent)):
            size += len(self._recent[end])
            if size > MESSAGE_BYTES:
                return tuple(self._recent[at : end + 1])
        return tuple(self._recent[at:])

    def _send_older(self, reader: _Reader) -> None:
        reader.is_live = False
        self._hold()
        self._beside.start(self._catch_up(reader), f"older commands for {reader.node}")

    async def _catch_up(self, reader: _Reader) -> None:
        """Send it what is in the log only, then let it go on with the others."""
        source = Reader(self._store.log.disk, reader.next - 1)
        peer = reader.call.peer
        try:
            while reader.next < self._first and not peer.is_lost:
                payloads = await asyncio.to_thread(source.more, MESSAGE_BYTES)
                reader.call.send_event(Commands(reader.next, tuple(payloads), self._machine.safe(self._store.durable), self._machine.beat))
                reader.next += len(payloads)
                await peer.drain()
                if not payloads:
                    raise LogDamaged(f"the log has no record {reader.next} any more")
        except LogDamaged as error:
            log.warning("%s cannot be given what it lacks: %s; it begins anew", reader.node, error)
            peer.close()
            return
        if self._readers.get(reader.node) is reader:
            reader.is_live = True
            self._hold()
            self._flush_soon()

    def _hold(self) -> None:
        """Keep those parts of the log that somebody still needs."""
        self._store.log.keep_from(min((reader.next for reader in self._readers.values() if not reader.is_live), default=FAR))

    # -- the machine -----------------------------------------------------------------------------------------------------

    def _feed(self, event: Event) -> None:
        if self._is_over:
            return
        for effect in self._machine.on(event, now_s()):
            self._carry_out(effect)
        self._rest()
        self._journal.deliver()

    def _carry_out(self, effect: Effect) -> None:
        match effect:
            case HangUp(node, why):
                log.warning("%s, which keeps a copy of the names, %s", node, why)
                reader = self._readers.get(node)
                if reader is not None:
                    reader.call.peer.close()
            case Record(standbys):
                self._post.note(self._machine.standbys)
                self._beside.start(self._record(standbys), "telling who the standbys are")

    def hear(self, record: MrcRecord) -> None:
        """The directory has our record. Who our standbys are may be news: what an earlier process of ours wanted written can come late."""
        if self._post.is_news(record):
            self._places |= {one.node: one for one in record.standbys if one.node not in self._places}
            self._feed(Recorded(frozenset(one.node for one in record.standbys)))

    async def _record(self, standbys: frozenset[str]) -> None:
        try:
            held = await self._post.write(standing(standbys, self._places))
        except Replaced as error:
            self._give_way(error)
        except (XosError, OSError) as error:
            log.info("the directory was not told who the standbys are: %s", error)
            await asyncio.sleep(AGAIN_S)
            self._feed(Unrecorded(isinstance(error, XosError) and error.definite))
        else:
            nodes = frozenset(one.node for one in held)
            self._places |= {one.node: one for one in held if one.node not in self._places}
            log.info("names are kept here, with %s", f"standbys on {' and '.join(sorted(nodes))}" if nodes else "no standby")
            self._home_s = math.inf if self._home not in nodes else min(self._home_s, now_s())
            self._feed(Recorded(nodes))

    def _give_way(self, error: Replaced) -> None:
        if not self._is_over:
            self._is_over = True
            self._replaced(error)

    async def run(self) -> None:
        """Ask the copies whether they hear us, for ever."""
        while True:
            await asyncio.sleep(BEAT_S / 2)
            if self._journal.copies is None:
                continue
            self._feed(Tick())
            if now_s() >= self._asked_s + BEAT_S:
                self._asked_s = now_s()
                self._machine.ask(self._asked_s)
                self._flush()

    async def close(self) -> None:
        """End all work. Nobody is connected any more."""
        self._is_over = True
        await self._beside.close()
        if self._copying:
            await asyncio.wait(self._copying)


def _copy_into(store: Store, sink: int) -> bool:
    """Copy the store into a pipe, and close it; return whether all of it was read."""
    try:
        store.copy_to(sink)
    except lmdb.Error as error:
        log.info("a copy of the names was not finished: %s", error)
        return False
    finally:
        os.close(sink)
    return True
