"""The attributes that members set on a node by `xos attr`: their names, values and limits.

A query calls one `attr.USER.NAME`, so no member can set another one's. `attr.USER` lists the names that a member has set.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Any, Final

import msgspec

from xtreemos.errors import UsageError
from xtreemos.foundation.attributes import OWN_PREFIX

EACH_MAX: Final = 16
NODE_MAX: Final = 256
LIFE_S: Final = 86400.0
LIFE_S_MAX: Final = 30 * 86400.0
_NAME = re.compile(r"[a-z][a-z0-9_-]{0,31}")
_VALUE = re.compile(r"[A-Za-z0-9_.:/+-]{1,64}")
_NUMBER = re.compile(r"-?[0-9]{1,15}(\.[0-9]+)?")


class Attribute(msgspec.Struct, frozen=True):
    """One attribute of one member on a node."""

    user: str
    name: str
    value: str
    ends_at: float


class Change(msgspec.Struct, frozen=True):
    """Parameters of `attr.set`: values by name. None removes an attribute."""

    values: dict[str, str | None]
    life_s: float = LIFE_S

    def check(self) -> None:
        """Raise UsageError for a name or value that a query could not spell, or a lifetime out of range."""
        for name, value in self.values.items():
            check_name(name)
            if value is not None and not _VALUE.fullmatch(value):
                raise UsageError(f"{value[:70]!r} cannot be the value of {name}", "use 1 to 64 of A-Z, a-z, 0-9 and _.:/+-")
        if not 0 < self.life_s <= LIFE_S_MAX:
            raise UsageError("an attribute lasts more than 0 seconds and at most 30 days", "set it again to keep it longer")


def check_name(name: str) -> str:
    """Return `name` if an attribute may have it. Raises UsageError."""
    if not _NAME.fullmatch(name):
        raise UsageError(f"{name[:40]!r} cannot name an attribute", "use 1 to 32 of a-z, 0-9, _ and -, beginning with a letter")
    return name


def fact_name(user: str, name: str = "") -> str:
    """Return the name of an attribute in queries; without `name`, that of the member's list."""
    return f"{OWN_PREFIX}{user}.{name}" if name else OWN_PREFIX + user


def changed(held: Sequence[Attribute], user: str, change: Change, now_at: float) -> list[Attribute]:
    """Return a node's attributes in one VO after a member's change. Raises UsageError."""
    change.check()
    kept = [one for one in held if one.ends_at > now_at and not (one.user == user and one.name in change.values)]
    kept += [Attribute(user, name, value, now_at + change.life_s) for name, value in change.values.items() if value is not None]
    if sum(one.user == user for one in kept) > EACH_MAX or len(kept) > NODE_MAX:
        raise UsageError(f"a node takes {EACH_MAX} attributes of one member and {NODE_MAX} of all", "remove some: xos attr rm NAME")
    return kept


def _typed(text: str) -> str | float:
    """Listings keep the spelling, so `007` and `1.10` stay text in the facts. A query compares both kinds alike."""
    value = (float(text) if "." in text else int(text)) if _NUMBER.fullmatch(text) else text
    return value if str(value) == text else text


def facts_of(held: Iterable[Attribute], now_at: float) -> dict[str, Any]:
    """Return the attributes that have not expired, as a node's facts."""
    facts: dict[str, Any] = {}
    for one in held:
        if one.ends_at > now_at:
            facts[fact_name(one.user, one.name)] = _typed(one.value)
            facts.setdefault(fact_name(one.user), []).append(one.name)
    return facts
