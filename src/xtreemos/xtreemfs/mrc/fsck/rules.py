"""What must be true of a store, and the changes that make it true again. Pure: reads a `Kv`, returns problems with their repairs.

Rows that cannot be read go first (`sifting`), then what is lost is made anew from the rest (`rebuilding`). Of what is left
the names (table `d`) are believed before anything that can be derived from them: link counts, listing order, parents. What has no name
any more goes to `lost+found` of its volume; nothing that could be somebody's data is ever deleted. Takes about 1.3 GB of
memory and 30 s per million names.
"""

from __future__ import annotations

import stat
from collections.abc import Callable, Iterator, Mapping
from types import MappingProxyType
from typing import Final

import msgspec

from xtreemos.xtreemfs.model import FIRST_COOKIE, NUMBER_BITS, SnapshotPlace, VolumeRecord, make_ino
from xtreemos.xtreemfs.mrc.fsck.picture import Picture, Problem, Repair, delete, look, put, rows, save, sparing_snapshots
from xtreemos.xtreemfs.mrc.fsck.repair import (
    find_counts,
    find_inodes,
    find_names,
    find_principals,
    find_volumes,
    last_command,
    put_volume,
)
from xtreemos.xtreemfs.mrc.fsck.rows import sift
from xtreemos.xtreemfs.mrc.machine import past, placements, schema
from xtreemos.xtreemfs.mrc.machine.kv import Kv
from xtreemos.xtreemfs.mrc.machine.model import (
    CLIENT_BYTES,
    DIRECTORY_BYTES,
    HAS_XATTRS,
    ROOT_NUMBER,
    TYPE_SHIFT,
    Inode,
    Name,
    Promise,
    Usage,
)
from xtreemos.xtreemfs.mrc.machine.replies import CHANGES_MAX
from xtreemos.xtreemfs.mrc.machine.state import State

LOST_FOUND: Final = b"lost+found"
ROUNDS_MAX: Final = 8  # of repair: one may bring another to light (a directory found again has names of its own)
NOTHING_KNOWN: Final[Mapping[int, VolumeRecord]] = MappingProxyType({})
_encode: Final = msgspec.msgpack.Encoder().encode


def check(kv: Kv, known: Mapping[int, VolumeRecord] = NOTHING_KNOWN) -> list[Problem]:
    """Return everything that is wrong, in the order in which it is to be mended; [] for a sound store.

    Args:
        kv: the store; it is not changed.
        known: records of this server's volumes in the directory, by id: what is lost here is taken from there, files excepted.
    """
    kv, problems = sift(kv)
    seen, state = look(kv), State(kv, 0)
    problems += find_volumes(seen, state, known)
    going = {number for number, row in seen.volumes.items() if not row.is_own}
    for rule in (
        find_counts,
        find_principals,
        find_names,
        find_inodes,
        _dangling,
        _index,
        _folders,
        _links,
        _attachments,
        _sessions,
        _snapshots,
    ):
        problems += rule(seen, state, going)
    if not problems:  # counters are derived from the rest: they are judged when that is sound
        problems = list(_usage(seen, state, going))
    if not problems and not _partial(seen) and placements.is_current(kv) and not placements.is_right(kv):
        problems = [Problem("the index of files by machine is wrong: it is built again", lambda mended: placements.invalidate(mended.kv))]
    return problems


def _partial(seen: Picture) -> set[int]:
    """Return the volumes that are moving in or out: any of their rows may be missing."""
    return {number for number, row in seen.volumes.items() if row.state in ("arriving", "left")}


def repair(kv: Kv, tell: Callable[[str], None], known: Mapping[int, VolumeRecord] = NOTHING_KNOWN) -> int:
    """Mend everything; return how many problems there were. Raises RuntimeError if it does not come to an end (a bug)."""
    count = 0
    for _round in range(ROUNDS_MAX):
        problems = check(kv, known)
        if not problems:
            if count:
                doubt_sessions(kv)
            return count
        state = State(kv, last_command(kv))
        for problem in problems:
            tell(problem.text)
            problem.repair(state)
        placements.invalidate(kv)
        count += len(problems)
    raise RuntimeError(f"the store is not sound after {ROUNDS_MAX} rounds of repair")


def doubt_sessions(kv: Kv) -> None:
    """After a change that no client was asked for: what they have cached is not believed when they come back, so they look again."""
    state = State(kv, 0)
    for session in state.sessions():
        state.put_session(msgspec.structs.replace(session, doubted=True))


# -- rules ---------------------------------------------------------------------------------------------------------------


def _dangling(seen: Picture, _state: State, going: set[int]) -> Iterator[Problem]:
    for folder, names in seen.names.items():
        if folder >> NUMBER_BITS in going:
            continue
        where = seen.inodes.get(folder)
        for name, entry in names.items():
            keys = schema.name_key(folder, name), schema.cookie_key(folder, entry.cookie)
            if where is None or not where.is_dir:
                yield Problem(f"the name {name!r} is in {folder:x}, which is no directory", delete(*keys))
            elif entry.ino not in seen.inodes:
                yield Problem(f"the name {name!r} in {folder:x} stands for inode {entry.ino:x}, which is not there", delete(*keys))


def _index(seen: Picture, _state: State, going: set[int]) -> Iterator[Problem]:
    """Names and their places in listings say the same."""
    for folder, names in seen.names.items():
        taken: set[int] = set()
        for name, entry in names.items():
            inode = seen.inodes.get(entry.ino)
            if folder >> NUMBER_BITS in going or inode is None or folder not in seen.inodes:
                continue
            kind = inode.mode >> TYPE_SHIFT
            if entry.cookie in taken or entry.cookie <= FIRST_COOKIE:
                yield Problem(
                    f"the name {name!r} in {folder:x} has no place of its own in listings", _renumber(folder, name, entry.ino)
                )
            elif entry.type != kind:
                right = schema.name_value(Name(entry.ino, kind, entry.cookie))
                yield Problem(f"the name {name!r} in {folder:x} has the wrong type", put(schema.name_key(folder, name), right))
            elif seen.cookies.get((folder, entry.cookie)) != (entry.ino, kind, name):
                right = schema.entry_value(entry.ino, kind, name)
                yield Problem(
                    f"the name {name!r} in {folder:x} is not listed right", put(schema.cookie_key(folder, entry.cookie), right)
                )
            taken.add(entry.cookie)
    for (folder, cookie), (_ino, _kind, name) in seen.cookies.items():
        held = seen.names.get(folder, {}).get(name)
        if folder >> NUMBER_BITS not in going and (held is None or held.cookie != cookie):
            yield Problem(f"listings of {folder:x} show {name!r}, which is not there", delete(schema.cookie_key(folder, cookie)))


def _renumber(folder: int, name: bytes, ino: int) -> Repair:
    def run(state: State) -> None:
        where, inode = state.find_inode(folder), state.find_inode(ino)
        if where is not None and inode is not None:
            where.cookie = max(where.cookie, FIRST_COOKIE) + 1
            state.replace_name(where, name, inode, where.cookie)
            state.put_inode(where)

    return run


def _folders(seen: Picture, _state: State, going: set[int]) -> Iterator[Problem]:
    """Directories know their parents, what they hold, and hang together."""
    for ino, inode in seen.inodes.items():
        if not inode.is_dir or ino >> NUMBER_BITS in going:
            continue
        names = seen.names.get(ino, {})
        subdirs = sum(1 for entry in names.values() if (child := seen.inodes.get(entry.ino)) and child.is_dir)
        largest = max((entry.cookie for entry in names.values()), default=FIRST_COOKIE)
        nlink = 0 if ino in seen.orphans and not seen.held_by.get(ino) else 2 + subdirs
        right = msgspec.structs.replace(inode, nlink=nlink, entries=len(names), cookie=max(inode.cookie, largest))
        holders = seen.held_by.get(ino, [])
        root = ino & (1 << NUMBER_BITS) - 1 == ROOT_NUMBER
        if root:
            right.parent = ino
        elif len(holders) == 1:
            right.parent = holders[0][0]
        if right != inode:
            yield Problem(f"directory {ino:x} miscounts what it holds, or does not know its parent", save(right))
        for folder, name in holders[0 if root else 1 :]:
            keys = schema.name_key(folder, name), schema.cookie_key(folder, seen.names[folder][name].cookie)
            yield Problem(f"directory {ino:x} has a second name, {name!r} in {folder:x}: it goes", delete(*keys))
        if not root and len(holders) == 1 and not _hangs(seen, ino):
            folder, name = holders[0]
            keys = schema.name_key(folder, name), schema.cookie_key(folder, seen.names[folder][name].cookie)
            yield Problem(f"directory {ino:x} lies below itself: its name {name!r} goes", delete(*keys))
            return  # one cut may mend the whole ring; the next round sees


def _hangs(seen: Picture, ino: int) -> bool:
    """Whether a directory is below a root, or below one that has no name (which will be mended by itself)."""
    met: set[int] = set()
    while ino not in met:
        met.add(ino)
        if ino & (1 << NUMBER_BITS) - 1 == ROOT_NUMBER:
            return True
        holders = seen.held_by.get(ino, [])
        if not holders:
            return True
        ino = holders[0][0]
    return False


def _links(seen: Picture, _state: State, going: set[int]) -> Iterator[Problem]:
    """Link counts are the numbers of names; what has none is pinned, or lost."""
    for ino, inode in seen.inodes.items():
        if ino >> NUMBER_BITS in going or ino & (1 << NUMBER_BITS) - 1 == ROOT_NUMBER:
            continue
        count = len(seen.held_by.get(ino, []))
        if not count and ino not in seen.orphans:
            yield Problem(f"inode {ino:x} has no name: it goes to {LOST_FOUND.decode()}", sparing_snapshots(find_home(ino)))
        elif not inode.is_dir and inode.nlink != count:
            right = msgspec.structs.replace(inode, nlink=count)
            yield Problem(f"inode {ino:x} has {count} names and says {inode.nlink}", save(right))
    for ino in seen.orphans:
        if ino not in seen.inodes or seen.held_by.get(ino):
            yield Problem(f"inode {ino:x} is kept as one without a name, and is none", delete(schema.ORPHAN + schema.pack64(ino)))


def find_home(ino: int) -> Repair:
    """Give an inode a name in the `lost+found` of its volume."""

    def run(state: State) -> None:
        inode = state.find_inode(ino)
        if inode is None:
            return
        home = _lost_found(state, ino >> NUMBER_BITS)
        name = b"#%x" % ino
        if state.find_name(home.ino, name) is None:
            state.add_name(home, name, inode)
        if inode.is_dir:
            inode.parent = home.ino
            home.nlink += 1
        else:
            inode.nlink = 1
        state.put_inode(inode)
        state.put_inode(home)

    return run


def _lost_found(state: State, volume: int) -> Inode:
    root = state.inode(make_ino(volume, ROOT_NUMBER))
    found = state.find_name(root.ino, LOST_FOUND)
    held = state.find_inode(found.ino) if found is not None else None
    if held is not None and held.is_dir:
        return held
    made = Inode(
        state.new_ino(volume), stat.S_IFDIR | 0o700, 2, root.uid, root.gid, DIRECTORY_BYTES, 8, 0,
        root.mtime_ns, root.mtime_ns, root.mtime_ns, root.mtime_ns, 0, parent=root.ino, cookie=FIRST_COOKIE,
    )  # fmt: skip
    name = LOST_FOUND if found is None else LOST_FOUND + b".%x" % made.ino
    state.put_inode(made)
    state.add_name(root, name, made)
    root.nlink += 1
    state.put_inode(root)
    return made


def _attachments(seen: Picture, state: State, going: set[int]) -> Iterator[Problem]:
    """Rows that belong to an inode have one; garbage has none."""
    for table, what in ((schema.COLD, "layout"), (schema.XATTR, "xattr"), (schema.WRITER, "writer"), (schema.PROMISE, "promise")):
        for key, _value in rows(state, table):
            ino = schema.ino_of(key)
            inode = seen.inodes.get(ino)
            if ino >> NUMBER_BITS in going:
                continue
            if inode is None:
                yield Problem(f"a {what} of inode {ino:x}, which is not there", delete(key))
            elif table == schema.COLD and not (inode.is_file or stat.S_ISLNK(inode.mode)):
                yield Problem(f"a {what} of inode {ino:x}, which can have none", delete(key))
            elif table == schema.XATTR and not inode.flags & HAS_XATTRS:
                inode.flags |= HAS_XATTRS
                yield Problem(f"inode {ino:x} does not know of its xattrs", save(inode))
    for key, _value in rows(state, schema.GARBAGE):
        if schema.ino_of(key) in seen.inodes:
            yield Problem(f"inode {schema.ino_of(key):x} is to be deleted on its OSDs, and lives", delete(key))


def _sessions(_seen: Picture, state: State, _going: set[int]) -> Iterator[Problem]:
    """What is remembered of a session ends with it, and answers are those to changes that it can have made."""
    there = {session.client for session in state.sessions()}
    for table, what in (
        (schema.REPLY, "an answer"), (schema.BELOW, "the count of answers"), (schema.RESERVED, "a block of inode numbers"), (schema.DONE, "the count of what was made asynchronously"),
    ):  # fmt: skip
        for key, _value in rows(state, table):
            if _client(key) not in there:
                yield Problem(f"{what} is kept for a session that is over", delete(key))
    numbers: dict[str, list[int]] = {}
    for key, _value in rows(state, schema.REPLY):
        numbers.setdefault(_client(key), []).append(schema.unpack64(key[1 + CLIENT_BYTES :]))
    for client in there & numbers.keys():
        below = state.answered_below(client)
        if not below:
            below = numbers[client][0]
            text = f"session {client[:8]} does not say which answers it has heard: those before change {below}"
            yield Problem(text, put(schema.BELOW + client.encode(), schema.pack64(below)))
        for number in numbers[client]:
            if not below <= number < below + CHANGES_MAX:
                yield Problem(
                    f"session {client[:8]} has an answer to a change that it cannot have made",
                    delete(schema.reply_key(client, number)),
                )


def _snapshots(seen: Picture, state: State, going: set[int]) -> Iterator[Problem]:
    """Each snapshot is found by the id as which it is shown, its volume's record tells of it, and what is kept is kept for one."""
    there: set[tuple[int, int]] = set()
    partial = _partial(seen)
    shown = {schema.unpack32(key[1:]): schema.unpack32(value) for key, value in rows(state, schema.SHOWN)}
    for key, _value in rows(state, schema.SNAPSHOTS):
        number, row = schema.unpack32(key[1:]), seen.volumes.get(schema.unpack32(key[1:]))
        if row is None:
            yield Problem(f"snapshots of volume {number}, which is not there", delete(key))
            continue
        found = past.of_volume(state.kv, number)
        there |= {(number, one.number) for one in found}
        live = [one for one in found if not one.going and number not in partial]
        for one in live:
            if shown.pop(one.id, None) != number:
                yield Problem(f"snapshot {one.name} of volume {number} is not found by its id", put(schema.SHOWN + schema.pack32(one.id), key[1:]))
        places = tuple(SnapshotPlace(one.number, one.id) for one in live)
        until = max(row.record.snapshots_until, *(one.number for one in found))
        if (row.record.snapshots, row.record.snapshots_until) != (places, until) and number not in going:
            record = msgspec.structs.replace(row.record, snapshots=places, snapshots_until=until)
            yield Problem(f"the record of volume {number} tells of other snapshots than it has", put_volume(msgspec.structs.replace(row, record=record)))
    for number in sorted(shown):
        yield Problem(f"volume id {number} stands for a snapshot that is not there", delete(schema.SHOWN + schema.pack32(number)))
    for key, _value in rows(state, schema.OLD):
        if (schema.unpack32(key[1:5]), schema.unpack32(key[5:9])) not in there and schema.unpack32(key[1:5]) not in partial:
            yield Problem(f"something of volume {schema.unpack32(key[1:5])} is kept for a snapshot that is not there", delete(key))


def _client(key: bytes) -> str:
    return key[1 : 1 + CLIENT_BYTES].decode("ascii", "replace")


def _usage(seen: Picture, state: State, going: set[int]) -> Iterator[Problem]:
    """Counters say what there is, and what is promised of the rest."""
    right: dict[bytes, list[int]] = {}
    for ino, inode in seen.inodes.items():
        for owner in (None, inode.uid):
            row = right.setdefault(schema.usage_key(ino >> NUMBER_BITS, owner), [0, 0])
            row[0] += inode.size if inode.is_file else 0
            row[1] += 1
    for key, _value in rows(state, schema.PROMISE):
        ino = schema.ino_of(key)
        held = state.find_promise(ino)
        if held is None or ino >> NUMBER_BITS in going:
            continue
        inode = seen.inodes[ino]
        rest = held.reach - inode.size
        if (rest, inode.uid) != (held.rest, held.owner) or rest <= 0:
            good = _encode(Promise(held.reach, inode.uid, rest)) if rest > 0 else None
            yield Problem(f"what the writers of inode {ino:x} are promised is miscounted", put(key, good) if good else delete(key))
        for owner in (None, inode.uid) if rest > 0 else ():
            right.setdefault(schema.usage_key(ino >> NUMBER_BITS, owner, schema.PROMISED), [0, 0])[0] += rest
    told = {
        key: value
        for table in (schema.USAGE, schema.PROMISED)
        for key, value in rows(state, table)
        if schema.unpack32(key[1:5]) not in going
    }
    for key in sorted(right.keys() | told.keys()):
        if schema.unpack32(key[1:5]) in going:
            continue
        want = schema.usage_value(Usage(*right[key])) if key in right else None
        if told.get(key) != want:
            yield Problem(
                f"usage of volume {schema.unpack32(key[1:5])} is miscounted", put(key, want) if want is not None else delete(key)
            )
