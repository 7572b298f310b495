"""Decides for each row of a roster whether it is a present member or a new one, and under which user name. Pure.

An address, a number or a stated user name identifies a person. A real name does so only in a row that has nothing else. Where a
row may or may not be a known person, it is refused: a guess would put a stranger into the group, or make a second account.
"""

from __future__ import annotations

import itertools
import re
from collections import defaultdict
from collections.abc import Sequence

from xtreemos.names import RESERVED_USERS
from xtreemos.vo.model import GROUPS_MAX, Person, User
from xtreemos.vo.person_text import user_stem
from xtreemos.vo.rosters.model import Row, Step


def steps_for(rows: Sequence[Row], known: Sequence[tuple[User, Person]], group: str) -> list[Step]:
    """Return one step for each row. `known` includes removed users, and `group` may be empty."""
    matcher = _Matcher(known, group, stated={_stated(row) for row in rows})
    return [matcher.step_for(row) for row in rows]


def _stated(row: Row) -> str:
    return row.user if re.fullmatch(r"[a-z_][a-z0-9_-]{0,30}", row.user) else user_stem(row.user)


def _keys(one: Row | Person, user: str) -> dict[str, str]:
    """Return what identifies a person. Spreadsheets drop leading zeros."""
    keys = {"mail address": one.mail.lower(), "number": one.number.lower().lstrip("0"), "user name": user}
    return {kind: value for kind, value in keys.items() if value}


class _Matcher:
    """Indexes the known people, and remembers the rows so far."""

    def __init__(self, known: Sequence[tuple[User, Person]], group: str, stated: set[str]) -> None:
        self._group, self._stated = group, stated
        self._known = {user.name: (user, person) for user, person in known if not (user.state == "removed" and user.is_unused)}
        self._taken = {*self._known, *RESERVED_USERS, group, *(one for user, _ in known for one in user.groups)}
        self._users = defaultdict[tuple[str, str], set[str]](set)
        for name, (_, person) in self._known.items():
            for key in (*_keys(person, name).items(), ("name", person.name.casefold())):
                self._users[key].add(name)
        self._earlier: dict[tuple[str, str], Row] = {}

    def step_for(self, row: Row) -> Step:
        if row.problem:
            return Step(row, "refuse", why=row.problem)
        keys = _keys(row, _stated(row)) or {"name": row.name.casefold()}
        for key in keys.items():
            if (other := self._earlier.setdefault(key, row)) is not row:
                if _keys(other, _stated(other)) == keys and (other.name, other.user) == (row.name, row.user):
                    return Step(row, "keep", why=f"repeats line {other.line}")
                return Step(row, "refuse", why=f"line {other.line} has the same {key[0]}")
        found = sorted({name for key in keys.items() for name in self._users[key]})
        if len(found) > 1:
            return Step(row, "refuse", why=f"the row matches both {found[0]} and {found[1]}")
        return self._present(row, keys, *self._known[found[0]]) if found else self._new(row, keys)

    def _present(self, row: Row, keys: dict[str, str], user: User, person: Person) -> Step:
        name = user.name
        for kind, value in _keys(person, name).items():
            if keys.get(kind, value) != value:
                return Step(row, "refuse", name, f"the member {name} has another {kind}; correct the row or the member")
        if user.state == "removed":
            return Step(row, "refuse", name, f"{name} was removed from the VO; delete the row")
        if not self._group or self._group in user.groups:
            return Step(row, "keep", name, f"already {'a member' if user.state == 'active' else user.state}")
        if len(user.groups) >= GROUPS_MAX:
            return Step(row, "refuse", name, f"{name} is in {GROUPS_MAX} groups, which is the most")
        return Step(row, "join", name)

    def _new(self, row: Row, keys: dict[str, str]) -> Step:
        if row.user:
            name = _stated(row)
            if not name or name in self._taken:
                return Step(row, "refuse", why=f"the user name {row.user!r} is not available")
            return Step(row, "invite", name)
        stem = next(filter(None, map(user_stem, (row.number, row.mail, row.name))), "")
        if not stem:
            return Step(row, "refuse", why="no user name can be derived; add a column `User name`")
        namesakes = self._users["name", row.name.casefold()] if row.name else set()
        for other in sorted(namesakes | ({stem} & self._known.keys())):
            user, person = self._known[other]
            differing = keys.keys() & _keys(person, "").keys()
            if user.state != "removed" and "number" not in differing and (other in namesakes or not differing):
                why = f"this may be the member {other}; write that or a new name into a column `User name`"
                return Step(row, "refuse", why=why)
        wishes = itertools.chain([stem], (f"{stem}-{count}" for count in itertools.count(2)))
        self._taken.add(name := next(one for one in wishes if one not in self._taken and one not in self._stated))
        return Step(row, "invite", name)
