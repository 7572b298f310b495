"""Starts, extends, stops and removes a personal grid. Only its account can, and each step can be repeated after an interruption."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from xtreemos.errors import NotFound, TryLater, Unreachable, UsageError, XosError
from xtreemos.node.config import is_node
from xtreemos.node.gpus import probe
from xtreemos.node.personal import core, hosts, member
from xtreemos.node.personal.state import VO, Host, Places, Record, are_free, free_port, label_for
from xtreemos.node.renewing import renew, stop_service
from xtreemos.node.rootless import gpu_choice, life
from xtreemos.node.rootless.settings import has_own_node, own_paths
from xtreemos.node.vo.joining import say
from xtreemos.vo.records.grid_file import load_grid

CONNECT_S: Final = 180.0
LOOK_S: Final = 0.1
REMOTE_PORT_TRIES: Final = 3
_OR_FORCE: Final = "try again, or add --force to leave its node and software there"


def up(places: Places, nodes: int | None = None, *, new_ports: bool = False, gpus: str | None = None) -> Record:
    """Found the grid if necessary, start it with so many nodes and these GPUs on this machine, and log in. Other machines may stay away."""
    life.check_system()
    core.check_session(places)
    places.check()
    cards = None if gpus is None else gpu_choice.choose(gpus)
    if not places.record.exists() and (others := places.others()):
        say(others)
    places.create()
    with places.locked() as stored:
        record = _with_nodes(stored if cards is None else replace(stored, gpus=cards), nodes or stored.nodes)
        if not (was_running := record.is_founded and life.running_supervisor(places.core)):
            life.down(places.core)  # the daemons of a killed supervisor may hold the ports
            record = replace(record, port=_choose_port(record, is_new=new_ports))
        elif new_ports:
            raise UsageError("a running grid cannot change its ports", "first: xos personal down")
        ended = [host for host in record.hosts if hosts.ended_mark(places, host).exists()]
        for host in ended:
            hosts.ended_mark(places, host).unlink()
        if record.is_founded:
            core.up(places, places.save(record))
            core.log_in(places, record)
            for host in ended if was_running else ():
                if record.name_of(host.label) not in core.connected(places):
                    renew(places.core, hosts.service_of(host))
        else:
            record = core.found(places, record)
        _start_local_nodes(places, record)
        for host in record.hosts:
            if why := asyncio.run(_wait_connected(places, record, host)):
                say(f"{host.destination} is not connected, and is tried again every {hosts.RECONNECT_S} s: {why}")
            elif not was_running and (notice := hosts.protect(host)):
                say(notice)
    if notice := gpu_choice.wait_lent(places.node(0)):  # without the lock: a slow driver must not block other commands
        say(notice)
    return record


def _choose_port(record: Record, *, is_new: bool) -> int:
    """Return a port that is free here and on the added machines. A machine that refuses all of them must not stop the grid."""
    first = record.port if not is_new and are_free(record.port) else free_port()
    ports = [first, *(free_port() for _ in range(REMOTE_PORT_TRIES - 1))]
    port = next((port for port in ports if not any(hosts.refuses(host, port) for host in record.hosts)), first)
    if port != record.port and record.is_founded:
        say(f"your grid now uses the ports {port} and {port + 1}")
    return port


def _with_nodes(record: Record, count: int) -> Record:
    if count < record.nodes:
        raise UsageError(f"your grid has {record.nodes} nodes on this machine, and that number cannot shrink", "leave out --nodes")
    record = replace(record, nodes=count)
    if taken := {host.label for host in record.hosts}.intersection(record.local_labels()):
        raise UsageError(f"another machine has the name {min(taken)}", "choose fewer nodes")
    return record


def _token_for(record: Record, label: str) -> str:
    core.expel(record.name_of(label))  # of a join that was interrupted
    return str(core.ask_vo("personal_invite")["token"])


def _start_local_nodes(places: Places, record: Record) -> None:
    for index, label in enumerate(record.local_labels()):
        if not is_node(paths := places.node(index)):
            member.enrol(paths, _token_for(record, label), label, is_first=index == 0)
        member.follow(paths, record.port)
        member.lend(paths, () if index else record.gpus, hides_gpus=bool(index and record.gpus))  # one ledger books each card
        life.start_unless_running(paths)
    if _has_cluster(places):
        member.follow(own_paths(), record.port)
    for index in range(record.nodes):
        try:
            member.wait_admitted(places.node(index))
        except TryLater as error:  # the other nodes still start
            say(f"node {record.name_of(record.local_labels()[index])} is not connected: {error.line()}")
        life.up(places.node(index))


async def _wait_connected(places: Places, record: Record, host: Host) -> str:
    """Return "" when a machine's node is connected, or why it is not."""
    end_s = time.monotonic() + CONNECT_S
    while record.name_of(host.label) not in await asyncio.to_thread(core.connected, places):
        if hosts.ended_mark(places, host).exists():
            return hosts.why_ended((places.core.log / f"{hosts.service_of(host)}.log").read_bytes()) or "ssh has ended"
        if time.monotonic() > end_s:
            return f"its node does not answer; see {host.folder}/log there"
        await asyncio.sleep(LOOK_S)
    return ""


def _need_session(places: Places, record: Record) -> None:
    if not record.is_founded or not life.running_supervisor(places.core):
        raise Unreachable("your personal grid is down", "start it: xos personal up")
    core.log_in(places, record)


def add(places: Places, destination: str, gpus: str | None = None) -> str:
    """Add a machine over ssh, and return its node's name. With `gpus`, a machine that was added before only changes its cards."""
    hosts.check_destination(destination)
    with places.locked() as record:
        known = next((one for one in record.hosts if one.destination == destination), None)
        if known is None or gpus is None:
            host = _add_host(places, record, destination, gpus)
        else:
            _need_session(places, record)
            host = _lend(places, record, known, gpus)
    with probe.announced():
        if host.gpus and (notice := hosts.wait_lent(host)):
            say(notice)
    return record.name_of(host.label)


def _lend(places: Places, record: Record, host: Host, gpus: str) -> Host:
    with probe.announced():
        lending_host = hosts.lend(host, gpus)
    places.save(replace(record, hosts=tuple(lending_host if one == host else one for one in record.hosts)))
    return lending_host


def _add_host(places: Places, before: Record, destination: str, gpus: str | None) -> Host:
    """A machine that fails to join keeps nothing."""
    label = label_for(destination)
    if label in (*before.local_labels(), *(host.label for host in before.hosts)):
        raise UsageError(f"your grid has a node {before.name_of(label)} already", "see `xos personal status`")
    _need_session(places, before)
    hosts.check_no_forwards(destination)
    host = hosts.examine(destination, label, before.hosts)
    record = places.save(replace(before, hosts=(*before.hosts, host)))  # first, so that a kill leaves nothing unrecorded
    try:
        return _join(places, record, host, gpus)
    except (XosError, OSError, KeyboardInterrupt):
        _remove_host(places, record, host, force=True)
        raise


def _join(places: Places, record: Record, host: Host, gpus: str | None) -> Host:
    if host.software:
        say(f"installing XtreemOS in {host.destination}:{host.software}")
        hosts.install(host)
    hosts.enrol(host, _token_for(record, host.label), record.port)
    if gpus is not None:
        host = _lend(places, record, host, gpus)
    if notice := hosts.protect(host):
        say(notice)
    hosts.ended_mark(places, host).unlink(missing_ok=True)
    core.up(places, record)
    if why := asyncio.run(_wait_connected(places, record, host)):
        raise Unreachable(f"{host.destination}: {why}")
    return host


def _failures(machines: Sequence[Host], work: Callable[[Host], None]) -> dict[Host, str]:
    failures = {}
    for host in machines:
        try:
            work(host)
        except Unreachable as error:
            failures[host] = error.message
    return failures


def _drop_tunnel(places: Places, host: Host) -> None:
    """A tunnel that reconnects would start the machine's node again."""
    if life.running_supervisor(places.core) and not stop_service(places.core, hosts.service_of(host)):
        raise TryLater(f"the connection to {host.destination} did not end", "try again")


def _check_reachable(machines: Sequence[Host]) -> None:
    if failures := _failures(machines, hosts.probe):
        raise Unreachable("; ".join(failures.values()), _OR_FORCE)


def _clear(places: Places, record: Record, host: Host, *, force: bool, keeps_logs: bool) -> Record:
    """Delete a machine's node and software, and return the record without it."""
    _drop_tunnel(places, host)
    try:
        if keeps_logs and (folder := hosts.keep_output(host)):
            say(f"the logs of its jobs are now in {host.destination}:{folder}")
        hosts.remove(host)
    except Unreachable as error:
        if not force:
            raise Unreachable(error.message, _OR_FORCE) from error
        say(f"{error.message}; to clean it up, run there: {hosts.removal(host)}")
    return replace(record, hosts=tuple(one for one in record.hosts if one != host))


def _remove_host(places: Places, record: Record, host: Host, *, force: bool) -> None:
    _check_reachable([] if force else [host])
    record = _clear(places, record, host, force=force, keeps_logs=True)
    core.expel(record.name_of(host.label))
    core.up(places, places.save(record))


def remove_host(places: Places, name: str, *, force: bool) -> None:
    """Remove a machine, which is named by its destination or its node. `force`: also if it cannot be reached."""
    with places.locked() as record:
        host = next((one for one in record.hosts if name in (one.destination, one.label, record.name_of(one.label))), None)
        if host is None:
            raise NotFound(f"you have added no machine {name[:64]!r}", "see `xos personal status`")
        _need_session(places, record)
        _remove_host(places, record, host, force=force)


def _stop_here(places: Places, record: Record) -> None:
    for index in range(record.nodes):
        member.down(places.node(index))
    core.log_out(places)
    life.down(places.core)


def down(places: Places) -> None:
    """Stop all nodes, and log out. Raises Unreachable, after the rest has stopped, if another machine cannot be reached."""
    with places.locked() as record:
        for host in record.hosts:
            _drop_tunnel(places, host)
        _stop_here(places, record)  # first, or the manager would count the jobs of slow machines as lost
        failures = _failures(record.hosts, hosts.down)
    if failures:
        raise Unreachable(f"the grid is down here, but its nodes may still run on {'; '.join(failures.values())}", "try again")


def _has_cluster(places: Places) -> bool:
    """Tell whether the account's own node, such as that of a Slurm cluster, has joined this grid by a token."""
    if not has_own_node() or not (places.dir / "grid.json").exists():
        return False
    entry = load_grid(own_paths().dir).vos.get(VO)
    return entry is not None and entry.root_sha256 == load_grid(places.dir).entry(VO).root_sha256


def remove(places: Places, *, force: bool) -> None:
    """Stop the grid, and delete its state on all machines. `force`: also if some cannot be reached."""
    with places.locked() as record:
        life.running_supervisor(places.core)  # refuses a grid that another machine runs
        if _has_cluster(places):  # it needs the core node in order to leave, and to cancel its pilots
            raise UsageError("a node that you have added with `xos join` is still in your grid", "first: xos leave --user")
        _check_reachable([] if force else record.hosts)
        for host in record.hosts:
            places.save(_clear(places, places.load(), host, force=force, keeps_logs=False))
        _stop_here(places, record)
        places.save(replace(record, is_founded=False, hosts=()))
        for paths in (*map(places.node, range(record.nodes)), places.core):
            member.remove(paths)
        core.remove_outbox(places, record)
        places.delete()
    if not places.delete_folder():
        say(f"{places.dir} stays, because it has files that are not the grid's")


def status(places: Places) -> dict[str, Any]:
    """Return the fields of `xos personal status --json`."""
    record = places.load()
    is_up = bool(life.running_supervisor(places.core))
    connected = core.connected(places) if is_up else set()
    machines = dict.fromkeys(record.local_labels(), "") | {host.label: host.destination for host in record.hosts}
    cards = msgspec.to_builtins({record.label: list(record.gpus)} | {host.label: list(host.gpus) for host in record.hosts})
    nodes = [
        {"node": (name := record.name_of(label)), "ssh": ssh, "connected": name in connected, "gpus": cards.get(label, [])}
        for label, ssh in machines.items()
    ]
    return {"up": is_up, "folder": str(places.dir), "user": record.user, "ports": [record.port, record.port + 1], "nodes": nodes}
