"""The reservations of one node: who may have one, the file that keeps them, and their methods. What fits is decided by `aem.scheduling.holds`.

A reservation of several nodes is made in two steps. `reserve.hold` sets room aside in memory, for OFFER_S; `reserve.keep` writes it down, when all nodes
have said yes. So an agent that dies in between leaves nothing for long.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final

import msgspec

from xtreemos.aem.jobspec import JobSpec
from xtreemos.aem.scheduling import holds
from xtreemos.aem.scheduling.holds import BadReservation, Book, Hold, Use
from xtreemos.errors import PermissionRefused, TryLater, XosError
from xtreemos.fabric.rpc import Handler, ServerCall
from xtreemos.foundation import formats
from xtreemos.foundation.clocks import boot_clock_s
from xtreemos.foundation.files import write_atomically
from xtreemos.node.component import Component
from xtreemos.node.jobs.auxiliary import is_transfer
from xtreemos.node.jobs.hooks import JobHook
from xtreemos.node.jobs.local import LocalJobs
from xtreemos.node.jobs.refusals import NodeFull, NotMatching
from xtreemos.node.jobs.service import after, guarded

log = logging.getLogger(__name__)

FILE: Final = "reservations.json"
OFFER_S: Final = 60.0
LOOK_S: Final = 2.0


class NotReserved(TryLater):
    """Nodes have no room for a reservation at that time, or cannot write it down; the text says which. Nothing is held."""

    code = "not-reserved"


class NotYourReservation(PermissionRefused):
    """A reservation is somebody else's; nothing was done."""

    code = "not-your-reservation"


class Kept(msgspec.Struct, frozen=True):
    """What FILE says."""

    reservations: list[Hold] = []


def load(path: Path) -> list[Hold]:
    """Read the file; a damaged one is no reason to run no jobs. Raises NewerFormat."""
    try:
        return formats.from_json(path, path.read_bytes(), Kept).reservations
    except FileNotFoundError:
        return []
    except formats.NewerFormat:
        raise
    except (msgspec.DecodeError, XosError) as error:
        log.error("%s cannot be read, and its reservations are lost: %s", path, error)  # noqa: TRY400  # the line says it
        return []


def forget_vo(path: Path, vo: str) -> None:
    """Take a VO's reservations out of the file, while xosd does not run."""
    held = load(path)
    if len(others := [one for one in held if one.vo != vo]) != len(held):
        write_atomically(path, formats.to_json(Kept(others)))


class Reservations(JobHook, Component):
    """See the module. `allowed` raises for what the owner or the VO refuses; `changed` is told when more or less is held.

    `is_void` tells whether the rules no longer allow a reservation that was made.
    """

    def __init__(
        self,
        jobs: LocalJobs,
        *,
        allowed: Callable[[Hold], None],
        is_void: Callable[[Hold], bool],
        changed: Callable[[], None],
        now_at: Callable[[], float] = time.time,
    ) -> None:
        self._jobs = jobs
        self._allowed = allowed
        self._is_void = is_void
        self._changed = changed
        self._announce: Callable[[str], Awaitable[None]] | None = None
        self._now_at = now_at
        self._path = jobs.paths.private / FILE
        self._kept = {one.id: one for one in load(self._path)}
        self._offered: dict[str, tuple[Hold, float]] = {}
        """Each with the reading of `boot_clock_s` at which it lapses."""
        self._writing = asyncio.Lock()
        jobs.ledger.follow_reservations(self.book)

    def methods(self) -> dict[str, Handler]:
        """Return the table for users' connections."""
        table = {"reserve.hold": self.hold, "reserve.keep": self.keep, "reserve.drop": self.drop, "reserve.list": self.list}
        return {name: guarded(frozenset({"user"}), after(self._jobs.wait_life, handler)) for name, handler in table.items()}

    # -- what is held ----------------------------------------------------------------------------------------------------

    def _firm(self) -> dict[str, Hold]:
        now_at = self._now_at()
        return {name: one for name, one in self._kept.items() if now_at < one.ends_at}

    def is_over(self, reservation: str) -> bool:
        """Tell whether a reservation has ended on this node, or does so within a second."""
        return (hold := self._firm().get(reservation)) is None or hold.ends_at - self._now_at() < 1.0

    def _all(self) -> dict[str, Hold]:
        now_s = boot_clock_s()
        self._offered = {name: offer for name, offer in self._offered.items() if now_s < offer[1]}
        return {name: one for name, (one, _lapses_s) in self._offered.items()} | self._firm()

    def announce_by(self, announce: Callable[[str], Awaitable[None]]) -> None:
        """Confirm a reservation only after `announce(vo)`, so that its user's next command finds this node."""
        self._announce = announce

    def facts(self, vo: str) -> dict[str, Any]:
        return {holds.FACT: [*self.labels(vo)]}

    def labels(self, vo: str) -> tuple[str, ...]:
        """Return the attribute `holds.FACT`."""
        return tuple(holds.label(one.user, one.id) for one in self._firm().values() if one.vo == vo)

    def _book(self, vo: str) -> Book:
        """Return the book as a VO may read it: without names of people, or of other VOs' jobs."""
        facts, now_at = self._jobs.facts(vo), self._now_at()
        held = tuple(msgspec.structs.replace(one, vo="", user="", nodes=()) for one in self._all().values())
        return Book(now_at, float(facts["cpus"]), int(facts["memory"]), self._jobs.slots, held, self._jobs.ledger.uses(vo))

    def book(self, vo: str) -> Book | None:
        """Return what the VO's manager is told; None if nothing is held."""
        return self._book(vo) if self._all() else None

    def is_taken(self, vo: str) -> bool:
        """Tell whether a job that names no reservation and no limits would have to wait."""
        book = self.book(vo)
        return book is not None and isinstance(holds.grant(book, Use()), str)

    def limit(self, spec: JobSpec) -> JobSpec:
        """Return a job with the limits that it gets now. A program beside a job and a sealed transfer book nothing, and always come in.

        Raises:
            NodeFull: it has to wait. NotMatching: its reservation is not here, or too small. NotYourReservation.
        """
        if spec.into or not (spec.reservation or self._all()) or is_transfer(spec):
            return spec
        if spec.reservation:
            self._check_inside(spec)
        book = self._book(spec.vo)
        given = holds.grant(book, Use.of(spec, book.now_at))
        if isinstance(given, str):
            raise NodeFull(f"node {self._jobs.node} {given}", "wait, or ask for another node", is_reserved=True)
        wall_s = given.ends_at - book.now_at if spec.reservation and given.ends_at else spec.wall_s
        if wall_s is not None and wall_s <= 0:
            raise NotMatching(f"reservation {spec.reservation} has just ended")
        return msgspec.structs.replace(spec, cpus=given.cpus, memory_bytes=given.memory_bytes, wall_s=wall_s)

    def _check_inside(self, spec: JobSpec) -> None:
        hold = self._firm().get(spec.reservation)
        if hold is None:
            raise NotMatching(f"node {self._jobs.node} has no reservation {spec.reservation}", "see `xos reserve`")
        _check_whose(hold, spec.vo, spec.user)
        if why := holds.why_too_small(hold, spec):
            raise NotMatching(why)

    # -- methods ---------------------------------------------------------------------------------------------------------

    async def hold(self, call: ServerCall) -> Any:
        """`reserve.hold {id, cpus, memory_bytes?, begins_at, ends_at}` of a user: sets cores and memory aside for a minute, in which `reserve.keep` may come."""
        wanted = _hold_of({**call.params, "vo": call.caller.vo, "user": call.caller.name})
        wanted.check_time(self._now_at())
        if self._own(call, self._all()) is not None:
            raise BadReservation(f"node {self._jobs.node} has a reservation {wanted.id} already")
        self._allowed(wanted)
        if sum((one.vo, one.user) == (wanted.vo, wanted.user) for one in self._all().values()) >= holds.EACH_MAX:
            raise NotReserved(f"you have {holds.EACH_MAX} reservations on node {self._jobs.node}, which is the most", "give one back")
        if why := holds.why_not_held(self._book(wanted.vo), wanted):
            raise NotReserved(f"node {self._jobs.node} has no room: {why}", "ask for less, or for another time")
        self._offered[wanted.id] = (wanted, boot_clock_s() + OFFER_S)
        self._changed()
        return {}

    async def keep(self, call: ServerCall) -> Any:
        """`reserve.keep {id, nodes}` of a user: what was set aside is a reservation of these nodes, on disk when this answers."""
        async with self._writing:
            offered = self._own(call, self._all())
            if offered is None:
                raise NotReserved(f"node {self._jobs.node} has set nothing aside, or was started anew since", "try again")
            kept = _hold_of({**msgspec.to_builtins(offered), "nodes": call.params.get("nodes")})
            self._offered[kept.id] = (offered, math.inf)  # it must not lapse while the disk is slow
            try:
                await self._write(self._firm() | {kept.id: kept})
            finally:
                self._offered.pop(kept.id, None)
        if self._announce is not None:
            await self._announce(kept.vo)
        return {}

    async def drop(self, call: ServerCall) -> Any:
        """`reserve.drop {id}` of a user: gives a reservation back, if it is here. Its jobs go on until it would have ended."""
        async with self._writing:
            if (own := self._own(call, self._all())) is not None:
                self._offered.pop(own.id, None)
                await self._write({name: one for name, one in self._firm().items() if name != own.id})
        return {}

    async def list(self, call: ServerCall) -> Any:
        """`reserve.list` of a user: `{reservations}`, the caller's on this node."""
        own = [one for one in self._firm().values() if (one.vo, one.user) == (call.caller.vo, call.caller.name)]
        return {"reservations": msgspec.to_builtins(own)}

    def _own(self, call: ServerCall, among: dict[str, Hold]) -> Hold | None:
        found = among.get(str(call.params.get("id")))
        if found is not None:
            _check_whose(found, call.caller.vo, call.caller.name)
        return found

    async def _write(self, kept: dict[str, Hold]) -> None:
        """Hold these from now on. Under `_writing`; a caller that goes away does not stop it, or file and memory would differ."""

        async def write() -> None:
            try:
                await asyncio.to_thread(write_atomically, self._path, formats.to_json(Kept([*kept.values()])))
            except OSError as error:
                raise NotReserved(f"node {self._jobs.node} cannot write its reservations down: {error.strerror}", "tell its owner") from error
            self._kept = kept
            self._changed()

        writing = asyncio.ensure_future(write())
        try:
            await asyncio.shield(writing)
        finally:
            await asyncio.wait([writing])

    # -- the last word ---------------------------------------------------------------------------------------------------

    async def withdraw(self, is_void: Callable[[Hold], bool]) -> None:
        """End the reservations that their users may have no more. Raises NotReserved: they stay."""
        async with self._writing:
            firm = self._firm()
            if void := [name for name, one in firm.items() if is_void(one)]:
                log.info("reservations are withdrawn: %s", ", ".join(void))
                await self._write({name: one for name, one in firm.items() if name not in void})

    async def run(self) -> None:
        """Look again and again: nobody tells when an owner has saved his rules."""
        while True:
            await asyncio.sleep(LOOK_S)
            try:
                await self.withdraw(self._is_void)
            except NotReserved as error:
                log.warning("%s", error)


def _hold_of(wire: dict[str, Any]) -> Hold:
    try:
        return msgspec.convert(wire, Hold)
    except msgspec.ValidationError as error:
        raise BadReservation(f"the reservation is not valid: {error}") from error


def _check_whose(hold: Hold, vo: str, user: str) -> None:
    if (hold.vo, hold.user) != (vo, user):
        raise NotYourReservation(f"reservation {hold.id} is somebody else's", "see `xos reserve`")
