"""Who may use this mount at all. The MRC decides that, too, but under leases this mount and the kernel answer without asking it.

So requests of users without a ticket are refused here, and the kernel forgets what it would answer by itself.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import itertools
import logging
import os
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Final

from xtreemos.xtreemfs.auth.node_identities import NodeIdentities, OwnerRoot
from xtreemos.xtreemfs.auth.ticket import Ticket
from xtreemos.xtreemfs.client.cache.inodes import Inode
from xtreemos.xtreemfs.client.identity import ABSENT
from xtreemos.xtreemfs.client.mount import Client
from xtreemos.xtreemfs.client.operations.handles import FileHandle
from xtreemos.xtreemfs.client.operations.table import Operations
from xtreemos.xtreemfs.client.session.connection import within
from xtreemos.xtreemfs.directory.interface import State
from xtreemos.xtreemfs.directory.revocations import RevocationTracker
from xtreemos.xtreemfs.directory.xosd_client import NodeDirectory
from xtreemos.xtreemfs.fuse import acl
from xtreemos.xtreemfs.fuse import model as m
from xtreemos.xtreemfs.fuse.constants import Op
from xtreemos.xtreemfs.fuse.errors import FuseError
from xtreemos.xtreemfs.fuse.replies import ROUTES
from xtreemos.xtreemfs.model import NOBODY, VO_ROOT_INO, Share, VolumeRecord, make_ino, volume_of

log = logging.getLogger(__name__)

LOOK_S: Final = 5.0  # between looks for tickets that have ended by themselves
LEAVE_S: Final = 3.0  # a log-out waits no longer for an MRC
OPEN_OPS: Final = {Op.RELEASE, Op.RELEASEDIR, Op.FLUSH, Op.FSYNC}  # ends of what was begun: not for the user but for the data

Handler = Callable[[Any], Any]

CHANGES: Final = frozenset(
    [
        "setattr",
        "symlink",
        "mknod",
        "mkdir",
        "unlink",
        "rmdir",
        "rename",
        "link",
        "write",
        "setxattr",
        "removexattr",
        "create",
        "fallocate",
        "tmpfile",
    ]
)
SHOWN_S: Final = 3.0  # a log-in waits no longer for the kernel to forget whose files were whose
_WRITING: Final = os.O_WRONLY | os.O_RDWR | os.O_TRUNC
_GROUPS: Final = (acl.GROUP_OBJ, acl.GROUP)
_NODES: Final = ("nodeid", "newdir", "oldnodeid", "nodeid_out")  # where requests say what they are about


class Guard:
    """Stands before the operations of one mount, and shuts out users whose last ticket has ended or was withdrawn.

    Users who never had a ticket are strangers, not shut out. Files that the kernel reads at the OSD itself (passthrough, inherited from release 0.3) stay open to programs that have
    them open. A user who is shut out may still have files open, mapped and locked: nothing is asked for on their behalf, what they store through a mapping is
    not written until they may use the file again, and others get their locks.

    A log-out begins here (`leave`): what its user has changed ahead is told while the MRC still takes it from them.
    `run` looks for tickets that end.
    """

    def __init__(self, client: Client, people: NodeIdentities | OwnerRoot, operations: Operations) -> None:
        """Make it; `_begin` has it refuse."""
        self._client = client
        self.people = people
        self._operations = operations
        self._withdrawals = RevocationTracker()
        self._shut: set[int] = set()
        self._leaving: dict[int, tuple[str, str]] = {}
        """Local uid -> user and session, of users who are being logged out by their last session here: refused, but what they have done is still told on their behalf."""
        self._out: set[int] = set()
        """Handles of files whose openers may not use them so (any more)."""

    def _begin(self) -> None:
        operations = self._operations
        for name in {name for op, (name, _encode) in ROUTES.items() if op not in OPEN_OPS}:
            setattr(operations, name, self._guarded(name, getattr(operations, name)))
        self._client.directory.on_change(self._on_change)
        self._on_change(self._client.directory.state)

    def _guarded(self, name: str, handler: Handler) -> Handler:
        """Return an operation that refuses whom it should."""
        raise NotImplementedError

    def _on_change(self, state: State) -> None:
        if self._withdrawals.take(state):
            self.look()

    def look(self) -> None:
        """Shut out users who have no ticket any more; let in those who have one again."""
        for uid, session in tuple(self._leaving.items()):
            if not self.people.is_last(*session):  # they have logged in again meanwhile
                del self._leaving[uid]
        shut = {self.people.last_id("u", user) for user in self.people.withdraw(self._withdrawals.known)} - {NOBODY}
        fresh = shut - self._shut
        changed = self._shut ^ shut
        for uid in changed:
            self._forget_actors(uid)
        self._shut.intersection_update(shut)
        self._shut |= fresh
        if fresh:
            log.info("local users %s have no ticket any more and are shut out", sorted(fresh))
        if changed:
            self._look_at_opens(lambda inode: self._is_of(inode, fresh))

    async def welcome(self) -> None:
        """Look at once, as somebody has brought a ticket. When this returns, the kernel knows what is theirs, and their programs may begin."""
        self.look()

    def _forget_actors(self, uid: int) -> None:
        for session in self._client.sessions.values():
            session.actors.forget(None if self.people.plain else uid)

    async def leave(self, user: str, sid: str) -> None:
        """A session is about to end, or all (`sid` ""). Return when the MRCs know what its user has changed here, or do not answer, and its ticket is dropped."""
        uid = self.people.last_id("u", user)
        if uid != NOBODY and self.people.is_last(user, sid):
            self._leaving[uid] = user, sid
        try:
            await asyncio.gather(*(within(LEAVE_S, session.outbox.settled()) for session in self._client.sessions.values()))
        except FuseError as error:
            log.warning("%s logs out, and not every metadata server has heard what they changed: %r", user, error)
        finally:
            self.people.drop(user, sid)
            self._forget_actors(uid)
            self.look()
            if self._leaving.get(uid) == (user, sid):
                del self._leaving[uid]

    # -- what is open ----------------------------------------------------------------------------------------------------

    def _look_at_opens(self, wanted: Callable[[Inode], bool] | None = None) -> None:
        """Let open files count only for users who may use them. The kernel forgets those for whom they do no more, and inodes that are `wanted`."""
        files = self._operations.handles.files
        out = {fh for fh, handle in files.items() if self._is_out(handle)}
        back, fresh, self._out = self._out - out, out - self._out, out
        for fh in back & files.keys():
            self._operations.handles.let_count(fh, files[fh], counts=True)
        for inode in {files[fh].inode for fh in fresh}:  # at once: what others have open of theirs is asked for on behalf of others
            inode.opened.disown(fresh)
        if fresh or wanted is not None:
            self._client.start(self._forget(fresh, {files[fh].inode.ino for fh in fresh}, wanted or (lambda _inode: False)))

    async def _forget(self, fresh: set[int], inos: set[int], wanted: Callable[[Inode], bool]) -> None:
        await self._client.recall.empty_kernel(lambda inode: inode.ino in inos or wanted(inode))
        files = self._operations.handles.files
        closed = fresh & self._out & files.keys()
        for fh in closed:  # not before: till then the kernel may have pages that were changed by it
            self._operations.handles.let_count(fh, files[fh], counts=False)
        await asyncio.gather(*(self._operations.locks.lose_locks(fh, files[fh]) for fh in closed))

    def _is_out(self, handle: FileHandle) -> bool:
        """Whether the opener of a file may not use it so."""
        return handle.uid in self._shut

    def _is_of(self, inode: Inode, uids: set[int]) -> bool:
        return any(session.principals.local("u", inode.attr.uid) in uids for session in self._client.sessions.values())

    async def run(self) -> None:
        """Look now and then, for ever."""
        while True:
            self._look_at_opens()  # some were under way when their opener was shut out, or are taken over from a killed mount process
            await asyncio.sleep(LOOK_S)
            self._look_again()

    def _look_again(self) -> None:
        self.look()


class OwnerGuard(Guard):
    """That of a mount as root of a volume: when its owner is shut out, so is everybody."""

    def __init__(self, client: Client, people: OwnerRoot, operations: Operations) -> None:
        super().__init__(client, people, operations)
        self._begin()

    def _guarded(self, name: str, handler: Handler) -> Handler:  # noqa: ARG002  # all are refused alike
        shut, leaving = self._shut, self._leaving

        def guarded(request: Any) -> Any:
            if shut or leaving:
                raise FuseError(errno.EACCES)
            return handler(request)

        return guarded

    def _is_out(self, handle: FileHandle) -> bool:  # noqa: ARG002
        return bool(self._shut)

    def _is_of(self, inode: Inode, uids: set[int]) -> bool:  # noqa: ARG002
        return bool(uids)


class NodeGuard(Guard):
    """The guard of a node's mount, where everybody acts as themselves. It also refuses what groups and guests may not do (any more).

    A program keeps the group numbers that it was started with, and the kernel goes by them. So a program that carries a group which its user has left is
    refused everything that may not be open to that user without the group (see `_may_need`), until it ends. Programs that do not carry the group are judged
    by the kernel alone, also for what another program has opened and handed to them, as on a local disk.

    Members of other VOs on this machine are let in to volumes that are shared with their VO, and to nothing else, not even the list of volumes. If the
    agreement lets them read only, changes are refused here.
    """

    people: NodeIdentities

    def __init__(self, client: Client, people: NodeIdentities, operations: Operations) -> None:
        super().__init__(client, people, operations)
        self._changes = people.changes
        self._telling = 0
        """How often the kernel is being told now that numbers have changed; `_told` is set while that is 0."""
        self._told = asyncio.Event()
        self._told.set()
        self._groups: Mapping[str, tuple[str, ...]] = {}
        self._left: dict[int, set[int]] = {}
        """Local uid -> gids of groups that its user has left, and that programs may still carry."""
        self._seen: dict[int, list[Ticket]] = {}
        """Guest's uid -> tickets that were seen last."""
        self._shares: dict[int, tuple[Share, ...]] = {}
        """Volume id -> agreements in force when they were looked at last."""
        self._accepted: dict[str, tuple[str, ...] | None] = {}
        """Other VO whose guests were here -> volumes of ours that it accepts; None until it was heard of: the MRC knows."""
        self._begin()

    def _guarded(self, name: str, handler: Handler) -> Handler:
        shut, leaving, left, guest_of = self._shut, self._leaving, self._left, self.people.guest_of
        changes = name in CHANGES

        def guarded(request: Any) -> Any:
            if request.uid in shut or request.uid in leaving or (request.uid in left and self._is_left_behind(request)):
                raise FuseError(errno.EACCES)
            if guest_of(request.uid):
                self._check_guest(request, changes=changes)
            return handler(request)

        return guarded

    def _on_change(self, state: State) -> None:
        self._look_at_numbers()  # xosd has written them before it tells of a member
        if state.members and state.groups != self._groups:
            self._note_groups(state.groups)
        self._look_at_shares()
        super()._on_change(state)

    def _is_out(self, handle: FileHandle) -> bool:
        """Whether the user who opened a file was shut out, or is a guest who may not have it so."""
        vo = self.people.guest_of(handle.uid)
        if handle.uid in self._shut or not vo:
            return handle.uid in self._shut
        share = self._share(vo, self._client.directory.state.volume_by_id(volume_of(handle.inode.ino)))
        return share is None or (handle.writes and not share.write)

    # -- guests ----------------------------------------------------------------------------------------------------------

    def _check_guest(self, request: Any, *, changes: bool) -> None:
        """Refuse what no agreement allows: EACCES, or EROFS to whom it lets read only."""
        ino, state = self._client.ino_of(request.nodeid), self._client.directory.state
        if ino == VO_ROOT_INO and isinstance(request, m.GetAttr | m.Statx):
            return  # on the way to a volume
        is_syncing = isinstance(request, m.Ioctl) or (isinstance(request, m.Open) and request.flags & os.O_SYNC)
        if ino == VO_ROOT_INO and is_syncing:
            return  # `sync` opens the folder of volumes, which the guest still cannot list
        record = state.volume_by_id(volume_of(ino))
        if record is None and isinstance(request, m.Lookup):  # in the folder of volumes
            record = state.volumes.get(request.name.decode("utf-8", "surrogateescape"))
        tickets = self.people.guest_tickets(request.uid)
        if tickets != self._seen.get(request.uid):  # another log-in: actors under an older ticket act under this one from now on
            self._seen[request.uid] = tickets
            for session in self._client.sessions.values():
                session.actors.forget(request.uid)
        if not tickets:
            raise FuseError(errno.EACCES)
        self._check_share(request.uid, record, writes=changes or (isinstance(request, m.Open) and bool(request.flags & _WRITING)))
        if isinstance(request, m.CopyFileRange):  # that was what it reads
            self._check_share(request.uid, state.volume_by_id(volume_of(self._client.ino_of(request.nodeid_out))), writes=True)

    def _check_share(self, uid: int, record: VolumeRecord | None, *, writes: bool) -> None:
        vo = self.people.guest_of(uid)
        if vo not in self._accepted:
            self._follow(vo)
        share = self._share(vo, record)
        if share is None:
            raise FuseError(errno.EACCES)
        if writes and not share.write:
            raise FuseError(errno.EROFS)

    def _share(self, vo: str, record: VolumeRecord | None) -> Share | None:
        """Return the agreement about a volume with another VO that is in force; None: one of the two does not say so (any more)."""
        accepted = self._accepted.get(vo)
        if record is None or self._client.directory.state.isolated or (accepted is not None and record.name not in accepted):
            return None
        return record.share_with(vo, time.time())

    def _follow(self, vo: str) -> None:
        """Hear from now on what another VO accepts: xosd serves its directory, too, where its members work."""
        self._accepted[vo] = None
        ours = self._client.directory
        if isinstance(ours, NodeDirectory):
            theirs = NodeDirectory(ours.socket, vo=vo, node=ours.node, scope="used")
            theirs.on_change(partial(self._on_accepted, vo))
            self._client.start(theirs.run())

    def _on_accepted(self, vo: str, state: State) -> None:
        self._accepted[vo] = () if state.isolated else state.accepted.get(self._client.directory.vo, ())
        self._look_at_shares()

    def _look_at_shares(self) -> None:
        """Make the kernel forget volumes that were shared and are no more, or for reading only."""
        old = self._shares
        rows = {
            row.id: tuple(one for one in row.shares if self._share(one.vo, row) is not None)
            for row in self._client.directory.state.volumes.values()
        }
        self._shares = {volume: shares for volume, shares in rows.items() if shares}
        gone = {volume for volume, shares in old.items() if set(shares) - set(self._shares.get(volume, ()))}
        if gone:
            for session in self._client.sessions.values():
                session.actors.forget()
        if self._shares != old:
            self._look_at_opens(lambda inode: volume_of(inode.ino) in gone)

    # -- groups ----------------------------------------------------------------------------------------------------------

    def _note_groups(self, groups: Mapping[str, tuple[str, ...]]) -> None:
        """Take who is in which group now; the kernel forgets what it knows of groups that somebody has left."""
        old, self._groups = self._groups, groups
        gid_of = self.people.last_id
        left = {(user, group) for user, names in old.items() for group in set(names) - set(groups.get(user, ()))}
        found = {(gid_of("u", user), gid_of("g", group)) for user, group in left}
        if not old:  # just started: programs may carry what their users left before
            found = {(uid, gid) for uid, gid in _carried_by_all() if self._is_foreign(uid, gid)}
        found = {(uid, gid) for uid, gid in found if uid != NOBODY}
        for uid, gid in found:
            self._left.setdefault(uid, set()).add(gid)
        for user in groups:
            uid = gid_of("u", user)
            if uid in self._left:
                self._left[uid] -= {gid_of("g", group) for group in groups[user]}
                if not self._left[uid]:
                    del self._left[uid]
        gone = {gid for _uid, gid in found}
        if gone:
            log.info("groups were left: %s (local uid, gid); programs that still carry them are refused", sorted(found))
            self._client.start(self._client.recall.empty_kernel(lambda inode: bool(self._groups_of(inode) & gone)))

    def _is_foreign(self, uid: int, gid: int) -> bool:
        """Whether a gid is a group of this VO and a uid a member who is not in it."""
        user, group = self.people.name_of("u", uid), self.people.name_of("g", gid)
        return user is not None and group is not None and group not in self._groups.get(user, ())

    def _is_left_behind(self, request: Any) -> bool:
        """Whether a program carries groups that its user has left, and may need them for what it asks for."""
        inodes = [self._client.inodes.get(self._client.ino_of(node)) for name in _NODES if (node := getattr(request, name, 0))]
        known = [inode for inode in inodes if inode is not None and inode.attr.version >= 0]  # of others the MRC is asked

        def may_need(gids: set[int]) -> bool:
            return any(self._may_need(gids, request.uid, inode) for inode in known)

        gids = self._left[request.uid]
        if not may_need(gids):
            return False
        if request.pid:  # else it is not to be seen from here
            gids = gids & _credentials(request.pid)[1]  # takes longer than all the rest
        return bool(gids) and may_need(gids)

    def _may_need(self, gids: set[int], uid: int, inode: Inode) -> bool:
        """Whether a user may need one of these groups to get at an inode.

        Not if it is his own, nor if neither it nor a folder above it belongs to such a group or names it in an access list. What has several names, or
        is not known by its path (a working folder from before this process), may lie in such a folder.
        """
        if (acl.USER_OBJ, uid) in self._shown_by(inode):
            return False
        path = list(self._client.inodes.path_to(inode))
        is_placed = path[-1].ino == make_ino(volume_of(inode.ino), 1) and (inode.attr.is_dir or inode.attr.nlink <= 1)
        return not is_placed or any(self._groups_of(one) & gids for one in path)

    def _groups_of(self, inode: Inode) -> set[int]:
        """Return the local gids that an inode belongs to, or names in the access list that the kernel was given."""
        return {ident for tag, ident in self._shown_by(inode) if tag in _GROUPS}

    def _shown_by(self, inode: Inode) -> set[tuple[int, int]]:
        """Return rows (tag, local id) of owner, group, and whom the inode's access lists name, as the kernel was told; none if its volume is gone."""
        record = self._client.directory.state.volume_by_id(volume_of(inode.ino))
        session = self._client.sessions.get(record.mrc) if record is not None else None
        if session is None:
            return set()
        local = session.principals.local
        shown = {(acl.USER_OBJ, local("u", inode.attr.uid)), (acl.GROUP_OBJ, local("g", inode.attr.gid))}
        lists = [value for name in (acl.ACCESS, acl.DEFAULT) if (value := inode.xattrs.get(name))]
        return shown | {(tag, ident) for value in lists for tag, _perm, ident in acl.decode(value) if ident != acl.NO_ID}

    def _look_at_numbers(self) -> None:
        """If the node has new numbers for people or groups, the kernel asks again for what is another's now, or was of somebody who had none."""
        self.people.look()
        if self.people.changes == self._changes:
            return
        self._changes = self.people.changes
        before = [(inode, self._shown_by(inode)) for inode in self._client.inodes]
        for session in self._client.sessions.values():
            session.principals.relearn()
        for uid in self.people.take_remapped():
            self._forget_actors(uid)
        stale = [
            inode for inode, shown in before if any(ident in ABSENT for _tag, ident in shown) or shown != self._shown_by(inode)
        ]
        for inode in stale:
            inode.xattrs.clear()
        self._telling += 1
        self._told.clear()
        self._client.start(self._tell_numbers({inode.ino for inode in stale}))

    async def _tell_numbers(self, stale: set[int]) -> None:
        try:
            await self._client.recall.empty_kernel(lambda inode: inode.ino in stale)
        finally:
            self._telling -= 1
            if not self._telling:
                self._told.set()

    async def welcome(self) -> None:
        """As `Guard`. Until the kernel has asked again, the home of a user who is new here, or back, is a stranger's, and no program can enter it."""
        self._look_at_numbers()
        await super().welcome()
        try:
            async with asyncio.timeout(SHOWN_S):
                await self._told.wait()
        except TimeoutError:
            log.warning("the kernel does not take new numbers of people within %g s", SHOWN_S)

    def _look_again(self) -> None:
        super()._look_again()
        self._look_at_numbers()
        self._look_at_shares()


def _credentials(pid: int) -> tuple[set[int], set[int]]:
    """Return the uids and gids that a thread may act with; none if it has gone."""
    uids: set[int] = set()
    gids: set[int] = set()
    with contextlib.suppress(FileNotFoundError, ProcessLookupError), open(f"/proc/{pid}/status", "rb") as file:
        for line in file:
            if line.startswith(b"Uid:"):
                uids.update(map(int, line.split()[1:]))
            elif line.startswith((b"Gid:", b"Groups:")):
                gids.update(map(int, line.split()[1:]))
    return uids, gids


def _carried_by_all() -> set[tuple[int, int]]:
    """Return (uid, gid) of all programs of the machine."""
    found: set[tuple[int, int]] = set()
    for folder in Path("/proc").glob("[0-9]*"):
        found.update(itertools.product(*_credentials(int(folder.name))))
    return found
