"""Rules that make lost rows anew from what the rest of the store says of them. Pure, as all of `checking`, which calls them.

Much stands in the store twice: a name in the directory and in its listings, a principal by name and by number, the type of an inode in
its names. So one damaged row costs no name. What is made anew belongs to the volume's owner alone: whose it was, nobody knows any more.
"""

from __future__ import annotations

import stat
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from typing import Final

import msgspec

from xtreemos.xtreemfs.model import FIRST_COOKIE, FIRST_PRINCIPAL, NUMBER_BITS, VolumeRecord, make_ino
from xtreemos.xtreemfs.mrc.fsck.picture import Picture, Problem, Repair, delete, put, rows, save
from xtreemos.xtreemfs.mrc.fsck.rows import ask_size, is_count, sift
from xtreemos.xtreemfs.mrc.machine import ahead, schema, volumes
from xtreemos.xtreemfs.mrc.machine.kv import Kv
from xtreemos.xtreemfs.mrc.machine.model import DIRECTORY_BYTES, ROOT_NUMBER, TYPE_SHIFT, Inode, Name, Volume
from xtreemos.xtreemfs.mrc.machine.state import State

NUMBERS_LEAP: Final = 1 << 30
"""Where the largest inode number is lost, so many are left out: those of files that are gone are not given again, and 2^40 are enough for a thousand such leaps."""
EPOCHS_LEAP: Final = 1 << 40
"""The same for epochs: object servers remember them, and refuse writers with smaller ones."""
_DIRECTORY: Final = stat.S_IFDIR >> TYPE_SHIFT
_PLAIN: Final = {stat.S_IFREG, stat.S_IFLNK, stat.S_IFIFO, stat.S_IFSOCK}
_NUMBER: Final = (1 << NUMBER_BITS) - 1


# -- volumes ---------------------------------------------------------------------------------------------------------------


def find_volumes(seen: Picture, state: State, known: Mapping[int, VolumeRecord]) -> Iterator[Problem]:
    """Each volume has a record, a name, a root, and numbers for new files. `known`: this server's records in the directory, by id."""
    names = {schema.unpack32(value): key[1:].decode() for key, value in rows(state, schema.VOLUME_NAME)}
    for number in sorted(({ino >> NUMBER_BITS for ino in seen.inodes} | known.keys()) - seen.volumes.keys()):
        row = Volume(known.get(number) or _record(seen, state, number, names.get(number, f"recovered-{number}")), "live")
        row = msgspec.structs.replace(row, quota_bytes=row.record.policy.quota_bytes, quota_files=row.record.policy.quota_files)
        yield from _free_name(seen, row.record.name)
        seen.volumes[number] = row
        yield Problem(f"volume {number} has no record here: it becomes {row.record.name}", put_volume(row))
    largest = _largest_numbers(seen.inodes, state)
    for number, row in seen.volumes.items():
        if not row.is_own:
            continue
        name = row.record.name
        if state.volume_id(name) != number:
            yield Problem(f"volume {name} is not found by its name", put(schema.VOLUME_NAME + name.encode(), schema.pack32(number)))
        root = make_ino(number, ROOT_NUMBER)
        if root not in seen.inodes:
            user = row.record.owner
            owner = (state.number_of("u", user) or volumes.first_number("u", user)) if user else 0  # an owner that has none yet gets that one
            seen.inodes[root] = _directory(seen, root, root, owner, owner)
            yield Problem(f"volume {name} has no root", save(seen.inodes[root]))
        key, used = schema.COUNTER + schema.pack32(number), largest.get(number, ROOT_NUMBER)
        held = state.kv.get(key)
        if held is None or schema.unpack64(held) < used:
            yield Problem(
                f"volume {name} would give inode numbers again", put(key, schema.pack64(min(used + NUMBERS_LEAP, _NUMBER - 1)))
            )
    live = {row.record.name.encode() for row in seen.volumes.values() if row.is_own or row.state == "sealed"}
    for key, _value in rows(state, schema.VOLUME_NAME):
        if key[1:] not in live:
            yield Problem(f"the name {key[1:]!r} stands for a volume that is not there", delete(key))
    for table, what in ((schema.COUNTER, "inode numbers"), (schema.LIMIT, "limits")):
        for key, _value in rows(state, table):
            if schema.unpack32(key[1:5]) not in seen.volumes:
                yield Problem(f"{what} of volume {schema.unpack32(key[1:5])}, which is not there", delete(key))


def _free_name(seen: Picture, name: str) -> Iterator[Problem]:
    """Rename the volume that had a name when this store was copied: the directory has given it to another one since."""
    for number, row in seen.volumes.items():
        if row.record.name == name and row.is_own:
            record = msgspec.structs.replace(row.record, name=f"recovered-{number}", kind="shared")
            seen.volumes[number] = msgspec.structs.replace(row, record=record, state="new")  # the directory is to be told
            yield Problem(
                f"the name of volume {name} was given to another one: it becomes {record.name}", put_volume(seen.volumes[number])
            )


def _record(seen: Picture, state: State, number: int, name: str) -> VolumeRecord:
    """Return the record of a volume that only its files tell of: its owner has its root."""
    root = seen.inodes.get(make_ino(number, ROOT_NUMBER))
    owner = state.principal(root.uid) if root is not None else None
    mrc = next((row.record.mrc for row in seen.volumes.values()), "")
    return VolumeRecord(name=name, id=number, mrc=mrc, owner=owner[1] if owner is not None else "")


def put_volume(row: Volume) -> Repair:
    """Write a volume's row."""
    return lambda state: state.put_volume(row)


def given_numbers(kv: Kv) -> dict[int, int]:
    """Return the last inode number that each volume has given: as the store says, or else the largest that is known.

    Names tell it, too: the newest inodes lie beside these counts in the store, and may be lost together with them.
    """
    state = State(sift(kv)[0], 0)
    inodes = (schema.ino_of(key) for key, _value in rows(state, schema.INODE))
    found = _largest_numbers(chain(inodes, (schema.to_name(value).ino for _key, value in rows(state, schema.NAME))), state)
    return found | {schema.unpack32(key[1:]): schema.unpack64(value) for key, value in rows(state, schema.COUNTER)}


def count_on(kv: Kv, given: Mapping[int, int], leap: int = 0) -> None:
    """Let volumes go on after these inode numbers, or `leap` later."""
    for volume, number in given.items():
        key = schema.COUNTER + schema.pack32(volume)
        if kv.get(key) is not None:
            kv.put(key, schema.pack64(min(number + leap, _NUMBER - 1)))


def _largest_numbers(inodes: Iterable[int], state: State) -> dict[int, int]:
    """Return the largest inode number that is known to be given, by volume."""
    found: dict[int, int] = {}

    def note(ino: int) -> None:
        found[ino >> NUMBER_BITS] = max(found.get(ino >> NUMBER_BITS, 0), ino & _NUMBER)

    for ino in inodes:
        note(ino)
    for key, _value in rows(state, schema.GARBAGE):
        note(schema.ino_of(key))
    for block in ahead.reserved(state):
        note(block.first + ahead.BLOCK_NUMBERS - 1)
    return found


def last_command(kv: Kv) -> int:
    """Return the number of the last command: as the store says, or else of the last one that left a trace."""
    held = kv.get(schema.SEQ)
    if held is not None and is_count(held):
        return schema.unpack64(held)
    state = State(sift(kv)[0], 0)
    versions = (msgspec.msgpack.decode(value, type=Inode).version for _key, value in rows(state, schema.INODE))
    return max((*versions, *(session.life for session in state.sessions())), default=0)


def find_counts(seen: Picture, state: State, _going: set[int]) -> Iterator[Problem]:
    """Commands go on where they were, and the next writer gets a larger epoch than all before it."""
    if state.kv.get(schema.SEQ) is None and seen.inodes:
        yield Problem("the store does not say what its last command was", put(schema.SEQ, schema.pack64(last_command(state.kv))))
    largest = max((row.epoch for _ino, _client, row in state.writers()), default=0)
    largest = max((block.epoch for block in ahead.reserved(state)), default=largest)
    held = state.kv.get(schema.EPOCH)
    written = largest or any(inode.is_file for inode in seen.inodes.values())
    if (held is None and written) or (held is not None and schema.unpack64(held) <= largest):
        yield Problem("new writers would be refused as old ones", put(schema.EPOCH, schema.pack64(largest + EPOCHS_LEAP)))


# -- names and inodes --------------------------------------------------------------------------------------------------------


def find_names(seen: Picture, state: State, going: set[int]) -> Iterator[Problem]:
    """A name stands in its directory and in its listings. Where only one has it, the link count of its inode tells whether it is one."""
    single = [
        (folder, name, entry.ino)
        for folder, names in seen.names.items()
        for name, entry in names.items()
        if folder >> NUMBER_BITS not in going and _listed(seen, folder, entry.cookie) != (entry.ino, name)
    ]
    whole: dict[int, int] = {}
    for _folder, _name, ino in single:
        whole[ino] = whole.get(ino, len(seen.held_by[ino])) - 1
    for folder, name, ino in single:
        if whole[ino] < _links(seen, ino, whole[ino]):
            whole[ino] += 1
        else:
            seen.drop_name(folder, name)
            text = f"the name {name!r} in {folder:x} is in no listing, and inode {ino:x} has all its names: it goes"
            yield Problem(text, delete(schema.name_key(folder, name)))
    for (folder, cookie), (ino, kind, name) in seen.cookies.items():
        held = seen.names.get(folder, {}).get(name)
        if folder >> NUMBER_BITS in going or (held is not None and held.ino in seen.inodes):
            continue
        wanted = len(seen.held_by.get(ino, [])) < _links(seen, ino, 0)
        if (
            wanted
            and (folder in seen.inodes or folder in seen.held_by)
            and (ino in seen.inodes or _made_anew(seen, state, ino, kind))
        ):
            entry = Name(ino, kind, cookie)
            if held is not None:
                seen.drop_name(folder, name)
            seen.add_name(folder, name, entry)
            text = f"only listings of {folder:x} say what {name!r} stands for: it is put back"
            yield Problem(text, put(schema.name_key(folder, name), schema.name_value(entry)))


def _listed(seen: Picture, folder: int, cookie: int) -> tuple[int, bytes] | None:
    row = seen.cookies.get((folder, cookie))
    return (row[0], row[2]) if row is not None else None


def _links(seen: Picture, ino: int, whole: int) -> int:
    """Return how many names an inode should have, by its own count; one at least if it is not kept without, or if nobody knows."""
    inode = seen.inodes.get(ino)
    if inode is None:
        return whole + 1
    if inode.ino & _NUMBER == ROOT_NUMBER or (ino in seen.orphans and not inode.nlink):
        return 0
    return 1 if inode.is_dir else max(1, inode.nlink)


def find_inodes(seen: Picture, state: State, going: set[int]) -> Iterator[Problem]:
    """What has a name has an inode, as far as one can be made anew. A symlink without its target is none."""
    for ino in [ino for ino in seen.bare if not seen.inodes[ino].is_file and ino >> NUMBER_BITS not in going]:
        del seen.inodes[ino]
        yield Problem(f"the target of symlink {ino:x} is lost: it goes", delete(schema.inode_key(ino)))
    for ino in [ino for ino in seen.held_by if ino not in seen.inodes and ino >> NUMBER_BITS not in going]:
        for folder, name in seen.held_by[ino][:1]:
            made = _made_anew(seen, state, ino, seen.names[folder][name].type)
            if made is not None:
                seen.inodes[ino] = made
                text = f"inode {ino:x}, {name!r} in {folder:x}, has no record: it gets a new one, for the volume's owner alone"
                yield Problem(text, _put_anew(made))


def _made_anew(seen: Picture, state: State, ino: int, kind: int) -> Inode | None:
    """Return a new record for an inode of this type; None where too much is lost, or it was deleted."""
    root = seen.inodes.get(ino >> NUMBER_BITS << NUMBER_BITS | ROOT_NUMBER)
    if root is None or state.garbage(ino):
        return None
    holders = seen.held_by.get(ino, [])
    if kind == _DIRECTORY:
        return _directory(seen, ino, holders[0][0] if holders else root.ino, root.uid, root.gid)
    mode, cold, now = kind << TYPE_SHIFT, state.cold(ino), root.mtime_ns
    if mode not in _PLAIN or (mode == stat.S_IFREG and cold.layout is None) or (mode == stat.S_IFLNK and not cold.link):
        return None
    bits = 0o777 if mode == stat.S_IFLNK else 0o600
    return Inode(ino, mode | bits, max(1, len(holders)), root.uid, root.gid, len(cold.link), 0, 0, now, now, now, now, 0)


def _directory(seen: Picture, ino: int, parent: int, uid: int, gid: int) -> Inode:
    names = seen.names.get(ino, {}).values()
    nlink = 2 + sum(entry.type == _DIRECTORY for entry in names)
    cookie = max((entry.cookie for entry in names), default=FIRST_COOKIE)
    return Inode(
        ino, stat.S_IFDIR | 0o700, nlink, uid, gid, DIRECTORY_BYTES, DIRECTORY_BYTES // 512, 0, 0, 0, 0, 0, 0,
        parent=parent, entries=len(names), cookie=max(cookie, FIRST_COOKIE),
    )  # fmt: skip


def _put_anew(inode: Inode) -> Repair:
    def run(state: State) -> None:
        state.put_inode(inode)
        if inode.is_file:
            ask_size(state, inode.ino)

    return run


# -- principals --------------------------------------------------------------------------------------------------------------


def find_principals(_seen: Picture, state: State, _going: set[int]) -> Iterator[Problem]:
    """A principal's name leads to its number, and back. Of two that want the same, the one has it that would have been given it."""
    by_name = {(key[1:], value) for key, value in rows(state, schema.PRINCIPAL)}
    by_number = {(value, key[1:]) for key, value in rows(state, schema.NUMBER)}
    sure = by_name & by_number
    names, numbers = {name for name, _number in sure}, {number for _name, number in sure}
    for name, number in sorted(by_name ^ by_number, key=_distance):
        keys = schema.PRINCIPAL + name, schema.NUMBER + number
        if name not in names and number not in numbers:
            names.add(name)
            numbers.add(number)
            yield Problem(f"the name {name[1:]!r} and its number do not lead to one another", _pair(name, number))
        else:
            key, is_anew = (keys[0], name in names) if (name, number) in by_name else (keys[1], number in numbers)
            if not is_anew:
                yield Problem(f"the name {name[1:]!r} has the number of another, or two", delete(key))


def _distance(pair: tuple[bytes, bytes]) -> tuple[int, bytes]:
    name, number = pair
    return (schema.unpack32(number) - volumes.first_number(name[:1].decode(), name[1:].decode())) % FIRST_PRINCIPAL, name


def _pair(name: bytes, number: bytes) -> Repair:
    def run(state: State) -> None:
        state.kv.put(schema.PRINCIPAL + name, number)
        state.kv.put(schema.NUMBER + number, name)

    return run
