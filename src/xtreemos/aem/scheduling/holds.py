"""Reservations: what a node holds for whom and when, and what that leaves to a job. Pure: the time is in the `Book`.

Each node keeps its own book and has the last word. It shows the book to the VO's manager, which asks the same functions, and so does not send
what would be refused.

Without a reservation in its way a job is not counted at all: nodes take more jobs than they have cores. With one, sums must hold, and they only do if
every job has limits. So one that names none is given them (`grant`), and the kernel keeps them.

Nothing is killed to make room. A job without a time limit is taken to last ASSUMED_S more: else a minute that is reserved next week would close a node today.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Iterable, Mapping
from typing import Annotated, Final, NamedTuple

import msgspec

from xtreemos.aem.jobspec import CPUS_MAX, NARROW_PARTS_MAX, JobSpec
from xtreemos.aem.scheduling.model import UNKNOWN_BYTES, Request, Resources, memory_text
from xtreemos.errors import UsageError
from xtreemos.foundation.clocks import span
from xtreemos.names import check_group, check_node, check_reservation, reservation_id

ASSUMED_S: Final = 3600.0
LASTS_S_MAX: Final = 7 * 86400.0
AHEAD_S_MAX: Final = 30 * 86400.0
EACH_MAX: Final = 8
"""Reservations of one user on one node."""
HOLDS_MAX: Final = 64
"""Of all users on one node: each report to a manager has them all."""
SHARERS_MAX: Final = 1024
"""Members of groups, summed over the reservations of one node: each is a word of FACT. Groups may later grow to twice that."""
CPUS_MIN: Final = 0.01
MEMORY_BYTES_MIN: Final = 16 << 20
"""No control group is given less."""
FACT: Final = "reservations"
"""The attribute by which nodes say whose reservations they have, see `label`."""
RESERVED: Final = "is reserved"
"""In the line of a refusal. Its code is that of a full node, for which agents of all versions wait."""
_ROUNDING: Final = 1e-9
LATEST_AT: Final = 1e10
"""Much later times cannot be printed as dates."""


def id_for(user: str, proposed: str) -> str:
    """Return an id whose second half is a hash of its first half and the user.

    A group's reservation needs such an id. Otherwise another member could reuse the id elsewhere, and attract the group's jobs.
    """
    start = proposed[:7]
    return start + reservation_id(hashlib.sha256(f"{start} {user}".encode()).digest()[:8])[7:]


class BadReservation(UsageError):
    """A reservation is beyond a limit that the text names, or lacks something. Nothing is held."""

    code = "bad-reservation"


class Hold(msgspec.Struct, frozen=True, kw_only=True):
    """A reservation, as each of its `nodes` has it: so many cores and bytes on each (0: no memory), between two times in seconds since 1970."""

    id: str
    vo: str
    user: str
    cpus: float
    memory_bytes: int = 0
    begins_at: float
    ends_at: float
    nodes: tuple[str, ...] = ()
    group: str = ""
    """Its members may run jobs in the reservation, too."""

    def __post_init__(self) -> None:
        check_reservation(self.id)
        if self.group:
            check_group(self.group)
        for node in self.nodes:
            check_node(node)
        if not CPUS_MIN <= self.cpus <= CPUS_MAX:
            raise BadReservation(f"--cpus {self.cpus:g} is not between {CPUS_MIN:g} and {CPUS_MAX:g}")
        if self.memory_bytes and self.memory_bytes < MEMORY_BYTES_MIN:
            raise BadReservation(f"--memory is below {MEMORY_BYTES_MIN >> 20}M", "write for example --memory 2G")
        if not 0 < self.ends_at - self.begins_at <= LASTS_S_MAX:
            raise BadReservation(f"a reservation lasts some time, and at most {span(LASTS_S_MAX)}", "write for example --time 2h")
        if abs(self.begins_at) > LATEST_AT:
            raise BadReservation(f"a reservation begins between now and {span(AHEAD_S_MAX)} ahead")
        if len(self.nodes) > NARROW_PARTS_MAX:
            raise BadReservation(f"a reservation has at most {NARROW_PARTS_MAX} nodes")

    def request(self) -> Request:
        """Return the request by which the nodes for this reservation are ranked: that of a job which would fill it."""
        return Request(Resources(self.cpus, self.memory_bytes, 1))

    def check_time(self, now_at: float) -> None:
        """Raise BadReservation if it is over, or too far ahead."""
        if self.ends_at <= now_at or self.begins_at > now_at + AHEAD_S_MAX:
            raise BadReservation(f"a reservation begins between now and {span(AHEAD_S_MAX)} ahead")


class Use(msgspec.Struct, frozen=True, array_like=True):
    """What a job may use; None is no limit. `depth`: how many ancestors it has."""

    job: str = ""
    cpus: float | None = None
    memory_bytes: int | None = None
    ends_at: float | None = None
    reservation: str = ""
    depth: int = 0

    @classmethod
    def of(cls, spec: JobSpec, now_at: float) -> Use:
        """Return what a job asks for that starts now."""
        return cls.of_request(Request.of(spec), now_at, spec.job)

    @classmethod
    def of_request(cls, request: Request, now_at: float, job: str = "") -> Use:
        """Return the same for a request."""
        ends_at = None if request.wall_s is None else now_at + request.wall_s
        wanted = request.resources
        return cls(job, wanted.cpus or None, wanted.memory_bytes or None, ends_at, request.reservation, request.depth)


class Book(msgspec.Struct, frozen=True, array_like=True):
    """A node at one moment: what it has, reservations that have not ended, and the jobs that run."""

    now_at: float
    cpus: Annotated[float, msgspec.Meta(gt=0, le=UNKNOWN_BYTES)]
    memory_bytes: int
    slots: int
    holds: Annotated[tuple[Hold, ...], msgspec.Meta(max_length=HOLDS_MAX)] = ()
    uses: tuple[Use, ...] = ()

    def why_reserved(self, request: Request) -> str:
        """See `model.Reservations`."""
        given = grant(self, Use.of_request(request, self.now_at, request.job))
        return given if isinstance(given, str) else ""

    def has_memory_for(self, request: Request) -> bool:
        """See `model.Reservations`."""
        return any(one.id == request.reservation and one.memory_bytes for one in self.holds)


class _Amount(NamedTuple):
    cpus: float
    memory_bytes: int


def label(user: str, reservation: str) -> str:
    """Return the word of a reservation in the attribute FACT."""
    return f"{user}/{reservation}"


def labels_in(facts: Mapping[str, object]) -> list[str]:
    """Return the labels among a node's facts, which may be malformed."""
    words = facts.get(FACT)
    return [word for word in words if isinstance(word, str)] if isinstance(words, list | tuple) else []


def query(user: str, reservation: str) -> str:
    """Return what only the nodes of a user's reservation match. So managers and nodes of an earlier version put no job of it elsewhere."""
    return f"{FACT}=={label(user, reservation)}"


def why_too_small(hold: Hold, spec: JobSpec) -> str:
    """Say what a job wants more of than its reservation has on a node; "" if nothing."""
    if (spec.cpus or 0) > hold.cpus:
        return f"reservation {hold.id} has {hold.cpus:g} cores on a node, {spec.cpus:g} are wanted"
    if hold.memory_bytes and (wanted := spec.memory_bytes or 0) > hold.memory_bytes:
        return f"reservation {hold.id} has {memory_text(hold.memory_bytes)} of memory on a node, {memory_text(wanted)} are wanted"
    return ""


def why_not_held(book: Book, hold: Hold) -> str:
    """Say why a node has no room for one more reservation; "" if it has."""
    if len(book.holds) >= HOLDS_MAX:
        return f"it has {HOLDS_MAX} reservations"
    for at in _beginnings(book, max(book.now_at, hold.begins_at), hold.ends_at):
        cpus, memory_bytes = _left(book, at)
        if hold.cpus > cpus + _ROUNDING:
            return f"{cpus:g} of its {book.cpus:g} cores are free then, not {hold.cpus:g}"
        if hold.memory_bytes > memory_bytes:
            return f"{memory_text(memory_bytes)} of its memory are free then"
    return ""


def unused(hold: Hold, uses: Iterable[Use]) -> Resources:
    """Return the part of a reservation that no job has booked."""
    taken = _sum(one for one in uses if one.reservation == hold.id)
    return Resources(max(0.0, hold.cpus - taken.cpus), max(0, hold.memory_bytes - taken.memory_bytes))


def charged_cpus(hold: Hold, cores: float, memory_bytes: int) -> float:
    """Return the cores that a reservation costs on a node of this size. Cores without memory are of no use to others."""
    return max(hold.cpus, cores * min(1.0, hold.memory_bytes / max(1, memory_bytes)))


def owed_s(hold: Hold, made_at: float, ended_at: float) -> float:
    """Return by how much the time in which a reservation kept jobs out before its start exceeds the time that it lasted."""
    before_s = min(ended_at, hold.begins_at) - max(made_at, hold.begins_at - ASSUMED_S)
    return max(0.0, before_s - max(0.0, ended_at - hold.begins_at))


def in_the_way(book: Book, wish: Use) -> Hold | None:
    """Return the reservation to name to a job without one that has to wait: the largest that has begun, or else the next."""
    if not isinstance(grant(book, wish), str):
        return None
    return min(book.holds, key=lambda one: (max(one.begins_at, book.now_at), -one.cpus))


def is_concerned(book: Book, wish: Use) -> bool:
    """Tell whether a job names a reservation, or would meet one."""
    return bool(wish.reservation) or any(one.begins_at < _end_at(book, wish) for one in book.holds)


def grant(book: Book, wish: Use) -> Use | str:
    """Return the limits with which a job may start now, or why it has to wait, as words behind the node's name."""
    if not is_concerned(book, wish):
        return wish
    book = msgspec.structs.replace(book, uses=tuple(one for one in book.uses if one.job != wish.job))
    if not wish.reservation:
        return _grant_outside(book, wish)
    hold = next((one for one in book.holds if one.id == wish.reservation), None)
    return _grant_inside(book, hold, wish) if hold is not None else f"has no reservation {wish.reservation}"


def _grant_inside(book: Book, hold: Hold, wish: Use) -> Use | str:
    if book.now_at < hold.begins_at:
        return f"{RESERVED} for it from a later time on"
    wish = msgspec.structs.replace(wish, ends_at=min(wish.ends_at or math.inf, hold.ends_at))
    moments = _moments(book, wish)
    given = _with_limits(wish, hold.cpus, hold.memory_bytes or _unheld_bytes(book, moments))
    # Shallower jobs lend what they have, as they do their slots (`family.lent_to`): they may wait for this very one.
    taken = _sum([given, *(one for one in book.uses if one.reservation == hold.id and one.depth >= wish.depth)])
    if taken.cpus > hold.cpus + _ROUNDING or 0 < hold.memory_bytes < taken.memory_bytes:
        return f"{RESERVED} for it, but {hold.id} has no room left there"
    if not hold.memory_bytes and any(_lacks_memory(book, at, given) for at in moments):
        return f"{RESERVED} for it, but its memory for others"
    return given


def _grant_outside(book: Book, wish: Use) -> Use | str:
    moments = _moments(book, wish)
    given = _with_limits(wish, max(CPUS_MIN, book.cpus - max(_held(book, at).cpus for at in moments)), _unheld_bytes(book, moments))
    for at in moments:
        held = _held(book, at).cpus
        lacks_slot = len(_outside(book, at)) + 1 > book.slots * (1 - held / book.cpus) + _ROUNDING
        if held and (lacks_slot or _left(book, at).cpus + _ROUNDING < _sum([given]).cpus or _lacks_memory(book, at, given)):
            return RESERVED if at == book.now_at else f"{RESERVED} soon, and takes jobs whose --time ends before"
    return given


def _with_limits(wish: Use, cpus: float, memory_bytes: int | None) -> Use:
    """Give a job that names no limits one of `cpus`, and its cores' share of `memory_bytes`."""
    own = wish.cpus or min(1.0, cpus)
    share = None if memory_bytes is None else max(MEMORY_BYTES_MIN, int(memory_bytes * min(1.0, own / cpus)))
    return msgspec.structs.replace(wish, cpus=own, memory_bytes=wish.memory_bytes or share)


def _lacks_memory(book: Book, at: float, given: Use) -> bool:
    return _held(book, at).memory_bytes > 0 and _left(book, at).memory_bytes < (given.memory_bytes or 0)


def _unheld_bytes(book: Book, moments: list[float]) -> int | None:
    """Return the memory that is held at none of these moments; None if that is all."""
    most = max(_held(book, at).memory_bytes for at in moments)
    return book.memory_bytes - most if most else None


def _moments(book: Book, use: Use) -> list[float]:
    return _beginnings(book, book.now_at, _end_at(book, use))


def _beginnings(book: Book, from_at: float, until_at: float) -> list[float]:
    """Return the moments of a span at which more is held than before: if there is room at these, there is at all."""
    return sorted({from_at, *(one.begins_at for one in book.holds if from_at < one.begins_at < until_at)})


def _end_at(book: Book, use: Use) -> float:
    return use.ends_at or book.now_at + ASSUMED_S


def _held(book: Book, at: float) -> _Amount:
    return _sum(one for one in book.holds if one.begins_at <= at < one.ends_at)


def _outside(book: Book, at: float, *, of_memory: bool = False) -> list[Use]:
    """Return the jobs that may run at that time and whose cores, or memory, no reservation has. One that is past its limit still runs now."""
    held = {one.id for one in book.holds if one.memory_bytes or not of_memory}
    return [one for one in book.uses if one.reservation not in held and (at == book.now_at or at < _end_at(book, one))]


def _left(book: Book, at: float) -> _Amount:
    """Return what neither reservations nor other jobs have at that time."""
    held, cpus, memory_bytes = _held(book, at), _sum(_outside(book, at)).cpus, _sum(_outside(book, at, of_memory=True)).memory_bytes
    return _Amount(max(0.0, book.cpus - held.cpus - cpus), max(0, book.memory_bytes - held.memory_bytes - memory_bytes))


def _sum(parts: Iterable[Use | Hold]) -> _Amount:
    """A job that has started without limits counts as one core."""
    rows = list(parts)
    return _Amount(sum(one.cpus or 1.0 for one in rows), sum(one.memory_bytes or 0 for one in rows))
