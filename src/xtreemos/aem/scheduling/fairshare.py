"""Whose turn it is: the user with the least (held now + decayed use) / share. Pure: the time comes in with `advance`.

Both terms are fractions of the VO's nodes, and of each the largest fraction counts: that of cores, of memory, of GPUs or of job slots
(dominant resource fairness). Decayed use is the moving average of what was held, so the two terms have the same unit. Past use
alone would give nothing for many hours to a user who had the grid alone; present holdings alone would forget everything.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from xtreemos.aem.scheduling.caps import TOP, Cap, Depths, counted, deepest
from xtreemos.aem.scheduling.model import NOTHING, Resources

HALF_LIFE_S: Final = 24 * 3600.0
"""Of past use, unless the VO has set another."""
SAMPLE_S: Final = 1.0
"""Holdings are added to the decayed use, and shares are looked up, at most this often."""
FORGOTTEN_SLOTS: Final = 1e-6
"""An idle account is dropped when its decayed use is below this: one slot for about a tenth of a second."""
SAVED_MAX: Final = 2000
"""A snapshot has the accounts of this many users, those with the most use. It must fit into one message."""
FAR_ABOVE: Final = 2.0
"""Only a user whose key is this many times that of a waiting user yields running jobs."""
_ROUNDING: Final = 1e-9

SavedUse = tuple[float, float, float]
"""`Use` without GPUs, as managers of all releases read it."""
Use = tuple[float, float, float, float]
"""Cores, bytes, slots and GPUs. They are kept apart and unscaled, so that they stay true when nodes come and go."""


class Share(NamedTuple):
    """The share under which a user is served. `holder` is the user, or a group whose members have the share together."""

    holder: str
    weight: float = 1.0
    spent: frozenset[str] = frozenset()
    """Which of the user's budgets are spent: "cores", "gpus" or both."""
    caps: tuple[Cap, ...] = ()
    """See `caps.caps_of`."""
    half_life_s: float = HALF_LIFE_S


def share_of(user: str, groups: Iterable[str], shares: Mapping[str, float]) -> Share:
    """Return the user's own share if one is set, else the largest share among the user's groups, else the default."""
    holders = [user] if user in shares else sorted(group for group in groups if group in shares)
    return max((Share(name, shares[name]) for name in holders), key=lambda one: one.weight, default=Share(user))


@dataclass(slots=True, eq=False)
class _Account:
    share: Share
    held: Resources = NOTHING
    reported: Resources = NOTHING
    """The part of `held` that is known only from the word of nodes."""
    counted: Resources = NOTHING
    """What `held` counts for in caps."""
    lasting: Resources = NOTHING
    """The part of `counted` that belongs to services and other jobs that are kept alive."""
    depths: Counter[Depths] = field(default_factory=Counter)
    """Of the children in `held`."""
    past: Use = (0.0, 0.0, 0.0, 0.0)


def _use(amount: Resources) -> Use:
    return amount.cpus, amount.memory_bytes, amount.slots, amount.gpus


def _less(whole: Resources, part: Resources) -> Resources:
    return whole - part if whole.slots > part.slots else NOTHING  # leaves no rounding error behind


class Accounts:
    """What the users of one VO hold and have held."""

    def __init__(self, now_s: float, share: Callable[[str], Share] = Share) -> None:
        self._at_s = now_s
        self._share = share
        self._accounts: dict[str, _Account] = {}
        self._members: dict[str, list[_Account]] = {}
        self._capped: dict[str, list[_Account]] = {}  # by the holder of a cap
        self._pool: Use = (0.0, 0.0, 0.0, 0.0)

    def _account(self, user: str) -> _Account:
        if (account := self._accounts.get(user)) is None:
            account = self._accounts[user] = _Account(self._share(user))
            self._enter(account)
        return account

    def _enter(self, account: _Account) -> None:
        self._members.setdefault(account.share.holder, []).append(account)
        for holder in {cap.holder for cap in account.share.caps}:
            self._capped.setdefault(holder, []).append(account)

    def set_pool(self, pool: Resources) -> None:
        """Take the sum of what the VO's nodes offer."""
        self._pool = _use(pool)

    def take(self, user: str, amount: Resources, depths: Depths = TOP, *, is_reported: bool = False) -> None:
        """Count a job that got a node, or jobs that a node has reported."""
        account = self._account(user)
        account.held += amount
        account.counted += counted(amount)
        if depths.jobs:
            account.depths[depths] += 1
        if is_reported:
            account.reported += amount

    def give_back(self, user: str, amount: Resources, depths: Depths = TOP, *, is_reported: bool = False) -> None:
        """Stop counting a job that `take` has counted."""
        account = self._account(user)
        account.held, account.counted = _less(account.held, amount), _less(account.counted, counted(amount))
        if depths.jobs:
            account.depths -= Counter([depths])
        if is_reported:
            account.reported = _less(account.reported, amount)

    def count_lasting(self, user: str, amount: Resources, *, is_placed: bool) -> None:
        """Note that a job which never ends by itself has got a node, or has left it."""
        account = self._account(user)
        account.lasting = account.lasting + counted(amount) if is_placed else _less(account.lasting, counted(amount))

    def is_spent(self, user: str, wanted: Resources) -> bool:
        """Tell whether nodes would refuse such a job for a spent budget. No room is held or freed for it."""
        spent = self._account(user).share.spent
        return "cores" in spent or ("gpus" in spent and wanted.gpus > 0)

    def held(self, user: str) -> Resources:
        """Return what the user's jobs have booked now."""
        return account.held if (account := self._accounts.get(user)) else NOTHING

    def caps(self, user: str) -> tuple[Cap, ...]:
        """Return the caps that bind a user."""
        return self._account(user).share.caps

    def counted(self, holder: str) -> Resources:
        """Return what counts against the cap of a user or a group now."""
        return sum((account.counted for account in self._capped.get(holder, ())), NOTHING)

    def lasting(self, holder: str) -> Resources:
        """Return the part of `counted` that never ends by itself."""
        return sum((account.lasting for account in self._capped.get(holder, ())), NOTHING)

    def depths(self, holder: str) -> Depths:
        """Return the depths of the jobs that are `counted`."""
        return deepest(one for account in self._capped.get(holder, ()) for one in account.depths)

    def advance(self, now_s: float) -> None:
        """Charge the present holdings for the time since the last call. Call it before the holdings change."""
        if now_s - self._at_s < SAMPLE_S:
            return
        passed_s, self._at_s = now_s - self._at_s, now_s
        self._members, self._capped = {}, {}
        for user, account in list(self._accounts.items()):
            kept = 0.5 ** (passed_s / account.share.half_life_s)
            cpus, memory_bytes, slots, gpus = (
                past * kept + held * (1 - kept) for past, held in zip(account.past, _use(account.held), strict=True)
            )
            if not account.held.slots and slots < FORGOTTEN_SLOTS:
                del self._accounts[user]
                continue
            account.past, account.share = (cpus, memory_bytes, slots, gpus), self._share(user)
            self._enter(account)

    def charge_past(self, user: str, amount: Resources, seconds: float) -> None:
        """Add to a user's decayed use as if a job had held `amount` for the last `seconds`."""
        account = self._account(user)
        weight = 1 - 0.5 ** (seconds / account.share.half_life_s)
        cpus, memory_bytes, slots, gpus = (past + part * weight for past, part in zip(account.past, _use(amount), strict=True))
        account.past = cpus, memory_bytes, slots, gpus

    def due_after_s(self, user: str, uses: Iterable[tuple[Resources, float]], rivals: Iterable[str]) -> float:
        """Return the time in which a user's share amounts to `uses`, rows of (amount, seconds), if only `rivals` compete."""
        weights = {share.holder: share.weight for share in map(self._share, {user, *rivals})}
        whole_s = sum(self._fraction(_use(amount)) * seconds for amount, seconds in uses)
        return whole_s * sum(weights.values()) / self._share(user).weight

    def _fraction(self, use: Use) -> float:
        return max(part / whole if whole else 0.0 for part, whole in zip(use, self._pool, strict=True))

    def _load(self, account: _Account) -> float:
        return self._fraction(_use(account.held)) + self._fraction(account.past)

    def priority(self, user: str) -> tuple[float, float]:
        """Return the user's key in the order of service, the least first: that of the share's holder, then that within a group."""
        account = self._account(user)
        return sum(map(self._load, self._members[account.share.holder])) / account.share.weight, self._load(account)

    def may_yield(self, giver: str, given: Resources, taker: str, taken: Resources) -> bool:
        """Tell whether a user is so far above their share that running jobs may make room for another user's job.

        The giver must keep their share of what all hold, and no less than the taker gets. So no exchange calls for its reverse.
        That must also hold without the foreground jobs, which a node could invent.
        """
        rich, poor = self._account(giver), self._account(taker)
        parties = [(members, members[0].share.weight) for members in self._members.values()]
        if rich.share.holder == poor.share.holder:
            parties = [([one], 1.0) for one in self._members[rich.share.holder]]
        after = {rich: rich.held - given, poor: poor.held + taken}

        def held(members: list[_Account]) -> float:
            return sum(self._fraction(_use(after.get(one, one.held))) for one in members)

        def placed(members: list[_Account]) -> float:
            return sum(self._fraction(_use(_less(after.get(one, one.held), one.reported))) for one in members)

        def standing(account: _Account, measure: Callable[[list[_Account]], float]) -> float:
            return next(measure(members) / weight for members, weight in parties if account in members)

        def keeps_share(measure: Callable[[list[_Account]], float]) -> bool:
            active = [(part, weight) for members, weight in parties if (part := measure(members)) or poor in members]
            fair = sum(part for part, _weight in active) / sum(weight for _part, weight in active)
            return standing(rich, measure) + _ROUNDING >= max(standing(poor, measure), fair)

        def key(members: list[_Account]) -> float:
            return sum(map(self._load, members))

        def key_after(members: list[_Account]) -> float:
            return held(members) + sum(self._fraction(one.past) for one in members)

        is_far_above = standing(rich, key) > FAR_ABOVE * standing(poor, key)
        stays_above = standing(rich, key_after) + _ROUNDING >= standing(poor, key_after)
        return is_far_above and stays_above and keeps_share(held) and keeps_share(placed)

    def snapshot(self) -> dict[str, SavedUse]:
        """Return the decayed use by user, for `restore`."""
        ranked = sorted(self._accounts.items(), key=lambda item: -self._fraction(item[1].past))
        return {user: account.past[:3] for user, account in ranked[:SAVED_MAX]}

    def snapshot_of_gpus(self) -> dict[str, float]:
        """Return the decayed use of GPUs by user, for `restore`."""
        return {user: gpus for user in self.snapshot() if (gpus := self._accounts[user].past[3])}

    def restore(self, snapshot: Mapping[str, SavedUse], age_s: float, gpus: Mapping[str, float] | None = None) -> None:
        """Continue from a snapshot that was taken `age_s` ago."""
        for user, (cpus, memory_bytes, slots) in snapshot.items():
            kept = 0.5 ** (max(0.0, age_s) / self._account(user).share.half_life_s)
            self._account(user).past = cpus * kept, memory_bytes * kept, slots * kept, (gpus or {}).get(user, 0.0) * kept


def next_on_node(waiting: Sequence[str], running: Iterable[str], count: int) -> list[int]:
    """Return the places in a node's own line of the `count` jobs that start next: each time, the oldest of the user who runs fewest.

    `waiting` and `running` name the user of each job. Shares need no weight here, because the manager has applied them to the line.
    """
    runs = Counter(running)
    left, chosen = list(range(len(waiting))), []
    for _ in range(min(count, len(left))):
        place = min(left, key=lambda one: runs[waiting[one]])
        left.remove(place)
        chosen.append(place)
        runs[waiting[place]] += 1
    return chosen
