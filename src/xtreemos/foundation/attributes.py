"""The attributes that nodes of this version have, and what a query about them cannot mean. Pure.

Nodes judge queries about themselves and take every one that can be read: a newer node may have attributes that this version does not know. So
what is said here is for people who type a query, before it is sent.
"""

from __future__ import annotations

import functools
from collections.abc import Collection, Iterable, Mapping
from typing import Final, Literal

from xtreemos.errors import UsageError
from xtreemos.foundation import query
from xtreemos.foundation.query import BadQuery, Facts, Not, Query, Test

Kind = Literal["word", "words", "count", "bytes", "switch"]

ATTRIBUTES: Final[Mapping[str, Kind]] = {
    "node": "word", "cpus": "count", "memory": "bytes", "disk": "bytes", "arch": "word", "kernel": "word", "os": "word", "gpus": "count",
    "runtimes": "words", "tags": "words", "load": "count", "memory_free": "bytes", "disk_free": "bytes", "users": "words", "reachable": "switch",
    "clock_off": "count", "checkpoints": "switch", "layers": "count", "trusts": "words", "busy": "count", "relayed": "switch",
    "parallel": "switch", "serves": "switch", "services": "words", "trees": "switch", "spreads": "switch", "reservations": "words", "part_addresses": "word",
    "file_scopes": "switch", "images": "switch", "software": "word", "whole_cores": "switch",
    "gpu_cards": "words", "gpus_busy": "words", "containers": "switch", "rdma": "word",
    "temporary_vos": "switch", "isolation": "switch", "owner_rules": "switch",
    "programs": "words", "folders": "words", "folder_ids": "words",
    "rootless": "word", "takes_limits": "switch", "grid_home": "switch", "personal_grid": "word",
    "group": "word", "pilot_time": "count", "time_left": "count",
    "wide_parallel": "switch", "release": "word", "troubles": "words",
    "site": "word", "owner": "word", "labels": "words", "cluster": "word", "drained": "switch",
}  # fmt: skip
OWN_PREFIX: Final = query.OWN_PREFIX
"""The attributes that members set by `xos attr` are named `attr.USER.NAME`."""
BARE_BYTES_MIN: Final = 1 << 20
"""Nobody asks for fewer bytes than this: a number below it lacks its unit."""
SHOWN_MAX: Final = 6


class UnknownAttribute(UsageError):
    """A query names an attribute that no node of the VO has, and no node of this version could have; the text says which there are. Nothing was done."""

    code = "unknown-attribute"


def tests(part: Query) -> Iterable[Test]:
    """Yield the comparisons of a query."""
    if isinstance(part, Test):
        yield part
    elif isinstance(part, Not):
        yield from tests(part.part)
    else:
        for one in part.parts:
            yield from tests(one)


@functools.lru_cache(256)
def demands(where: str | None, name: str) -> bool:
    """Tell whether a query matches only nodes that report an attribute, as `rdma` and `rdma==a or rdma==b` do. Raises BadQuery."""

    def needs(part: Query) -> bool:
        if isinstance(part, Test):
            return part.name == name and not part.matches({})
        return not isinstance(part, Not) and (any if part.every else all)(map(needs, part.parts))

    return name in (where or "").lower() and needs(query.parse(where))


def unknown(asked: Query, others: Collection[str] = ()) -> list[str]:
    """Return the names in a query that are neither of this version nor among `others`, in its order."""
    names = [test.name for test in tests(asked) if not test.name.startswith(OWN_PREFIX)]
    return [name for name in names if name not in ATTRIBUTES and name not in others]


def refuse_unknown(name: str, others: Collection[str]) -> None:
    """Say that there is no attribute `name`, and which there are beside `others` that newer nodes have."""
    import difflib  # every process imports this module, and few need a suggestion

    known = sorted({*ATTRIBUTES, *others})
    near = [one for one in known if name in one] or difflib.get_close_matches(name, known, 1)
    meant = f"did you mean {' or '.join(near)}? there are " if near else "there are "
    raise UnknownAttribute(f"no node has an attribute {name!r}", meant + ", ".join(known))


def check_values(asked: Query) -> None:
    """Refuse what is compared with a value that cannot be meant.

    Raises:
        BadQuery: a word where the attribute is a number, or so few bytes that the unit is missing. Caller's fault; definite.
    """
    for test in tests(asked):
        kind = ATTRIBUTES.get(test.name)
        if test.op == "truthy" or kind not in ("count", "bytes"):
            continue
        value = query.number(test.value)
        if value is None:
            example = "2G" if kind == "bytes" else "2"
            raise BadQuery(f"{test.name} is a number, not {test.value!r}", f"write for example {test.name}>={example}")
        if kind == "bytes" and test.value.isdigit() and 0 < value < BARE_BYTES_MIN:
            raise BadQuery(f"{test.name}{test.op}{test.value} means {test.value} bytes", f"write the unit: {test.name}{test.op}{test.value}G")


def what_there_is(asked: Query, nodes: Collection[Facts]) -> str:
    """Say what nodes have of the attributes that a query asks for, as `arch aarch64 or x86_64, cpus 2 to 8`."""
    names = dict.fromkeys(test.name for test in tests(asked))
    rows = (f"{name} {_summary([facts[name] for facts in nodes if name in facts], ATTRIBUTES.get(name))}" for name in names)
    return ", ".join("other programs" if row == "programs none" else row for row in rows)


def _summary(values: Collection[object], kind: Kind | None) -> str:
    numbers = [value for value in values if isinstance(value, int | float)]
    if numbers:
        least, most = (f"{value / (1 << 30):.1f}G" if kind == "bytes" else str(value) for value in (min(numbers), max(numbers)))
        return least if least == most else f"{least} to {most}"
    words = sorted({str(word) for value in values for word in (value if isinstance(value, list) else [value])})
    return " or ".join([*words[:SHOWN_MAX], "others"] if len(words) > SHOWN_MAX else words) or "none"
