"""The client's side of coherence: what we hold, who relies on it, and how it is given back.

One machine per mount. It knows inode numbers, no files, caches, messages, kernel or clocks. Its driver asks before it serves
anything (`can` for what is answered in the same step, Begin and End for what takes time), and carries out effects.
It is one class because the session's life decides what each lease is worth: first the session, then operations and giving back.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Collection
from typing import Any

from xtreemos.xtreemfs.lease.holder_model import (
    Ask,
    AskFailed,
    Begin,
    Brought,
    Cancel,
    Cleaned,
    Connected,
    Cut,
    Departed,
    Dirtied,
    Effect,
    End,
    Event,
    Fail,
    FailDirty,
    Flush,
    Flushed,
    GaveUp,
    Give,
    Go,
    Granted,
    Idle,
    Invalidate,
    Invalidated,
    Opened,
    Opening,
    OpenSession,
    Pin,
    Recalled,
    Released,
    RenewAnswered,
    Reopen,
    Rest,
    Resume,
    SendForget,
    SendRelease,
    SendRenew,
    SessionOver,
    Stale,
    Suspend,
    Through,
    Tick,
    Unparked,
    Use,
    Vanished,
)
from xtreemos.xtreemfs.lease.holder_state import NONE, READ, WRITE, Held, Job, Releasing, Running, Stage
from xtreemos.xtreemfs.lease.model import FORGET_MAX, LEASE_S, LEASES_PER_CLIENT_MAX, MARGIN_S, RENEW_S, Claim
from xtreemos.xtreemfs.lease.resting import Resting
from xtreemos.xtreemfs.model import Level, volume_of


class Holder:
    """See the module. Without a session until Connected and Opened."""

    def __init__(self, started_s: float) -> None:
        self._held: dict[int, Held] = {}
        self._ops: dict[int, Held] = {}
        self._generations = itertools.count(1)
        self._resting = Resting()
        self._out: list[Effect] = []
        self._now_s = started_s
        self._open = False
        """On this connection the session was opened: what we send is heard."""
        self._standing = False
        """We may rely on what we hold. Goes on without a connection, until `_until_s`."""
        self._until_s = -math.inf
        self._renew_s = math.inf
        self._handlers: dict[type[Event], Callable[[Any], None]] = {
            Begin: self._on_begin, End: self._on_end, Cancel: self._on_cancel, Granted: self._on_granted, AskFailed: self._on_ask_failed,
            Recalled: self._on_recalled, Flushed: self._on_flushed, GaveUp: self._on_gave_up, Invalidated: self._on_invalidated, Released: self._on_released,
            Cleaned: self._on_cleaned, Pin: self._on_pin, Opening: self._on_opening, Through: self._on_through, Give: self._on_give, Stale: self._on_stale,
            Connected: self._on_connected, Rest: self._on_rest, Cut: self._on_cut, Opened: self._on_opened, RenewAnswered: self._on_renew_answered,
            SessionOver: self._on_session_over, Vanished: self._on_vanished, Tick: self._on_tick, Unparked: self._on_unparked,
            Departed: self._on_departed, Brought: self._on_brought, Dirtied: self._on_dirtied,
        }  # fmt: skip

    def on(self, event: Event, now_s: float) -> list[Effect]:
        """Take one event; return what is to be done, in order."""
        self._now_s = now_s
        self._expire()
        self._handlers[type(event)](event)
        out, self._out = self._out, []
        return out

    # ------------------------------------------------------------------------------------------------------- questions

    def can(self, ino: int, level: Level, now_s: float) -> bool:
        """Tell whether something may be answered from caches in this very step, without Begin and End."""
        held = self._held.get(ino)
        if held is None or not (self._standing and now_s < self._until_s and held.covers(level)):
            return False
        if held.job is not None:
            note_served(held, level)
        if level == WRITE:
            held.used_s = now_s
        return True

    def level(self, ino: int) -> Level:
        """Tell what is held, whatever the session's state."""
        held = self._held.get(ino)
        return held.level if held else NONE

    def lasts(self, ino: int) -> bool:
        """Tell whether what is told of it now will be taken back if it changes: not if that is being done already."""
        held = self._held.get(ino)
        return held is not None and held.job is None and not held.parked

    def lease_count(self) -> int:
        """Tell of how many inodes there is a lease."""
        return sum(held.level > NONE for held in self._held.values())

    def written(self) -> list[tuple[int, int]]:
        """Tell which inodes may be written, with their epochs, and have nothing unwritten or in doubt: of those a release says all."""
        return [
            (held.ino, held.epoch)
            for held in self._held.values()
            if WRITE in (held.level, held.shared) and held.idle and not held.unsure
        ]

    def epoch(self, ino: int) -> int:
        """Tell the epoch to write with; 0 without a right to write."""
        held = self._held.get(ino)
        return held.epoch if held and WRITE in (held.level, held.shared) else 0

    def word_epoch(self, ino: int) -> int:
        """Tell under which epoch our own word on size and times counts more than the MRC's; 0: the MRC's counts.

        That is the WRITE lease we have, or the one whose release the MRC has not answered: what arrives now was sent before it heard.
        """
        held = self._held.get(ino)
        if held is None:
            return 0
        if held.releasing is not None and held.releasing.old_level == WRITE:
            return held.releasing.old_epoch
        return held.epoch if held.level == WRITE else 0

    def releasing(self, ino: int) -> Level | None:
        """Tell what stays by a release that the MRC has not answered; None if there is none."""
        held = self._held.get(ino)
        return held.releasing.level if held is not None and held.releasing is not None else None

    def generation(self, ino: int) -> int:
        """Tell a number that no other lease of this inode ever has; -1 if nothing is known of it."""
        held = self._held.get(ino)
        return held.generation if held else -1

    def is_recalled(self, ino: int) -> bool:
        """Whether the MRC recalls it, and nothing that was written under it is lost: else copies show what is not there, and go at once."""
        held = self._held.get(ino)
        return held is not None and held.job is not None and held.job.seq > 0 and not held.unsure

    def owes_release(self, ino: int) -> bool:
        """Whether a recall of an inode has come on this connection, and is not answered yet."""
        held = self._held.get(ino)
        return held is not None and bool(held.recalls or (held.job is not None and held.job.seq))

    def is_lost(self, ino: int) -> bool:
        """Whether the MRC has given it to others, and its copies are not dropped yet."""
        held = self._held.get(ino)
        return held is not None and held.job is not None and held.job.lost

    def is_parked(self, ino: int) -> bool:
        """Whether its lease was evicted, and may still be resumed."""
        held = self._held.get(ino)
        return held is not None and held.parked

    def is_last_round(self, ino: int, *, stored: bool) -> bool:
        """Whether a caller that needs the lease now waits for the next one, for this one goes when copies were dropped once more.

        That is certain when its last operations were served. If programs store into the file by mappings (`stored`) it is so as soon as nothing new begins.
        """
        held = self._held.get(ino)
        return held is not None and held.job is not None and (held.job.gate if stored else held.job.carried)

    def writes_through(self, ino: int) -> bool:
        """Tell whether what is written has to be at the OSD before the program goes on: another kernel reads it there directly."""
        held = self._held.get(ino)
        return held is not None and held.watched and held.level == WRITE

    def is_agreed(self, ino: int, level: Level) -> bool:
        """Tell whether the MRC has heard that our kernel uses the OSD's file at this level (NONE: no more)."""
        held = self._held.get(ino)
        if held is None:
            return level == NONE
        told = held.told_through == held.through == level and not held.declared and not held.telling
        return told and self._open

    def only_caches(self) -> bool:
        """Tell whether nothing is open, under way or held for writing."""
        return all(held.idle and max(held.level, held.shared) < WRITE for held in self._held.values())

    def uses(self, volumes: Collection[int]) -> tuple[Use, ...]:
        """Tell what is known of the inodes of these volumes, for `Brought`."""
        found = (held for held in self._held.values() if volume_of(held.ino) in volumes)
        return tuple(Use(one.ino, one.pin, one.openings, one.through, bool(one.level or one.shared or one.job)) for one in found)

    def valid_s(self, now_s: float) -> float:
        """Tell for how many seconds the session will still stand if nothing is heard of the MRC."""
        return max(0.0, self._until_s - now_s) if self._standing else 0.0

    def next_wake(self) -> float:
        """Tell when Tick is due (no harm if it comes earlier)."""
        until_s = self._until_s if self._standing else math.inf
        look_s = self._resting.next_look() if self._is_sure else math.inf
        return min(until_s, look_s, self._renew_s if self._open else math.inf)

    # -------------------------------------------------------------------------------------------------------- sessions

    def _on_connected(self, _event: Connected) -> None:
        """Claim what we have. What the message has no room for is lost: READ leases that nobody needs first."""
        if len(self._held) > LEASES_PER_CLIENT_MAX:
            for held in sorted(self._held.values(), key=lambda held: (held.idle, -max(held.level, held.shared)))[LEASES_PER_CLIENT_MAX:]:
                self._lose(held)
                self._advance(held)
        self._out.append(OpenSession(self._claims()))

    def _claims(self) -> tuple[Claim, ...]:
        """Everything we have, with what we gave back and do not know to be heard. Pins and direct use are told by this too."""
        claims = []
        for held in self._held.values():
            was = held.releasing
            level, epoch, shared = (was.old_level, was.old_epoch, was.old_shared) if was else (held.level, held.epoch, held.shared)
            if level or shared or held.is_open or held.through:
                writes = WRITE in (level, shared)
                claims.append(Claim(held.ino, level, epoch if writes else 0, held.is_open, held.through, shared))
            held.told_pin, held.told_through, held.declared = held.is_open, held.through, False
        return tuple(claims)

    def _on_cut(self, _event: Cut) -> None:
        self._open = False
        for held in list(self._held.values()):
            held.asked, held.forgetting = NONE, False
            self._drop_idle(held)

    def _on_session_over(self, _event: SessionOver) -> None:
        self._on_cut(Cut())
        self._suspend()
        self._out.append(Reopen())

    def _on_opened(self, event: Opened) -> None:
        self._open = True
        self._renew_s = min(event.sent_s + RENEW_S, self._now_s + RENEW_S)
        lost, parked = set(event.lost), set(event.parked)
        for held in list(self._held.values()):
            held.recalls.clear()  # the MRC asks again for what it still wants
            held.parked |= held.ino in parked
            if held.ino in lost:
                self._lose(held)
            elif held.releasing is not None and not held.parked:
                self._repeat_release(held, held.releasing)
            elif held.job is not None:
                held.job.seq = 0
        self._extend(event.sent_s)
        for held in list(self._held.values()):
            self._sync(held)
            self._advance(held)
            self._resume(held)
            self._drop_idle(held)

    def _on_unparked(self, event: Unparked) -> None:
        held = self._held.get(event.ino)
        if held is None or not held.parked:
            return
        if event.epoch:
            held.parked, held.epoch, held.watched = False, event.epoch, event.watched
            if held.releasing is not None:
                held.releasing.old_epoch = event.epoch
                self._repeat_release(held, held.releasing)
        else:
            self._lose(held)
        self._sync(held)
        self._advance(held)
        self._resume(held)
        self._drop_idle(held)

    def _on_departed(self, event: Departed) -> None:
        for held in [held for held in self._held.values() if volume_of(held.ino) in event.volumes]:
            for op in held.waiting:
                del self._ops[op]
                self._out.append(Fail(op))
            # Operations under way still end, and must find nothing to go on with.
            held.waiting, held.recalls, held.job, held.parked = {}, [], None, True
            del self._held[held.ino]

    def _on_brought(self, event: Brought) -> None:
        for use in event.uses:
            held = self._get(use.ino)
            held.pin, held.openings, held.through = use.pin, use.openings, use.through
            if use.is_leased:
                self._lose(held)
                self._advance(held)
            self._drop_idle(held)

    def _lose(self, held: Held) -> None:
        """The MRC gave it to others. Caches are dropped as after a recall."""
        self._void(held)
        held.level, held.shared, held.releasing, held.parked = NONE, NONE, None, False
        pending = held.job is not None and held.job.invalidating
        held.job = Job(NONE, lost=True, stage=Stage.INVALIDATE if pending else Stage.BEGIN, invalidating=pending, served=True)
        held.job.must_end = set(held.ops)

    def _repeat_release(self, held: Held, was: Releasing) -> None:
        """The MRC agreed to what was before a release that may have been lost: so it was."""
        held.level, held.epoch, held.shared = was.old_level, was.old_epoch, was.old_shared
        self._release(held, was.level, 0)

    def _on_renew_answered(self, event: RenewAnswered) -> None:
        if self._open:
            self._extend(event.sent_s)

    def _extend(self, sent_s: float) -> None:
        self._until_s = max(self._until_s, sent_s + LEASE_S - MARGIN_S)
        if self._standing or self._now_s >= self._until_s:
            return
        self._standing = True
        self._out.append(Resume())
        for held in list(self._held.values()):
            if held.waiting:
                self._resume(held)

    def _expire(self) -> None:
        if self._standing and self._now_s >= self._until_s:
            self._suspend()

    def _suspend(self) -> None:
        early = self._now_s < self._until_s
        self._until_s = -math.inf
        if self._standing:
            self._standing = False
            self._out.append(Suspend(early))

    def _on_tick(self, _event: Tick) -> None:
        if self._open and self._now_s >= self._renew_s:
            self._renew_s = self._now_s + RENEW_S
            self._out.append(SendRenew())
        if self._is_sure and (idle := self._resting.look(self._now_s, self._used_s)):
            self._out.append(Idle(idle))

    @property
    def _is_sure(self) -> bool:
        """Whether what we hold is ours, and what we say is heard."""
        return self._open and self._standing

    def _used_s(self, ino: int) -> float | None:
        """Tell when WRITE of an inode was used last; None if it is not held, or is on its way back. What is busy counts as used."""
        held = self._held.get(ino)
        if held is None or held.level < WRITE:
            return None
        return held.used_s if held.may_rest else self._now_s

    # ------------------------------------------------------------------------------------------------------ operations

    def _get(self, ino: int) -> Held:
        held = self._held.get(ino)
        if held is None:
            held = self._held[ino] = Held(ino, next(self._generations))
        return held

    def _on_begin(self, event: Begin) -> None:
        held = self._get(event.ino)
        if event.writeback and held.level == WRITE:
            self._go(event.op, held, WRITE)
        elif event.writeback:
            self._out.append(Fail(event.op))
            self._drop_idle(held)
        elif self._standing and held.serves(event):
            note_served(held, event.level)
            self._go(event.op, held, event.level)
        else:
            held.waiting[event.op] = event
            self._ops[event.op] = held
            self._resume(held)

    def _go(self, op: int, held: Held, level: Level) -> None:
        if level == WRITE:
            held.used_s = self._now_s
        held.ops[op] = Running(level, held.generation)
        self._ops[op] = held
        self._out.append(Go(op, held.epoch, held.level < level, held.generation))

    def _on_end(self, event: End) -> None:
        held = self._ops.pop(event.op)
        running = held.ops.pop(event.op)
        if event.dirty and running.generation != held.generation:
            self._out.append(FailDirty(held.ino))
        elif event.dirty:
            held.dirty = True
        self._advance(held)
        self._drop_idle(held)

    def _on_cancel(self, event: Cancel) -> None:
        held = self._ops.get(event.op)
        if held is not None and event.op in held.waiting:
            del held.waiting[event.op], self._ops[event.op]
            self._drop_idle(held)

    def _resume(self, held: Held) -> None:
        """Begin what waits and may begin now, in order of arrival; ask for the rest."""
        if not self._standing or held.parked:
            return
        for op, begin in list(held.waiting.items()):
            if not held.serves(begin):
                continue
            del held.waiting[op]
            note_served(held, begin.level)
            self._go(op, held, begin.level)
        # Not while a give-back runs, be it of what was lost: its last round would drop what came with a new lease.
        if held.waiting and self._open and held.job is None and not held.telling and not held.asked:
            held.asked = max(begin.level for begin in held.waiting.values())
            self._out.append(Ask(held.ino, held.asked))

    def _on_granted(self, event: Granted) -> None:
        held = self._get(event.ino)
        if held.parked:  # the answer to a call from before the outage: it does not say who has written meanwhile
            return
        asked = held.asked
        if event.asked:
            held.asked = NONE
        level, shared, void = event.level, event.shared, held.forgetting
        if held.releasing is not None:
            void = level > held.releasing.level or (bool(shared) and held.releasing.shared_ends)
            level = min(level, held.releasing.level)
            shared = NONE if held.releasing.shared_ends else shared
        if held.forgetting:
            level, shared = NONE, NONE
        if level == WRITE:
            fresh = held.level < WRITE
            held.epoch = event.epoch if fresh else held.epoch
            held.watched = event.watched and (fresh or held.watched)  # a client that begins to watch has taken WRITE from us first
            self._resting.add(held.ino, self._now_s)
        held.level = max(held.level, level)
        if level:
            held.shared = NONE
        elif shared:
            held.shared, held.epoch = shared, event.epoch
        self._resume_granted(held, asked if event.asked and not void else NONE)
        self._advance(held)
        self._drop_idle(held)

    def _resume_granted(self, held: Held, asked: Level) -> None:
        """After a grant. What it answers and does not cover is refused, else it would be asked for ever."""
        if asked and self._standing and held.waiting:
            level = next(iter(held.waiting.values())).level
            gate = held.job is not None and held.job.gate
            if level <= asked and not gate and not (held.covers(level) or held.shares(level)):
                self._fail_waiting(held, asked)
        self._resume(held)

    def _on_ask_failed(self, event: AskFailed) -> None:
        held = self._held.get(event.ino)
        if held is not None:
            asked, held.asked = held.asked, NONE
            self._fail_waiting(held, asked)
            self._resume(held)
            self._drop_idle(held)

    def _fail_waiting(self, held: Held, asked: Level) -> None:
        for op in [op for op, begin in held.waiting.items() if begin.level <= asked and not held.covers(begin.level)]:
            del held.waiting[op], self._ops[op]
            self._out.append(Fail(op))

    def _drop_idle(self, held: Held) -> None:
        if not (held.level or held.shared) and held.idle:
            self._held.pop(held.ino, None)

    # ----------------------------------------------------------------------------------------------------- giving back

    def _on_recalled(self, event: Recalled) -> None:
        held = self._get(event.ino)
        held.recalls.append(event)
        self._advance(held)
        self._drop_idle(held)

    def _advance(self, held: Held) -> None:
        """Bring the give-back of an inode as far as it goes now; begin the next round if there is one."""
        while not held.parked:
            if held.job is None and not self._next_job(held):
                return
            job = held.job
            if job is None or job.invalidating or held.flushing:
                return
            if job.stage is not Stage.DONE and not self._step(held, job):
                return
            if not job.lost and (not self._open or held.telling):
                return
            held.job = None
            if not job.lost:
                self._release(held, job.level, job.seq)
            self._resume(held)

    def _next_job(self, held: Held) -> bool:
        if held.telling or not held.recalls:
            return False
        level = min(recall.level for recall in held.recalls)
        names = tuple(dict.fromkeys(name for recall in held.recalls for name in recall.names))
        held.job = job = Job(min(level, held.level), names, held.recalls[-1].seq)
        held.recalls.clear()
        if not names and held.level <= level and not held.shared:
            job.stage = Stage.DONE
        return True

    def _step(self, held: Held, job: Job) -> bool:
        """Do the next thing of a give-back. Returns whether nothing is left to do but to say so."""
        unwritten = held.dirty and job.level < WRITE and not job.lost
        if job.stage is Stage.BEGIN and unwritten:
            job.stage = Stage.FLUSH
            self._flush(held)
        elif job.stage in {Stage.BEGIN, Stage.FLUSH}:
            job.stage = Stage.INVALIDATE
            job.must_end = set(held.ops)
            job.served = held.in_the_way(job) or unwritten
            self._invalidate(held, job)
        elif job.stage is Stage.INVALIDATE:
            job.stage = Stage.DRAIN
            return self._step(held, job)
        elif held.in_the_way(job):
            return False
        elif unwritten:
            self._flush(held)
        elif job.served and not job.again:
            job.again = True
            self._invalidate(held, job)
        else:
            job.stage = Stage.DONE
            return True
        return False

    def _flush(self, held: Held) -> None:
        held.dirty, held.flushing = False, True
        self._out.append(Flush(held.ino))

    def _invalidate(self, held: Held, job: Job) -> None:
        job.invalidating = True
        self._resume(held)
        self._out.append(Invalidate(held.ino, job.level, job.names, job.again))

    def _release(self, held: Held, level: Level, seq: int) -> None:
        """Tell the MRC what stays. The change is ours at once; its is when it has heard."""
        level = min(level, held.level)
        ends = level == NONE and (seq > 0 or held.through == NONE)
        held.releasing = Releasing(level, ends, held.level, held.epoch, held.shared)
        if level < held.level or (ends and held.shared):
            held.generation = next(self._generations)
        epoch = held.epoch if held.level == WRITE else 0
        held.level = level
        if ends:
            held.shared = NONE
        held.told_pin, held.told_through, held.declared = held.is_open, held.through, False
        self._out.append(SendRelease(held.ino, level, seq, held.told_pin, held.through, epoch, held.unsure))

    def _on_flushed(self, event: Flushed) -> None:
        held = self._held.get(event.ino)
        if held is None:
            return
        held.flushing = False
        if event.ok:
            self._advance(held)
        else:
            self._give_up(held)
        self._drop_idle(held)

    def _on_gave_up(self, event: GaveUp) -> None:
        held = self._held.get(event.ino)
        if held is not None:
            self._give_up(held)

    def _give_up(self, held: Held) -> None:
        self._void(held, certain=True)
        held.unsure = True
        if held.job is None:
            held.job = Job(NONE)
        held.job.level, held.job.served = NONE, True
        self._advance(held)

    def _on_invalidated(self, event: Invalidated) -> None:
        held = self._held.get(event.ino)
        if held is not None and held.job is not None:
            held.job.invalidating = False
            self._carry(held, held.job, event.seen)
            self._advance(held)
            self._drop_idle(held)

    def _carry(self, held: Held, job: Job, seen: tuple[int, ...]) -> None:
        """Let writes go at the last moment; what they leave is written, and copies of it are dropped, as after the first round."""
        waiting = [op for op in seen if op in held.waiting]
        if not (waiting and job.gate and self._standing and held.level == WRITE) or job.carried or held.parked:
            return
        job.carried, job.served, job.again = True, True, False
        for op in waiting:
            del held.waiting[op]
            self._go(op, held, WRITE)

    def _on_released(self, event: Released) -> None:
        held = self._held.get(event.ino)
        if held is None:
            return
        held.releasing, held.forgetting, held.unsure = None, False, False
        self._sync(held)
        self._advance(held)
        self._resume(held)
        self._drop_idle(held)

    def _on_dirtied(self, event: Dirtied) -> None:
        held = self._held.get(event.ino)
        if held is not None and held.level == WRITE:
            held.dirty = True
        else:
            self._out.append(FailDirty(event.ino))

    def _on_cleaned(self, event: Cleaned) -> None:
        held = self._held.get(event.ino)
        if held is not None:
            held.dirty = False
            self._drop_idle(held)

    def _on_pin(self, event: Pin) -> None:
        held = self._get(event.ino)
        held.pin = event.on
        self._sync(held)
        self._drop_idle(held)

    def _on_opening(self, event: Opening) -> None:
        held = self._get(event.ino)
        held.openings += 1 if event.on else -1
        self._sync(held)
        self._drop_idle(held)

    def _on_through(self, event: Through) -> None:
        held = self._get(event.ino)
        held.through, held.declared = event.level, True
        self._sync(held)
        self._drop_idle(held)

    def _sync(self, held: Held) -> None:
        """Tell the MRC of a pin or direct use that it has to know of, and does not know yet."""
        pin_is_news = held.pin if not held.told_pin else not held.is_open
        news = held.told_through != held.through or (pin_is_news and not held.level and not held.shared)
        # Somebody waits for the answer to a declaration within an operation, which a job may wait for.
        if (news or held.declared) and self._open and (held.job is None or held.declared) and not (held.telling or held.parked):
            if held.job is None and held.shared and held.through == NONE and held.ops:
                held.job = Job(NONE)  # sharing ends with the release: what is under way ends first
                self._advance(held)
            else:
                self._release(held, held.level, 0)

    def _on_give(self, event: Give) -> None:
        forgotten = []
        for ino in event.inos:
            held = self._held.get(ino)
            if (
                held is None
                or not self._open
                or held.ops
                or held.waiting
                or held.job
                or held.telling
                or held.parked
                or held.asked
                or held.is_open
                or held.through
            ):
                continue
            if held.level == READ and not (held.recalls or held.told_pin or held.told_through):
                held.level, held.forgetting = NONE, True
                held.generation = next(self._generations)
                forgotten.append(ino)
            elif held.level or held.shared:
                held.job = Job(NONE)
                self._advance(held)
        for start in range(0, len(forgotten), FORGET_MAX):
            self._out.append(SendForget(tuple(forgotten[start : start + FORGET_MAX])))

    def _on_rest(self, event: Rest) -> None:
        for ino in event.inos:
            held = self._held.get(ino)
            if held is not None and self._open and held.may_rest:
                held.dirty = False
                self._release(held, READ, 0)

    def _on_vanished(self, event: Vanished) -> None:
        held = self._held.get(event.ino)
        if held is not None:
            held.dirty = False
            if held.idle:
                del self._held[event.ino]

    def _on_stale(self, event: Stale) -> None:
        held = self._held.get(event.ino)
        if held is None or held.parked or held.epoch != event.epoch or WRITE not in (held.level, held.shared):
            return
        self._void(held)
        if held.shared:  # another writer was fenced: the next Ask brings the new epoch
            held.shared = NONE
            self._resume(held)
            return
        if held.job is None:
            held.job = Job(NONE)
        held.job.level, held.job.names, held.job.served = NONE, (), True
        self._advance(held)

    def _void(self, held: Held, *, certain: bool = False) -> None:
        if held.dirty or held.flushing or certain:
            held.dirty = False
            self._out.append(FailDirty(held.ino))
        held.generation = next(self._generations)


def note_served(held: Held, level: Level) -> None:
    """An answer at `level` fills caches that a give-back under way may have emptied already."""
    if held.job is not None and held.job.stage is Stage.INVALIDATE and level > held.job.level:
        held.job.served = True
