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

DECLARED: Final[Mapping[str, tuple[Kind, str]]] = {
    "node": ("word", "The node's name."),
    "site": ("word", "The site at which it stands."),
    "owner": ("word", "Its owner."),
    "labels": ("words", "Its labels, such as `audited`. A query may also say `label`."),
    "cluster": ("word", "The cluster that it belongs to."),
    "tags": ("words", "The tags that its owner has set."),
    "cpus": ("count", "Its cores."),
    "whole_cores": ("switch", "Each booked core is a physical one, whose other threads nobody can book."),
    "load": ("count", "Its one-minute load average."),
    "busy": ("count", "The average number of its jobs' threads that run or wait for a core."),
    "memory": ("bytes", "Its memory."),
    "memory_free": ("bytes", "Its free memory."),
    "disk": ("bytes", "The size of its disk."),
    "disk_free": ("bytes", "The free space on its disk."),
    "gpus": ("count", "The GPUs that it lends. A job that demands `gpus>=N` books N."),
    "gpu_cards": ("words", "The UUID, vendor, memory, driver and model of each of these GPUs."),
    "gpus_busy": ("words", "The UUIDs of those GPUs that jobs have booked."),
    "gpu_checkpoints": ("switch", "It can checkpoint jobs that have one GPU."),
    "rdma": ("word", "The fabric of the RDMA devices that it lends. A job that demands this attribute gets them."),
    "arch": ("word", "Its processor's architecture, such as `x86_64`."),
    "kernel": ("word", "Its kernel, such as `6.12.9-amd64`."),
    "os": ("word", "Its distribution, such as `debian-12`."),
    "release": ("word", "Its release of XtreemOS, as in `release>=0.5`."),
    "runtimes": ("words", "Its languages and compilers, such as `python3`, `gcc`, `java`, `R` and `julia`."),
    "programs": ("words", "The names in its /usr/local/bin, /usr/bin and /bin. `xos nodes` does not list them."),
    "software": ("word", "A hash that is equal on nodes with the same software."),
    "images": ("switch", "It runs jobs in images."),
    "containers": ("switch", "Its jobs may run containers."),
    "folders": ("words", "The folders that its owner shows to members."),
    "folder_ids": ("words", "The identities by which nodes recognize that they show the same folder."),
    "checkpoints": ("switch", "It can checkpoint jobs."),
    "layers": ("count", "The newest format of incremental checkpoints that it restores, or 0."),
    "trusts": ("words", "The nodes from which it accepts migrated jobs."),
    "parallel": ("switch", "It runs parts of parallel jobs."),
    "wide_parallel": ("switch", "It also runs parts of jobs that have more than 254 parts."),
    "part_addresses": ("word", "The address range that it gives to parts."),
    "serves": ("switch", "It can run services."),
    "services": ("words", "The services that run on it."),
    "trees": ("switch", "Its jobs can start other jobs."),
    "spreads": ("switch", "It runs jobs with `--spread`, and their children."),
    "file_scopes": ("switch", "It supports `--files`."),
    "temporary_vos": ("switch", "It supports temporary VOs."),
    "isolation": ("switch", "It supports isolated temporary VOs."),
    "users": ("words", "The members whose jobs run on it."),
    "reservations": ("words", "Its reservations, each as USER/ID."),
    "owner_rules": ("switch", "Its owner has rules."),
    "drained": ("switch", "It belongs to a cluster, and its owner has paused it."),
    "reachable": ("switch", "Other nodes reach it directly."),
    "relayed": ("switch", "Other nodes reach it through a relay."),
    "console": ("word", "The address of its shared console, if it serves one."),
    "troubles": ("words", "The problems that it has found in itself, such as `disk-low`."),
    "clock_off": ("count", "The error of its clock, in seconds."),
    "rootless": ("word", "Only on a node without root: `namespace` if its jobs get a sandbox, and otherwise `plain`."),
    "takes_limits": ("switch", "The node without root accepts `--cpus` and `--memory`."),
    "grid_home": ("switch", "The node without root has the grid's home."),
    "personal_grid": ("word", "Only the nodes of a personal grid have this attribute."),
    "group": ("word", "On a Slurm cluster: the name that its login node and its pilots share."),
    "pilot_time": ("count", "On a Slurm cluster: the seconds that a new pilot has for a job."),
    "time_left": ("count", "On a pilot: the seconds that it still has for a job."),
}
"""The kind of each attribute, and its meaning, which the manual publishes."""
ATTRIBUTES: Final[Mapping[str, Kind]] = {name: kind for name, (kind, _) in DECLARED.items()}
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
