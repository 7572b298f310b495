"""What a lab is: its nodes, sites, addresses and names, as frozen values.

Pure: no I/O, clock or randomness. Labs never meet: each has a switch namespace of its own that is connected to nothing else,
so all of them use the same addresses, 10.78.SITE.0/24, with the switch as gateway .1 and node N at .(10 + N).
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Iterable
from dataclasses import asdict, dataclass, replace
from typing import Any

from xtreemos.errors import NotFound, UsageError, XosError

DEFAULT_NAME = "default"
VO = "demo"
NODES_MAX = 200  # the last byte of an address is 10 + N
SITES_MAX = 50
CORES_IF_POSSIBLE = 3
OTHER_SOFTWARE = "other-software"
"""n2 has the C library, Python and os-release of another release, and neither make nor gcc."""
OLD_KERNEL = "old-kernel"
"""The mounts speak the FUSE protocol of Linux 6.1."""
UNKIND = (
    "stub-resolver",
    "software-disk",
    "firewall",
    "small-disk",
    "owners-socket",
    OTHER_SOFTWARE,
    "second-interface",
    "small-mtu",
    "directory",
    OLD_KERNEL,
)
"""What real machines have and a lab's have not, if nobody asks for it. Each has brought down jobs that ran well in a lab."""
FORGETFUL = "forgetful-disk"
"""A power cut takes what was not synced, and the machine has another boot id then."""
ROUTERS = "routers"
"""From n3 on, each machine that is no core node is behind a router of its own, at the same private address. Every other router is symmetric."""
GPUS = "gpus"
"""Each machine has two stand-ins for GPUs."""
SLURM = "slurm"
"""Beside the nodes there is a Slurm cluster, whose machines have the laptop's account and one /home."""
_SLURM_NAMES = {NODES_MAX + 1: "login", NODES_MAX + 2: "c1", NODES_MAX + 3: "c2"}
PRIVATE_ADDRESS = "192.168.1.2"
LAPTOP = "laptop"
"""The name of the one machine that is no node."""
LAPTOP_ACCOUNT = "me"
WITH_ACCOUNT = (LAPTOP, *_SLURM_NAMES.values())
"""The machines that are used by that account."""
EVERY_OTHER = "all"
DELAY_MS_MAX = 60_000
_LAPTOP_HOSTS = range(220, 250)  # the last bytes of its addresses, above those of nodes
_LAPTOP_UIDS = range(40_000, 60_000)
RECORD_VERSION = 1
_LAB_NAME = re.compile(r"[a-z0-9][a-z0-9-]{0,30}")
_USERS_OF_A_LAB = ("alice", "bob")


class LabError(XosError):
    """The lab could not do it; the text says which step failed. Run `xos lab down` to remove what is left of a broken lab."""

    fault = "environment"
    code = "lab"


class NoSuchLab(NotFound):
    """There is no lab of that name; make it with `xos lab up`, see all with `xos lab list`."""

    code = "no-such-lab"


class NoSuchNode(NotFound):
    """The lab has no node of that name; see its nodes with `xos lab list`."""

    code = "no-such-node"


class WrongState(XosError):
    """The node is not in the state that the command needs (it is off, frozen or already running). Nothing was done."""

    fault = "caller"
    code = "wrong-state"


@dataclass(frozen=True, slots=True)
class Running:
    """The init process of a live node, or what holds the switch: its pid and start time (clock ticks after boot, which makes the pid unmistakable)."""

    pid: int
    start_ticks: int


@dataclass(frozen=True, slots=True)
class Node:
    """One machine of the lab. `init` is None while its power is off."""

    index: int
    site: int
    core: bool
    init: Running | None = None
    moves: int = 0
    """How often the laptop has changed its address."""

    @property
    def is_laptop(self) -> bool:
        """Whether this is the machine without a node."""
        return self.index == 0

    @property
    def is_of_slurm(self) -> bool:
        """Whether this machine belongs to the Slurm cluster."""
        return self.index in _SLURM_NAMES

    @property
    def name(self) -> str:
        """`n1`, `n2`, ...: host name, and name of its port on the switch."""
        return LAPTOP if self.is_laptop else _SLURM_NAMES.get(self.index, f"n{self.index}")

    @property
    def address(self) -> str:
        """IPv4 address of its eth0."""
        host = _LAPTOP_HOSTS[self.moves % len(_LAPTOP_HOSTS)] if self.is_laptop else 10 + self.index
        return f"10.78.{self.site}.{host}"


NEW_LAPTOP = Node(0, 1, core=False)
SLURM_MACHINES = tuple(Node(index, 1, core=False) for index in _SLURM_NAMES)
SLURM_LOGIN = SLURM_MACHINES[0]


@dataclass(frozen=True, slots=True)
class Link:
    """What packets suffer between two machines, in each direction. The names are sorted."""

    one: str
    other: str
    delay_ms: int = 0
    loss_percent: float = 0.0


@dataclass(frozen=True, slots=True)
class Lab:
    """A whole lab as `lab.json` keeps it. `switch` holds the bridges' network namespace; `ready` is False until `up` has finished;
    a `bare` lab has machines without our software.
    """

    name: str
    sites: int
    nodes: tuple[Node, ...]
    switch: Running | None = None
    ready: bool = False
    bare: bool = False
    files: str = "grid"
    """What `xos up --files` is told on each node."""
    unkind: tuple[str, ...] = ()
    """Which of UNKIND its machines have."""
    laptop: Node | None = None
    links: tuple[Link, ...] = ()
    slurm: tuple[Node, ...] = ()

    @property
    def machines(self) -> tuple[Node, ...]:
        """The nodes, the Slurm cluster and the laptop."""
        return (*self.nodes, *self.slurm, *([self.laptop] if self.laptop else []))

    def node(self, name: str) -> Node:
        """Return the node called `name`; raise NoSuchNode."""
        for node in self.machines:
            if node.name == name:
                return node
        if name == LAPTOP:
            raise NoSuchNode(f"lab {self.name} has no laptop", "`xos lab add --laptop` adds it")
        raise NoSuchNode(f"lab {self.name} has no node {name!r}", f"its nodes are {', '.join(n.name for n in self.nodes)}")

    def has_router(self, node: Node) -> bool:
        """Tell whether a machine can only call out."""
        return ROUTERS in self.unkind and not node.core and 2 < node.index <= NODES_MAX

    def has_other_software(self, node: Node) -> bool:
        """Tell whether a machine's /usr differs from the host's."""
        return OTHER_SOFTWARE in self.unkind and node.index == 2

    def with_node(self, node: Node) -> Lab:
        """Return the lab with `node` in place of its namesake, or added."""
        if node.is_laptop:
            return replace(self, laptop=node)
        if node.is_of_slurm:
            return replace(self, slurm=tuple({one.index: one for one in (*self.slurm, node)}.values()))
        others = [other for other in self.nodes if other.index != node.index]
        return replace(self, nodes=tuple(sorted([*others, node], key=lambda n: n.index)))

    def with_link(self, one: str, other: str, **change: Any) -> Lab:
        """Return the lab with these fields changed in the link of two machines; `other` may be EVERY_OTHER."""
        if one == other:
            raise UsageError("a link needs two different machines")
        peers = {*self.machines} - {self.node(one)} if other == EVERY_OTHER else {self.node(other)}
        links = {(link.one, link.other): link for link in self.links}
        for peer in peers:
            first, second = sorted((self.node(one).name, peer.name))
            links[first, second] = replace(links.get((first, second), Link(first, second)), **change)
        return replace(self, links=tuple(link for _, link in sorted(links.items()) if link.delay_ms or link.loss_percent))

    def to_json(self) -> dict[str, Any]:
        """Return what `lab.json` holds."""
        return {"version": RECORD_VERSION, **asdict(self)}


def lab_from_json(raw: dict[str, Any]) -> Lab:
    """Rebuild a Lab from what `to_json` made; raise LabError if another version wrote it."""
    if raw.get("version") != RECORD_VERSION:
        raise LabError("the lab was made by another version of xos", "remove it with `xos lab down`")
    return Lab(
        name=str(raw["name"]),
        sites=int(raw["sites"]),
        nodes=tuple(map(_node, raw["nodes"])),
        switch=_running(raw["switch"]),
        ready=bool(raw["ready"]),
        bare=bool(raw["bare"]),
        files=str(raw.get("files", "grid")),
        unkind=tuple(map(str, raw.get("unkind", ()))),
        laptop=_node(raw["laptop"]) if raw.get("laptop") else None,
        links=tuple(Link(**link) for link in raw.get("links", ())),
        slurm=tuple(map(_node, raw.get("slurm", ()))),
    )


def _node(raw: dict[str, Any]) -> Node:
    return Node(int(raw["index"]), int(raw["site"]), bool(raw["core"]), _running(raw["init"]), int(raw.get("moves", 0)))


def laptop_uid(lab_name: str) -> int:
    """The uid of the laptop's account. It differs between labs, because the kernel has one keyring for each uid."""
    return _LAPTOP_UIDS[zlib.crc32(lab_name.encode()) % len(_LAPTOP_UIDS)]


def slurm_uid(lab_name: str) -> int:
    """The uid of the account on the Slurm cluster."""
    return laptop_uid(lab_name) - len(_LAPTOP_UIDS)


def _running(raw: dict[str, Any] | None) -> Running | None:
    return Running(int(raw["pid"]), int(raw["start_ticks"])) if raw else None


def check_lab_name(text: str) -> str:
    """Return `text` if it may name a lab (it becomes a folder, a cgroup and a network namespace)."""
    if not _LAB_NAME.fullmatch(text):
        raise UsageError(f"{text[:64]!r} is not a valid lab name", "use 1 to 31 of a-z, 0-9 and -")
    return text


def check_unkind(words: Iterable[str]) -> tuple[str, ...]:
    """Return `words` if each is one of UNKIND, FORGETFUL, ROUTERS, GPUS or SLURM."""
    wanted = tuple(words)
    for word in wanted:
        if word not in (*UNKIND, FORGETFUL, ROUTERS, GPUS, SLURM):
            raise UsageError(
                f"no lab has {word[:64]!r}", f"there are: {', '.join(UNKIND)}, {FORGETFUL}, {ROUTERS}, {GPUS}, {SLURM}"
            )
    return wanted


def plan(name: str, nodes: int, sites: int, core: int | None = None) -> Lab:
    """Lay out a new lab: nodes go round the sites in turn; `core` nodes (default 3 if there are as many, else 1) come first."""
    check_lab_name(name)
    if not 1 <= nodes <= NODES_MAX:
        raise UsageError(f"a lab has 1 to {NODES_MAX} nodes, not {nodes}")
    if not 1 <= sites <= min(SITES_MAX, nodes):
        raise UsageError(f"a lab of {nodes} nodes has 1 to {min(SITES_MAX, nodes)} sites, not {sites}")
    if core is None:
        core = CORES_IF_POSSIBLE if nodes >= CORES_IF_POSSIBLE else 1
    if core not in {1, CORES_IF_POSSIBLE} or core > nodes:
        raise UsageError(f"1 or {CORES_IF_POSSIBLE} nodes can be core nodes, and at most all {nodes}, not {core}")
    members = tuple(Node(index, 1 + (index - 1) % sites, index <= core) for index in range(1, nodes + 1))
    return Lab(name, sites, members)


def heads_by_site(lab: Lab, count: int) -> dict[str, list[Node]]:
    """Return the first `count` plain nodes of each site but s1, which stays on the core's fabric."""
    if not count:
        return {}
    if count not in {1, CORES_IF_POSSIBLE} or lab.sites == 1:
        raise UsageError("--heads is 1 or 3, and needs --sites 2 or more")
    found = {
        f"s{site}": [one for one in lab.nodes if one.site == site and not one.core][:count] for site in range(2, lab.sites + 1)
    }
    for site, heads in found.items():
        if len(heads) < count:
            raise UsageError(
                f"site {site} has too few machines for its heads, since core nodes cannot be any", "add --nodes, or use --core 1"
            )
    return found


def site_links(lab: Lab, delay_ms: int) -> tuple[Link, ...]:
    """Return a slow link for each two nodes of different sites."""
    if not 0 <= delay_ms <= DELAY_MS_MAX:
        raise UsageError(f"a delay is 0 to {DELAY_MS_MAX} milliseconds")
    pairs = [(one.name, other.name) for one in lab.nodes for other in lab.nodes if one.site != other.site and one.name < other.name]
    return tuple(Link(one, other, delay_ms) for one, other in sorted(pairs) if delay_ms)


def next_node(lab: Lab, site: str | None = None) -> Node:
    """Lay out the node that `add` makes: the next number, in the given site (`s2`) or the next in turn; never a core node."""
    index = 1 + max(node.index for node in lab.nodes)
    if index > NODES_MAX:
        raise UsageError(f"a lab has at most {NODES_MAX} nodes")
    sites = {f"s{number}": number for number in range(1, lab.sites + 1)}
    if site is not None and site not in sites:
        raise UsageError(f"lab {lab.name} has no site {site!r}", f"its sites are {', '.join(sites)}")
    return Node(index, sites[site] if site else 1 + (index - 1) % lab.sites, core=False)


def hosts_file(lab: Lab, me: Node) -> str:
    """Text of a node's /etc/hosts: itself and all its fellows by name."""
    lines = ["127.0.0.1 localhost", "::1 localhost ip6-localhost ip6-loopback"]
    if me.is_laptop:  # it knows no node by name
        return "\n".join([*lines, f"127.0.1.1 {LAPTOP}"]) + "\n"
    known = SLURM_MACHINES if me.is_of_slurm else {*lab.nodes, me}
    lines += [f"{node.address} {node.name}" for node in sorted(known, key=lambda n: n.index)]
    return "\n".join(lines) + "\n"


def user_names() -> tuple[str, ...]:
    """Users that `up` makes, the VO's administrator first."""
    return _USERS_OF_A_LAB
