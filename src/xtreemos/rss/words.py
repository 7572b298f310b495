"""The words of ADS: which ones nodes have, which one a query needs, and their soft state at the sites that store them.

A word such as `tags=fpga` only says that a site is worth asking. It is never withdrawn: it expires unless its site repeats it.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Collection, Iterator, Mapping
from typing import Any, Final

from xtreemos.foundation.attributes import OWN_PREFIX
from xtreemos.foundation.query import Group, Query, Test, conditions, quantity
from xtreemos.rss.model import Kinds, Link

LIFE_S: Final = 600.0
REPEAT_S: Final = 180.0
RETRY_S: Final = 5.0
WORDS_EACH_MAX: Final = 4096
"""The words that one site announces, and that a head stores for one site."""
OWN_WORDS_MAX: Final = WORDS_EACH_MAX // 2
"""Of these, the words of members' attributes. They must leave room for those of jobs and services."""
WORDS_MAX: Final = 262_144
HOLDERS_MAX: Final = 8192
NAMES: Final = ("reservations", "services", "users", "visitors", "tags", "labels", "owner")
"""The attributes whose values are words, beside those of applications; usually the rarest first."""


def words_of(facts: Mapping[str, Any]) -> Iterator[str]:
    """Yield a node's words: NAME for each attribute that it has, and NAME=VALUE for each value that is text."""
    for name, value in facts.items():
        if (name in NAMES or name.startswith(OWN_PREFIX)) and value not in ([], ()):
            yield name
            yield from (f"{name}={one}" for one in (value if isinstance(value, list | tuple) else [value]) if isinstance(one, str))


def word_for(asked: Query) -> str | None:
    """Return a word that every matching node has; None if there is none."""
    found = []
    for test in conditions(asked):
        if isinstance(test, Test) and test.op != "!=" and (test.name in NAMES or test.name.startswith(OWN_PREFIX)):
            is_exact = test.op in ("=", "==") and (test.name in NAMES or quantity(test.value) is None)
            rarity = NAMES.index(test.name) if test.name in NAMES else -1
            found.append((not is_exact, rarity, f"{test.name}={test.value}" if is_exact else test.name))
    return min(found)[2] if found else None


def named_values(asked: Query, name: str) -> set[str] | None:
    """Return the values of which a matching node must have one, as in `node==a or node==b`; None if any may do."""
    if isinstance(asked, Test):
        return {asked.value} if asked.name == name and asked.op in ("=", "==") else None
    if not isinstance(asked, Group):
        return None
    bound = [values for part in asked.parts if (values := named_values(part, name)) is not None]
    if asked.every:
        return min(bound, key=len, default=None)
    return set().union(*bound) if len(bound) == len(asked.parts) else None


class WordStore:
    """The words that one head stores for sites, by their hashes."""

    def __init__(self) -> None:
        self._holders: dict[int, dict[str, Kinds]] = {}
        self._ends_s: OrderedDict[tuple[int, str], float] = OrderedDict()
        self._counts: Counter[str] = Counter()

    def put(self, word: int, holder: Link, now_s: float) -> bool:
        """Store a word for LIFE_S. Return False if a limit forbids it; other words are never pushed out."""
        self._expire(now_s)
        site, kinds = holder
        if self._ends_s.pop((word, site), None) is None:
            is_full = len(self._ends_s) >= WORDS_MAX or len(self._holders.get(word, ())) >= HOLDERS_MAX
            if is_full or self._counts[site] >= WORDS_EACH_MAX:
                return False
            self._counts[site] += 1
        self._ends_s[word, site] = now_s + LIFE_S
        self._holders.setdefault(word, {})[site] = kinds
        return True

    def holders(self, word: int, now_s: float) -> list[Link]:
        """Return the sites that have announced a word."""
        self._expire(now_s)
        return list(self._holders.get(word, {}).items())

    def _expire(self, now_s: float) -> None:
        while self._ends_s and next(iter(self._ends_s.values())) <= now_s:
            (word, site), _end_s = self._ends_s.popitem(last=False)
            self._counts[site] -= 1
            del self._holders[word][site]
            if not self._holders[word]:
                del self._holders[word]


class Announcements:
    """When a site's own words are due. A word that goes and returns within REPEAT_S is not sent again."""

    def __init__(self) -> None:
        self._due_s: dict[str, float] = {}

    def take(self, words: Collection[str], now_s: float, count: int) -> list[str]:
        """Return up to `count` of the current words to send now, new ones first."""
        self._due_s = {word: due_s for word, due_s in self._due_s.items() if due_s > now_s or word in words}
        unsent = [word for word in words if word not in self._due_s]
        room = OWN_WORDS_MAX - sum(word.startswith(OWN_PREFIX) for word in self._due_s)
        own = sorted((word for word in unsent if word.startswith(OWN_PREFIX)), key=lambda word: "=" in word)[:room]
        new = [*(word for word in unsent if not word.startswith(OWN_PREFIX)), *own][: WORDS_EACH_MAX - len(self._due_s)]
        again = sorted((word for word, due_s in self._due_s.items() if due_s <= now_s), key=self._due_s.__getitem__)
        chosen = [*new, *again][:count]
        self._due_s.update(dict.fromkeys(chosen, now_s + REPEAT_S))
        return chosen

    def note_failure(self, word: str, now_s: float) -> None:
        """Send a word again soon."""
        if word in self._due_s:
            self._due_s[word] = now_s + RETRY_S

    def repeat_all(self, now_s: float) -> None:
        """Send every word again: the site's kinds have changed, or it has joined a larger overlay."""
        self._due_s = {word: min(due_s, now_s) for word, due_s in self._due_s.items()}
