"""`sinfo` and `--test-only`: the rows of `xos nodes` as Slurm's nodes, in one partition. Pure."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from xtreemos.adapters.batch import hostlists, tables
from xtreemos.adapters.batch.injob import moment
from xtreemos.adapters.batch.options import Chosen, Table, ignored, implied, obeyed, refused
from xtreemos.adapters.batch.slurm_looking import Listing
from xtreemos.adapters.batch.slurm_options import INFO, VERSION
from xtreemos.adapters.batch.words import PARTITION
from xtreemos.errors import UsageError
from xtreemos.jobs.model import pause_at_of
from xtreemos.jobs.script import Wanted

SINFO: Final = Table(
    "sinfo",
    "[OPTIONS]",
    INFO,
    obeyed("-h --noheader, -o --format=, -O --Format=, -l --long, -N --Node, -s --summarize, -R --list-reasons, -S --sort="),
    obeyed("-n --nodes=, -p --partition=, -t --states --state=, -d --dead, -r --responding"),
    implied("-a --all, -e --exact, -F --future, --federation, --hide, --local, --noconvert"),
    ignored("-M --clusters=", "there is one cluster"),
    ignored("-v --verbose", "there is no debug output"),
    refused("-i --iterate=", "use `watch sinfo` or `xos top`"),
    refused("-T --reservation", "use `xos reserve`"),
    refused("--json, --yaml", "use `xos nodes --json`"),
    version=VERSION,
)
DOWN: Final = "down*"
"""Slurm's star says that the node does not respond."""
_SHORT: Final = {"idle": "idle", "mixed": "mix", "allocated": "alloc", "drained": "drain", DOWN: DOWN}
_BECAUSE: Final = "takes no new jobs because "
"""Precedes the reason of a node that has closed itself."""
_REASONS: Final = {"drained": "takes no jobs", DOWN: "Not responding"}
"""Of the states in which a node is out of service."""
REASON_WIDTH_MIN: Final = 20
"""Slurm cuts the reasons of `sinfo -R` there, which would leave nothing of a health script's message."""
REASONS_SHOWN: Final = 3
_OTHER_STATES: Final = (
    "all", "completing", "comp", "draining", "fail", "future", "maint", "npc", "perfctrs", "planned", "power_down",
    "powered_down", "powering_down", "powering_up", "reboot_issued", "reboot_requested", "reserved", "resv", "unknown", "unk", "cloud",
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class Node:
    """A node. Of one that is down only the name is known."""

    name: str
    state: str
    cpus: int
    busy_cpus: int
    memory_mib: int
    free_mib: int
    gpus: int
    tags: str
    load: float
    why_closed: str = ""
    pause_at: float | None = None

    @property
    def reason(self) -> str:
        """Why it is out of service, or when it will be; "" if neither."""
        pause = f"will be paused for maintenance at {moment(self.pause_at)}" if self.pause_at else ""
        return self.why_closed or _REASONS.get(self.state, pause)

    @classmethod
    def of(cls, row: Mapping[str, Any]) -> Node:
        """Read a row of `xos nodes --json`."""
        cpus, running = int(row.get("cpus") or 0), int(row.get("running") or 0)
        booked = ((row.get("ledger") or {}).get("used") or {}).get("cpus") or 0
        busy = min(cpus, max(running, int(booked)))
        why_closed = str(row.get("closed") or "").partition(_BECAUSE)[2]
        if row.get("silent"):
            state = DOWN
        elif why_closed or row.get("excluded") or not row.get("serves", True):
            state = "drained"
        else:
            state = "idle" if not running else "mixed" if busy < cpus else "allocated"
        memory, free = (int(row.get(name) or 0) >> 20 for name in ("memory", "memory_free"))
        return cls(
            row["node"],
            state,
            cpus,
            busy,
            memory,
            free,
            int(row.get("gpus") or 0),
            ",".join(row.get("tags") or ()),
            row.get("load") or 0.0,
            why_closed if state == "drained" else "",
            pause_at_of(row),
        )


def hosts_for(wanted: Wanted, rows: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return nodes for a job among the rows of those that match it. Raises UsageError if too few of them would take it."""
    from xtreemos.aem.scheduling import lookahead  # this import would delay every other command
    from xtreemos.aem.scheduling.model import Request

    if len(rows) < wanted.nodes:
        raise UsageError("allocation failure: Requested node configuration is not available", "see `xos nodes`")
    request = Request(wall_s=wanted.wall_s, reservation=wanted.reservation or "")
    hosts, reasons = [], []
    for row in rows:
        node = Node.of(row)
        if node.why_closed or lookahead.outlasts(request, lookahead.pause_left_s(row)):
            reasons.append(f"{node.name}: {node.reason}")
        else:
            hosts.append(node.name)
    if len(hosts) < wanted.nodes:
        hint = "; ".join([*reasons[:REASONS_SHOWN], "see `xos nodes`"])
        raise UsageError("allocation failure: Required node not available (down, drained or reserved)", hint)
    return hosts[: wanted.nodes]


_OF_NODE: Final[dict[str, tuple[str, str, Callable[[Node], object]]]] = {
    "partition": ("P", "PARTITION", lambda _: f"{PARTITION}*"),
    "partitionname": ("R", "PARTITION", lambda _: PARTITION),
    "available": ("a", "AVAIL", lambda _: "up"),
    "time": ("l", "TIMELIMIT", lambda _: "infinite"),
    "defaulttime": ("L", "DEFAULTTIME", lambda _: "n/a"),
    "statecompact": ("t", "STATE", lambda node: _SHORT[node.state]),
    "statelong": ("T", "STATE", lambda node: node.state),
    "nodehost": ("n", "HOSTNAMES", lambda node: node.name),
    "cpus": ("c", "CPUS", lambda node: node.cpus),
    "memory": ("m", "MEMORY", lambda node: node.memory_mib),
    "freemem": ("e", "FREE_MEM", lambda node: node.free_mib),
    "cpusload": ("O", "CPU_LOAD", lambda node: f"{node.load:.2f}"),
    "features": ("f", "AVAIL_FEATURES", lambda node: node.tags or "(null)"),
    "gres": ("G", "GRES", lambda node: f"gpu:{node.gpus}" if node.gpus else "(null)"),
    "reason": ("E", "REASON", lambda node: node.reason or "none"),
}
"""Columns by which nodes are grouped: name -> (letter, title, value)."""
_UNRECORDED: Final = {
    "allocmem": "", "allocnodes": "S", "cluster": "V", "comment": "", "cores": "Y", "disk": "d", "extra": "", "features_act": "b",
    "gresused": "", "groups": "g", "maxcpuspernode": "B", "nodeaddr": "o", "nodeai": "A", "oversubscribe": "h", "port": "",
    "preemptmode": "M", "priorityjobfactor": "I", "prioritytier": "p", "reservation": "i", "root": "r", "size": "s",
    "socketcorethread": "z", "sockets": "X", "statecomplete": "", "threads": "Z", "timestamp": "H", "user": "u", "userlong": "U",
    "version": "v", "weight": "w",
}  # fmt: skip
"""Slurm's other columns, with their letters."""
_OF_NODE.update({name: (letter, name.upper(), lambda _: tables.NO_VALUE) for name, letter in _UNRECORDED.items()})


def _aiot(nodes: Sequence[Node], total: Callable[[Node], int], busy: Callable[[Node], int]) -> str:
    """Return allocated/idle/other/total."""
    serving = [node for node in nodes if node.state not in _REASONS]
    used, usable, every = sum(map(busy, serving)), sum(map(total, serving)), sum(map(total, nodes))
    return f"{used}/{usable - used}/{every - usable}/{every}"


_OF_GROUP: Final[dict[str, tuple[str, str, Callable[[Sequence[Node]], object]]]] = {
    "nodes": ("D", "NODES", len),
    "nodelist": ("N", "NODELIST", lambda nodes: hostlists.compress(node.name for node in nodes)),
    "nodeaiot": ("F", "NODES(A/I/O/T)", lambda nodes: _aiot(nodes, lambda _: 1, lambda node: node.state != "idle")),
    "cpusstate": ("C", "CPUS(A/I/O/T)", lambda nodes: _aiot(nodes, lambda node: node.cpus, lambda node: node.busy_cpus)),
}
_TITLES: Final = {name: title for name, (_, title, _) in (*_OF_NODE.items(), *_OF_GROUP.items())}
_LETTERS: Final = {letter: name for name, (letter, _, _) in (*_OF_NODE.items(), *_OF_GROUP.items()) if letter}


def _selected(chosen: Chosen, nodes: list[Node]) -> list[Node]:
    if chosen.has("--nodes"):
        names = set(hostlists.expand(chosen.get("--nodes")))
        nodes = [node for node in nodes if node.name in names]
    if any(name != PARTITION for name in chosen.items("--partition")):
        chosen.ignore("--partition", f"a job of any partition runs on the nodes of {PARTITION}")
    states = {DOWN if state.lower() in ("down", "no_respond") else state.lower() for state in chosen.items("--states")}
    states = states or (set(_REASONS) if chosen.has("--list-reasons") else {"all"})
    if unknown := states - {*_SHORT, *_SHORT.values(), *_OTHER_STATES}:
        raise UsageError(f"Invalid node state specified: {min(unknown)[:40]}")
    if chosen.has("--dead"):
        nodes = [node for node in nodes if node.state == DOWN]
    if chosen.has("--responding"):
        nodes = [node for node in nodes if node.state != DOWN]
    return [node for node in nodes if states & {"all", node.state, _SHORT[node.state]}]


def _default_format(chosen: Chosen, nodes: Sequence[Node]) -> str:
    if chosen.has("--list-reasons"):
        return f"%{max([REASON_WIDTH_MIN, *(len(node.reason) for node in nodes)])}E %N"
    if chosen.has("--summarize"):
        return "%9P %.5a %.10l %.16F %N"
    if chosen.has("--Node"):
        return "%10N %.5D %.9P %.11T %.4c %.8m %14f %E" if chosen.has("--long") else "%10N %.5D %.9P %6t"
    return "%9P %.5a %.10l %.6D %.11T %N" if chosen.has("--long") else "%9P %5a %10l %6D %6t %N"


def sinfo(words: Sequence[str], rows: Callable[[], Sequence[Mapping[str, Any]]], now_at: float = 0.0) -> Listing:
    """Return what `sinfo` prints: one line for the nodes that agree in all columns. Raises UsageError."""
    chosen = SINFO.parse(words)
    if chosen.words:
        raise UsageError(f"unexpected argument {chosen.words[0][:80]}", "name nodes with -n")
    nodes = _selected(chosen, sorted(map(Node.of, rows()), key=lambda node: tables.sort_key(node.name)))
    if chosen.has("--Format"):
        lead, fields = tables.named_fields(chosen.get("--Format"))
    else:
        lead, fields = tables.letter_fields(chosen.get("--format") or _default_format(chosen, nodes), _LETTERS)
    if unknown := [one.name for one in fields if one.name not in _TITLES]:
        raise UsageError(f"there is no column {unknown[0][:40]!r} here", f"there are: {', '.join(_TITLES)}")
    if empty := [one.name.upper() for one in fields if one.name in _UNRECORDED]:
        chosen.remark(f"the grid does not record {', '.join(empty)}")
    is_by_node = chosen.has("--Node")
    grouped: dict[tuple[object, ...], list[Node]] = {}
    for node in nodes:
        key = (is_by_node and node.name, *(_OF_NODE[one.name][2](node) for one in fields if one.name in _OF_NODE))
        grouped.setdefault(key, []).append(node)

    def cell(name: str, group: Sequence[Node]) -> str:
        return str(_OF_NODE[name][2](group[0]) if name in _OF_NODE else _OF_GROUP[name][2](group))

    groups = list(grouped.values())
    for order in reversed(chosen.items("--sort")):
        if name := _LETTERS.get(order.lstrip("+-#")):
            groups.sort(key=lambda group, name=name: tables.sort_key(cell(name, group)), reverse=order[0] == "-")  # type: ignore[misc]
        else:
            chosen.ignore(f"--sort={order[:20]}", "there is no such column")
    lines = [tables.line(lead, fields, (cell(one.name, group) for one in fields)) for group in groups]
    if not chosen.has("--noheader"):
        date = [time.ctime(now_at)] if chosen.has("--long") else []
        lines = [*date, tables.line(lead, fields, (_TITLES[one.name] for one in fields)), *lines]
    return Listing(lines, chosen.notes())
