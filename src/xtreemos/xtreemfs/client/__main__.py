"""`python -m xtreemos.xtreemfs.client`: one mount of one VO's files. Root starts it: xosd, or a person for a file system without a grid."""

from __future__ import annotations

import argparse
import asyncio
import logging
import os
import signal
import sys
from functools import partial
from pathlib import Path

from xtreemos.errors import Unreachable, UsageError
from xtreemos.fabric import rpc
from xtreemos.fabric.rpc import Peer
from xtreemos.foundation.daemon import run_server
from xtreemos.foundation.linux.process_exit import is_ending
from xtreemos.xtreemfs.auth.credential import CredentialFolder
from xtreemos.xtreemfs.auth.node_identities import NodeIdentities, OwnerRoot
from xtreemos.xtreemfs.client import gridtime, takeover
from xtreemos.xtreemfs.client.access import Guard, NodeGuard, OwnerGuard
from xtreemos.xtreemfs.client.backups import BackupService, ManifestIdentities
from xtreemos.xtreemfs.client.cache.inodes import INODES_MAX
from xtreemos.xtreemfs.client.control import Control
from xtreemos.xtreemfs.client.data.osds import Dialer
from xtreemos.xtreemfs.client.fencing.fence import Fence
from xtreemos.xtreemfs.client.identity import Identities, PlainIdentities, StandIns
from xtreemos.xtreemfs.client.jobs.service import JobService
from xtreemos.xtreemfs.client.jobs.writers import Writers
from xtreemos.xtreemfs.client.ledger import Ledger
from xtreemos.xtreemfs.client.mount import Client, tidy, watch_osds, watch_recalls, watch_unwritten
from xtreemos.xtreemfs.client.mount_sync import MountSync
from xtreemos.xtreemfs.client.operations.table import Operations
from xtreemos.xtreemfs.client.priority import keep_priority
from xtreemos.xtreemfs.client.takeover import SessionFile, take_away_dead
from xtreemos.xtreemfs.client.volumes import VolumeService
from xtreemos.xtreemfs.client.waiting import Waiting
from xtreemos.xtreemfs.directory.interface import Directory
from xtreemos.xtreemfs.directory.xosd_client import open_directory
from xtreemos.xtreemfs.errors import VolumeUnknown
from xtreemos.xtreemfs.fuse.errors import MountFailed
from xtreemos.xtreemfs.fuse.keeping import Keeper
from xtreemos.xtreemfs.fuse.mounting import Mount, mount
from xtreemos.xtreemfs.fuse.options import MountOptions
from xtreemos.xtreemfs.housekeeping import Housekeeping
from xtreemos.xtreemfs.model import MrcRecord, OsdRecord
from xtreemos.xtreemfs.net.tls_client import TlsDialer, dial_tls

log = logging.getLogger(__name__)

CREDENTIAL_LOOK_S = 5.0
VOLUME_S = 15.0  # a volume that the directory does not know after so long is not there


def _arguments(argv: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="xtreemos.xtreemfs.client", description="Mount the files of a VO on this node.")
    parser.add_argument("mountpoint", type=Path)
    parser.add_argument("--vo", required=True)
    parser.add_argument("--node", required=True, help="name of this node in the VO")
    parser.add_argument(
        "--directory", required=True, type=Path, help="xosd's socket (*.sock), or a folder of records without a grid"
    )
    parser.add_argument("--volume", default="", help="mount this volume, not the folder of all volumes")
    parser.add_argument("--root", action="store_true", help="act as root of the volumes, with this machine's plain ids")
    parser.add_argument("--control", type=Path, help="Unix socket for status, flush and the like")
    parser.add_argument(
        "--credential", type=Path, help="folder of the node's credential of the VO; without it servers are reached by Unix sockets"
    )
    parser.add_argument("--snapshot", type=Path, help="the node's list of members (userdb.json); tells local uids")
    parser.add_argument("--tickets", type=Path, help="root-only folder to keep users' tickets in")
    parser.add_argument("--users", type=Path, help="Unix socket for everybody of this machine: volumes, quotas")
    parser.add_argument("--as", dest="owner", default="", help="with --root: by the ticket of this user, who owns the volume")
    parser.add_argument("--backup", action="store_true", help="act as root of all volumes by the authority of a core node")
    parser.add_argument("--all-jobs-as-one", action="store_true", help="for a node whose jobs have no control groups")
    parser.add_argument("--near", help="node whose OSD is preferred for new files, by default this one")
    parser.add_argument("--read-only", action="store_true")
    parser.add_argument("--allow-devices", action="store_true", help="honour device files and set-user-id bits")
    parser.add_argument(
        "--passthrough", default="off", metavar="BYTES|off",
        help="for tests: as in release 0.3, the kernel reads files of this node's OSD from this size on, without checksums",
    )  # fmt: skip
    parser.add_argument(
        "--inodes", type=int, default=INODES_MAX, metavar="COUNT",
        help="how many files' attributes are remembered, about 4 KiB each (default: %(default)s)",
    )  # fmt: skip
    parser.add_argument("--verbose", action="store_true")
    return parser.parse_args(argv)


def make_dialer(node: str, credential: CredentialFolder | None, directory: Directory | None = None) -> Dialer:
    """Return how to reach servers: those of this node (without a credential all) by Unix socket, others by TLS."""
    tls = None if directory is None else TlsDialer(directory)

    async def dial(record: MrcRecord | OsdRecord) -> Peer:
        if record.socket and (record.node == node or credential is None):
            return await rpc.connect_unix(Path(record.socket))
        if credential is None or not record.address:
            raise Unreachable(f"there is no way from here to node {record.node}", "does this mount have a credential?")
        return await (dial_tls(record, credential.identity, {}) if tls is None else tls.dial(record, credential.identity))

    return dial


def make_identities(found: argparse.Namespace) -> Identities:
    """Return what this mount knows of people."""
    if found.backup:
        return ManifestIdentities()
    if found.snapshot is None or found.tickets is None:
        if found.root:
            return PlainIdentities()
        raise UsageError("without xosd only a mount as root of the volumes is possible", "give --root")
    people = NodeIdentities(found.snapshot, found.tickets, vo=found.vo, clock=gridtime.now)
    return OwnerRoot(people, found.owner) if found.root else people


def _passthrough_bytes(text: str) -> int | None:
    if text == "off":
        return None
    if not text.isdecimal():
        raise UsageError(f"--passthrough {text}: neither a number of bytes nor off", "such as --passthrough 1048576")
    return int(text)


async def _wait_volume(directory: Directory, name: str) -> None:
    changed = asyncio.Event()
    directory.on_change(lambda _state: changed.set())
    try:
        async with asyncio.timeout(VOLUME_S):
            while (record := directory.state.volumes.get(name)) is None or record.removed:
                changed.clear()
                await changed.wait()
    except TimeoutError:
        raise VolumeUnknown(f"there is no volume {name}", "`xos fs volumes` lists them") from None


async def _main(found: argparse.Namespace) -> None:
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    directory = open_directory(found.directory, vo=found.vo, node=found.node, scope="used")
    gridtime.follow(directory.now)
    housekeeping = Housekeeping()
    housekeeping.keep("following the directory", directory.run)
    try:
        if found.volume:
            await _wait_volume(directory, found.volume)
        credential = CredentialFolder(found.credential) if found.credential is not None else None
        place = _Place(found.mountpoint)
        before = place.left.will.client if place.left is not None else ""
        ids = SessionFile(found.control.with_suffix(".sessions"), before) if found.control is not None else None
        client = Client(
            directory,
            make_identities(found),
            make_dialer(found.node, credential, directory),
            volume=found.volume,
            near=found.near,
            client_id=ids.mine if ids is not None else "",
            former=ids.former if ids is not None else (),
            passthrough_bytes=_passthrough_bytes(found.passthrough),
            ledger=place.ledger,
            inodes_max=found.inodes,
            control=found.control,
            stable_numbers=found.backup,
        )
        place.held = ids is not None and ids.is_held
        if credential is not None:
            housekeeping.keep("looking at the credential", partial(_follow_credential, credential))
        await _serve(found, place, client, housekeeping, stop)
    finally:
        await housekeeping.close()


class _Place:
    """Where the mount is to be: what a process before us has left there, and what the next one will find."""

    def __init__(self, mountpoint: Path) -> None:
        # As the kernel lists it, and without asking a dead mount.
        self.mountpoint = Path(os.path.realpath(mountpoint.parent), mountpoint.name)
        self._keeper = Keeper.inherited()
        self.left = takeover.find(self._keeper, self.mountpoint) if self._keeper is not None else None
        self.is_kept = self._keeper is not None
        self.held = False
        self._memory = -1
        if self.left is not None:
            self.ledger = self.left.ledger
        elif self._keeper is not None:
            self._memory, memory = takeover.fresh_memory()
            self.ledger = Ledger(memory)
        else:
            self.ledger = Ledger()

    async def mounted(self, client: Client, operations: Operations, options: MountOptions) -> Mount:
        """Mount it, or go on with it."""
        if self.left is not None:
            return await takeover.take_over(self.left, client, operations, options)
        take_away_dead(self.mountpoint, held=self.held)
        made = await mount(self.mountpoint, operations, options)
        if self._keeper is not None:
            takeover.keep(self._keeper, made, self._memory, client.id)
        return made

    def ended(self) -> None:
        """It is unmounted: nothing is left for the next process."""
        if self._keeper is not None:
            self._keeper.clear()


async def _serve(found: argparse.Namespace, place: _Place, client: Client, housekeeping: Housekeeping, stop: asyncio.Event) -> None:
    options = MountOptions(
        source=f"{found.vo}{':' + found.volume if found.volume else ''}",
        nosuid=not found.allow_devices,
        nodev=not found.allow_devices,
        readonly=found.read_only,
        # CRIU opens the files of a job as root. No new right: root can become anybody whose ticket is here.
        stand_ins=range(0) if client.identities.plain else StandIns(client.identities),
        gives_up=is_ending,  # a signal that a program survives ends no call on a disk, and hardly any program expects that
        verdict=Waiting(client).verdict,
        max_background=4096,  # read-ahead that waits for one server must leave room for that of other files
        congestion_threshold=3072,
        passthrough=client.passthrough.is_wanted,
    )
    operations = Operations(client)
    Fence(operations, place.mountpoint)
    MountSync(operations)
    if found.users and found.control:
        client.stakes.publish(Writers(found.control), all_jobs_as_one=found.all_jobs_as_one)
    jobs = JobService(operations, found.control, housekeeping).methods() if found.users and found.control else {}
    guard = _guard(client, operations)
    try:
        mounted = await place.mounted(client, operations, options)
    except BaseException:
        place.ended()
        raise
    client.probe.look_in(mounted.mountpoint)
    if place.is_kept:
        hand_over = partial(takeover.hand_over, client, mounted.session)
        asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, lambda: client.start(hand_over()))
    control = Control(client, operations, mounted, housekeeping, stop)
    desk = None
    if guard is not None:
        desk = VolumeService(client, guard.people, found.mountpoint, control.status, guard)
    if found.control is not None:
        backups = BackupService(client, client.identities).methods() if isinstance(client.identities, ManifestIdentities) else {}
        await control.start(found.control, {**desk.root_methods(), **jobs} if desk is not None else backups)
    if desk is not None and found.users is not None:
        await desk.start(found.users)
        housekeeping.keep("keeping the priority", keep_priority)
    housekeeping.keep("writing back", client.limits.run)
    housekeeping.keep("forgetting the changes of jobs", client.stakes.run)
    housekeeping.keep("giving up what is idle", partial(tidy, client))
    housekeeping.keep("watching object servers", partial(watch_osds, client))
    housekeeping.keep("watching unwritten files", partial(watch_unwritten, client))
    housekeeping.keep("watching recalls", partial(watch_recalls, client))
    if guard is not None:
        housekeeping.keep("looking after people", guard.run)
    ends = [asyncio.create_task(stop.wait()), asyncio.create_task(mounted.wait_ended())]
    sys.stdout.write("mounted\n")
    sys.stdout.flush()
    try:
        await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        await control.wait_settled()
        await _unmount(client, mounted)
    finally:
        for task in ends:
            task.cancel()
        if desk is not None:
            await desk.close()
        await control.close()
        await mounted.close()
        place.ended()
        await client.close()


def _guard(client: Client, operations: Operations) -> Guard | None:
    """Return who stands before the operations; nobody, if no tickets are needed here."""
    people = client.identities
    if isinstance(people, OwnerRoot):
        return OwnerGuard(client, people, operations)
    return NodeGuard(client, people, operations) if isinstance(people, NodeIdentities) else None


async def _follow_credential(credential: CredentialFolder) -> None:
    while True:
        await asyncio.sleep(CREDENTIAL_LOOK_S)
        credential.look()


async def _unmount(client: Client, mounted: Mount) -> None:
    if mounted.session.has_ended:
        return
    await client.flush_all()
    client.probe.close()
    try:
        await mounted.unmount()
    except MountFailed as busy:
        log.warning("%s; it is taken away under those who use it", busy)


def main(argv: list[str] | None = None) -> int:
    """Run until it is unmounted or told to end. Returns the exit code."""
    found = _arguments(sys.argv[1:] if argv is None else argv)
    return run_server("mount", _main(found), logging.DEBUG if found.verbose else logging.INFO)


if __name__ == "__main__":
    sys.exit(main())
