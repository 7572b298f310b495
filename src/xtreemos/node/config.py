"""What a node knows of itself; kept in the private `node/node.json`. Keys have files of their own (vo/pki/authority_keys.py)."""

from __future__ import annotations

import contextlib
import ipaddress
import itertools
from collections.abc import Mapping
from typing import Annotated, Any, Literal

import msgspec

from xtreemos.aem.scheduling.tenants import SHARE_MAX, SHARE_MIN
from xtreemos.errors import UsageError
from xtreemos.foundation import documents
from xtreemos.foundation.network import address_ranges
from xtreemos.foundation.network.addresses import Own, has_address
from xtreemos.foundation.paths import NATS_PORT, RPC_PORT, NodePaths
from xtreemos.foundation.util import formats
from xtreemos.foundation.util.atomic_files import write_atomically
from xtreemos.names import BadName, check_node
from xtreemos.node.rootless_config import Rootless
from xtreemos.vo.model import AWAY_S_MAX
from xtreemos.vo.pki.authority_keys import has_issuing_keys
from xtreemos.vo.records.grid_file import NoGrid

TRANSFERS = 32
OVERBOOK_MAX = 1000
POOL_MACHINES_MAX = 1000
POOL_S_MIN = {"idle_s": 10, "start_s": 60, "silence_s": 30}
POOL_S_MAX = 7 * 86400


class Exposed(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A service that the world reaches by TLS at a port of this machine, if it is that of `user`, written NAME@VO, and he shares it so."""

    service: str
    user: str
    port: Annotated[int, msgspec.Meta(ge=1, le=65535)]
    certificate: str
    """Path of a PEM file with the chain, and with the key unless `key` names another one."""
    key: str = ""


class SharedConsole(msgspec.Struct, frozen=True, kw_only=True):
    """The address at which members sign in with a browser. `certificate` and `key` are as in `Exposed`."""

    origin: str
    certificate: str = ""
    key: str = ""


class PoolSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The options of `xos pool set`."""

    start: str
    stop: str
    machines_max: Annotated[int, msgspec.Meta(ge=0, le=POOL_MACHINES_MAX)]
    idle_s: Annotated[int, msgspec.Meta(ge=POOL_S_MIN["idle_s"], le=POOL_S_MAX)] = 300
    start_s: Annotated[int, msgspec.Meta(ge=POOL_S_MIN["start_s"], le=POOL_S_MAX)] = 600
    silence_s: Annotated[int, msgspec.Meta(ge=POOL_S_MIN["silence_s"], le=POOL_S_MAX)] = 600
    empties: bool = True
    owner: str = ""
    labels: list[str] = []


class NodeConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The private file. `address` is where other nodes and agents reach this one; `core` nodes carry NATS and the CDA."""

    name: str
    address: str
    interface: str = ""
    """Network interface that has `address`, or had it when it was looked last; "" if none had it ever."""
    lost_addresses: list[Own] = []
    """The addresses that the node left because the machine lost them, the oldest first. It returns to the first one that comes back."""
    former: list[str] = []
    """Addresses that it had before, the last one first: others may know it by them."""
    moved: dict[str, str] = {}
    """Addresses that core nodes have left, each with the new one, until the VO says so, too."""
    grid: str = ""
    core: bool = False
    founder: bool = False
    routes: list[str] = []
    server: str = ""
    """Name of its server among those of the fabric, if it took a lost one's place; else that of the node."""
    relays: bool = False
    """Its server holds none of the fabric's data and passes messages on only: a core node that was taken out of the VO."""
    vos: list[str] = []
    places: dict[str, int] = {}
    """The places by which VOs keep their ports after an earlier one has gone; see `vo_places`."""
    slots: int = 0
    """The number of jobs at a time. 0 means 16 for each core."""
    transfers: Annotated[int, msgspec.Meta(ge=0)] = TRANSFERS
    """The number of file transfers that run beside the job slots. With 0, a transfer is an ordinary job."""
    overbook: Annotated[float, msgspec.Meta(ge=1, le=OVERBOOK_MAX)] = 1.0
    """How many times jobs may book each core."""
    whole_cores: bool = False
    """Whether a booked core is a physical one, whose further threads no job can book."""
    dedicated: bool = False
    """Whether the machine exists for its jobs, which then leave Linux's idle scheduling class."""
    memory_bytes: Annotated[int, msgspec.Meta(ge=0, lt=1 << 60)] = 0
    """How much memory all jobs together may book and use; 0: all but the reserve (`sandbox.protection`)."""
    shares: dict[str, Annotated[float, msgspec.Meta(ge=SHARE_MIN, le=SHARE_MAX)]] = {}
    """The weights by which VOs divide the node when several want it; a VO that is not named has 1."""
    network: str = "outgoing"
    """`"none"` forbids jobs all outgoing connections."""
    calls_out: bool = True
    """Whether the node uses the relay of a core node when others cannot reach it."""
    relay_bytes_per_s: int = 100 << 20
    """The bandwidth that a core node relays for each machine. 0 disables the relay."""
    stores_by_relay: bool = False
    """Whether the node stores new files while others reach it only through a relay."""
    private_networks: list[str] = []
    """Trusted networks, such as `["10.1.0.0/16"]`, in which parallel jobs use unencrypted vxlan on port 7600/udp."""
    link_local: bool = False
    """Whether jobs may reach 169.254.0.0/16, where a cloud serves this machine's credentials."""
    local_networks: Literal["open", "closed"] = "open"
    """Whether jobs may reach private addresses, and the networks in which this machine has an address."""
    private_providers: list[str] = []
    """Origins, such as `["https://login.internal"]`, of identity providers, mail servers and webhooks that a core node may contact
    at a private address or without TLS. The administrators of all its VOs can use them."""
    provider_proxy: str = ""
    """The HTTP proxy through which a core node reaches public identity providers, such as `http://proxy.example:3128`."""
    provider_ca: str = ""
    """A PEM file of certificate authorities that a core node trusts for identity providers, beside those of the system."""
    job_addresses: str = ""
    """The addresses of jobs, from /16 to /22. The default is 10.244.0.0/16, or a free range if that collides with a route.
    A member's jobs can connect only between machines with the same range."""
    part_addresses: str = ""
    """The addresses of the parts of parallel jobs, a /24. The default is 10.245.0.0/24. All machines of a job need the same range."""
    service_addresses: str = ""
    """The addresses of services, a /16. The default is 10.246.0.0/16. Programs migrate only between machines with the same range."""
    exposed: list[Exposed] = []
    """Services that hosts outside the VO can reach through this machine by TLS, such as `[{"service": "wiki", "user": "alice@demo",
    "port": 443, "certificate": "/etc/chain.pem", "key": "/etc/key.pem"}]`."""
    console: SharedConsole | None = None
    site: str = ""
    """The value of `resource.site` in the owner's rules, so that many machines can share one file of rules."""
    files: Literal["grid", "local"] = "grid"
    """grid: homes and volumes of XtreemFS; local: homes are folders of this node alone."""
    storage_bytes: int = -1
    """What the owner gives to the VOs' files, each VO; 0 nothing, -1 as the OSD sees fit (half of what is free)."""
    storage_of: dict[str, int] = {}
    """VOs that get another amount than that."""
    transient_in: dict[str, int] = {}
    """The VOs in which this node is transient, with the seconds of silence after which each removes it. `xos join` writes this entry."""
    pools: dict[str, dict[str, PoolSettings]] = {}
    """By VO and name, the pools whose programs this core node runs. `xos pool set` writes this entry."""
    disks: list[str] = []
    """Folders on further disks for the VOs' files; each VO has one of its own in them. Files lie there: one is taken out only when its disk is gone for good."""
    tmp_bytes: int = -1
    """Size of the disk that each user's programs have as /tmp and /var/tmp; 0: they have memory, -1: as `scratch` sees fit."""
    image_cache_bytes: int = -1
    """The bound of each VO's cache of software images; 0: no jobs with images run here, -1: as the image process sees fit."""
    away_s: Annotated[int, msgspec.Meta(ge=0, le=AWAY_S_MAX)] = AWAY_S_MAX
    """How long a foreground job waits for a machine that is not a node, such as a sleeping laptop. 0 gives it no extra time."""
    away_output_bytes: Annotated[int, msgspec.Meta(ge=0, le=1 << 30)] = 16 << 20
    """The buffer in memory for each output of such a job, at most 1 GiB."""
    gpus: str = "auto"
    """The GPUs that guests get: all, none, auto (accelerators without a display), or UUIDs with commas between them."""
    containers: bool = False
    """Jobs may create user namespaces, as Apptainer needs."""
    rdma: str = "none"
    """The InfiniBand and RoCE devices that guests get: all, none, or names with commas between them."""
    rdma_fabric: str = "default"
    """A name that is the same on all nodes whose RDMA devices reach each other."""
    owners: tuple[str, ...] = ()
    """Members, such as `["carol@physics"]`, who see their VO's jobs on this machine in the console, and can end its reservations."""
    audit_bytes: Annotated[int, msgspec.Meta(ge=0, lt=1 << 60)] = 0
    """How much of each audit log is kept. Older segments are deleted, and 0 keeps everything."""
    audit_syslog: str = ""
    """The socket of syslog, usually `"/dev/log"`. Each audit entry is copied there."""
    metrics: str = ""
    """The address at which Prometheus reads the metrics, such as `"127.0.0.1:9176"`. Anyone who reaches it sees the names,
    programs and usage of guests."""
    health_script: str = ""
    """The absolute path of a program. While it fails, the node takes no new jobs."""
    health_every_s: Annotated[float, msgspec.Meta(ge=1, le=86400)] = 60.0
    """The interval at which the health script runs."""
    health_timeout_s: Annotated[float, msgspec.Meta(ge=1, le=3600)] = 30.0
    """The health script fails if it runs longer than this."""
    rootless: Rootless | None = None
    """Only a node without root has this entry, which `xos join --user` writes."""
    created_at: float = 0.0

    def storage_for(self, vo: str) -> int:
        """Return what the owner gives to the files of one VO, as `storage_bytes`. A transient node gives nothing."""
        return 0 if vo in self.transient_in else self.storage_of.get(vo, self.storage_bytes)

    def vo_places(self) -> dict[str, int]:
        """Return each VO's place for `vo_ports`: the one in `places`, or else the lowest free one."""
        kept = {vo: self.places[vo] for vo in self.vos if vo in self.places}
        free = (place for place in itertools.count() if place not in kept.values())
        return {vo: kept[vo] if vo in kept else next(free) for vo in self.vos}

    @property
    def rpc_port(self) -> int:
        """The TLS port at which others look for this node."""
        return (self.rootless and self.rootless.port) or RPC_PORT

    @property
    def nats_port(self) -> int:
        """The port of this core node's NATS server."""
        return self.rpc_port + NATS_PORT - RPC_PORT

    @property
    def server_name(self) -> str:
        """Name of this node's server among those of the fabric."""
        return self.server or self.name


_last_usable: dict[NodePaths, NodeConfig] = {}


def listens_at(config: NodeConfig) -> str:
    """Return on which address the node's servers listen: its own, or all if no interface has had that, as a router passes on what comes there."""
    return config.address if config.rootless or config.interface or has_address(config.address) else "0.0.0.0"  # as the RPC port does


def node_of(server: str) -> str:
    """Return the node of a server: it has that name, or that name, a dot and what tells it from a lost one."""
    return server.partition(".")[0]


def is_node(paths: NodePaths) -> bool:
    """Tell whether this machine is a node already."""
    return (paths.private / "node.json").exists()


def load_node(paths: NodePaths) -> NodeConfig:
    """Read `node/node.json`; raises NoGrid if this machine is no node."""
    path = paths.private / "node.json"
    try:
        config = formats.read_edited(path, NodeConfig)
    except FileNotFoundError:
        raise NoGrid(
            f"this machine is no node yet (no {path})", "found a grid with `xos up`, or join one: xos join TOKEN"
        ) from None
    except UsageError as error:
        raise UsageError(documents.unusable(str(path), error), "correct it, or remove it so that `xos up` restores its spare copy") from error
    try:
        check_node(config.name)
    except BadName as error:
        raise BadName(f"{path} cannot be used: {error.message}", error.hint) from error
    _last_usable[paths] = config
    return config


def usable_settings(paths: NodePaths) -> NodeConfig:
    """As `load_node`, for a running daemon: while the file has a mistake, the settings that this process read last stay in force."""
    try:
        return load_node(paths)
    except UsageError:
        if paths not in _last_usable:
            raise
        return _last_usable[paths]


class FollowedSettings:
    """Gives `usable_settings` for the price of one `stat` while the file is unchanged."""

    def __init__(self, paths: NodePaths) -> None:
        self._paths = paths
        self._file = paths.private / "node.json"
        self._version: tuple[int, int] | None = None
        self._config = usable_settings(paths)

    def now(self) -> NodeConfig:
        """Return the present settings, or the last ones while an editor replaces the file."""
        with contextlib.suppress(FileNotFoundError, NoGrid):
            status = self._file.stat()
            if (version := (status.st_ino, status.st_mtime_ns)) != self._version:
                self._config, self._version = usable_settings(self._paths), version
        return self._config


def mistakes(paths: NodePaths) -> list[str]:
    """Return why `node/node.json` cannot be used, or else its `complaints`."""
    try:
        return complaints(paths, load_node(paths))
    except UsageError as error:
        return [error.line()]


def carries(paths: NodePaths, config: NodeConfig, vo: str) -> bool:
    """Tell whether this node offers a VO's services. A core node is an ordinary resource of VOs that it joined by an ordinary token."""
    return config.core and has_issuing_keys(paths.private / "vo" / vo)


def unknown_settings(paths: NodePaths) -> dict[str, Any]:
    """Return what stands in `node/node.json` and is no setting of this version; {} if there is no such file."""
    path = paths.private / "node.json"
    return formats.unknown_entries(formats.read_edited(path, dict[str, Any]), NodeConfig) if path.exists() else {}


def complaints(paths: NodePaths, config: NodeConfig) -> list[str]:
    """Return what `xos up` says of slips of the pen in `node/node.json`."""
    path = paths.private / "node.json"
    said = []
    if unknown := unknown_settings(paths):
        said.append(f"{path} has settings that this version does not know: {', '.join(sorted(unknown))}; they stay there and do nothing")
    if config.network not in ("outgoing", "none"):
        said.append(f'in {path} "network" is neither "outgoing" nor "none": programs of guests reach no other machine')
    if config.metrics and metrics_at(config) is None:
        said.append(f'in {path} "metrics" is no address with a port, such as "127.0.0.1:9176": none are served')
    said += [f'in {path} "private_networks" has {text!r}, which is no network such as "10.1.0.0/16"' for text in config.private_networks if not _network(text)]
    try:
        wanted_ranges(config)
    except ValueError as error:
        said.append(f"in {path} {error}: jobs get the default addresses")
    return said


def wanted_ranges(config: NodeConfig) -> address_ranges.Ranges:
    """Return the address ranges that the settings call for. Raises ValueError with a line for the owner."""
    return address_ranges.from_settings({kind: getattr(config, setting) for kind, setting in address_ranges.SETTINGS.items()})


def _network(text: str) -> list[ipaddress.IPv4Network]:
    try:
        return [ipaddress.IPv4Network(text, strict=False)]
    except ValueError:
        return []


def private_networks(config: NodeConfig) -> list[ipaddress.IPv4Network]:
    """Return the networks that the owner calls private, of which none lies in another."""
    return list(ipaddress.collapse_addresses(network for text in config.private_networks for network in _network(text)))


def metrics_at(config: NodeConfig) -> tuple[str, int] | None:
    """Return the address and port at which the owner wants metrics served, None if at none."""
    host, _, port = config.metrics.rpartition(":")
    try:
        return (str(ipaddress.ip_address(host.strip("[]"))), int(port)) if 0 < int(port) < 65536 else None
    except ValueError:
        return None


def with_vos(config: NodeConfig, vos: list[str]) -> NodeConfig:
    """Return the settings with this list of VOs. Those that stay keep their ports."""
    places = {vo: place for vo, place in config.vo_places().items() if vo in vos}
    is_plain = all(vos.index(vo) == place for vo, place in places.items())
    return msgspec.structs.replace(config, vos=vos, places={} if is_plain else places)


def with_shares(config: NodeConfig, changes: Mapping[str, float | None]) -> NodeConfig:
    """Return the settings with these shares between VOs. None removes a VO's share."""
    shares = {vo: share for vo, share in {**config.shares, **changes}.items() if share is not None}
    return msgspec.structs.replace(config, shares=shares)


def save_node(paths: NodePaths, config: NodeConfig) -> None:
    """Write `node/node.json`; settings that this version does not know stay in it."""
    paths.private.mkdir(parents=True, exist_ok=True, mode=0o700)
    paths.private.chmod(0o700)
    write_atomically(paths.private / "node.json", formats.to_json(config, others=unknown_settings(paths)))
