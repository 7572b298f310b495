"""Methods about names, and reading: `mrc.lookup`, `getattr`, `create`, `link`, `unlink`, `rename`, `readdir`, `smallfiles`, `statfs`."""

from __future__ import annotations

import errno
import itertools
import stat
import time
from collections.abc import Iterator
from typing import Any, Final

import msgspec

from xtreemos.fabric.rpc import Method, Prompt, ServerCall
from xtreemos.xtreemfs.directory import disk_rules
from xtreemos.xtreemfs.errors import FsError
from xtreemos.xtreemfs.lease import table_model as table
from xtreemos.xtreemfs.lease.model import Give, Given, How, Need
from xtreemos.xtreemfs.model import OSD_SILENT_S, Layout, Level, OsdRecord, place_of, stored_length, volume_of
from xtreemos.xtreemfs.mrc import osd_selection
from xtreemos.xtreemfs.mrc.machine import commands as do
from xtreemos.xtreemfs.mrc.machine import rights as machine_rights
from xtreemos.xtreemfs.mrc.machine import views
from xtreemos.xtreemfs.mrc.machine.model import LOST, READ, SEARCH, WRITE, Cred, Inode, Name, Reply
from xtreemos.xtreemfs.mrc.machine.names import EXCHANGE, Moved
from xtreemos.xtreemfs.mrc.methods.changes import Changing
from xtreemos.xtreemfs.mrc.methods.core import Core
from xtreemos.xtreemfs.mrc.reply_queue import Allowed, Plan
from xtreemos.xtreemfs.protocol import async_metadata as pa
from xtreemos.xtreemfs.protocol import calls
from xtreemos.xtreemfs.protocol import messages as p

LISTING_BYTES: Final = 1 << 20  # of one answer, about: a page of link targets would fill a frame
LIST_SETTLE_S: Final = 0.5  # a listing waits no longer for those who write what is in it
ATTR_ROWS_MAX: Final = 1024  # names of one page with attributes: each is a read of the store
BESIDE_ROWS: Final = 256  # names among which small files are looked for
_FILES_TOTAL: Final = 1 << 40


class Files(Changing):
    """The methods; `handlers` is their table."""

    def __init__(self, core: Core) -> None:
        super().__init__(core)
        self._turns = itertools.count(int(time.time() * 1000))
        self._pools: tuple[object, dict[object, osd_selection.Pool]] = None, {}
        """The candidates for new files, and the standing of the servers from which they were chosen."""
        self._rooms: tuple[object, dict[tuple[object, int], tuple[int, int]]] = None, {}
        """The answers of `osd_selection.room`, and the records from which they were computed."""

    def handlers(self) -> dict[str, Method]:
        """Return method -> handler."""
        return {
            "mrc.lookup": self.lookup, "mrc.getattr": self.getattr, "mrc.create": Prompt(self.create), "mrc.link": Prompt(self.link),
            "mrc.unlink": Prompt(self.unlink), "mrc.rename": Prompt(self.rename), "mrc.readdir": self.readdir, "mrc.statfs": self.statfs,
            "mrc.smallfiles": self.small_files,
        }  # fmt: skip

    def _open(self, zones: disk_rules.Zones) -> list[OsdRecord]:
        """Return the servers on which a volume places new files, whatever their state."""
        return [
            record for record in disk_rules.allowed(zones.allowed, self._core.roster.records) if record.node not in zones.remote
        ]

    def _room(self, allowed: frozenset[str] | None, copies: int) -> tuple[int, int]:
        roster = self._core.roster
        if self._rooms[0] is not roster.records:
            self._rooms = roster.records, {}
        if (allowed, copies) not in self._rooms[1]:
            records = disk_rules.allowed(allowed, roster.records)
            self._rooms[1][allowed, copies] = osd_selection.room(records, roster.beats.silent(OSD_SILENT_S), copies)
        return self._rooms[1][allowed, copies]

    # -- reading ---------------------------------------------------------------------------------------------------------

    async def lookup(self, call: ServerCall) -> p.Looked:
        """Never waits for a recall: what is being changed elsewhere is told from before the change, not to be kept."""
        core = self._core
        m, client = core.opened(call, p.Lookup)
        await core.settle(client, m.dir)
        state = core.state
        folder, inode = views.lookup(state, core.cred(call, m.who, m.dir), m.dir, m.name)
        if inode is not None and core.restore.is_uncompared(inode.ino):
            await _compare(core, inode.ino)
            await core.settle(client, m.dir)
            folder, inode = views.lookup(state, core.cred(call, m.who, m.dir), m.dir, m.name)
        leases = core.leasing.table
        held = core.glance(client, m.dir)
        named = held.level > Level.NONE and m.name != b".." and leases.name_free(client, m.dir, m.name)
        if inode is None:
            answer = p.Looked(None, p.NoEntry(named, folder.attr()), int(held.level), held.cache)
        else:
            link = state.cold(inode.ino).link if stat.S_ISLNK(inode.mode) else b""
            given = core.glance(client, inode.ino)
            answer = p.Looked(core.grant(inode, given, named=named, link=link), None, int(held.level), held.cache)
        return await core.leasing.ordered(answer, call)

    async def getattr(self, call: ServerCall) -> p.Grant:
        """Waits for a writer elsewhere to tell what it did, but for directories."""
        core = self._core
        m, client = core.opened(call, p.GetAttr)
        cred = core.cred(call, m.who, m.ino)
        inode = core.state.inode(m.ino)
        if inode.is_dir:
            return await core.folder(call, client, cred, m.ino)
        node = core.node_of(call)
        if not await _compare(core, m.ino):
            return await core.leasing.ordered(core.grant(core.state.inode(m.ino), Given(m.ino, Level.NONE, cache=False)), call)

        def execute(allowed: Allowed) -> Plan:
            found = core.state.inode(m.ino)
            if allowed[m.ino].shared:
                rights = core.held(call.peer, client, cred, found)
                if machine_rights.may(found, cred, READ):
                    rights |= READ
                    core.allow_user(client, cred, found, READ)  # the true size is at the OSD: a user who may read can ask there
                layout = core.state.cold(m.ino).layout
                give = Give(m.ino, shared=Level.READ, epoch=allowed[m.ino].epoch)
                return Plan((give,), lambda given: core.open_grant(client, node, found, given[0], layout, rights))
            link = core.state.cold(m.ino).link if stat.S_ISLNK(found.mode) else b""
            return Plan((Give(m.ino, Level.READ),), lambda given: core.grant(found, given[0], link=link))

        try:
            return await core.leasing.ask(client, lambda: (Need(m.ino, How.READ),), execute)  # type: ignore[no-any-return]
        except FsError:
            if not core.leasing.is_stuck(client, m.ino):
                raise
        return await core.leasing.ordered(core.grant(core.state.inode(m.ino), Given(m.ino, Level.NONE, cache=False)), call)

    async def readdir(self, call: ServerCall) -> p.Listing:
        """A page; READ is granted on what comes with attributes."""
        core = self._core
        m, client = core.opened(call, p.ReadDir)
        await core.settle(client, m.dir)
        state, cred = core.state, core.cred(call, m.who, m.dir)
        count = min(m.count, ATTR_ROWS_MAX) if m.attrs else m.count
        folder, page = views.listing(state, cred, m.dir, m.cookie, count)
        if m.settle and m.attrs and views.may_list_with_attrs(folder, cred):
            written = [row.ino for _name, row in page.rows if Level.WRITE in core.leasing.table.others(client, row.ino)]
            if written:
                await core.leasing.withdraw(written, LIST_SETTLE_S, needed=False)
                folder, page = views.listing(state, cred, m.dir, m.cookie, count)
        with_attrs = m.attrs and views.may_list_with_attrs(folder, cred)
        return await core.leasing.ordered(listing_of(core, client, folder, page, with_attrs=with_attrs), call)

    async def small_files(self, call: ServerCall) -> pa.SmallFiles:
        """A page from the wanted name on, or the whole of a small directory; and its small files, opened for reading."""
        core = self._core
        m, client = core.opened(call, pa.AskSmallFiles)
        cred = core.cred(call, m.who, m.dir)
        machine_rights.require(core.state.inode(m.dir), cred, READ | SEARCH)  # before another client has to give it back
        await core.settle(client, m.dir)
        state, cred = core.state, core.cred(call, m.who, m.dir)
        folder, _inode = views.lookup(state, cred, m.dir, m.name)
        wanted = state.find_name(m.dir, m.name)
        cookie = wanted.cookie if wanted is not None else 0
        after = max(0, cookie - 1) if folder.entries > BESIDE_ROWS else 0
        folder, page = views.listing(state, cred, m.dir, after, BESIDE_ROWS)
        listing = listing_of(core, client, folder, page, with_attrs=True)
        opened = core.rights.get(client, {})
        rows = [row for row in listing.entries if row.cookie == cookie or row.ino not in opened]
        rows.sort(key=lambda row: row.cookie < cookie)
        files = tuple(itertools.islice(self._open_small(call, client, cred, rows, m.file_bytes), pa.BATCH_FILES_MAX))
        return await core.leasing.ordered(pa.SmallFiles(listing, after, files), call)

    def _open_small(
        self, call: ServerCall, client: str, cred: Cred, rows: list[p.ListedEntry], file_bytes: int
    ) -> Iterator[p.Grant]:
        """Open those small files that the client holds and the asker may read, as long as their bytes fit into one batch."""
        core, room = self._core, pa.BATCH_BYTES_MAX
        record = core.record_of(volume_of(rows[0].ino)) if rows else None
        is_encrypted = record is not None and record.policy.encrypt
        for attr in {row.ino: row.attr for row in rows if row.attr is not None}.values():
            length = stored_length(attr.size) if is_encrypted else attr.size
            if not attr.is_file or attr.size > file_bytes or length > room or attr.ino in core.leasing.unfenced:
                continue
            inode, given = core.state.inode(attr.ino), core.leasing.table.held(client, attr.ino)
            if given.level == Level.READ and machine_rights.may(inode, cred, READ) and not inode.flags & LOST:
                room -= length
                core.allow_user(client, cred, inode, READ)
                yield core.open_grant(
                    client, core.node_of(call), inode, given, core.layout_for(client, attr.ino, writes=False), READ
                )

    async def statfs(self, call: ServerCall) -> p.StatFsAnswer:
        """What leaves least to the caller: the volume's quota, their own, or what the OSDs have. Size and rest of one of them: mixed, they seem a full disk."""
        core = self._core
        m = calls.message_of(call.params, p.StatFs)
        cred = core.cred(call, m.who, m.ino)
        volume = volume_of(m.ino)
        state = core.state
        total, free = self._room(core.zones(volume).allowed, core.volumes[volume].policy.copies)
        rows, files = [(free, total)], [(_FILES_TOTAL - state.usage(volume, None).files, _FILES_TOTAL)]
        for whose in (None, cred.uid):
            limit, used = state.limits(volume, whose), state.usage(volume, whose).grown(m.untold, whose)
            rows += [(limit.bytes - used.bytes, limit.bytes)] if limit.bytes else []
            files += [(limit.files - used.files, limit.files)] if limit.files else []
        (free, total), (files_free, files_total) = min(rows), min(files)
        return await core.leasing.ordered(p.StatFsAnswer(total, max(0, free), files_total, max(0, files_free)), call)

    # -- names -----------------------------------------------------------------------------------------------------------

    def create(self, call: ServerCall) -> None:
        """Any kind of inode; a regular file comes with WRITE, others with READ. If there is no room for one more, removed ones may just be going."""
        core = self._core
        m, client = core.opened(call, p.Create)
        cred, volume = core.cred(call, m.who, m.dir), volume_of(m.dir)
        if core.is_past(m.dir):
            raise FsError(errno.EROFS, "a snapshot cannot be changed")
        if core.is_paused(volume) and stat.S_ISREG(m.mode):
            self._begin_after(core.wait_unpaused(client, m.dir), call, lambda: self.create(call))
        elif core.has_room(volume, cred.uid):
            self._create(call, client, cred, m)
        else:
            self._begin_after(core.wait_room(volume, cred.uid), call, lambda: self._create(call, client, cred, m))

    def _create(self, call: ServerCall, client: str, cred: Cred, m: p.Create) -> None:
        core = self._core
        node, once = core.node_of(call), calls.once_of(call.params)
        is_file = stat.S_ISREG(m.mode)

        def again(said: Reply) -> Plan:
            attr, folder = said.attrs
            if is_file and (cred.root or cred.uid == attr.uid):  # what another kind of change answered may be somebody else's
                core.allow(client, attr.ino, READ | WRITE)
            made = p.Made(self._was(client, attr, m.link), folder, False, False)
            open_here = (table.Release(client, attr.ino, Level.NONE, pin=True),) if m.anonymous else ()
            return Plan((), lambda _given: made, open_here)

        there = False

        def needs() -> tuple[Need, ...]:
            nonlocal there
            there = not m.anonymous and core.state.find_name(m.dir, m.name) is not None
            # What is there already is opened or refused: others need not forget it.
            return () if there or m.anonymous else (_for_name(m.dir, m.name),)

        def execute(_allowed: Allowed) -> Plan:
            if there and core.state.find_name(m.dir, m.name) is None:
                raise Moved
            if not m.exclusive and not m.anonymous:
                found = self._found(client, cred, m)
                if found is not None:
                    return found
            layout = self.layout(volume_of(m.dir), m.near or node, client, core.state.inode(m.dir).wish) if is_file else None
            epoch, now_ns = core.leasing.new_epoch() if is_file else 0, core.now_ns(m.now_ns)
            made = core.change(
                client,
                once,
                do.Create(
                    cred, m.dir, m.name, m.mode, m.umask, now_ns, m.rdev, m.link, layout, client, epoch, m.anonymous, is_file
                ),
                volume_of(m.dir),
            )
            ino = made.inode.ino
            core.note_made(made.inode, layout)
            give = Give(ino, Level.WRITE, epoch) if is_file else Give(ino, Level.READ)
            if is_file:
                core.allow(client, ino, READ | WRITE)

            def finish(given: Any) -> p.Made:
                grant = (
                    core.open_grant(client, node, made.inode, given[0], layout, READ | WRITE)
                    if is_file
                    else core.grant(made.inode, given[0], link=m.link)
                )
                return p.Made(_named(grant, given[1].level > 0), made.folder.attr(), False, given[1].cache)

            return Plan((give, Give(m.dir)), finish, (table.Orphan(ino),) if m.anonymous else ())

        self._serve(call, client, once, needs, execute, again, lambda: self._is_closed(client, cred, m.dir))

    def _found(self, client: str, cred: Cred, m: p.Create) -> Plan | None:
        """Answer of a create that opens what is there."""
        core = self._core
        folder, inode = views.lookup(core.state, cred, m.dir, m.name)
        if inode is None:
            return None
        if inode.is_dir:
            raise FsError(errno.EISDIR)
        link = core.state.cold(inode.ino).link if stat.S_ISLNK(inode.mode) else b""
        ino = inode.ino

        def finish(given: Any) -> p.Made:
            seen = core.glance(client, ino)
            grant = core.grant(inode, seen, link=link)
            return p.Made(_named(grant, given[0].level > 0), folder.attr(), True, given[0].cache)

        return Plan((Give(m.dir),), finish)

    def layout(self, volume: int, near: str, client: str, wish: int = 0) -> Layout:
        """Choose OSDs for a new file of a client; `wish`: for so many copies, not as many as the volume says.

        FsError: ENOSPC; ETIMEDOUT if only absent OSDs have room, after which the client asks again.
        """
        state, roster, zones = self._core.directory.state, self._core.roster, self._core.zones(volume)
        silent = roster.beats.silent(OSD_SILENT_S)
        standing = roster.version, silent
        self._pools = standing, self._pools[1] if self._pools[0] == standing else {}
        policy = self._core.volumes[volume].policy
        copies = (wish or policy.copies) if self._core.takes_copies.get(client) else 1
        if copies != policy.copies:
            policy = msgspec.structs.replace(policy, copies=copies)
        if (pool := self._pools[1].get((zones.allowed, zones.remote))) is None:
            pool = self._pools[1][zones.allowed, zones.remote] = osd_selection.Pool(
                osd_selection.candidates(self._open(zones), silent)
            )
        if not pool.records and (absent := osd_selection.awaited(self._open(zones), silent)):
            raise FsError(
                errno.ETIMEDOUT, f"the object server on {min(absent)} is down, and no other has room", "see `xos fs osds`"
            )
        if zones.closed and not pool.records:
            record = self._core.volumes[volume]
            reason = f"no machine with room matches {disk_rules.query_of(record, state)!r}, the disks of volume {record.name}"
            raise FsError(errno.ENOSPC, reason, f"see `xos fs disks {record.name}`")
        turn = next(self._turns)
        sample = pool.sample(policy, near=near, turn=turn, is_shunned=self._core.is_shunned)
        return osd_selection.choose(
            policy, [roster.records[one.node] for one in sample], near=near, turn=turn
        )  # with today's free space

    def link(self, call: ServerCall) -> None:
        """One more name."""
        core = self._core
        m, client = core.opened(call, p.Link)
        cred, once = core.cred(call, m.who, m.dir), calls.once_of(call.params)

        def execute(_allowed: Allowed) -> Plan:
            made = core.change(client, once, do.Link(cred, m.ino, m.dir, m.name, core.now_ns(m.now_ns)), volume_of(m.dir))

            def finish(given: Any) -> p.Made:
                grant = _named(core.grant(made.inode, given[0]), given[1].level > 0)
                return p.Made(grant, made.folder.attr(), False, given[1].cache)

            return Plan((Give(m.ino), Give(m.dir)), finish)

        def again(said: Reply) -> Plan:
            attr, folder = said.attrs
            return Plan((), lambda _given: p.Made(self._was(client, attr), folder, False, False))

        def is_vain() -> bool:
            return core.state.find_inode(m.ino) is None or self._is_closed(client, cred, m.dir)

        self._serve(call, client, once, lambda: (_for_name(m.dir, m.name), Need(m.ino, How.ALONE)), execute, again, is_vain)

    def unlink(self, call: ServerCall) -> None:
        """Unlink or rmdir."""
        core = self._core
        m, client = core.opened(call, p.Unlink)
        cred, once = core.cred(call, m.who, m.dir), calls.once_of(call.params)
        seen = 0

        def needs() -> tuple[Need, ...]:
            nonlocal seen
            found = core.state.find_name(m.dir, m.name)
            seen = found.ino if found else 0
            return (_for_name(m.dir, m.name), *((Need(seen, How.ALONE),) if seen else ()))

        def execute(_allowed: Allowed) -> Plan:
            found = core.state.find_name(m.dir, m.name)
            if found is not None and found.ino != seen:
                raise Moved
            keep = bool(seen) and core.leasing.table.in_use(seen)
            command = do.Unlink(cred, m.dir, m.name, core.now_ns(m.now_ns), m.directory, m.ino or seen, keep)
            gone = self._change_known(client, once, command)
            self._note_orphan(gone.inode, keep=keep)
            return Plan((Give(m.dir),), lambda given: p.Gone(gone.inode.attr(), gone.folder.attr(), given[0].cache))

        def again(said: Reply) -> Plan:
            attr, folder = said.attrs
            return Plan((), lambda _given: p.Gone(attr, folder, False))

        def is_vain() -> bool:
            return self._is_closed(client, cred, m.dir) or self._is_full(client, seen)

        self._serve(call, client, once, needs, execute, again, is_vain)

    def rename(self, call: ServerCall) -> None:
        """As renameat2."""
        core = self._core
        m, client = core.opened(call, p.Rename)
        cred, once = core.cred(call, m.who, m.dir), calls.once_of(call.params)
        seen = other = 0

        def look() -> tuple[int, int]:
            one, two = core.state.find_name(m.dir, m.name), core.state.find_name(m.new_dir, m.new_name)
            return one.ino if one else 0, two.ino if two else 0

        def needs() -> tuple[Need, ...]:
            nonlocal seen, other
            seen, other = look()
            exchange = bool(m.flags & EXCHANGE)
            rows = [_for_name(m.dir, m.name), _for_name(m.new_dir, m.new_name)]
            rows += [self._for_attributes(seen)] if seen else []
            rows += [self._for_attributes(other) if exchange else Need(other, How.ALONE)] if other else []
            return tuple(rows)

        def execute(_allowed: Allowed) -> Plan:
            if look() != (seen, other):
                raise Moved
            keep = bool(other) and core.leasing.table.in_use(other)
            now_ns = core.now_ns(m.now_ns)
            command = do.Rename(cred, m.dir, m.name, m.new_dir, m.new_name, m.flags, now_ns, seen, m.new_ino or other, keep)
            done = self._change_known(client, once, command)
            lost = done.replaced
            self._note_orphan(lost, keep=keep)
            moved = [(done.inode, m.new_dir, m.new_name)] + (
                [(lost, m.dir, m.name)] if lost is not None and m.flags & EXCHANGE else []
            )
            places = tuple(Need(inode.ino, How.NAMES, (place_of(folder, name),)) for inode, folder, name in moved if inode.is_dir)
            after = (table.Ask(-core.journal.store.seq, client, places),) if places else ()  # an operation for which nobody waits

            def finish(given: Any) -> p.Renamed:
                replaced = lost.attr() if lost is not None else None
                cache = given[0].cache and given[1].cache
                return p.Renamed(done.inode.attr(), done.folder.attr(), done.new_folder.attr(), replaced, cache)

            return Plan((Give(m.dir), Give(m.new_dir)), finish, after)

        def again(said: Reply) -> Plan:
            attr, folder, new_folder, *replaced = said.attrs
            return Plan((), lambda _given: p.Renamed(attr, folder, new_folder, replaced[0] if replaced else None, False))

        def is_vain() -> bool:
            full = not m.flags & EXCHANGE and self._is_full(client, other)
            return full or self._is_closed(client, cred, m.dir, m.new_dir)

        self._serve(call, client, once, needs, execute, again, is_vain)

    def _note_orphan(self, inode: Inode | None, *, keep: bool) -> None:
        """Tell the table of an inode that lost its last name. Within the operation: with its end the table forgets who may be about to open it."""
        if keep and inode is not None and inode.nlink == 0:
            self._core.leasing.feed(table.Orphan(inode.ino))

    def _change_known(self, client: str, once: p.Once | None, command: do.Unlink | do.Rename) -> Any:
        """Execute it; what the names stand for was looked at just now. FsError(ESTALE): not for what the client's kernel would believe to be gone."""
        try:
            return self._core.change(client, once, command, volume_of(command.dir))
        except Moved:
            raise FsError(errno.ESTALE, "that name stands for something else by now") from None

    def _is_full(self, client: str, ino: int) -> bool:
        """Whether this is a directory that cannot be removed, for it is not empty: those who work there keep its name. 0: no inode."""
        inode = self._core.state.find_inode(ino) if ino else None
        return inode is not None and inode.entries > 0 and self._core.leasing.table.is_settled(client, inode.ino)


async def _compare(core: Core, ino: int) -> bool:
    """As `Comparing.before_use`, but tell whether it has worked: a file that cannot be opened can still be listed and removed."""
    try:
        await core.restore.before_use(ino)
    except FsError:
        return False
    return True


def listing_of(core: Core, client: str, folder: Inode, page: views.Page, *, with_attrs: bool) -> p.Listing:
    """Return a page of a directory as an answer, and grant READ on the directory and on the entries that come with attributes."""
    held = core.glance(client, folder.ino)
    entries: list[p.ListedEntry] = []
    size = 0
    for name, row in page.rows:
        entry = _listed(core, client, name, row) if with_attrs else p.ListedEntry(name, row.cookie, row.ino, row.type << 12)
        entries.append(entry)
        size += len(name) + len(entry.link) + 128
        if size > LISTING_BYTES:
            break
    end = page.end and len(entries) == len(page.rows)
    return p.Listing(tuple(entries), end, int(held.level), folder.parent, held.cache, folder.attr(), folder.cookie)


def _listed(core: Core, client: str, name: bytes, row: Name) -> p.ListedEntry:
    state = core.state
    inode = state.inode(row.ino)
    given = core.glance(client, row.ino)
    link = state.cold(row.ino).link if stat.S_ISLNK(inode.mode) else b""
    attr = inode.attr() if given.level and given.cache else None
    return p.ListedEntry(name, row.cookie, row.ino, inode.mode, attr, link)


def _named(grant: p.Grant, named: bool) -> p.Grant:
    """Return the grant, with the name to be cached or not."""
    if grant.named == named:
        return grant
    return p.Grant(
        grant.attr,
        grant.level,
        grant.epoch,
        grant.capability,
        grant.layout,
        grant.link,
        named,
        grant.cache,
        grant.shared,
        key=grant.key,
    )


def _for_name(folder: int, name: bytes) -> Need:
    """Return what a change of a name needs. HostileRequest: it is none, and nobody is told of it."""
    machine_rights.check_name(name)
    return Need(folder, How.NAMES, (name,))
