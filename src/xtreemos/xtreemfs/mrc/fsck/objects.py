"""What an MRC knows against what the OSDs have: columns without a file, files without their columns; and the changes that mend it.

Pure, like `checking`: a picture of the store and rows of columns in, problems out. Nothing that could be somebody's data is deleted:
columns of a volume that lives and of no file become a file in its `lost+found`, unless a client may still tell of that file. Only what belongs
to a removed volume, or to a file that one of its OSDs was told to delete, goes. Data that is lost cannot be mended; it is named by path, again at
each run.
"""

from __future__ import annotations

import stat
from bisect import bisect_left
from collections import Counter
from collections.abc import Container, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import msgspec

from xtreemos.xtreemfs.model import (
    COPIES_MAX,
    NUMBER_BITS,
    STORED_BYTES,
    SUM_BYTES,
    WIDTH_MAX,
    Layout,
    Replica,
    VolumePolicy,
    VolumeRecord,
    make_ino,
)
from xtreemos.xtreemfs.mrc.fsck.picture import Picture, Problem, Repair
from xtreemos.xtreemfs.mrc.fsck.rows import ask_size
from xtreemos.xtreemfs.mrc.fsck.rules import find_home
from xtreemos.xtreemfs.mrc.machine import ahead, history, osd_stores, past, schema, snapshots
from xtreemos.xtreemfs.mrc.machine import commands as do
from xtreemos.xtreemfs.mrc.machine.copies import strike
from xtreemos.xtreemfs.mrc.machine.model import LOST, ROOT_NUMBER, UNLINKED, Inode
from xtreemos.xtreemfs.mrc.machine.state import State
from xtreemos.xtreemfs.mrc.machine.volumes import make_volume, principals
from xtreemos.xtreemfs.protocol.messages import ColumnRow

LAYOUT_VERSION: Final = 1
LAYOUTS_LEAP: Final = 1 << 32
"""Added to the version of a layout whose later versions are forgotten: object servers refuse older ones."""
PATH_PARTS_MAX: Final = 4096
Places = set[tuple[str, int, int]]
"""(OSD, ino, column)."""
Held = Mapping[int, list[tuple[str, ColumnRow]]]
"""What the OSDs have of one file: column -> (OSD, row)s."""


@dataclass
class Columns:
    """What the OSDs have. `silent` are those that could not be asked: nothing is concluded from their silence."""

    rows: dict[str, list[ColumnRow]] = field(default_factory=dict)
    silent: frozenset[str] = frozenset()
    damaged: frozenset[tuple[str, int, int]] = frozenset()
    """(OSD, ino, column) of those in which they have found blocks that do not fit their sums."""
    since: Mapping[str, int] = field(default_factory=dict)
    """OSD -> when its store was made, see `OsdRecord`."""
    removed: Mapping[str, set[tuple[int, int]]] = field(default_factory=dict)
    """OSD -> (volume, number) of the snapshots that it has seen removed."""

    def by_file(self, *states: str) -> dict[int, dict[int, list[tuple[str, ColumnRow]]]]:
        """Return ino -> column -> (OSD, row) of columns in one of these states ("there" if none is named)."""
        found: dict[int, dict[int, list[tuple[str, ColumnRow]]]] = {}
        for osd, rows in self.rows.items():
            for row in rows:
                if row.state in (states or ("there",)):
                    found.setdefault(row.ino, {}).setdefault(row.column, []).append((osd, row))
        return found

    def keys(self, state: str) -> set[tuple[str, int, int]]:
        """Return (OSD, ino, column) of all rows of a state."""
        return {(osd, row.ino, row.column) for osd, rows in self.rows.items() for row in rows if row.state == state}


class Finding(msgspec.Struct, frozen=True):
    """One problem. `ino` is its file; `mends` tells what repair does (without a `problem`: a later one), "" if nothing can."""

    text: str
    ino: int
    mends: str = ""
    problem: Problem | None = None
    is_away: bool = False
    """It lies on a node that has left the VO, and is there again when that comes back."""
    remedy: str = ""
    """The administrator's next step, if that is neither a repair nor the removal of a file."""


def suspects(seen: Picture, state: State, columns: Columns, mrc: str, volumes: Mapping[int, VolumeRecord]) -> set[int]:
    """Return the files of which `check` needs the lengths of columns: those without an inode that is known, or without a layout, or changed lately."""
    unknown = {
        ino
        for ino in columns.by_file("there", "lost")
        if ino in seen.bare or (ino not in seen.inodes and ino not in seen.past and _is_ours(ino, seen, mrc, volumes))
    }
    changed = {row.ino for rows in columns.rows.values() for row in rows if row.state == "there" and row.length < 0}
    return unknown | (changed & _settled(seen, state))


def check(seen: Picture, state: State, columns: Columns, mrc: str, volumes: Mapping[int, VolumeRecord]) -> list[Finding]:
    """Compare; [] if everything fits.

    Args:
        seen: the store.
        state: the same store, for layouts and garbage.
        columns: what the OSDs have; of suspects with lengths.
        mrc: name of this MRC's node.
        volumes: all volumes that the directory knows or knew, by id; removed ones are marked so.

    Returns:
        Findings, files without their columns first.
    """
    return [
        *_missing(seen, state, columns, volumes),
        *_outlived(seen, state, columns, volumes),
        *_resized(seen, state, columns, volumes),
        *_removed_snapshots(seen, state, columns),
        *_of_unknown_volumes(seen, state, columns, volumes),
        *_strays(seen, state, columns, mrc, volumes),
    ]


def _is_ours(ino: int, seen: Picture, mrc: str, volumes: Mapping[int, VolumeRecord]) -> bool:
    number = ino >> NUMBER_BITS
    if number in seen.volumes:
        return True
    record = volumes.get(number)
    return record is not None and record.mrc == mrc


# -- files without columns -------------------------------------------------------------------------------------------------


def _missing(seen: Picture, state: State, columns: Columns, volumes: Mapping[int, VolumeRecord]) -> Iterator[Finding]:
    there, lost = columns.keys("there"), columns.keys("lost")
    held = columns.by_file("there", "lost") if seen.bare else {}
    deleted = _deleted(seen, columns)
    for ino, inode in seen.inodes.items():
        row = seen.volumes.get(ino >> NUMBER_BITS)
        if inode.flags & LOST or ino in deleted:  # see `_outlived`
            continue
        if not inode.is_file or not (inode.size or ino in seen.bare) or (row is not None and not row.is_own):
            continue
        name = f"{path_of(ino, seen, volumes)} (inode {ino:x})"
        layout = state.cold(ino).layout
        if layout is None:
            if columns.silent:
                text = (
                    f"{name}: nobody knows on which object servers it is, and {', '.join(sorted(columns.silent))} cannot be asked"
                )
                yield Finding(text, ino, "it is looked for when all of them answer")
            else:
                policy = row.record.policy if row is not None else VolumePolicy()
                yield _bare(name, inode, _current(state, ino, held.get(ino, {})), policy, sorted(columns.rows))
            continue
        copies = [msgspec.structs.replace(layout, replicas=(replica,)) for replica in layout.replicas]
        yield from _of_copies([list(_missing_in(state, name, inode, copy, columns, there, lost)) for copy in copies], layout, columns)


def _missing_in(state: State, name: str, inode: Inode, layout: Layout, columns: Columns, there: Places, lost: Places) -> Iterator[Finding]:
    """Tell what one copy of a file lacks: the only one of this layout."""
    ino, (replica,) = inode.ino, layout.replicas
    unknown = sorted({osd for osd in replica.osds if osd not in columns.rows and osd not in columns.silent})
    if unknown:
        yield Finding(f"{name}: lies on {', '.join(unknown)}, which is no object server of this VO (any more)", ino, is_away=True)
        return
    places = {(osd, ino, column) for column, osd in enumerate(replica.osds)}
    for osd, _ino, column in sorted(places & lost):
        yield Finding(f"{name}: column {column} is lost on {osd}", ino)
    for osd, _ino, column in sorted(places & columns.damaged - lost):
        yield Finding(f"{name}: column {column} is damaged on {osd}", ino)
    asked = columns.silent.isdisjoint(replica.osds)
    before = osd_stores.columns_before(state.kv, inode, layout, columns.since)
    gone = sorted({(replica.osds[column], ino, column) for column in before if replica.osds[column] in columns.rows} - there - lost)
    for osd, _ino, column in gone:
        yield Finding(f"{name}: column {column} was on disks that {osd} does not have any more", ino)
    if not gone and inode.blocks and asked and not places & (there | lost):  # no blocks: all of it may be a hole
        yield Finding(f"{name}: {inode.size} bytes, and nothing of it on {', '.join(replica.osds)}", ino)


def _of_copies(found: list[list[Finding]], layout: Layout, columns: Columns) -> Iterator[Finding]:
    """What a copy lacks is no loss if another one is whole: then that copy is struck out."""
    whole = any(not rows and columns.silent.isdisjoint(replica.osds) for rows, replica in zip(found, layout.replicas, strict=True))
    for rows, replica in zip(found, layout.replicas, strict=True):
        for row in rows:
            if not whole:
                yield row
                continue
            problem = Problem(row.text, partial(strike, c=do.Strike(replica.osds, (row.ino,))))
            yield Finding(row.text, row.ino, "that copy is given up, there is another", problem)


def _current(state: State, ino: int, held: Held) -> Held:
    """Return what there is of a file without the copies that were struck out."""
    rows = {column: [row for row in rows if not state.is_struck(row[0], ino)] for column, rows in held.items()}
    return {column: left for column, left in rows.items() if left}


def _bare(name: str, inode: Inode, held: Held, policy: VolumePolicy, osds: list[str]) -> Finding:
    """A file without a layout: it gets one again if its columns tell it, or if there are none to be found."""
    ino = inode.ino
    if not held and inode.blocks:
        return Finding(f"{name}: nobody knows on which object servers its {inode.size} bytes are, and none has them", ino)
    where = sorted({osd for rows in held.values() for osd, _row in rows})
    width = _width_of(held, inode.size, policy) if held else 1
    if not width or not osds:
        return Finding(f"{name}: nobody knows how its {inode.size} bytes lie on {', '.join(where)}", ino)
    layout = _layout_of(held, width, policy) if held else _layout(osds[:1], policy.object_bytes, encrypted=policy.encrypt)
    text = f"{name}: nobody knows on which object servers it is; {', '.join(where) or 'none'} has something of it"
    return Finding(text, ino, "that is written down", Problem(text, partial(_place, ino=ino, layout=layout)))


def _place(state: State, ino: int, layout: Layout) -> None:
    """Write down where a file is. Of several copies the object servers have to say whether they are alike."""
    state.put_cold(ino, layout=layout)
    if len(layout.replicas) > 1:
        ask_size(state, ino)


def _width_of(held: Held, size: int, policy: VolumePolicy) -> int:
    """Return how many columns a file has of which these are there, 0 if they leave that open: a missing one may be a hole, or lost.

    Several copies tell it only if each of them has all columns.
    """
    if not _copies_in(held, policy):
        return 0
    if len(held) >= policy.width and len(held) == max(held) + 1:
        return len(held)
    for width in range(1, policy.width + 1):
        layout = _layout([""] * width, policy.object_bytes, encrypted=policy.encrypt)
        full = {column: length for column in range(width) if (length := layout.column_bytes(size, column))}
        if full == {column: _length(rows[0][1]) for column, rows in held.items()}:
            return width
    return 0


def _copies_in(held: Held, policy: VolumePolicy) -> int:
    """Return how many whole copies these columns are; 0: of some there are more than of others, or than the volume wants."""
    counts = {len(rows) for rows in held.values()}
    return 0 if len(counts) > 1 or max(counts) > policy.copies else max(counts)


def _layout(osds: Iterable[str], object_bytes: int, *, encrypted: bool = False) -> Layout:
    return Layout(LAYOUT_VERSION, object_bytes, (Replica(tuple(osds)),), encrypted)


def _layout_of(held: Held, width: int, policy: VolumePolicy) -> Layout:
    """Return the layout of columns that are there, with all copies if each has all columns; where there is none, is a hole, which any OSD can keep."""
    first = min(held)
    copies = [
        Replica(tuple(held[column if column in held else first][copy][0] for column in range(width)))
        for copy in range(_copies_in(held, policy) or 1)
    ]
    return Layout(LAYOUT_VERSION, policy.object_bytes, tuple(copies), policy.encrypt)


def _settled(seen: Picture, state: State) -> set[int]:
    """Return the files whose size is known here: nobody is still to tell it."""
    return seen.inodes.keys() - seen.bare - {ino for ino, _client, _row in state.writers()}


def _deleted(seen: Picture, columns: Columns) -> set[int]:
    """Return the files that an object server has deleted and no other one has, whether or not the MRC has noticed the restore yet."""
    told = {ino for _osd, ino, _column in columns.keys("deleted") if ino in seen.inodes and seen.inodes[ino].nlink}
    own = {ino for ino in told if (row := seen.volumes.get(ino >> NUMBER_BITS)) is not None and row.is_own}
    return own - columns.by_file().keys() if own else own


def _outlived(seen: Picture, state: State, columns: Columns, volumes: Mapping[int, VolumeRecord]) -> Iterator[Finding]:
    """Files whose data has left their object servers after this store was copied (`mrc.restore`): it was deleted, or moved to others."""
    deleted = _deleted(seen, columns)
    inodes = [inode for inode in seen.inodes.values() if inode.flags & LOST or inode.ino in deleted]
    there = columns.by_file() if inodes else {}
    for inode in inodes:
        ino, layout = inode.ino, state.cold(inode.ino).layout
        name = f"{path_of(ino, seen, volumes)} (inode {ino:x})"
        is_wiped = layout is not None and bool(osd_stores.columns_before(state.kv, inode, layout, columns.since))
        outdated = state.struck(ino) if is_wiped else {}  # no later move proves that their copies were completed
        best = _best_columns(there.get(ino, {}), outdated)
        replaced = f"{name}: it was deleted or replaced after the backup of this metadata; look in lost+found for a newer version"
        if inode.flags & UNLINKED:  # its layout is current, and the columns are a snapshot's
            yield Finding(replaced, ino)
        elif (columns.silent and ino not in deleted) or any(row.length < 0 for _osd, row in best.values()):
            yield Finding(f"{name}: its data is not where this older metadata has it", ino, "it is looked for when all object servers answer")
        elif is_wiped and not best and ino not in deleted:
            yield Finding(f"{name}: it was on replaced disks, and no other replica is known to be current; restore it from a backup", ino)
        elif layout is None or not best:
            yield Finding(replaced, ino)
        else:
            osds = tuple(best.get(column, best[min(best)])[0] for column in range(len(layout.replicas[0].osds)))
            layout = msgspec.structs.replace(layout, version=layout.version + LAYOUTS_LEAP, replicas=(Replica(osds),))
            is_unlinked = any(row.is_unlinked for _osd, row in best.values())
            what = "its versions in snapshots were" if is_unlinked else "it was"
            text = f"{name}: {what} moved to {', '.join(osds)} after the backup of this metadata"
            repair = partial(_take_over, ino=ino, layout=layout, rows=best, is_unlinked=is_unlinked)
            yield Finding(text, ino, "that is written down", Problem(text, repair))
            if is_unlinked:
                yield Finding(replaced, ino)


def _best_columns(held: Held, outdated: Container[str]) -> dict[int, tuple[str, ColumnRow]]:
    """Return column -> (OSD, row) of its longest copy. Only current replicas are recorded as unlinked, so those come first."""
    usable = {column: [(osd, row) for osd, row in rows if row.is_unlinked or osd not in outdated] for column, rows in held.items()}
    return {column: max(rows, key=lambda one: (one[1].is_unlinked, one[1].length)) for column, rows in usable.items() if rows}


def _take_over(state: State, ino: int, layout: Layout, rows: Mapping[int, tuple[str, ColumnRow]], *, is_unlinked: bool) -> None:
    """Give a file one replica and the size that its columns explain. One that `is_unlinked` stays lost: only its snapshots are read."""
    for osd in state.cold(ino).struck:
        state.put_struck(osd, ino, None)
    state.put_cold(ino, layout=layout)
    past.mark_found(state.kv, ino)
    width = len(layout.replicas[0].osds)
    size = layout.size_from_columns(tuple(rows[column][1].length if column in rows else 0 for column in range(width)))
    _resize(state, ino, size, sum(row.taken_bytes for _osd, row in rows.values()) // 512, is_unlinked=is_unlinked)


def _resize(state: State, ino: int, size: int, blocks: int, *, is_unlinked: bool = False) -> None:
    history.catch_up(state, do.CatchUp(ino, state.inode(ino).ctime_ns, size, blocks, 0, is_lost=is_unlinked, is_unlinked=is_unlinked))


def _resized(seen: Picture, state: State, columns: Columns, volumes: Mapping[int, VolumeRecord]) -> Iterator[Finding]:
    """Files with more or fewer bytes than their inodes say: they were written after this store was copied, and the MRC has not noticed."""
    there = columns.by_file()
    lengths = {
        (osd, row.ino, row.column): row.length
        for osd, rows in columns.rows.items() for row in rows if row.state == "there"
    }  # fmt: skip
    for ino in sorted(_settled(seen, state) & {ino for _osd, ino, _column in lengths}):
        layout, size = state.cold(ino).layout, seen.inodes[ino].size
        row = seen.volumes.get(ino >> NUMBER_BITS)
        if layout is None or seen.inodes[ino].flags & LOST or (row is not None and not row.is_own):
            continue
        name = f"{path_of(ino, seen, volumes)} (inode {ino:x})"
        unsure = sorted(
            {
                osd
                for replica in layout.replicas
                for column, osd in enumerate(replica.osds)
                if lengths.get((osd, ino, column), 0) < 0
            }
        )
        if unsure:
            yield Finding(
                f"{name}: {', '.join(unsure)} cannot say yet how long it is", ino, "it is looked at when that can be told"
            )
            continue
        held = max(
            layout.size_from_columns(tuple(lengths.get((osd, ino, column), 0) for column, osd in enumerate(replica.osds)))
            for replica in layout.replicas
        )
        if held > size:
            text = f"{name}: {size} bytes, and its object servers have {held}"
            yield Finding(text, ino, "it is as long as they say", Problem(text, partial(ask_size, ino=ino)))
        elif held < size and (blocks := _blocks_if_cut(seen.inodes[ino], layout, held, there[ino], columns)) is not None:
            text = f"{name}: {size} bytes, and its object servers have only {held}"
            yield Finding(text, ino, "it is as long as they say", Problem(text, partial(_resize, ino=ino, size=held, blocks=blocks)))


def _blocks_if_cut(inode: Inode, layout: Layout, held: int, rows: Held, columns: Columns) -> int | None:
    """Return the blocks of a file that was cut to `held` bytes. None: its end may be a hole, or a column is not known to be intact."""
    taken = []
    for replica in layout.replicas:
        found = [dict(rows.get(column, ())).get(osd) for column, osd in enumerate(replica.osds)]
        for column, (osd, row) in enumerate(zip(replica.osds, found, strict=True)):
            if (osd, inode.ino, column) in columns.damaged or (row is None and layout.column_bytes(inode.size, column)):
                return None
        taken.append(sum(row.taken_bytes for row in found if row is not None) // 512)
    is_in_last_block = (layout.stored(inode.size) - layout.stored(held)) < STORED_BYTES and inode.blocks
    return max(taken) if is_in_last_block or max(taken) < inode.blocks else None


def path_of(ino: int, seen: Picture, volumes: Mapping[int, VolumeRecord]) -> str:
    """Return VOLUME:/a/b for an inode (one of its names), for people."""
    parts: list[str] = []
    at = ino
    while at & (1 << NUMBER_BITS) - 1 != ROOT_NUMBER and len(parts) < PATH_PARTS_MAX:
        holders = seen.held_by.get(at)
        if not holders:
            parts.append("?")
            break
        at, name = holders[0]
        parts.append(name.decode(errors="replace"))
    number = ino >> NUMBER_BITS
    row, record = seen.volumes.get(number), volumes.get(number)
    volume = row.record.name if row is not None else record.name if record is not None else str(number)
    return f"{volume}:/{'/'.join(reversed(parts))}"


# -- snapshots and volumes of another time -----------------------------------------------------------------------------------


def _removed_snapshots(seen: Picture, state: State, columns: Columns) -> Iterator[Finding]:
    """Snapshots that were removed after this store was copied. One is removed again only if no object server may still serve it."""
    removed = set[tuple[int, int]]().union(*columns.removed.values())
    holders = {(osd, ino >> NUMBER_BITS) for osd, ino, _column in columns.keys("there")} if removed else set()
    for volume, number in sorted(removed):
        row = next((one for one in past.of_volume(state.kv, volume) if one.number == number and not one.going), None)
        if row is None or not seen.volumes[volume].is_own:
            continue
        name, root = seen.volumes[volume].record.name, make_ino(volume, ROOT_NUMBER)
        text = f"{name}:/.snapshots/{row.name}: this snapshot was removed after the backup of this metadata"
        agree = [(volume, number) in columns.removed.get(osd, ()) for osd in columns.rows if (osd, volume) in holders]
        if columns.silent or not (agree and all(agree)):
            yield Finding(text, root, remedy="a removed snapshot may be unreadable: remove it again with `xos fs snapshot VOLUME NAME --remove`")
        else:
            yield Finding(text, root, "it is removed again", Problem(text, partial(_drop_snapshot, volume=volume, name=row.name)))


def _drop_snapshot(state: State, volume: int, name: str) -> None:
    snapshots.drop(state, do.DropSnapshot(volume, name))


def _unknown_volumes(seen: Picture, state: State, columns: Columns, volumes: Mapping[int, VolumeRecord]) -> dict[int, Places]:
    """Return the columns of each volume that neither this store nor the directory knows, and that are not about to be deleted."""
    found: dict[int, Places] = {}
    for osd, ino, column in columns.keys("there"):
        number = ino >> NUMBER_BITS
        if number not in seen.volumes and number not in volumes and osd not in state.garbage(ino):
            found.setdefault(number, set()).add((osd, ino, column))
    return found


def _of_unknown_volumes(seen: Picture, state: State, columns: Columns, volumes: Mapping[int, VolumeRecord]) -> Iterator[Finding]:
    """A plain repair leaves them alone: their owner is not known, and another metadata server may be creating the volume."""
    for number, places in sorted(_unknown_volumes(seen, state, columns, volumes).items()):
        osds, count = ", ".join(sorted({osd for osd, _ino, _column in places})), len({ino for _osd, ino, _column in places})
        yield Finding(
            f"volume {number}, which nobody knows, has {count} file{'s' * (count != 1)} on {osds}",
            make_ino(number, ROOT_NUMBER),
            remedy="a volume that was created after the backup is unknown: `xos fs fsck --repair --adopt USER` gives its files to a member",
        )


def adopt(
    seen: Picture, state: State, columns: Columns, mrc: str, volumes: Mapping[int, VolumeRecord], *, owner: str, now_ns: int
) -> list[str]:
    """Create an empty volume for each unknown one, and return their names. `check` then rescues their files into `lost+found`."""
    names = []
    for number, places in sorted(_unknown_volumes(seen, state, columns, volumes).items()):
        copies = max(Counter((ino, column) for _osd, ino, column in places).values())
        policy = VolumePolicy(copies=min(copies, COPIES_MAX), ahead=True)
        record = VolumeRecord(name=f"recovered-{number}", id=number, mrc=mrc, owner=owner, created_at=now_ns // 10**9, policy=policy)
        (uid,) = principals(state, do.Principals((("u", owner),)))
        make_volume(state, do.MakeVolume(record, 0o700, uid, uid, now_ns))
        names.append(record.name)
    return names


# -- columns without files -------------------------------------------------------------------------------------------------


def _strays(seen: Picture, state: State, columns: Columns, mrc: str, volumes: Mapping[int, VolumeRecord]) -> Iterator[Finding]:
    deleted = {ino for _osd, ino, _column in columns.keys("deleted")}
    files = sorted(columns.by_file().items())
    largest = {ino >> NUMBER_BITS: ino for ino, _held in files}
    untold = _untold(state, [ino for ino, _held in files])
    for ino, held in files:
        osds = sorted({osd for rows in held.values() for osd, _row in rows})
        number, row = ino >> NUMBER_BITS, seen.volumes.get(ino >> NUMBER_BITS)
        if ino in seen.inodes or ino in seen.past or not set(osds) - set(state.garbage(ino)) or (row is not None and not row.is_own):
            continue  # (columns at places where the layout has none are passed over: a layout may have been changed)
        record = row.record if row is not None else volumes.get(number)
        if record is None or not _is_ours(ino, seen, mrc, volumes):
            continue
        if record.removed or ino in deleted:
            why = "its volume is removed" if record.removed else "it was deleted"
            problem = Problem(f"inode {ino:x} is still on {', '.join(osds)}: {why}", _discard(ino, osds))
            yield Finding(problem.text, ino, "its columns are deleted", problem)
        else:
            taken = sum(one.taken_bytes for rows in held.values() for _osd, one in rows)
            text = f"{record.name}: {taken} bytes of inode {ino:x} on {', '.join(osds)} belong to no file"
            if columns.silent and record.policy.width > 1:  # they may have the rest of it
                text = f"{text}, and {', '.join(sorted(columns.silent))} cannot be asked"
                yield Finding(text, ino, "they are looked at when all of them answer")
            elif ino in untold:
                yield Finding(text, ino, "a client may be making it; they are looked at when it has told of it, or is gone")
            else:
                problem = Problem(text, _rescue(ino, held, record, largest[number]))
                yield Finding(text, ino, "they become a file in lost+found", problem)


def _untold(state: State, inos: list[int]) -> set[int]:
    """Return those of these inodes (ascending) that a client may have made asynchronously: it is still to tell of them, and must find their numbers free."""
    return {
        ino
        for block in ahead.reserved(state)
        for ino in inos[bisect_left(inos, block.first) : bisect_left(inos, block.first + ahead.BLOCK_NUMBERS)]
    }


def _discard(ino: int, osds: Iterable[str]) -> Repair:
    layout = _layout(osds, SUM_BYTES)
    return lambda state: state.add_garbage(ino, layout, WIDTH_MAX)  # which columns, no layout says


def _length(row: ColumnRow) -> int:
    """Return how long a column is, at least: of a damaged one only the room that it takes is known, and nothing of it may be out of reach."""
    return row.length if row.length >= 0 else row.taken_bytes


def _rescue(ino: int, held: Held, record: VolumeRecord, largest: int) -> Repair:
    """Give columns an inode again, as long as they are; what has no column reads as a hole.

    `largest` is the largest inode of the volume that any OSD has: new ones come after it, lost+found too, or it would take the number
    of a file that is still to be rescued.
    """
    width = max(max(held) + 1, record.policy.width if max(held) else 1)
    layout = _layout_of(held, width, record.policy)
    size = layout.size_from_columns(tuple(_length(held[column][0][1]) if column in held else 0 for column in range(width)))
    blocks = sum(rows[0][1].taken_bytes for rows in held.values()) // 512

    def run(state: State) -> None:
        root = state.find_inode(ino >> NUMBER_BITS << NUMBER_BITS | ROOT_NUMBER)
        if root is None or state.find_inode(ino) is not None:
            return
        key = schema.COUNTER + schema.pack32(ino >> NUMBER_BITS)
        number = largest & (1 << NUMBER_BITS) - 1
        if schema.unpack64(state.kv.get(key) or bytes(8)) < number:
            state.kv.put(key, schema.pack64(number))
        now = root.mtime_ns
        state.put_inode(Inode(ino, stat.S_IFREG | 0o600, 1, root.uid, root.gid, size, blocks, 0, now, now, now, now, 0))
        _place(state, ino, layout)
        find_home(ino)(state)

    return run
