"""Purges a VO that this machine has left: removes the VO's processes, files, keys, sockets and accounts.

The VO's empty control groups are removed when xosd starts next (`node/membership/purged_groups.py`).

A purge runs while xosd has nothing open: in `xos leave --purge`, whose lock keeps the next xosd waiting, or in xosd as it starts. So xosd
is never off the supervisor's list, and finishes a purge that was killed.

Every step can be repeated. The purge's mark goes last: until then no other VO of that name can be joined, so an
interrupted purge passes nothing on. Two things stay: the audit logs, in a folder named after the VO's root key, and the numbers
of its accounts without their names, so that no uid is given twice.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import fcntl
import logging
import os
import select
import shutil
import signal
import sqlite3
import subprocess
import time
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path
from typing import Final

import msgspec

from xtreemos.errors import NotFound, TryLater, UsageError, XosError
from xtreemos.fabric.store import damage
from xtreemos.foundation import portable, tools
from xtreemos.foundation.filescope import is_personal
from xtreemos.foundation.identity.accounts import Accounts
from xtreemos.foundation.linux import loopdisk
from xtreemos.foundation.linux.mountinfo import mount_list, mount_rows
from xtreemos.foundation.paths import GRID_FILES, SEATS, NodePaths
from xtreemos.foundation.util import formats
from xtreemos.names import unix_name
from xtreemos.node import daemons, repairs, spares, start
from xtreemos.node.admission import reservations
from xtreemos.node.config import load_node
from xtreemos.node.folders import store as folders
from xtreemos.node.images import service as images
from xtreemos.node.jobs.attempt_store import NodeStore
from xtreemos.node.output.saved_output import unsaved
from xtreemos.node.renewing import STOP_S, end_process, renew
from xtreemos.node.supervisor.supervise import read_pids
from xtreemos.node.usage import store as usage
from xtreemos.node.vo import archive, known_vos
from xtreemos.node.vo.audit import files_of
from xtreemos.node.vo.head_files import HeadFiles
from xtreemos.node.vo.unix_accounts import drop_from_snapshot
from xtreemos.node.volumes import home_binds, mounts
from xtreemos.vo.audit.audit_log import parts_of
from xtreemos.vo.pki.authority_keys import has_issuing_keys
from xtreemos.vo.records.grid_file import load_grid, save_grid, without_vo
from xtreemos.xtreemfs.osd.model import FORMAT, NAME_FILE, DiskName

log = logging.getLogger(__name__)

KILL_S: Final = 10.0
ON_A_DISK: Final = ("columns", "marks", "audit.jsonl", "leaving", "locked")
"""What an object server keeps in its folder on a further disk, beside NAME_FILE. The owner may have other files there."""
_OF_ACCOUNTS: Final = (f"*/{damage.LOST}", "*/jetstream", f"{damage.ASIDE}/*", f"{damage.ASIDE}/*/*/jetstream")
"""The folders below `fabric` that have a subfolder for each account: in the stores, and in those that were set aside."""
PATHS_AT_ONCE: Final = 500
OUTPUT_S: Final = 30.0
LOOK_S: Final = 0.5
DISCARD: Final = "give that data up with --discard-data"


class HoldsData(UsageError):
    """This machine stores data of the VO that may exist nowhere else. Nothing was deleted."""

    code = "holds-data"


def _root_of(paths: NodePaths, vo: str) -> bytes:
    if (root := known_vos.root_of(paths, vo)) is None:
        raise NotFound(f"this machine keeps nothing of a VO {vo}", "see `xos vo list`")
    return root


def check_known(paths: NodePaths, vo: str) -> None:
    """Raise unless this machine has, or has left, the VO as a plain resource."""
    _root_of(paths, vo)
    if has_issuing_keys(paths.private / "vo" / vo) and not paths.purge_mark(vo).exists():  # the mark: the VO is dissolved
        raise UsageError(f"this machine has the issuing keys of VO {vo}, and a core node cannot be purged", "see `xos status`")


def check_output_saved(paths: NodePaths, vo: str) -> None:
    """Raise HoldsData if an ended job's output has no copy in its user's home."""
    if keys := [copy.key for _user, of_vo, copy in unsaved(paths.jobs) if of_vo == vo and copy.size_bytes]:
        raise HoldsData(
            f"the output of {len(keys)} jobs of VO {vo} exists only on this machine, such as {paths.jobs / keys[0]}",
            f"move those folders away, or {DISCARD}",
        )


async def wait_output_saved(paths: NodePaths, vo: str) -> None:
    """Raise as `check_output_saved` after OUTPUT_S: output is copied some moments after its job's end."""
    end_s = time.monotonic() + OUTPUT_S
    while True:
        try:
            return await asyncio.to_thread(check_output_saved, paths, vo)
        except HoldsData:
            if time.monotonic() > end_s:
                raise
        await asyncio.sleep(LOOK_S)


def stored_objects(paths: NodePaths, vo: str) -> list[Path]:
    """Return the disks on which an object server of the VO has left contents of files."""
    disks = (paths.private / "fs" / vo / "osd", *_further_disks(paths, vo))
    return [disk for disk in disks if any(path.is_file() and path.stat().st_size for path in (disk / "columns").rglob("*"))]


def _further_disks(paths: NodePaths, vo: str) -> list[Path]:
    """Return the folders that say they are this node's disks of the VO. A folder of that name may be the owner's, or another node's on a shared disk."""
    config, found = load_node(paths), []
    for path in filter(Path.exists, (Path(disk, vo, NAME_FILE) for disk in config.disks)):
        try:
            name = formats.from_json(path, path.read_bytes(), DiskName, FORMAT)
        except (OSError, msgspec.MsgspecError) as error:
            raise UsageError(
                f"{path} does not tell whose disk this is: {error}", "restore that file, or remove its folder"
            ) from error
        if (name.vo, name.node) == (vo, config.name):
            found.append(path.parent)
    return found


def local_homes(paths: NodePaths, vo: str) -> list[Path]:
    """Return the members' homes that are folders of this machine alone (`--files local`)."""
    with contextlib.closing(Accounts(paths.private / "accounts.sqlite")) as accounts:
        places = {home_binds.HOMES / one.unix_name: one.uid for one in accounts.all() if one.vo == vo}
    mounted = {row.place for row in mount_rows(mount_list()) if row.kind == home_binds.FS_TYPE}
    return [
        place
        for place, uid in places.items()
        if str(place) not in mounted and os.path.lexists(place) and place.lstat().st_uid == uid
    ]


def purge(paths: NodePaths, vo: str) -> Path:
    """Remove what is left of a VO; return the folder of its audit logs. The programs of other VOs go on.

    Raises:
        TryLater: something could not be removed. The same call goes on from there.
    """
    assert vo not in load_node(paths).vos, "the machine has left the VO"
    root = _root_of(paths, vo)
    is_up = daemons.supervisor_pid(paths) is not None
    try:
        with _locked(paths):
            known_vos.mark_purge(paths, vo, root)
            renew(paths, "xosd")  # it has the databases open, and keeps uids in memory; the next one waits for the lock
            _finish(paths, vo)
    finally:
        if is_up:
            start.up(paths)
    return archive.folder_of(paths, vo, root)


def finish_marked(paths: NodePaths) -> None:
    """For xosd, before it opens anything: wait for a purge that runs, and finish those that were interrupted or left to it."""
    served = load_node(paths).vos
    with _locked(paths):
        for mark in paths.private.glob(paths.purge_mark("*").name):
            vo = mark.name.removeprefix(paths.purge_mark("").name)
            try:
                if vo not in served:
                    _finish(paths, vo)
            except XosError as error:  # the other VOs are served
                log.error("%s", error.line())  # noqa: TRY400  # the line says it


@contextlib.contextmanager
def _locked(paths: NodePaths) -> Iterator[None]:
    """The kernel releases the lock when its holder is killed."""
    descriptor = os.open(paths.private, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def _finish(paths: NodePaths, vo: str) -> None:
    try:
        _wait_servers_ended(paths, vo)
        _purge(paths, vo)
        paths.purge_mark(vo).unlink()
    except (OSError, sqlite3.Error) as error:
        raise TryLater(f"not everything of VO {vo} is removed: {error}", f"try again: xos leave --purge {vo}") from error


def delete_contents(paths: NodePaths, vo: str) -> None:
    """Do the slow part of a purge, which xosd may do while it serves other VOs. Raises TryLater, OSError."""
    daemons.refresh_services(paths, load_node(paths))  # xosd may have been killed before it wrote the supervisor's list
    _wait_servers_ended(paths, vo)
    disks = (paths.private / "fs" / vo / "osd", *_further_disks(paths, vo))
    _remove([*(disk / "columns" for disk in disks), *images.left_by(paths, vo)])


def remove_deleted_accounts(paths: NodePaths, before_at: float) -> None:
    """Remove what this node's NATS server has left of the accounts that it deleted before that time.

    The server renames the account's JWT, stops its streams, and may leave their folder. That happens on every core node of the
    grid, also on one that never knew the VO.
    """
    for mark in paths.fabric.glob("jwt/*.jwt.deleted"):
        if mark.stat().st_ctime < before_at and not mark.with_suffix("").exists():
            from xtreemos.fabric.store import deletion

            account = mark.name.partition(".")[0]
            deletion.forget(paths.fabric, account)
            for stored in [one for place in _OF_ACCOUNTS for one in paths.fabric.glob(f"{place}/{account}")]:
                shutil.rmtree(stored)
            mark.unlink()


def delete_personal(paths: NodePaths, vo: str, attempts: Iterable[tuple[str, int]], users: Collection[str]) -> None:
    """Delete the folders of these attempts, and these users' entries in /home, cached images and captures' hashes. Raises TryLater, OSError."""
    with contextlib.closing(Accounts(paths.private / "accounts.sqlite")) as accounts:
        uids = [uid for user in users if (uid := accounts.find(user, vo)) is not None]
    home_binds.unbind_all(vo, users)
    homes, state = {unix_name(user, vo) for user in users}, images.Places.of(paths, vo).state
    cached = [one for one in state.glob("cache/*") if any(is_personal(one.name.rpartition(".")[0], user) for user in users)]
    hashes = [state / "hashes" / str(uid) for uid in uids]
    _remove([*_folders_of(paths, attempts), *(home for home in local_homes(paths, vo) if home.name in homes), *cached, *hashes])


def _folders_of(paths: NodePaths, attempts: Iterable[tuple[str, int]]) -> list[Path]:
    """No path is made of a stored id: that of a refused start is whatever the VO's job manager has sent."""
    keys = {f"{job}.{attempt}" for job, attempt in attempts}
    return [folder for folder in paths.jobs.glob("*") if folder.name in keys]


def _wait_servers_ended(paths: NodePaths, vo: str) -> None:
    """The supervisor ends them, since they are off its list. Among them is the nats-server of a site's head."""
    was_head = HeadFiles.of(paths, vo).folder.exists() and all(
        row["name"] != "nats-server" for row in daemons.services(paths, load_node(paths))
    )
    for name, row in read_pids(str(paths.run)).items():
        if (name.partition(".")[2] == vo or (name == "nats-server" and was_head)) and not end_process(int(row["pid"]), 0, STOP_S):
            raise TryLater(f"the process {name} does not end", f"try again: xos leave --purge {vo}")


def _purge(paths: NodePaths, vo: str) -> None:
    root, disks = _root_of(paths, vo), _further_disks(paths, vo)
    repairs.repair_databases(paths)
    with contextlib.closing(Accounts(paths.private / "accounts.sqlite")) as accounts:
        uids = {one.uid for one in accounts.all() if one.vo == vo}
        _kill_processes(uids)
        uids |= {one.uid for one in accounts.mappings() if one.vo == vo}  # not earlier: local people keep their processes
        home_binds.unbind_all(vo)
        mounts.abandon_all(paths, vo)
        for seat in filter(os.path.ismount, (paths.run / SEATS.name / str(uid) for uid in uids)):
            loopdisk.unmount(seat)
        mounts.take_away(str(GRID_FILES / vo))
        _archive_audits(paths, vo, archive.make(paths, vo, root))
        with contextlib.closing(NodeStore(paths.private / "jobs.sqlite")) as store:
            attempts = _folders_of(paths, store.keys_of(vo))
            on_disks = [disk / name for disk in disks for name in ON_A_DISK]
            on_disks += [spares.spare_of(disk / NAME_FILE) for disk in disks]
            _remove([*attempts, *local_homes(paths, vo), *on_disks, *_places(paths, vo, uids), *images.left_by(paths, vo)])
            _remove([disk / NAME_FILE for disk in disks])  # last: a repeated purge finds the disks by it
            store.forget_vo(vo)
        if (paths.private / usage.FILE).exists():
            with contextlib.closing(usage.UsageStore(paths.private / usage.FILE)) as totals:
                totals.forget_vo(vo)
        for folder in (GRID_FILES / vo, *(Path(disk, vo) for disk in load_node(paths).disks)):
            if folder.is_dir() and not folder.is_symlink() and not any(folder.iterdir()) and not os.path.ismount(folder):
                folder.rmdir()
        reservations.forget_vo(paths.private / reservations.FILE, vo)
        folders.forget_vo(paths, vo)
        drop_from_snapshot(paths, vo)
        accounts.retire(vo)
    if paths.grid_json.exists():
        save_grid(paths.dir, without_vo(load_grid(paths.dir), vo))
    repairs.repair_files(paths, spares.Moment.RUNNING)  # no spare copy may bring the VO's grants back


def _places(paths: NodePaths, vo: str, uids: Collection[int]) -> Iterator[Path]:
    """Yield the files and folders that are named after a VO or one of its accounts."""
    yield from (paths.private / folder / vo for folder in ("vo", "ssh", "fs", "backups", "grow"))
    yield from (paths.run / folder / vo for folder in ("app", "fs", "userdb", "fit", "backup"))
    yield from (paths.private / f"contact-{vo}", paths.run / f"hosts-{vo}", *paths.run.glob(f"hosts-{vo}@*"))
    yield from (paths.run / f"tunnels-{vo}", *(one for end in ("", "@*") for one in paths.run.glob(f"own-hosts/*+hosts-{vo}{end}")))
    yield from (one for one in paths.log.glob(f"*.{vo}.*") if one.name.split(".")[1] == vo and ".log" in one.suffixes[1:])
    for uid in uids:
        yield from (paths.private / "roots" / str(uid), paths.run / "agents" / f"{uid}.sock", paths.run / SEATS.name / str(uid))


def _remove(places: list[Path]) -> None:
    """Delete files and folders, but nothing in which a file system is mounted: its files are somebody else's."""
    mounted = {parent for row in mount_rows(mount_list()) for parent in (Path(row.place), *Path(row.place).parents)}
    present = [place.absolute() for place in places if os.path.lexists(place)]
    for place in present:
        if place.parent.resolve() / place.name in mounted:
            raise TryLater(f"a file system is mounted at or below {place}", "unmount it, and purge again")
    for first in range(0, len(present), PATHS_AT_ONCE):  # members choose how deep a tree is, and `shutil.rmtree` recurses
        argv = ["find", *map(str, present[first : first + PATHS_AT_ONCE]), "-xdev", "-delete"]
        ran = subprocess.run(argv, env={"PATH": tools.SYSTEM_PATH}, cwd="/", capture_output=True, check=False)
        if ran.returncode:
            raise OSError(errno.EIO, repr(ran.stderr.partition(b"\n")[0][-300:].decode(errors="replace")))


def _archive_audits(paths: NodePaths, vo: str, folder: Path) -> None:
    """The machine may have been in the same VO before, so each file's name begins with the time of its last entry."""
    own, servers = paths.private / "vo" / vo, paths.private / "fs" / vo
    logs = {
        path: "" if path.parent == own else "-".join([*path.parent.relative_to(servers).parts, ""]) for path in files_of(paths, vo)
    }
    for number, disk in enumerate(_further_disks(paths, vo), 1):  # an object server writes there while its first disk takes nothing
        if (disk / "audit.jsonl").exists():
            logs[disk / "audit.jsonl"] = f"disk{number}-"
    for path, server in logs.items():
        when = time.strftime("%Y%m%dT%H%M%S", time.gmtime(path.stat().st_mtime))
        for part in parts_of(path):
            shutil.move(part, folder / f"{when}-{server}{part.name}")


def _kill_processes(uids: Collection[int]) -> None:
    """End what runs under these uids outside of sandboxes: log-ins at this machine, and their agents. The jobs have ended already."""
    end_s = time.monotonic() + KILL_S
    while found := [pid for pid in os.listdir("/proc") if pid.isdigit() and _runs_as(pid, uids)]:
        if time.monotonic() > end_s:
            raise TryLater(f"process {found[0]} of a member does not end", "purge again")
        for pid in found:
            with contextlib.suppress(ProcessLookupError):
                _kill(pid, uids)


def _kill(pid: str, uids: Collection[int]) -> None:
    handle = portable.pidfd_open(int(pid))
    try:
        if _runs_as(pid, uids):  # the number may have passed to another process before it was opened
            portable.pidfd_send_signal(handle, signal.SIGKILL)
            waiting = select.poll()
            waiting.register(handle, select.POLLIN)
            waiting.poll(1000)
    finally:
        os.close(handle)


def _runs_as(pid: str, uids: Collection[int]) -> bool:
    """Processes of other PID namespaces do not count: in a container on this machine, the same numbers belong to other people."""
    try:
        fields = dict(line.partition(":")[::2] for line in Path("/proc", pid, "status").read_text(errors="replace").splitlines())
    except (FileNotFoundError, ProcessLookupError):
        return False
    return int(fields["Uid"].split()[0]) in uids and len(fields["NSpid"].split()) == 1 and fields["State"].split()[0] != "Z"
