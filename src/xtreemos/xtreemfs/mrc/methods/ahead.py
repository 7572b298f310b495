"""Methods about asynchronous changes: `mrc.ahead`, `mrc.contents`, `mrc.files`, `mrc.tell`, `mrc.replay`. See docs/protocols/leases.md, "Asynchronous changes"."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import functools
import stat
import time
from collections.abc import Callable, Iterable
from typing import Final, TypeVar

import msgspec

from xtreemos.fabric.rpc import Handler, ServerCall
from xtreemos.xtreemfs.auth.encryption import GROUP_FILES
from xtreemos.xtreemfs.errors import FsError, HostileRequest
from xtreemos.xtreemfs.lease import table_model as table
from xtreemos.xtreemfs.lease.model import Given, How, Need
from xtreemos.xtreemfs.model import FILE_BYTES_MAX, BlockCapability, Capability, Layout, Level, make_ino, volume_of
from xtreemos.xtreemfs.mrc.machine import ahead as machine_ahead
from xtreemos.xtreemfs.mrc.machine import commands as do
from xtreemos.xtreemfs.mrc.machine import osd_stores, rights, views
from xtreemos.xtreemfs.mrc.machine.model import READ, SEARCH, WRITE, Cred, Inode, Usage
from xtreemos.xtreemfs.mrc.machine.names import NOREPLACE, Moved
from xtreemos.xtreemfs.mrc.methods.core import CAPABILITY_S, Core
from xtreemos.xtreemfs.mrc.methods.names import ATTR_ROWS_MAX, listing_of
from xtreemos.xtreemfs.mrc.methods.replay import replay_needs
from xtreemos.xtreemfs.mrc.methods.sessions import Opening
from xtreemos.xtreemfs.mrc.reply_queue import Allowed, Plan
from xtreemos.xtreemfs.protocol import async_metadata as pa

T = TypeVar("T")
FILES_WAIT_S: Final = 1.0
HELD_MAX: Final = 32
"""Files that others have to give back for one answer: after each release all that it waits for is looked at."""
PROMISED_S: Final = 70.0
"""A client uses numbers for 60 s."""
PARTS: Final = 8
"""Layouts in one block of numbers."""


class Making:
    """The methods; `handlers` is their table.

    Args:
        core: what all methods share.
        layout: chooses OSDs for a file of a volume, near a node, that a client makes.
        opening: lets clients write, and notes who writes no more.
        note: is told of each refusal that is not raised, for the audit.
    """

    def __init__(
        self,
        core: Core,
        layout: Callable[[int, str, str], Layout],
        opening: Opening,
        note: Callable[[ServerCall, Exception], None],
    ) -> None:
        self._core = core
        self._layout = layout
        self._opening = opening
        self._note = note
        self._promised: dict[tuple[str, int], tuple[float, Usage]] = {}
        """(client, volume) -> until when it may make so many files, of so many bytes altogether, under a quota."""

    def handlers(self) -> dict[str, Handler]:
        """Return method -> handler."""
        return {
            "mrc.ahead": self.ahead,
            "mrc.contents": self.contents,
            "mrc.files": self.files,
            "mrc.tell": self.tell,
            "mrc.replay": self.replay,
        }

    async def ahead(self, call: ServerCall) -> pa.GoAhead:
        """The WRITE lease of a directory, where nothing can be refused afterwards."""
        core = self._core
        m, client = core.opened(call, pa.AskAhead)
        if not await self._admit(call, client, m, WRITE | SEARCH):
            return await core.leasing.ordered(pa.GoAhead(), call)
        execute = functools.partial(self._give_folder, call, client, m)
        return await core.leasing.ask(client, lambda: (Need(m.dir, How.ALONE),), execute)  # type: ignore[no-any-return]

    async def contents(self, call: ServerCall) -> pa.GoAhead:
        """As `ahead`, `mrc.readdir` and `files` together. It is one operation, so that no recall overtakes a part of the answer."""
        core = self._core
        m, client = core.opened(call, pa.AskAhead)
        if not await self._admit(call, client, m, READ | WRITE | SEARCH):
            return await core.leasing.ordered(pa.GoAhead(), call)

        def needs() -> tuple[Need, ...]:
            cred = core.cred(call, m.who, m.dir)
            _folder, page = views.listing(core.state, cred, m.dir, 0, ATTR_ROWS_MAX)
            inos = sorted({row.ino for _name, row in page.rows if stat.S_ISREG(row.type << 12)})
            return Need(m.dir, How.ALONE), *self._file_needs(client, cred, inos[: pa.FILES_MAX])

        def execute(allowed: Allowed) -> Plan:
            cred = core.cred(call, m.who, m.dir)
            folder, page = views.listing(core.state, cred, m.dir, 0, ATTR_ROWS_MAX)
            of_folder = self._give_folder(call, client, m, allowed)
            if not of_folder.gives:
                return of_folder
            of_files = self._give_files(client, cred, allowed)

            def finish(given: tuple[Given, ...]) -> pa.GoAhead:
                listing = listing_of(core, client, folder, page, with_attrs=True)
                answer: pa.GoAhead = of_folder.finish(given[:1])
                return msgspec.structs.replace(answer, listing=listing, files=of_files.finish(given[1:]).files)

            return Plan((*of_folder.gives, *of_files.gives), finish)

        return await self._ask_briefly(call, client, needs, execute, pa.GoAhead())

    async def _admit(self, call: ServerCall, client: str, m: pa.AskAhead, wanted: int) -> bool:
        """Check the asker's rights before others have to give a directory back; return whether its lease may be given."""
        core = self._core
        await core.wait_unpaused(client, m.dir)
        known = core.state.inode(m.dir)
        rights.require(known, core.cred(call, m.who, m.dir), wanted)
        if not known.is_dir:
            raise FsError(errno.ENOTDIR)
        (core.makers.able.add if m.able else core.makers.able.discard)(client)
        return self._is_allowed(client, known)

    def _give_folder(self, call: ServerCall, client: str, m: pa.AskAhead, allowed: Allowed) -> Plan:
        core, volume = self._core, volume_of(m.dir)
        folder, actor = core.state.inode(m.dir), core.actors.get(call.peer, m.who)
        cred = core.cred(call, m.who, m.dir)  # his groups may have changed while others gave it back
        rights.require(folder, cred, WRITE | SEARCH)
        if not self._is_allowed(client, folder):
            return Plan((), lambda _given: pa.GoAhead())
        limited = machine_ahead.is_limited(core.state, volume)
        held = machine_ahead.newest(core.state, client, volume)
        is_outdated = held is not None and any(core.is_barred(volume, layout) for layout in held.layouts)
        blocks = self._reserve(client, core.node_of(call), volume, m.near, cred.uid) if m.numbers or is_outdated else ()
        if is_outdated and not blocks:  # the client would go on with places that the volume no longer allows
            return Plan((), lambda _given: pa.GoAhead())
        give, done = self._opening.give(client, allowed[m.dir]), machine_ahead.done(core.state, client)
        core.makers.allow(client, volume, actor)
        return Plan(
            (give,), lambda given: pa.GoAhead(core.grant(folder, given[0]), blocks, done, limited, folder.default_acl)
        )

    def _is_allowed(self, client: str, folder: Inode) -> bool:
        able = client in self._core.makers.able
        return self._core.journal.store.has_plenty and machine_ahead.is_allowed(self._core.state, folder, able=able)

    async def files(self, call: ServerCall) -> pa.Files:
        """The WRITE leases of many files of one owner, or of anybody for the volume's root. None, if others do not give theirs back at once: it is only a help."""
        core = self._core
        m, client = core.opened(call, pa.AskFiles)
        if not 0 < m.count <= pa.FILES_MAX:
            raise HostileRequest(f"not 1 to {pa.FILES_MAX} files in one message")
        await core.wait_unpaused(client, m.first)
        cred = core.cred(call, m.who, m.first)
        inos = [ino for ino in range(m.first, m.first + m.count) if volume_of(ino) == volume_of(m.first)]
        needs, execute = functools.partial(self._file_needs, client, cred, inos), functools.partial(self._give_files, client, cred)
        return await self._ask_briefly(call, client, needs, execute, pa.Files(()))

    def _owned(self, cred: Cred, inos: Iterable[int]) -> list[Inode]:
        found = map(self._core.state.find_inode, inos)
        return [row for row in found if row is not None and row.is_file and row.nlink and rights.owns(row, cred)]

    def _file_needs(self, client: str, cred: Cred, inos: Iterable[int]) -> tuple[Need, ...]:
        """Return the needs for those of these files (in ascending order) that the asker owns and nobody else has open."""
        leases = self._core.leasing.table
        owned = self._owned(cred, (ino for ino in inos if not self._core.evictions.writer_of(ino)))
        closed = [row.ino for row in owned if leases.is_closed(client, row.ino)]
        held = [ino for ino in closed if leases.others(client, ino)]
        return tuple(Need(ino, How.ALONE) for ino in closed if len(held) <= HELD_MAX or ino < held[HELD_MAX])

    def _give_files(self, client: str, cred: Cred, allowed: Allowed) -> Plan:
        rows = self._owned(cred, (ino for ino in allowed if not allowed[ino].shared))
        gives = tuple(self._opening.give(client, allowed[row.ino]) for row in rows)
        return Plan(gives, lambda given: pa.Files(tuple(map(self._core.grant, rows, given))))

    async def _ask_briefly(
        self, call: ServerCall, client: str, needs: Callable[[], tuple[Need, ...]], execute: Callable[[Allowed], Plan], otherwise: T
    ) -> T:
        """Do an operation that is only a help; answer `otherwise` if other clients do not give their leases back at once."""

        def execute_for_good(allowed: Allowed) -> Plan:
            if not limit.expired():
                limit.reschedule(None)  # the leases are given now, so the client must get them however slow the commit is
            return execute(allowed)

        try:
            async with asyncio.timeout(FILES_WAIT_S) as limit:
                return await self._core.leasing.ask(client, needs, execute_for_good)  # type: ignore[no-any-return]
        except TimeoutError:
            return await self._core.leasing.ordered(otherwise, call)

    def _reserve(self, client: str, node: str, volume: int, near: str, uid: int) -> tuple[pa.Block, ...]:
        """Reserve numbers in parts of one layout each, so that many files made in a row are spread as the volume's policy says. None, if quotas leave little."""
        core, part = self._core, machine_ahead.BLOCK_NUMBERS // PARTS
        share = self._share(client, volume, uid)
        if share.files < PARTS:
            return ()
        try:
            layouts = tuple(self._layout(volume, near or node, client) for _ in range(PARTS))
        except FsError as error:
            if error.errno != errno.ETIMEDOUT:
                raise
            return ()  # only the creation of a regular file waits for an OSD
        epoch = core.leasing.new_epoch()
        first = core.execute(do.Reserve(client, volume, epoch, layouts))
        blocks = []
        for at, layout in enumerate(layouts):
            ino, keys = first + at * part, tuple[bytes, ...]()
            count = share.files // PARTS
            if layout.encrypted:  # only whole groups: a key of one that reaches beyond this part would open the files of others
                end, ino = (ino + part) // GROUP_FILES * GROUP_FILES, ino + -ino % GROUP_FILES
                count = min(count, end - ino)
                keys = tuple(core.keys.of_group(volume, one) for one in range(ino, ino + count, GROUP_FILES))
            now_s = int(time.time())
            since = osd_stores.columns_from_now(layout, now_s, core.directory.state.osds) if core.takes_since.get(client) else ()
            one = Capability(
                core.vo, core.group, client, node, ino, "w", epoch, layout.version, layout.stored(share.bytes), now_s + CAPABILITY_S, since
            )
            blocks.append(pa.Block(ino, count, epoch, core.signer.block(BlockCapability(one, count)), layout, keys))
        return tuple(blocks)

    def _share(self, client: str, volume: int, uid: int) -> Usage:
        """Return how many files a client may make for an owner, and how long each may become without asking."""
        room, now_s = self._core.state.room(volume, uid), time.monotonic()
        if room is None:
            return Usage(FILE_BYTES_MAX, machine_ahead.BLOCK_NUMBERS)
        self._promised = {key: row for key, row in self._promised.items() if row[0] > now_s and key != (client, volume)}
        others = [usage for (_client, where), (_until_s, usage) in self._promised.items() if where == volume]
        share = machine_ahead.share_of(room, Usage(sum(row.bytes for row in others), sum(row.files for row in others)))
        self._promised[client, volume] = now_s + PROMISED_S, Usage(share.bytes * share.files, share.files)
        return share

    async def tell(self, call: ServerCall) -> list[int]:
        """Never waits for a lease: others wait until this is done. One after the other; behind one that is refused nothing is done."""
        core = self._core
        m, client = core.opened(call, pa.Tell)
        core.leasing.require_live(client)  # a refusal would lose steps that can be replayed
        if any(isinstance(step.change, pa.Create) and step.change.provisional for step in m.steps):
            self._check_provisional()
        answer: list[int] = []
        done = machine_ahead.done(core.state, client)
        for step in m.steps:
            try:
                self._do(call, client, step, done=step.number <= done, is_last=step is m.steps[-1])
            except FsError as refused:
                self._note(call, refused)
                answer.append(refused.errno)
                break
            except Moved:
                answer.append(errno.ESTALE)
                break
            answer.append(0)
        if not any(answer):
            answer += self._opening.apply_each(client, m.updates)
        with contextlib.suppress(FsError):  # no room in the log: the worker tries again
            self._opening.flush_ended()
        return await core.leasing.ordered(answer, call)

    async def replay(self, call: ServerCall) -> list[int]:
        """As `tell`, for steps whose leases may have been evicted: each is an ordinary operation. Sizes are ignored."""
        m, client = self._core.opened(call, pa.Tell)
        answer: list[int] = []
        for step in m.steps:
            try:
                await self._replay(call, client, step)
            except FsError as refused:
                if refused.errno in {errno.EAGAIN, errno.ETIMEDOUT}:  # the client sends the message again
                    raise
                self._note(call, refused)
                answer.append(refused.errno)
                break
            answer.append(0)
        return await self._core.leasing.ordered(answer, call)

    async def _replay(self, call: ServerCall, client: str, step: pa.Step) -> None:
        core, top = self._core, make_ino(_volume_of(step), 1)
        if isinstance(step.change, pa.Create):
            step = msgspec.structs.replace(step, change=msgspec.structs.replace(step.change, written=None))

        def needs() -> tuple[Need, ...]:
            return replay_needs(core.state, client, core.cred_of_step(call, step.who, top), step)

        def execute(_allowed: Allowed) -> Plan:
            if needs():  # checked again, for other clients have reported their changes meanwhile
                self._change(client, core.cred_of_step(call, step.who, top), step, done=False, is_last=True)
            return Plan((), lambda _given: None)

        core.leasing.require_live(core.leasing.client_of(call.peer))
        if all(core.leasing.table.is_uncontended(client, need.ino) for need in needs()):
            execute({})  # without waiting for the disk after each step
        else:
            await core.leasing.ask(client, needs, execute, first=True)

    def _check_provisional(self) -> None:
        """Raise FsError(EOPNOTSUPP) if a fence might not be able to take a provisional size back."""
        if self._core.journal.has_outdated_copies:
            raise FsError(errno.EOPNOTSUPP, "a core node of an earlier version would take a provisional size for final")
        if self._core.roster.outdated:  # `keeps` and digests came in the same release
            raise FsError(errno.EOPNOTSUPP, "an object server of an earlier version cannot tell a missing column from a damaged one")

    def _do(self, call: ServerCall, client: str, step: pa.Step, *, done: bool, is_last: bool) -> None:
        """Do one change, unless it was done and the answer was lost."""
        core, change = self._core, step.change
        volume = _volume_of(step)
        if done and not isinstance(change, pa.Create):
            return
        cred = core.maker(call, client, step.who, volume)
        if not done:
            self._check_leases(client, step)
        self._change(client, cred, step, done=done, is_last=is_last)

    def _change(self, client: str, cred: Cred, step: pa.Step, *, done: bool, is_last: bool) -> None:
        """Do a step. The number of a creation is noted only if it `is_last` in its commit, which covers those before it."""
        core, change = self._core, step.change
        match change:
            case pa.Create():
                self._create(client, cred, change, done=done, number=step.number if is_last else 0)
            case pa.SetAttr(ino, now_ns, mode, uid, gid, atime_ns, mtime_ns):
                command = do.SetAttr(cred, ino, now_ns, mode, uid, gid, -1, atime_ns, mtime_ns, held=True, ahead=True)
                core.alter(ino, uid, lambda: core.execute(do.Ahead(client, step.number, command), volume_of(ino)))
            case pa.Link(ino, folder, name, now_ns):
                self._check_alone(client, ino)
                core.execute(do.Ahead(client, step.number, do.Link(cred, ino, folder, name, now_ns)), volume_of(folder))
            case pa.Remove():
                keep = self._is_kept(client, change.ino, gone=change.gone)
                unlink = do.Unlink(cred, change.dir, change.name, change.now_ns, change.directory, change.ino, keep)
                removed = core.execute(do.Ahead(client, step.number, unlink), volume_of(change.dir))
                self._end(client, removed.inode, gone=change.gone, keep=keep)
            case pa.Rename():
                self._rename(client, cred, step.number, change)

    def _check_leases(self, client: str, step: pa.Step) -> None:
        """Its client holds what it names, and that is what it changes. FsError(ESTALE)."""
        change, leases = step.change, self._core.leasing.table
        for ino, epoch in step.leases:
            held = leases.held(client, ino)
            if held.level != Level.WRITE or held.epoch != epoch:
                raise FsError(errno.ESTALE, "that inode was given to another client")
        named = {ino for ino, _epoch in step.leases}
        if not isinstance(change, pa.SetAttr):
            changed = {change.dir, change.new_dir} if isinstance(change, pa.Rename) else {change.dir}
            if not changed <= named:
                raise FsError(errno.ESTALE, "names were changed in a directory without its lease")
        elif change.ino not in named:  # it was new when it was changed, and is its client's alone since
            self._check_alone(client, change.ino)
            if not leases.held(client, change.ino).level:
                raise FsError(errno.ESTALE, "attributes were changed without a lease")

    def _rename(self, client: str, cred: Cred, number: int, m: pa.Rename) -> None:
        self._check_alone(client, m.ino)
        keep = bool(m.replaced) and self._is_kept(client, m.replaced, gone=m.gone)
        flags = 0 if m.replaced else NOREPLACE
        rename = do.Rename(cred, m.dir, m.name, m.new_dir, m.new_name, flags, m.now_ns, m.ino, m.replaced, keep)
        moved = self._core.execute(do.Ahead(client, number, rename), volume_of(m.dir))
        if moved.replaced is not None:
            self._end(client, moved.replaced, gone=m.gone, keep=keep)

    def _check_alone(self, client: str, ino: int) -> list[Level]:
        """Return who else has an inode open. FsError(ESTALE): one of them has a lease, and would not see what is changed."""
        others = self._core.leasing.table.others(client, ino)
        if any(others):
            raise FsError(errno.ESTALE, "that inode was given to another client")
        return others

    def _is_kept(self, client: str, ino: int, *, gone: bool) -> bool:
        """Whether an inode that loses its last name may be open somewhere: also where we have not heard from since our restart."""
        return bool(self._check_alone(client, ino)) or not gone or self._core.leasing.table.in_grace

    def _end(self, client: str, inode: Inode, *, gone: bool, keep: bool) -> None:
        """An inode has lost a name, perhaps the last one, and its client perhaps its lease of it."""
        core = self._core
        if gone:
            core.leasing.feed(table.Release(client, inode.ino, Level.NONE))
            core.disallow(client, inode.ino)
            if keep:
                self._opening.ended.add((inode.ino, client))
        if keep and not inode.nlink and not core.leasing.table.in_grace:  # when that is over all such inodes are looked at
            core.leasing.feed(table.Orphan(inode.ino))

    def _create(self, client: str, cred: Cred, m: pa.Create, *, done: bool, number: int) -> None:
        core = self._core
        block, inode = machine_ahead.find(core.state, client, m.ino), core.state.find_inode(m.ino)
        if inode is None and done:
            return  # it was made, and removed
        written = m.written if inode is None else None
        size_max = pa.SMALL_FILE_BYTES if m.provisional else FILE_BYTES_MAX
        if written is not None and not (stat.S_ISREG(m.mode) and written.ino == m.ino and written.size <= size_max):
            raise FsError(errno.EINVAL, "that is no size of the new file")
        if inode is None:
            layout = block.layout_of(m.ino) if stat.S_ISREG(m.mode) else None
            command = do.Create(
                cred, m.dir, m.name, m.mode, m.umask, m.now_ns, 0, m.link, layout, client, block.epoch, promise=True, ino=m.ino
            )  # fmt: skip
            inode = core.execute(do.Ahead(client, number, command) if number else command, volume_of(m.dir)).inode
            core.note_made(inode, layout)
        else:  # the answer was lost
            name = core.state.find_name(m.dir, m.name)
            if not done and (name is None or name.ino != m.ino):
                raise FsError(errno.EEXIST, "that inode number was used for another name")
            if core.leasing.table.others(client, m.ino):
                raise FsError(errno.ESTALE, "that inode was given to another client")
            if inode.is_file or inode.is_dir:
                core.execute(do.Writer(client, m.ino, block.epoch))
        self._born(client, inode, block.epoch)
        if written is not None:
            if m.provisional and written.size > 0:  # first, because a crash may cut the log after any command
                core.execute(do.Writer(client, m.ino, block.epoch, provisional=written.size))
            self._opening.apply(client, written)

    def _born(self, client: str, inode: Inode, epoch: int) -> None:
        """Note in the lease table what the client has had since it made the inode."""
        core, ino = self._core, inode.ino
        if not (inode.is_file or inode.is_dir):
            core.leasing.feed(table.Born(client, ino, Level.READ))
            return
        core.leasing.feed(table.Born(client, ino, Level.WRITE, epoch))
        self._opening.ended.discard((ino, client))
        if inode.is_file:
            core.allow(client, ino, READ | WRITE)
        elif not self._is_allowed(client, inode) or epoch <= core.limited_since.get(inode.volume, 0):  # its client does not know of a quota yet
            core.leasing.feed(table.Withdraw((ino,)))


def _volume_of(step: pa.Step) -> int:
    """Return the volume of all that a change is about. FsError(EXDEV): it is about several."""
    change = step.change
    inos = [change.ino, *(ino for ino, _epoch in step.leases)]
    if not isinstance(change, pa.SetAttr):
        inos.append(change.dir)
    if isinstance(change, pa.Rename):
        inos += [change.new_dir, change.replaced or change.dir]
    volumes = {volume_of(ino) for ino in inos}
    if len(volumes) > 1:
        raise FsError(errno.EXDEV, "a change of several volumes")
    return volumes.pop()
