"""Tells the `sync` of programs outside jobs which changes were lost. Reads no clock: times are seconds since the boot.

Each login hears once of the losses that have occurred since it began, so that no login takes the report away from another. A user's
loss that no login has heard of is kept for the next one. A loss whose author is unknown is not: most likely it was somebody else's.
"""

from __future__ import annotations

from typing import Final, NamedTuple

LOGINS_MAX: Final = 10_000
"""A login that has been forgotten hears of a loss again."""


class Login(NamedTuple):
    """A user's processes in one session of the kernel (setsid(2))."""

    uid: int
    session: int
    began_s: float


class UserLosses:
    """The newest loss of each user, and what the logins have heard."""

    def __init__(self) -> None:
        self._lost_s: dict[int | None, float] = {}
        self._unheard: set[int | None] = set()
        self._told_s: dict[Login, float] = {}

    def blame(self, uid: int | None, now_s: float) -> None:
        """Note that a user's change is lost. None: its author is not known."""
        self._lost_s[uid] = now_s
        self._unheard.add(uid)

    def has_lost(self, uid: int, since_s: float) -> bool:
        """Tell whether a change that may be a user's has been lost since a time. Root hears of all."""
        return any(lost_s > since_s for author, lost_s in self._lost_s.items() if not uid or author in (uid, None))

    def has_news(self, login: Login) -> bool:
        """Tell whether a login has yet to hear of a loss."""
        return login.uid in self._unheard or self.has_lost(login.uid, self._told_s.get(login, login.began_s))

    def note_told(self, login: Login, now_s: float) -> None:
        """Note that a login has heard of all losses so far."""
        self._unheard.discard(login.uid)
        self._told_s[login] = now_s
        if len(self._told_s) > LOGINS_MAX:
            del self._told_s[next(iter(self._told_s))]
