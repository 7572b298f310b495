"""The work of `xos up`, `down`, `join` and `vo accept` on this machine, outside the daemons."""

from __future__ import annotations

import asyncio
import contextlib
import os
import select
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec

from xtreemos.errors import TryLater, UsageError, XosError
from xtreemos.fabric import rpc
from xtreemos.fabric.natsserver import write_config
from xtreemos.foundation.paths import GRID_FILES, NodePaths
from xtreemos.foundation.util.atomic_files import write_atomically
from xtreemos.names import check_full_node, check_node, check_vo
from xtreemos.node import repairs, spares
from xtreemos.node.config import NodeConfig, complaints, is_node, load_node, save_node
from xtreemos.node.console import switch as console
from xtreemos.node.core.certificate import renew_server_certificate
from xtreemos.node.daemons import (
    CONSOLE_SERVICE,
    USERDB_DIR,
    carry_fabric,
    refresh_services,
    server_config,
    services,
    supervisor_pid,
    tidy_mountpoints,
)
from xtreemos.node.files.space import Gives, takes_back, with_gives, withdraw_space
from xtreemos.node.images import service as images
from xtreemos.node.network import address_ranges
from xtreemos.node.renewing import end_process, holding_jobs_back, renew, renew_files, renew_idle_jobd, renewal_lock, stop_service
from xtreemos.node.sandbox import scratch
from xtreemos.node.ssh.sshd import hang_up_all
from xtreemos.node.succession import successors_loaded
from xtreemos.node.supervisor import supervise, unit
from xtreemos.node.supervisor.startup import Startup
from xtreemos.node.tree import agents
from xtreemos.node.vo import archive, head_files, known_vos
from xtreemos.node.vo.joining import Place, say, tell_joined
from xtreemos.node.vo.owner_key import owner_key
from xtreemos.node.vo.runtime import save_credential
from xtreemos.node.volumes import home_binds, mounts
from xtreemos.vo.client.cda_client import TOKEN_CONNECT_S, CdaClient, Issued, fetch_trust
from xtreemos.vo.pki.authority_keys import (
    GridSecrets,
    VoSecrets,
    found_grid,
    has_grid_keys,
    has_issuing_keys,
    issue_server,
    load_grid,
    new_server_key,
    save,
)
from xtreemos.vo.pki.tokens import Token, parse_token, sign_consent
from xtreemos.vo.records.document import Trust
from xtreemos.vo.records.grid_file import (
    ONE_PER_NAME,
    GridFile,
    OtherVo,
    VoEntry,
    check_name_free,
    check_root,
    save_grid,
    with_entry,
)
from xtreemos.vo.records.grid_file import load_grid as load_grid_file

DOWN_S = 30.0
FLUSH_S_MIN = 0.5


def _refuse_half_restored(paths: NodePaths) -> None:
    if paths.restore_journal.exists():
        raise UsageError("the restore of this node is unfinished", "repeat `xos core restore`")


def repair(paths: NodePaths) -> None:
    """Restore the node's damaged files before a start, and tell the owner."""
    moment = spares.Moment.RESTART if supervise.read_pids(str(paths.run)) else spares.Moment.COLD_START
    for line in repairs.repair_files(paths, moment):
        say(line)


def found(paths: NodePaths, name: str, address: str, grid_name: str) -> None:
    """Make this machine the first core node of a new grid."""
    _refuse_half_restored(paths)
    check_full_node(name)
    check_vo(grid_name)
    if (paths.private / "jobs.sqlite").exists() and any(paths.private.glob("vo/*/node.secret")):  # new keys would replace the grid's
        raise UsageError(
            f"{paths.private / 'node.json'} is missing, but this machine has been a node",
            f"restore that file from a backup, or move {paths.private} away and join again",
        )
    grid = found_grid(grid_name, int(time.time()))
    save(paths.private, grid)
    key, pem = new_server_key()
    certificate = issue_server(grid, key.public_key(), node=name, addresses=(address,), now=int(time.time()))
    _write_fabric_files(paths, grid, certificate, pem)
    save_node(paths, NodeConfig(name=name, address=address, grid=grid_name, core=True, founder=True, created_at=time.time()))
    save_grid(paths.dir, GridFile(node=name))


def _write_fabric_files(paths: NodePaths, grid: GridSecrets, certificate: bytes, key: bytes) -> None:
    paths.fabric.mkdir(parents=True, exist_ok=True, mode=0o700)
    write_atomically(paths.fabric / "ca.pem", grid.fabric_ca_pem.encode())
    write_atomically(paths.fabric / "cert.pem", certificate)
    write_atomically(paths.fabric / "key.pem", key)


_NOTHING = Gives()


def set_files(paths: NodePaths, gives: Gives) -> None:
    """Write the owner's decision; `up` carries it out. xosd reads `files`, `overbook`, `memory_bytes`, `local_networks` and whether it runs images at its start, so a change restarts it."""
    before = load_node(paths)
    after = with_gives(paths, before, gives)
    save_node(paths, after)
    if (gives.storage_bytes or gives.disks) and (transient := [vo for vo in after.vos if vo in after.transient_in]):
        say(f"this machine is a transient node of VO {', '.join(transient)}, and stores no replicas there")
    if ended := takes_back(before, gives):
        asyncio.run(withdraw_space(paths, ended))
    if len({(one.files, one.overbook, one.memory_bytes, one.local_networks, not one.image_cache_bytes) for one in (before, after)}) > 1:
        renew(paths, "xosd")


def set_devices(paths: NodePaths, **chosen: str | bool | None) -> None:
    """Write those of the settings for GPUs, RDMA and containers that are not None. xosd follows them while it runs."""
    if given := {name: value for name, value in chosen.items() if value is not None}:
        save_node(paths, msgspec.structs.replace(load_node(paths), **given))


def up(paths: NodePaths, *, restart: bool = False) -> dict[str, Any]:
    """Start the supervisor (or let a running one read its list again) and wait until xosd answers; returns its status.

    Args:
        paths: the node's.
        restart: have xosd and the file system's processes start anew, with the software and settings of now. Jobs go on: they are jobd's.
    """
    from xtreemos.node.kept import (
        refuse_newer,  # it knows the file system's stores; xosd, which has this module too, does without them
    )

    _refuse_half_restored(paths)
    repair(paths)
    refuse_newer(paths)
    config = load_node(paths)
    if config.rootless is not None:
        raise UsageError(f"node {config.name} runs without root", "its user starts it: xos up --user")
    for line in complaints(paths, config):
        say(line)
    if supervise.read_pids(str(paths.run)).get(supervise.SELF, {}).get("stopping"):
        down(paths)  # to its end: who began it did not wait for that
    for folder in (paths.run, paths.log, paths.jobs, paths.userdb):
        folder.mkdir(parents=True, exist_ok=True)
    paths.jobs.chmod(0o700)
    if not supervise.read_pids(str(paths.run)):
        paths.nested_groups.touch()
    USERDB_DIR.mkdir(parents=True, exist_ok=True)
    renew_server_certificate(paths, config)
    if config.core:
        write_config(server_config(paths, config, load_grid(paths.private)))
    if restart and supervisor_pid(paths) is not None:
        with successors_loaded(paths, services(paths, config)), holding_jobs_back(paths, config):
            config = load_node(paths)  # xosd may have changed it meanwhile
            refresh_services(paths, config)
            renew(paths, "xosd")
            renew_idle_jobd(paths)
            status = asyncio.run(wait_ready(paths))
            renew_files(paths, config)
    else:
        refresh_services(paths, config)
        if supervisor_pid(paths) is None:
            _start_supervisor(paths)
        status = asyncio.run(wait_ready(paths))
    for row in address_ranges.examine(paths, config)[1]:
        if row.state != "ok":
            say(f"{row.detail}; {row.mend}")
    repair(paths)  # the start may have written files that have no spare copy yet
    return status


def _start_supervisor(paths: NodePaths) -> None:
    """Start it, and wait until it has taken over what an earlier one has left running."""
    place = unit.place_here(paths)
    if place == "unit":
        unit.start_unit()
        return
    words, env = supervise.command(str(paths.services), str(paths.run), str(paths.log))
    launcher = [*(unit.SCOPE if place == "scope" else ()), sys.executable, "-m", "xtreemos.node.supervisor.cgroup_view", str(paths.run / "cgroup1"), *words]
    with (paths.log / "supervise.log").open("ab") as log:
        process = subprocess.Popen(  # its own session: it outlives this command and its terminal
            launcher, env={**os.environ, **env}, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=log, start_new_session=True, cwd="/",
            umask=0o022,  # not root's own: jobs must get through the folders above their mount points
        )  # fmt: skip
    assert process.stdout is not None
    with process.stdout:
        select.select([process.stdout], [], [])  # it is ready, or has ended: another one was faster


async def wait_ready(paths: NodePaths) -> dict[str, Any]:
    """Wait until xosd answers and has jobd; return its status. Raises TryLater."""

    async def ask() -> dict[str, Any] | None:
        with contextlib.suppress(XosError), contextlib.closing(await rpc.connect_unix(paths.admin_socket)) as peer:
            status: dict[str, Any] = await peer.call("status", timeout_s=None)
            return status if status["jobd"] else None
        return None

    return await Startup(paths, "xosd", "jobd").wait(ask)


def seal_store(paths: NodePaths, config: NodeConfig) -> None:
    """Note the files of this machine's stopped nats-server, so that its next start notices any change."""
    from xtreemos.fabric.store.gate import seal  # xosd has this module, too, and does without the survey

    try:
        seal(head_files.server_folder(paths, config) / "nats.conf")
    except OSError as error:
        say(f"the store of the message service cannot be checked: {error}")


@contextlib.contextmanager
def emptied(paths: NodePaths, within_s: float) -> Iterator[None]:
    """Have xosd migrate, save or end all jobs by a deadline, and keep new ones away while the block stops the node."""
    from xtreemos.node.departure_call import depart  # xosd has this module, too, and does without the call

    with contextlib.ExitStack() as stack:
        try:
            stack.enter_context(renewal_lock(paths))
            lines = asyncio.run(depart(paths, "down", within_s))
        except (XosError, OSError) as error:
            lines = [f"the jobs are killed without a planned departure: {error}"] if within_s else []
        for line in lines:
            say(line)
        yield


def down(paths: NodePaths, within_s: float = 0.0) -> bool:
    """Empty the node, and stop the supervisor and with it everything it keeps; returns whether anything ran."""
    from xtreemos.aem.recovery.departure import STOPPING_S

    until_s = time.monotonic() + within_s - STOPPING_S
    running = supervise.read_pids(str(paths.run))
    if not running:
        address_ranges.end(paths)  # all processes of the node may have been killed
        return False
    repair(paths)  # the owner's last changes must not look like damage at the next start
    if supervise.SELF not in running:  # it was killed: only a supervisor can end what it has left in good order
        _start_supervisor(paths)
    with emptied(paths, within_s):
        _stop(paths, has_console=CONSOLE_SERVICE in running, until_s=until_s if within_s else None)
    return True


def _stop(paths: NodePaths, *, has_console: bool, until_s: float | None) -> None:
    """`until_s`: the mounts may send their data until then, by the monotonic clock."""
    try:
        if has_console:
            console.stop(paths)
        stop_service(paths, "jobd")  # a job that outlived its files would fail by itself, and would not be retried
    except OSError as error:
        say(f"the jobs cannot be ended first: {error}")
    mounts.end_all(paths, say)  # while there are servers to write to
    for vo in load_node(paths).vos:
        flush_s = mounts.FLUSH_S if until_s is None else max(FLUSH_S_MIN, until_s - time.monotonic())
        if warning := asyncio.run(mounts.unsent_warning(paths, vo, flush_s)):
            say(warning)
    asyncio.run(withdraw_space(paths, load_node(paths).vos))
    pid = supervisor_pid(paths)
    if pid is not None:
        end_process(pid, signal.SIGTERM, DOWN_S)
    if supervise.read_pids(str(paths.run)):
        raise TryLater(f"the node did not stop within {DOWN_S:g} s", f"see {paths.log}/supervise.log")
    config = load_node(paths)
    seal_store(paths, config)
    for vo in config.vos:
        home_binds.unbind_all(vo)
        if config.files == "grid":
            mounts.take_away(str(GRID_FILES / vo))  # of a process that did not end by itself
    tidy_mountpoints(config)
    images.tidy(paths, config)
    hang_up_all(paths)
    address_ranges.end(paths)
    scratch.remove_all(paths)
    if unit.is_stopping():  # an agent of jobs that has started during the stop is in the unit's control group
        agents.end_all(paths, config.name, config.vos)


def guess_address() -> str:
    """Return the address by which this machine speaks to others (no packet is sent)."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.connect(("192.0.2.1", 9))  # a documentation address: only the routing table is asked
            return str(probe.getsockname()[0])
        except OSError:
            return "127.0.0.1"


def join(paths: NodePaths, text: str, *, name: str, address: str, core: bool, gives: Gives = _NOTHING) -> dict[str, Any]:
    """Make this machine a resource of the VO that a token names; starts the node if need be. Returns its status and `joined`."""
    _refuse_half_restored(paths)
    token = parse_token(text)
    (check_node if token.member else check_full_node)(name)
    _refuse_link(token)
    if token.kind != "join":
        raise UsageError("this token invites a person", f"accept it with: xos vo accept {'TOKEN'}")
    check_no_namesake(paths, token.vo, token.ca)
    if is_node(paths):
        config = load_node(paths)
        if config.name != name and name != socket.gethostname().partition(".")[0].lower():
            raise UsageError(f"this machine is node {config.name} already", "leave the name away")
    else:
        config = NodeConfig(name=name, address=address, created_at=time.time())
    trust, _answer = asyncio.run(fetch_trust(token))
    if core:
        config = one_fabric(paths, config, trust)
    placed, grows = asyncio.run(_join(paths, token, trust, config, gives, core))
    if ended := takes_back(config, gives):
        asyncio.run(withdraw_space(paths, ended))
    if placed:
        say("this machine has a place as a core node; step 1 of 2: its services start")
        renew(paths, "nats-server")
    # Who joins again has new credentials, and xosd may serve the VO by the old ones.
    status = up(paths, restart=placed or token.vo in config.vos or load_node(paths).local_networks != config.local_networks)
    if grows:
        say("the grid has three core nodes now; step 1 of 2: their servers start anew, as one cluster")
    asyncio.run(tell_joined(paths, token.vo, core=placed or grows))
    return {**status, "core": status["core"] or grows, "joined": token.vo}


def enrol(paths: NodePaths, token: Token, config: NodeConfig) -> None:
    """Enter a VO as a plain resource with these settings, and start nothing."""
    trust, _answer = asyncio.run(fetch_trust(token))
    asyncio.run(_join(paths, token, trust, config, _NOTHING, core=False))


def _refuse_link(token: Token) -> None:
    if token.kind == "apply":
        raise UsageError("this is a link for applications", "apply with: xos vo apply LINK")


def check_no_namesake(paths: NodePaths, vo: str, root_sha256: bytes) -> None:
    """Raise OtherVo if this machine knows or serves a VO of that name with another root. Call it before anything is written or spent."""
    if paths.grid_json.exists():
        check_name_free(load_grid_file(paths.dir), vo, root_sha256)
    if has_grid_keys(paths.private) and archive.was_name_used(paths, vo):  # other VOs' shares of volumes and topics go by the name
        raise OtherVo(f"a dissolved VO had the name {vo}, and a core node never serves a second VO of that name", "choose another name")
    if not is_node(paths) or (vo not in load_node(paths).vos and has_issuing_keys(paths.private / "vo" / vo)):
        return  # an interrupted founding has left these keys
    if known := known_vos.root_of(paths, vo):  # the grid file may have been lost
        check_root(vo, known, root_sha256, ONE_PER_NAME)


async def _join(paths: NodePaths, token: Token, trust: Trust, config: NodeConfig, gives: Gives, core: bool) -> tuple[bool, bool]:
    """Enter the VO; tells whether this machine was given the place of a lost core node, and whether the grid grows now that it is there."""
    client = CdaClient(trust, list(token.endpoints), connect_s=TOKEN_CONNECT_S)
    paths.private.mkdir(parents=True, exist_ok=True, mode=0o700)
    config = with_gives(paths, config, gives)
    owner = owner_key(paths)
    ending = {"ends_at": config.rootless.ends_at} if config.rootless and config.rootless.ends_at else {}
    issued, answer = await client.join(
        token, node=config.name, addresses=[config.address], consent=lambda agreed: sign_consent(agreed, owner), core=core,
        extra={"server": config.server_name if config.routes else "", **ending},
    )  # fmt: skip
    told = answer["extra"]
    entry = _entry(trust, told)
    folder = paths.private / "vo" / token.vo
    paths.purge_mark(token.vo).unlink(missing_ok=True)
    save_credential(folder, issued)
    place = None
    if told.get("core"):
        await _become_candidate(paths, folder, client, issued, told["core"])
        if told["core"].get("place"):  # an older core node has none to give
            place = msgspec.convert(told["core"]["place"], Place)
            config = carry_fabric(paths, config, place.peers, place.accounts, server=place.server)
    known = load_grid_file(paths.dir) if paths.grid_json.exists() else GridFile()
    save_grid(paths.dir, msgspec.structs.replace(with_entry(known, entry), node=config.name))
    vos = config.vos if token.vo in config.vos else [*config.vos, token.vo]
    transient_in = {vo: silence_s for vo, silence_s in config.transient_in.items() if vo != token.vo}
    transient_in |= {token.vo: answer["transient_s"]} if "transient_s" in answer else {}
    save_node(paths, msgspec.structs.replace(config, grid=config.grid or entry.grid, vos=vos, transient_in=transient_in))
    return place is not None, bool(told.get("core", {}).get("grows"))


def one_fabric(paths: NodePaths, config: NodeConfig, trust: Trust) -> NodeConfig:
    """Refuse to carry a second grid's fabric: its keys would take the place of the first one's. Returns the settings.

    A grid without a VO, as `xos up` founds it on a new machine, holds nothing: it is given up.
    """
    if vo := head_files.headed_vo(paths, config):
        raise UsageError(f"this machine is offered as the head of a site in VO {vo}", "join without --core, or first: xos site deny")
    if not has_grid_keys(paths.private) or load_grid(paths.private).has_ca(trust.document.fabric_ca):
        return config
    if not config.founder or config.vos:
        raise UsageError(
            f"this machine carries the fabric of another grid than that of VO {trust.vo}", "join as a plain resource: without --core"
        )
    down(paths)
    spares.spare_of(paths.private / "node.json").unlink(missing_ok=True)
    (paths.private / "node.json").unlink()  # first: if this is cut short, `xos up` founds a grid again
    shutil.rmtree(paths.fabric)
    return msgspec.structs.replace(config, grid="", core=False, founder=False)


async def _become_candidate(paths: NodePaths, folder: Path, client: CdaClient, issued: Issued, parcel: dict[str, Any]) -> None:
    """Keep what a core node needs: the fabric's keys, its certificate, the VO's issuing keys."""
    grid = GridSecrets.from_bytes(parcel["grid_secrets"])
    save(paths.private, grid)
    _write_fabric_files(paths, grid, parcel["cert"], parcel["key"])
    mine = CdaClient(issued.trust, client.endpoints, lambda: issued.identity)
    save(folder, VoSecrets.from_bytes((await mine.call("issuing_keys"))["secrets"]))


def _entry(trust: Trust, told: dict[str, Any]) -> VoEntry:
    return VoEntry(
        vo=trust.vo,
        root_sha256=trust.root_sha256,
        document=trust.signed,
        endpoints=[str(one) for one in told["endpoints"]],
        fabric=[str(one) for one in told["fabric"]],
        grid=str(told["grid"]),
    )


def accept_invitation(directory: Path, text: str, password: str | None) -> dict[str, Any]:
    """Set an invited person's password, unless it is None, and remember the VO in this user's (or machine's) grid file."""
    token = parse_token(text)
    _refuse_link(token)
    if token.kind != "invite":
        raise UsageError("this token is for a machine", "its owner uses it with: xos join TOKEN")
    return asyncio.run(_accept(directory, token, password))


async def _accept(directory: Path, token: Token, password: str | None) -> dict[str, Any]:
    known = load_grid_file(directory) if (directory / "grid.json").exists() else GridFile()
    target = directory if os.access(directory, os.W_OK) or (not directory.exists() and os.geteuid() == 0) else user_dir()
    own = load_grid_file(target) if (target / "grid.json").exists() else known
    for grid in (known, own):  # before the token is spent
        check_name_free(grid, token.vo, token.ca, "keep the new one in a folder of its own: mkdir FOLDER; xos --grid FOLDER vo accept TOKEN")
    trust, _answer = await fetch_trust(token)
    client = CdaClient(trust, list(token.endpoints), connect_s=TOKEN_CONNECT_S)
    answer: dict[str, Any] = {"vo": token.vo}
    if password is not None:
        answer = await client.call("accept", {"id": token.id, "secret": token.secret, "password": password})
    peer = await client.connect()
    try:
        told = await peer.call("grid.facts", timeout_s=10)
    finally:
        peer.close()
    if token.vo not in known.vos:
        save_grid(target, with_entry(load_grid_file(target) if (target / "grid.json").exists() else known, _entry(trust, told)))
    return answer


def user_dir() -> Path:
    """Return the folder for a user's own grid file."""
    return Path.home() / ".config" / "xtreemos"
