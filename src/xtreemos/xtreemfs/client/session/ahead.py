"""Changes that were made here and of which the MRC has not heard, in their order. Pure: no I/O, no clock.

A client with the WRITE lease of a directory makes, links, renames and removes names in it by itself, new ones with inode numbers that the MRC has
reserved for it, and tells the MRC a little later, many in one message; likewise attributes, under the WRITE lease of their inode. One message is under
way at a time and is sent until it is answered, so what was done later is never there without what was done before. Nobody else sees these inodes
meanwhile: a look at one recalls the lease, and first everything is told. What is not answered when the lease is evicted is replayed, or void. `outbox` tells it, and
`ahead_rules` says what may be changed so; docs/protocols/leases.md, "Asynchronous changes", tells both sides together.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

T = TypeVar("T")

WAITING_MAX = 4_096  # made and not answered, of one session; beyond that programs wait
LOSSES_MAX = 1_000  # directories of which it is remembered that names were lost
FRESH_S = 60.0  # numbers come with places for their files; later than this a server there may have gone
NUMBERS_LOW = 1_024  # with fewer inode numbers left more are asked for
MESSAGE_MAX = 128  # in one message: the MRC carries them out in one step, 0.1 ms each


@dataclass(slots=True, eq=False)
class Made(Generic[T]):
    """One change that was made here."""

    under: tuple[int, ...]
    """Inodes under whose WRITE lease it was made: it is lost with each of them."""
    what: T
    """For the driver."""
    ino: int = 0
    """The inode that it made; 0: none."""
    others: tuple[int, ...] = ()
    """Inodes that got or lost a name by it."""
    number: int = 0
    """Its place in the order, given by `Ahead.add`: what the MRC has done up to a number is not done again."""
    sent: bool = False
    """A message carries it: it cannot be changed any more."""
    void: bool = False
    """It will never be: refused, taken back, or the lease was lost."""
    waiter: Any = None
    """For the driver: of those who wait until it is answered."""

    def amend(self, what: T) -> None:
        """Fold a later change into it. Only while no message carries it."""
        self.what = what

    def waited_for(self, make: Callable[[], Any]) -> Any:
        """Return its `waiter`, which `make` makes for the first caller."""
        if self.waiter is None:
            self.waiter = make()
        return self.waiter

    @property
    def concerned(self) -> tuple[int, ...]:
        """All inodes that it changes."""
        return (*self.under, self.ino, *self.others) if self.ino else (*self.under, *self.others)


class Ahead(Generic[T]):
    """The changes of one session, in their order."""

    def __init__(self) -> None:
        self._waiting: deque[Made[T]] = deque()
        self._sent: list[Made[T]] = []
        self._open: dict[int, Made[T]] = {}
        """By number: what is not answered."""
        self._unborn: dict[int, Made[T]] = {}
        self._concerned: Counter[int] = Counter()
        self._number = 0
        self.knows_number = False
        """The MRC has said where numbers go on. Nothing is made before."""

    def __len__(self) -> int:
        return len(self._open)

    def __iter__(self) -> Iterator[Made[T]]:
        return iter(list(self._open.values()))

    @property
    def is_full(self) -> bool:
        """Whether programs that want to make more have to wait."""
        return len(self._open) >= WAITING_MAX

    @property
    def sent_count(self) -> int:
        """How many a message carries that is not answered."""
        return len(self._sent)

    @property
    def first(self) -> Made[T] | None:
        """What was made first and is not answered."""
        return next(iter(self._open.values()), None)

    @property
    def last(self) -> Made[T] | None:
        """What was made last and is not answered."""
        return next(reversed(self._open.values()), None)

    def follow(self, number: int) -> None:
        """The MRC has done changes up to this number; perhaps of a process before us, whose session we have."""
        self._number = max(self._number, number)
        self.knows_number = True

    def add(self, made: Made[T]) -> None:
        """Something was made."""
        self._number += 1
        made.number = self._number
        self._waiting.append(made)
        self._open[made.number] = made
        if made.ino:
            self._unborn[made.ino] = made
        for ino in made.concerned:
            self._concerned[ino] += 1

    def waits(self, made: Made[T]) -> bool:
        """Whether a change is not answered yet."""
        return made.number in self._open

    def find(self, ino: int) -> Made[T] | None:
        """Return what made this inode, None if the MRC has it (or never will)."""
        return self._unborn.get(ino)

    def concerns(self, ino: int) -> bool:
        """Whether the MRC cannot be asked about an inode yet: it has not heard of it, or not of all that was done with it."""
        return ino in self._concerned

    def is_quiet(self, ino: int) -> bool:
        """Whether nothing was done with an inode that the MRC has not heard, but perhaps that it was made."""
        return self._concerned.get(ino, 0) == (ino in self._unborn)

    def take_back(self, made: Made[T]) -> None:
        """It was undone before it was sent: nobody need ever hear of it."""
        assert not made.sent, "what was sent cannot be taken back"
        made.void = True
        self._end(made)

    def message(self, count_max: int = MESSAGE_MAX) -> Sequence[Made[T]]:
        """Return what the next message carries: the same as the last one, less what is void, until that is answered."""
        self._sent = [made for made in self._sent if not made.void]
        while not self._sent and self._waiting:
            count = min(count_max, len(self._waiting))
            self._sent = [made for _ in range(count) if not (made := self._waiting.popleft()).void]
        for made in self._sent:
            made.sent = True
        return tuple(self._sent)

    def answered(self, sent: Sequence[Made[T]], answer: Sequence[int]) -> list[Made[T]]:
        """Take the answer to a message: for each 0 or an errno, up to the first that was refused. Return those that will never be."""
        lost = []
        for made, refused in zip(sent, answer, strict=False):
            if not made.void and refused:
                lost += self.lose(*made.under)
            elif not made.void:
                self._end(made)
        self._sent = [made for made in sent[len(answer) :] if not made.void]
        return lost

    def lose(self, *inos: int) -> list[Made[T]]:
        """These leases are lost: return what was made under them, and then what was made under any lease of that, which is all void now."""
        if not any(ino in self._concerned for ino in inos):
            return []
        gone, lost = set(inos), []
        for made in self._open.values():
            if not gone.isdisjoint(made.under):
                gone.update(made.under)
                gone.add(made.ino)
                lost.append(made)
        for made in lost:
            made.void = True
            self._end(made)
        return lost

    def drop(self, first: Made[T], is_by_same: Callable[[Made[T]], bool]) -> list[Made[T]]:
        """One change cannot be replayed: return it and the later ones that depend on it, which are all void now.

        Those are the changes of the same inodes, and those by the same author in the same directories: `cp a b; rm a` must not lose both.
        """
        folders, inodes, lost = set(first.under), set[int](), []
        for made in self:
            follows = (is_by_same(made) and not folders.isdisjoint(made.under)) or not inodes.isdisjoint(made.concerned)
            if made is first or (made.number > first.number and follows):
                folders.update(made.under)
                inodes.update((made.ino, *made.others))
                made.void = True
                self._end(made)
                lost.append(made)
        return lost

    def _end(self, made: Made[T]) -> None:
        del self._open[made.number]
        if made.ino:
            del self._unborn[made.ino]
        for ino in made.concerned:
            self._concerned[ino] -= 1
            if not self._concerned[ino]:
                del self._concerned[ino]


class Numbers(Generic[T]):
    """Inode numbers that the MRC has reserved for this session, by volume, in blocks `T` of which the driver knows more. Each is used once or never."""

    def __init__(self) -> None:
        self._blocks: dict[int, deque[tuple[int, int, T]]] = {}
        self._until_s: dict[int, float] = {}
        self._low: dict[int, int] = {}

    def renew(self, volume: int, blocks: Sequence[tuple[int, int, T]], until_s: float) -> None:
        """Use these (first number, count, what is known of it) from now on, none later than `until_s`: then others may be better placed."""
        self._blocks[volume] = deque((first, first + count, block) for first, count, block in blocks)
        self._until_s[volume] = until_s
        self._low[volume] = min(NUMBERS_LOW, self.left(volume) // 4)  # under a quota they are fewer

    def drop(self, volume: int) -> None:
        """Use none of these any more."""
        self._blocks.pop(volume, None)
        self._until_s.pop(volume, None)
        self._low.pop(volume, None)

    def keep_only(self, volumes: set[int]) -> None:
        """Drop the numbers of all other volumes."""
        for volume in self._blocks.keys() - volumes:
            self.drop(volume)

    def left(self, volume: int) -> int:
        """How many there are."""
        return sum(end - first for first, end, _block in self._blocks.get(volume, ()))

    def is_due(self, volume: int, now_s: float) -> bool:
        """Whether more should be asked for: half the time is over, or few are left."""
        return now_s > self._until_s.get(volume, 0.0) - FRESH_S / 2 or self.left(volume) < self._low.get(volume, NUMBERS_LOW)

    def take(self, volume: int, now_s: float) -> tuple[int, T] | None:
        """Return (inode number, its block), from all blocks by turns; None if there is none."""
        blocks = self._blocks.get(volume)
        if not blocks or now_s > self._until_s[volume]:
            return None
        first, end, block = blocks.popleft()
        if first + 1 < end:
            blocks.append((first + 1, end, block))
        return first, block


class Losses:
    """Directories in which names were lost, for fsync of a directory: it fails once through each descriptor, as for lost bytes of a file.

    A program that opens it later hears of it, too, if none has yet.
    """

    def __init__(self) -> None:
        self._counts: dict[int, int] = {}
        self._told: set[int] = set()

    def add(self, folder: int) -> None:
        """Names in it were lost."""
        if len(self._counts) >= LOSSES_MAX:
            self._told.discard(next(iter(self._counts)))
            del self._counts[next(iter(self._counts))]
        self._counts[folder] = self._counts.pop(folder, 0) + 1
        self._told.discard(folder)

    def known(self, folder: int) -> int:
        """Return what a descriptor that is opened now knows of."""
        return self._counts.get(folder, 0) if folder in self._told else 0

    def take(self, ino: int) -> bool:
        """Forget that something of a file was lost, which is told in another way from now on; tell whether there was."""
        return self._counts.pop(ino, 0) > 0

    def tell(self, folder: int, known: int) -> int:
        """Return what a descriptor knows from now on; more than before, if there is something to tell."""
        count = self._counts.get(folder, 0)
        if count > known:
            self._told.add(folder)
        return max(count, known)
