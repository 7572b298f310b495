"""`xos up`, `down`, `status`, `join`, `leave`: this machine as a node."""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
import sys
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from xtreemos.cli import guests
from xtreemos.cli.common import context
from xtreemos.cli.common.confirmation import Yes, confirm
from xtreemos.cli.common.node_problems import full_disks, line, older_daemons, troubles, unfinished_upgrade
from xtreemos.cli.machine import migration
from xtreemos.errors import NotFound, UsageError, XosError
from xtreemos.foundation import releases
from xtreemos.foundation.paths import NodePaths
from xtreemos.foundation.tools import need_node

if TYPE_CHECKING:
    from xtreemos.cli.machine.vo_creation import Founding
    from xtreemos.node.files.space import Gives

WHOAMI_S = 2.0

STORAGE_HELP = "What this machine gives to each VO's files, for example 100G; none, or auto: half of what is free. VO=SIZE: to that VO instead; VO=auto ends that."
DISK_HELP = "A folder on a further disk for the VOs' files, beside the ones that are known; may be given again."
DROP_DISK_HELP = "Give up an additional disk that has failed. Files with no other replica are lost. The other disks take new files again."
TMP_HELP = "Size of the disk that each user's programs have as /tmp here, for example 20G; memory, or auto: 10G, less if the disk is small."
IMAGES_HELP = "Disk space for each VO's cache of software images, for example 20G; none: run no jobs with images; auto: 10G, less if the disk is small."
GPUS_HELP = "The GPUs that jobs can book; `xos doctor` lists the UUIDs. The default, auto, keeps integrated graphics and cards that drive a display. With --user, also the numbers that nvidia-smi prints; the default is then none."
CONTAINERS_HELP = "Let jobs run containers with Apptainer. This is off by default, because guests then reach much more of the kernel."
LOCAL_NETWORKS_HELP = "Whether jobs may connect to private addresses and to this machine's own subnets; open by default. Name servers stay reachable."
RDMA_HELP = "The InfiniBand and RoCE devices that jobs with `--on rdma` get; none by default. Their traffic passes no firewall."
FABRIC_HELP = "The name of the network of these devices, which jobs select with `--on rdma==NAME`."
OVERBOOK_HELP = "How many times jobs may book each core with --cpus. The default is 1: further jobs wait."
MEMORY_HELP = "How much memory all jobs together may book and use, for example 8G; auto, the default: all but about a tenth."
SHARE_HELP = "A VO's weight, from 0.01 to 100, when several VOs want this machine; VO=default sets it back to 1. May be given again."
FILES_HELP = "grid: homes are the same on every node (XtreemFS); local: homes are folders of this node alone."
HEALTH_SCRIPT_HELP = "Run this program as root every minute, and take no new jobs while it fails or hangs; none removes it."
HOURS_HELP = "Lend this machine only at these local times, for example 'Mon-Fri 18-8, Sat-Sun'; always removes the limit."
WHEN_IDLE_HELP = "Lend this machine only while nobody uses its keyboard, mouse or terminals."
IDLE_AFTER_HELP = "How long you must be away before the machine counts as idle; 15m by default. Implies --when-idle."
GUESTS_HELP = "What running jobs do while the machine is not lent. yield, the default: use only spare processor time; freeze; leave: migrate, or else freeze."
CONSOLE_HELP = "Serve the web console to the members of this machine's VOs at this address, such as https://console.example.org; off ends that."
CERTIFICATE_HELP = "The console's certificate chain in PEM, which is read again when it changes. Apps need it to cover *.NAME, too."
KEY_HELP = "The key of that certificate, unless it is in the same file."
RESTART_HELP = "Restart xosd and the file system's processes with the current software and settings; jobs continue."
FOUND_HELP = "Also found this VO, log in as its administrator, and print the command with which other machines join."
ADMIN_HELP = "With --found: your name in the VO; by default that of the account which has called sudo."
INVITE_HELP = "With --found: how many machines may join with the printed command; 2 by default."

MOVED_S = 60.0  # a core node that moves tells the others sooner
TMP_BYTES_MIN = 16 << 20
TMP_BYTES_MAX = 8 << 40


def storage_bytes(text: str | None) -> int | None:
    """Read --storage: bytes, 0 for none, -1 for auto; None if it was not given."""
    if text is None:
        return None
    text = text.rpartition("=")[2]
    if text in ("none", "auto"):
        return 0 if text == "none" else -1
    from xtreemos.foundation import query

    value = query.number(text)
    if value is None:
        raise UsageError(f"--storage {text[:40]!r} is no size", "write for example 100G, none or auto")
    return int(value)


def storage_vo(text: str | None) -> str:
    """Read for which VO alone --storage is; "" if for all."""
    from xtreemos.names import check_vo

    vo, equals, _size = (text or "").rpartition("=")
    return check_vo(vo) if equals else ""


def image_cache_bytes(text: str | None) -> int | None:
    """Read --images: bytes, 0 for none, -1 for auto; None if it was not given."""
    if text is None or text in ("none", "auto"):
        return {None: None, "none": 0, "auto": -1}[text]
    from xtreemos.foundation import query

    value = query.number(text)
    if value is None or not 1 << 20 <= value < 1 << 60:
        raise UsageError(f"--images {text[:40]!r} is no size of at least 1M", "write for example 20G, none or auto")
    return int(value)


def lent_memory_bytes(text: str | None) -> int | None:
    """Read --memory: bytes, 0 for auto; None if it was not given."""
    if text is None or text == "auto":
        return None if text is None else 0
    from xtreemos.foundation import query

    value = query.number(text)
    if value is None or not 128 << 20 <= value < 1 << 60:
        raise UsageError(f"--memory {text[:40]!r} is no size of at least 128M", "write for example 8G, or auto")
    return int(value)


def tmp_bytes(text: str | None) -> int | None:
    """Read --tmp: bytes, 0 for memory, -1 for auto; None if it was not given."""
    if text is None:
        return None
    if text in ("memory", "auto"):
        return 0 if text == "memory" else -1
    from xtreemos.foundation import query

    value = query.number(text)
    if value is None or (value and not TMP_BYTES_MIN <= value <= TMP_BYTES_MAX):
        raise UsageError(f"--tmp {text[:40]!r} is no size from 16M to 8T", "write for example 20G, memory or auto")
    return int(value)


def lent_devices(gpus: str | None, rdma: str | None, fabric: str | None) -> dict[str, str | None]:
    """Check --gpus, --rdma and --rdma-fabric, and return them by the names of their settings."""
    from xtreemos.node.gpus import lending, probe
    from xtreemos.node.rdma import devices

    if gpus is not None:
        with probe.announced():
            lending.check_choice(gpus, probe.find_cards().cards if lending.named(gpus) else ())
    if rdma is not None:
        devices.check_choice(rdma)
    if fabric is not None:
        devices.check_fabric(fabric)
    return {"gpus": gpus, "rdma": rdma, "rdma_fabric": fabric}


def overbook_factor(factor: float | None) -> float | None:
    """Check --overbook; None if it was not given."""
    from xtreemos.node.config import OVERBOOK_MAX

    if factor is not None and not 1 <= factor <= OVERBOOK_MAX:
        raise UsageError(f"--overbook {factor:g} is not between 1 and {OVERBOOK_MAX}", "write 1 for no overbooking")
    return factor


def vo_shares(texts: list[str] | None) -> dict[str, float | None]:
    """Read --share: the share by VO, None for the default."""
    from xtreemos.aem.scheduling.tenants import SHARE_MAX, SHARE_MIN
    from xtreemos.names import check_vo

    shares: dict[str, float | None] = {}
    for text in texts or ():
        vo, _equals, number = text.partition("=")
        if number == "default":
            shares[check_vo(vo)] = None
        elif number.replace(".", "", 1).isdecimal() and SHARE_MIN <= float(number) <= SHARE_MAX:
            shares[check_vo(vo)] = float(number)
        else:
            hint = f"write VO=N with a number from {SHARE_MIN:g} to {SHARE_MAX:g}, or VO=default"
            raise UsageError(f"--share {text[:60]!r} is no share", hint)
    return shares


def _set_shares(paths: NodePaths, shares: Mapping[str, float | None]) -> None:
    from xtreemos.node.config import load_node, save_node, with_shares

    if not shares:
        return
    config = with_shares(load_node(paths), shares)
    save_node(paths, config)
    for vo in sorted(shares.keys() & config.shares.keys() - set(config.vos)):
        print(f"xos: this machine is not in VO {vo}: the share applies when it joins", file=sys.stderr)
    names = sorted({*config.vos, *config.shares})
    print("shares: " + (", ".join(f"{vo} {config.shares.get(vo, 1):g}" for vo in names) or "none"))


def health_script_path(text: str | None) -> str | None:
    """Read --health-script: an absolute path, "" for none, or None if it was not given."""
    if text in (None, "none"):
        return text and ""
    from xtreemos.foundation.tools import why_unusable

    if why := why_unusable(path := str(Path(str(text)).absolute())):
        raise UsageError(f"--health-script {path} {why}", "install it for example with: install -m 755 FILE /usr/local/sbin/")
    return path


def _set_health_script(paths: NodePaths, script: str | None) -> None:
    from msgspec.structs import replace

    from xtreemos.node.config import load_node, save_node

    if script is not None:
        save_node(paths, replace(load_node(paths), health_script=script))
        print(f"this machine takes jobs only while {script} succeeds" if script else "this machine has no health script")


def disk_folders(folders: list[Path] | None) -> tuple[Path, ...]:
    """Read --disk: folders that are there; a disk that is not mounted must not become a folder of the system's disk."""
    for folder in folders or ():
        if not folder.is_dir():
            raise UsageError(f"--disk {folder}: there is no such folder", "mount the disk and make one on it")
    return tuple(folder.resolve() for folder in folders or ())


def files_kind(text: str | None) -> Literal["grid", "local"] | None:
    """Read --files."""
    if text in (None, "grid", "local"):
        return text  # type: ignore[return-value]  # one of the two words
    raise UsageError(f"--files {text[:40]!r} is neither grid nor local")


def local_networks_state(text: str | None) -> Literal["open", "closed"] | None:
    """Read --local-networks."""
    if text in (None, "open", "closed"):
        return text  # type: ignore[return-value]  # one of the two words
    raise UsageError(f"--local-networks {text[:40]!r} is neither open nor closed")


LocalNetworks = Annotated[str | None, typer.Option(metavar="open|closed", help=LOCAL_NETWORKS_HELP)]
ADDRESS_HELP = "IP address at which others reach this machine; may be changed at any time."
User = Annotated[bool, typer.Option("--user", help="Act on your own node without root, whose folder XOS_NODE_DIR may name.")]


def _rootless() -> ModuleType:
    """Return the commands for `--user`, which only a machine with the software of a node can import."""
    need_node("--user")
    from xtreemos.cli.machine import rootless

    return rootless


def up(
    name: Annotated[str | None, typer.Option(help="Name of this node; the host name by default.")] = None,
    address: Annotated[str | None, typer.Option(help=ADDRESS_HELP)] = None,
    grid_name: Annotated[str, typer.Option(help="Name of the grid, if this founds one.")] = "grid",
    core: Annotated[bool, typer.Option("--core", help="Require this node to be a core node, as a founding node is. Other machines use: xos join --core TOKEN.")] = False,
    restart: Annotated[bool, typer.Option("--restart", help=RESTART_HELP)] = False,
    storage: Annotated[str | None, typer.Option(metavar="SIZE", help=STORAGE_HELP)] = None,
    disk: Annotated[list[Path] | None, typer.Option(metavar="DIR", help=DISK_HELP)] = None,
    drop_disk: Annotated[list[Path] | None, typer.Option(metavar="DIR", help=DROP_DISK_HELP)] = None,
    files: Annotated[str | None, typer.Option(metavar="grid|local", help=FILES_HELP)] = None,
    tmp: Annotated[str | None, typer.Option(metavar="SIZE", help=TMP_HELP)] = None,
    images: Annotated[str | None, typer.Option(metavar="SIZE", help=IMAGES_HELP)] = None,
    gpus: Annotated[str | None, typer.Option(metavar="all|none|auto|UUID,...", help=GPUS_HELP)] = None,
    containers: Annotated[bool | None, typer.Option("--containers/--no-containers", help=CONTAINERS_HELP, show_default=False)] = None,
    local_networks: LocalNetworks = None,
    rdma: Annotated[str | None, typer.Option(metavar="all|none|DEVICE,...", help=RDMA_HELP)] = None,
    rdma_fabric: Annotated[str | None, typer.Option(metavar="NAME", help=FABRIC_HELP)] = None,
    overbook: Annotated[float | None, typer.Option(metavar="FACTOR", help=OVERBOOK_HELP)] = None,
    memory: Annotated[str | None, typer.Option(metavar="SIZE", help=MEMORY_HELP)] = None,
    share: Annotated[list[str] | None, typer.Option(metavar="VO=N", help=SHARE_HELP)] = None,
    health_script: Annotated[str | None, typer.Option(metavar="FILE|none", help=HEALTH_SCRIPT_HELP)] = None,
    hours: Annotated[str | None, typer.Option(metavar="TIMES", help=HOURS_HELP)] = None,
    when_idle: Annotated[bool | None, typer.Option("--when-idle/--no-when-idle", help=WHEN_IDLE_HELP, show_default=False)] = None,
    idle_after: Annotated[str | None, typer.Option(metavar="TIME", help=IDLE_AFTER_HELP)] = None,
    guests: Annotated[str | None, typer.Option(metavar="yield|freeze|leave", help=GUESTS_HELP)] = None,
    console: Annotated[str | None, typer.Option(metavar="URL|off", help=CONSOLE_HELP)] = None,
    console_certificate: Annotated[Path | None, typer.Option(metavar="FILE", help=CERTIFICATE_HELP)] = None,
    console_key: Annotated[Path | None, typer.Option(metavar="FILE", help=KEY_HELP)] = None,
    user: User = False,
    found: Annotated[str | None, typer.Option(metavar="VO", help=FOUND_HELP)] = None,
    admin: Annotated[str | None, typer.Option(metavar="USER", help=ADMIN_HELP)] = None,
    invite: Annotated[int | None, typer.Option(metavar="N", help=INVITE_HELP)] = None,
    password_stdin: Annotated[bool, typer.Option("--password-stdin", help="With --found: read your new password from standard input.")] = False,
) -> None:
    """Start this machine's node; the first one founds a grid."""
    options = dict(locals())

    def work() -> None:
        from xtreemos.node import start
        from xtreemos.node.console import switch
        from xtreemos.node.files.space import Gives
        from xtreemos.node.lending import terms

        context.need_privileges()
        paths, given, factor = context.node_paths(), given_address(address), overbook_factor(overbook)
        shares, devices, lent_bytes = vo_shares(share), lent_devices(gpus, rdma, rdma_fabric), lent_memory_bytes(memory)
        new_terms, script = terms.changes_of(hours, when_idle, idle_after, guests), health_script_path(health_script)
        shared, networks = switch.chosen(console, console_certificate, console_key), local_networks_state(local_networks)
        founding = _founding(found, admin, invite, password_stdin=password_stdin)
        _make_node(paths, name, given, grid_name, core=core, founds_vo=founding is not None)
        if console is not None:
            switch.save(paths, shared)
        dropped = tuple(folder.resolve() for folder in drop_disk or ())
        gives = Gives(files_kind(files), storage_bytes(storage), disk_folders(disk), dropped, tmp_bytes(tmp), storage_vo(storage), factor, image_cache_bytes(images), lent_bytes, networks)
        _set_files(paths, gives)
        start.set_devices(paths, containers=containers, **devices)
        _set_shares(paths, shares)
        _set_health_script(paths, script)
        if new_terms:
            print(terms.change(paths, new_terms).text())
        status = _start(paths, founding, restart=restart)
        if shared is not None:
            asyncio.run(switch.wait_serving(paths, shared.origin))
            print(f"members sign in at {shared.origin}")
        if new_terms:
            _confirm_terms(status)
        if script and "health_script" not in status:
            raise UsageError("the running node is of an earlier version, and runs no health script", "type: xos up --restart")

    context.guarded(lambda: _rootless().up(options) if user else work())


def _founding(vo: str | None, admin: str | None, invite: int | None, *, password_stdin: bool) -> Founding | None:
    """Read --found and its options."""
    if vo is None:
        if admin is not None or invite is not None or password_stdin:
            raise UsageError("--admin, --invite and --password-stdin go with --found VO")
        return None
    from xtreemos.cli.machine.vo_creation import prepare

    return prepare(vo, admin, invite, password_stdin=password_stdin)


def _start(paths: NodePaths, founding: Founding | None, *, restart: bool) -> dict[str, Any]:
    """Start the node, found the VO if there is one, and return the node's status."""
    from xtreemos.node import start

    for full in full_disks(paths):
        print(f"xos: {line(full)}", file=sys.stderr)
    status = start.up(paths, restart=restart)
    print(f"node {status['node']} is up ({status['address']})")
    if founding is not None:
        from xtreemos.cli.machine.vo_creation import carry_out

        carry_out(founding)
    return status


def _set_files(paths: NodePaths, gives: Gives) -> None:
    from xtreemos.node import start
    from xtreemos.node.config import load_node
    from xtreemos.node.files.space import takes_back

    if gives.storage_vo and gives.storage_vo not in load_node(paths).vos:
        print(f"xos: this machine is not in VO {gives.storage_vo}: that holds when it joins", file=sys.stderr)
    if ended := takes_back(load_node(paths), gives):
        asyncio.run(_tell_files_here(ended, "it gives space again"))
    start.set_files(paths, gives)


def _confirm_terms(status: Mapping[str, Any]) -> None:
    if "lending" not in status:
        raise UsageError("the running node is of an earlier version, and ignores when it is lent", "type: xos up --restart")
    _print_lending(status["lending"] | {"terms": ""})


def _make_node(paths: NodePaths, name: str | None, address: str | None, grid_name: str, *, core: bool, founds_vo: bool) -> None:
    """Found a grid, unless this machine is a node already."""
    from xtreemos.node import start
    from xtreemos.node.config import is_node
    from xtreemos.vo.pki.authority_keys import has_grid_keys

    start.repair(paths)
    if is_node(paths):
        settle_address(paths, address)
    else:
        start.found(paths, name or host_name(), address or own_address(), grid_name)
        hint = "" if founds_vo else "; make a VO next: xos vo create NAME --admin USER"
        print(f"founded grid {grid_name} on {name or host_name()}{hint}")
    if core and not has_grid_keys(paths.private):
        raise UsageError("this node does not carry the fabric", "let it, with a token for core nodes: xos join --core TOKEN")


def down(user: User = False, within: migration.Within = None) -> None:
    """Stop this machine's node. Its running jobs end at once, unless `--within` gives them time to migrate or be saved."""

    def work() -> None:
        from xtreemos.node import start

        if not user:
            context.need_root()
        within_s = migration.seconds_of(within) or 0.0
        stopped = _rootless().down(within_s) if user else start.down(context.node_paths(), within_s)
        print("the node is down" if stopped else "the node was not up")

    context.guarded(work)


def status(as_json: Annotated[bool, typer.Option("--json", help="Print JSON.")] = False, user: User = False) -> None:
    """Show this machine's node: its VOs, jobs, and how it is connected."""
    found: dict[str, Any] = context.run(asyncio.to_thread(lambda: _rootless().status()) if user else context.node_status())
    found.setdefault("release", releases.UNNUMBERED)
    found["older_daemons"] = older_daemons(found)
    if as_json:
        print(json.dumps(found, indent=1))
        return
    lending = found.get("lending", {})  # an older xosd does not tell
    is_closed = any(map(found.get, ("paused", "job_rules", "health_script"))) or lending.get("withheld") or any(row.get("clock_off_s") for row in found["vos"])
    is_reserved = any(row.get("reserved") for row in found["vos"])
    free = 0 if is_closed or is_reserved or (user and any(row.get("out") for row in found["vos"])) else found["free"]
    slurm = _rootless().slurm_lines() if user else []
    role, *details = slurm or [f"{'core' if found['core'] else 'resource'}  {found['jobs']} jobs, takes {free} more"]
    print(f"node {found['node']}  {found['address']}  {role}  release {found['release']}", *details, sep="\n")
    for trouble in _rootless().own_troubles(found) if user else [*full_disks(context.node_paths()), *troubles(found)]:
        print(line(trouble))
    if found["older_daemons"]:
        print(line(unfinished_upgrade(found["older_daemons"], user=user)))
    for row in found["vos"]:
        if row.get("out"):  # which is told above; an older xosd does not
            continue
        share = f"; share {row['share']:g}" if row.get("share", 1) != 1 else ""
        print(f"VO {row['vo']}: {_fabric(row)}{'; manages its jobs' if row.get('manager') else ''}{share}")
        for said in (*_ways(row), *_release_lines(row)):
            print(f"VO {row['vo']}: {said}")
    for row in found["unserved"]:
        print(f"VO {row['vo']}: not served: {row['reason']}")
    for why in found.get("unexposed", ()):
        print(f"{why}; correct node.json, then `xos up --restart`")
    for vo in found.get("opening", ()):  # an older xosd does not tell
        print(f"VO {vo}: is being opened")
    if found.get("grows"):
        print("the grid grows to three core nodes: log-ins and submissions wait meanwhile, programs run on")
    if found.get("paused"):
        print("this machine is paused: it takes no jobs until you run `xos pause --end`")
    if found.get("pause_at"):
        print(migration.announced(found["pause_at"]))
    if is_reserved:
        print("this machine is reserved, so other jobs wait; root can end that with `xos reserve --end ID`")
    _print_lending(lending)
    if found.get("tmp"):
        print(f"programs have memory as /tmp here, 2 GB each, counted as their own: {found['tmp']}")
    if stopped := [name for name in found.get("stopped", ()) if name not in found.get("failed", ())]:
        print(f"not running: {', '.join(stopped)} (`xos up` starts it)")
    if not any(found.get(which) for which in ("vos", "unserved", "opening")):
        print("in no VO yet: xos vo create NAME --admin USER, or xos join TOKEN")
    for said in guests.status_lines(found):
        print(said)


def _refuse_personal(text: str) -> None:
    from xtreemos.vo.pki.tokens import parse_token

    try:
        member = parse_token(text).member
    except XosError:  # the join itself reports a bad token
        return
    if member:
        raise UsageError("this token is for a personal node", "join without sudo, and with --user or --slurm")


def _print_lending(lending: Mapping[str, str]) -> None:
    now = f"it takes no jobs now: it {lending['withheld']}" if lending.get("withheld") else ""
    for said in filter(None, (lending.get("terms"), now, lending.get("trouble"))):
        print(said)


def _release_lines(row: Mapping[str, Any]) -> list[str]:
    """Say if the VO does not admit this node's release, and tell an administrator when the oldest release can be raised."""
    oldest, upgraded_to = row.get("oldest_release"), row.get("upgraded_to")
    if not releases.admits(oldest or "", releases.CURRENT):
        remedy = f"upgrade it, or let an administrator admit it: xos vo oldest-release {releases.CURRENT}"
        return [f"it admits only release {oldest} or later, so this node gets no jobs; {remedy}"]
    if upgraded_to and _administers(row["vo"]):
        command = f"xos vo oldest-release {upgraded_to}"
        return [f"all nodes run release {upgraded_to}; switch off the weaker paths for earlier releases: {command}"]
    return []


def _administers(vo: str) -> bool:
    try:
        return "admin" in asyncio.run(asyncio.wait_for(context.agent_call("whoami", vo=vo), WHOAMI_S))["roles"]
    except (XosError, TimeoutError):  # the caller has no session in that VO
        return False


def _ways(row: Mapping[str, Any]) -> list[str]:
    """Say how others reach the node, if not at its address, and what its relay carries. An older xosd tells none of it."""
    said = [
        f"relays for {one['node']}: {one['connections']} connections, {one['bytes'] >> 20} MiB so far, at most {one['bytes_per_s_max'] / 2**20:g} MiB/s"
        for one in row.get("relayed", ())
    ]
    if row.get("shut") or row.get("relays"):
        from xtreemos.node.vo.joining import RELAYED_LINE, shut_line

        said.append(shut_line(row["shut"]) if row["shut"] else RELAYED_LINE)
    return said


def _site(row: Mapping[str, Any]) -> str:
    return "" if row.get("site", "core") == "core" else f" ({'head of ' if row['head'] else ''}site {row['site']})"


def _fabric(row: Mapping[str, Any]) -> str:
    """Say how the node is connected to a VO."""
    if row["connected"]:
        return f"connected to {row['server']}{_site(row)}"
    if _site(row):
        return f"cut off for {row['cut_s']:.0f} s{_site(row)}: {row['reason'] or 'connecting'}"
    moved = f"; if its core nodes have other addresses: xos vo moved ADDRESS {row['vo']}" if row["cut_s"] > MOVED_S else ""
    why = f" ({row['reason']})" if row["reason"] else ""  # it has just begun to connect
    return f"cut off for {row['cut_s']:.0f} s{why}{moved}"


def join(
    token: Annotated[str, typer.Argument(metavar="TOKEN", help="From `xos vo node invite`, - reads it from standard input.")],
    name: Annotated[str | None, typer.Option(help="Name of this node; the host name by default.")] = None,
    address: Annotated[str | None, typer.Option(help=ADDRESS_HELP)] = None,
    core: Annotated[bool, typer.Option("--core", help="Agree to be a core node, which runs the fabric and holds the VO's issuing keys.")] = False,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Agree without being asked: you are the machine's owner.")] = False,
    storage: Annotated[str | None, typer.Option(metavar="SIZE", help=STORAGE_HELP)] = None,
    disk: Annotated[list[Path] | None, typer.Option(metavar="DIR", help=DISK_HELP)] = None,
    files: Annotated[str | None, typer.Option(metavar="grid|local", help=FILES_HELP)] = None,
    tmp: Annotated[str | None, typer.Option(metavar="SIZE", help=TMP_HELP)] = None,
    overbook: Annotated[float | None, typer.Option(metavar="FACTOR", help=OVERBOOK_HELP)] = None,
    local_networks: LocalNetworks = None,
    no_trial: Annotated[bool, typer.Option("--no-trial", help="Do not run the trial job, which shows whether jobs start on this machine.")] = False,
    user: Annotated[bool, typer.Option("--user", help="Join without root, for your own jobs only. The token is from `xos vo personal invite`.")] = False,
    no_sandbox: Annotated[bool, typer.Option("--no-sandbox", help="With --user: run jobs as plain processes, which see the machine's files but not the grid's.")] = False,
    unenforced_limits: Annotated[bool, typer.Option("--unenforced-limits", help="With --user: take jobs with --cpus or --memory, although nothing enforces those limits.")] = False,
    slurm: Annotated[bool, typer.Option("--slurm", help="On a login node, without root: join the Slurm cluster, which then runs your own jobs in pilot jobs. Implies --user.")] = False,
    pilots: Annotated[int | None, typer.Option(metavar="N", min=1, max=255, help="With --slurm: the most pilots at a time; 8 by default.")] = None,
    idle: Annotated[str | None, typer.Option(metavar="TIME", help="With --slurm: a pilot without jobs ends after this time; 5m by default.")] = None,
    setup: Annotated[Path | None, typer.Option(metavar="FILE", exists=True, dir_okay=False, help="With --slurm: a shell file that each pilot reads first, for example to load modules.")] = None,
    sbatch: Annotated[list[str] | None, typer.Argument(metavar="[-- SBATCH-OPTIONS]", help="With --slurm: the options of one pilot, such as its partition, cores and time.")] = None,
) -> None:
    """Join a VO with this machine as a node. As its owner, you decide what guests may do."""
    options = dict(locals())

    def work() -> None:
        from xtreemos.foundation.clocks import span
        from xtreemos.node import start
        from xtreemos.node.config import is_node, load_node
        from xtreemos.node.core.growing import is_candidate
        from xtreemos.node.files.space import Gives
        from xtreemos.node.trial import report_trial_job

        if not slurm and (pilots or idle or setup or sbatch):
            raise UsageError("--pilots, --idle, --setup and further arguments go with --slurm")
        text = sys.stdin.readline() if token == "-" else token  # noqa: S105  # not a secret but a sign
        if not (user or slurm):
            if no_sandbox or unenforced_limits:
                raise UsageError("--no-sandbox and --unenforced-limits go with --user")
            _refuse_personal(text)
            context.need_privileges()
        chosen = name or host_name()
        if user or slurm:
            _rootless().join(text, chosen, own_address(), options)
            return
        if not yes:
            _ask_owner(chosen)
        gives = Gives(files_kind(files), storage_bytes(storage), disk_folders(disk), tmp_bytes=tmp_bytes(tmp), storage_vo=storage_vo(storage), overbook=overbook_factor(overbook), local_networks=local_networks_state(local_networks))
        given = given_address(address)
        if is_node(context.node_paths()):
            settle_address(context.node_paths(), given)
        status = start.join(context.node_paths(), text, name=chosen, address=given or own_address(), core=core, gives=gives)
        print(f"node {status['node']} {'is a core node of' if core and status['core'] else 'has joined'} VO {status['joined']}")
        if silence_s := load_node(context.node_paths()).transient_in.get(status["joined"]):
            print(f"it is a transient node: it stores no replicas, and the VO removes it after a silence of {span(silence_s)}")
        _tell_local_networks(context.node_paths())
        if core and not is_candidate(context.node_paths(), status["joined"]):
            print("it is no core node: the token is for an ordinary node; for a core node an administrator runs: xos vo node invite --core")
        if not no_trial:
            report_trial_job()

    context.guarded(work)


def _tell_local_networks(paths: NodePaths) -> None:
    from xtreemos.node.config import load_node

    config = load_node(paths)
    is_open = config.network == "outgoing" and config.local_networks == "open"
    state = "open to jobs; to close them: xos up --local-networks closed" if is_open else "closed to jobs"
    print(f"xos: your local networks are {state}", file=sys.stderr)


def leave(
    vo: Annotated[str | None, typer.Argument(metavar="[VO]", help="Not needed if the machine is in one VO only.")] = None,
    drain: Annotated[bool, typer.Option("--drain", help="Migrate this node's files and jobs, accept no new jobs, and wait for those that cannot migrate.")] = False,
    yes: Yes = False,
    purge: Annotated[bool, typer.Option("--purge", help="Also remove the VO's processes, files, keys and accounts from this machine, or those of a VO that it has left before. Refused while files have data here.")] = False,
    discard_data: Annotated[bool, typer.Option("--discard-data", help="With --purge: delete the data here, even if it is a file's only replica.")] = False,
    user: User = False,
    within: migration.Within = None,
) -> None:
    """Take this machine out of a VO; its running jobs end. If files have data here, the command prints their number and asks."""
    if user:
        options = {"vo": vo or context.vo_option(), "drain": drain, "discard_data": discard_data, "within": within}
        context.guarded(lambda: _rootless().leave(options, yes=yes))
        return
    context.guarded(context.need_root)
    how = context.run(_draining(drain, within))
    if purge or discard_data:
        context.guarded(lambda: _purge(vo or context.vo_option() or _only_vo(), purge=purge, drain=how, yes=yes, discard=discard_data))
        return
    if within is not None and not yes and context.run(_look_at_leaving(vo or context.vo_option()))[1]:  # the deadline leaves no time to ask later
        context.guarded(lambda: _ask("Leave by the deadline, even if some of them have no other replica by then?"))
        yes = True
    chosen, at_stake = context.run(_look_at_leaving(vo or context.vo_option(), drain=how))
    if at_stake and not yes:
        context.guarded(lambda: _ask("Leave all the same?"))
    context.run(_leave(chosen, how))


@dataclass(slots=True)
class _Drain:
    """The option `--drain`. `left_s` is the rest of `--within`, which does not pass while the owner is asked; None without it."""

    left_s: float | None

    async def move_away(self, vo: str) -> None:
        """Move jobs and files away, in at most half of the time."""
        from xtreemos.cli.fs import drain as drain_commands

        began_s = time.monotonic()
        with contextlib.suppress(TimeoutError):  # the files that stay are counted next
            async with asyncio.timeout(None if self.left_s is None else self.left_s / 2):
                await migration.move_away(vo)
                if (context.node_paths().run / "fs" / vo).is_dir():
                    await drain_commands.before_leaving(vo)
        if self.left_s is not None:
            self.left_s = max(0.0, self.left_s - (time.monotonic() - began_s))


async def _draining(drain: bool, within: str | None) -> _Drain | None:
    from xtreemos.node.departure_call import too_old

    if (within_s := migration.seconds_of(within)) is not None:
        if not drain:
            raise UsageError("--within goes with --drain", "without --drain, the jobs end at once")
        if not releases.can(releases.parse((await context.admin_call("status")).get("release")), releases.Feature.DEPARTURES):
            raise too_old()
    return _Drain(within_s) if drain else None


def _purge(vo: str, *, purge: bool, drain: _Drain | None, yes: bool, discard: bool) -> None:
    from xtreemos.cli.machine.purge import leave_and_purge
    from xtreemos.node.config import load_node

    def prepare() -> None:
        if not yes:
            _ask(f"Remove everything of VO {vo} from this machine{', also the only replicas of files' if discard else ''}?")
        if vo in load_node(context.node_paths()).vos:
            context.run(_look_at_leaving(vo, drain=drain, counts=False))

    if not purge:
        raise UsageError("--discard-data goes with --purge", "without --purge, the data stays on this machine")
    leave_and_purge(vo, discard=discard, prepare=prepare, leave=lambda: context.run(_leave(vo, drain, lossless=not discard)))


def _only_vo() -> str:
    from xtreemos.node.config import load_node

    vos = load_node(context.node_paths()).vos
    if not vos:
        raise NotFound("this machine is in no VO")
    if len(vos) > 1:
        raise UsageError(f"this machine is in the VOs {', '.join(vos)}", "say which one it leaves: xos leave VO")
    return vos[0]


async def _tell_files_here(vos: Iterable[str], until: str) -> bool:
    """Say what nobody can read when this machine's object servers have ended; tells whether there is anything."""
    from xtreemos.cli.common import text_formats
    from xtreemos.cli.fs import check

    told = False
    for vo in vos:
        if not (context.node_paths().run / "fs" / vo).is_dir():
            continue
        try:
            if files := await check.files_here(vo):
                told = True
                text_formats.note(
                    f"this machine has data of {files} files of VO {vo}: without copies elsewhere nobody can read them until {until}"
                )
        except XosError as error:  # no reason to go on giving
            told = True
            text_formats.note(f"of how many files of VO {vo} this machine has data is not known: {error.line()}")
    return told


async def _look_at_leaving(vo: str | None, *, drain: _Drain | None = None, counts: bool = True) -> tuple[str, bool]:
    """Return the VO that is to be left, and whether the owner must be asked once more. With `drain` jobs and files move away first."""
    from xtreemos.node.config import carries, load_node
    from xtreemos.node.volumes import mounts

    vo = vo or _only_vo()
    for record in mounts.records(context.node_paths()):
        if record.vo == vo:
            raise UsageError(f"volume {record.volume} of VO {vo} is mounted at {record.place}", f"first: xos fs umount {record.place}")
    if carries(context.node_paths(), load_node(context.node_paths()), vo):
        return vo, False  # a core node cannot leave, and says so itself
    if drain:
        await drain.move_away(vo)
    return vo, counts and await _tell_files_here([vo], "it is back")


async def _leave(vo: str, drain: _Drain | None, *, lossless: bool = False) -> None:
    from xtreemos.cli.common import text_formats
    from xtreemos.cli.fs import drain as drain_commands
    from xtreemos.node.departure_call import lines_of

    params = {"vo": vo, "drain": drain is not None, "within_s": drain.left_s if drain else None, "lossless": lossless}
    answer = await context.admin_call("leave", params, None)
    for said in lines_of(answer["departure"]) if answer.get("departure") else ():
        text_formats.note(said)
    drain_commands.forget(vo)
    print(f"this machine is no longer a node of VO {vo}")
    if answer["unwritten"]:
        text_formats.note(f"not all that was written here has reached the object servers: {answer['unwritten']}")
    if not answer["told"]:
        text_formats.note("the VO could not be told: ask an administrator to run `xos vo node remove` with this node's name")


def _ask(question: str) -> None:
    """Have the machine's owner agree; raises UsageError if they do not."""
    confirm(question, yes=False, required=True, who="the machine's owner")


def _ask_owner(name: str) -> None:
    _ask(
        f"Joining makes {name} run programs of the VO's members, in sandboxes, as users that exist only for the grid.\n"
        "You can say at any time who may do what (node/policy.cedar), and leave (xos leave).\n"
        "Do you, the owner of this machine, agree?"
    )


def host_name() -> str:
    """This machine's name as a node name."""
    return socket.gethostname().partition(".")[0].lower()


def given_address(text: str | None) -> str | None:
    """Read --address, and say so if the machine has no such one: mostly it is mistyped. In some clouds it is right."""
    from xtreemos.foundation.network.addresses import check_address, has_address

    if text is None:
        return None
    address = check_address(text)
    if not has_address(address):
        print(
            f"xos: this machine has no address {address}: it is taken all the same, as a router may pass on what comes there. "
            f"If it is mistyped, say: xos up --address {own_address()}",
            file=sys.stderr,
        )
    return address


def settle_address(paths: NodePaths, given: str | None) -> None:
    """Give a node the address that its owner wants, or the machine's new one if it has lost the old one."""
    from xtreemos.node.address import moving

    if given is not None:
        moving.set_address(paths, given)
        return
    old, new = moving.follow(paths)
    if new:
        print(f"xos: this machine has the address {new} in place of {old}: others are told", file=sys.stderr)


def own_address() -> str:
    """The address this machine uses towards others; raises UsageError if there is none but loopback."""
    from xtreemos.node.start import guess_address

    try:
        return guess_address()
    except XosError as error:
        raise UsageError(error.message, "give it with --address") from error
