"""OSD selection: chooses the object servers for a file's replicas among those that the directory lists. Pure."""

from __future__ import annotations

import errno
import itertools
import random
from collections import OrderedDict
from collections.abc import Callable, Collection, Container, Iterable, Mapping

import msgspec

from xtreemos.xtreemfs.errors import FsError
from xtreemos.xtreemfs.model import FILE_BYTES_MAX, OSD_SILENT_S, Layout, OsdRecord, Replica, VolumePolicy

SAMPLE = 16


class Beats:
    """Which OSDs are silent while others are heard of. A minute without a word from any does not count: then it is the directory that is away, or we stood still."""

    def __init__(self) -> None:
        self._heard: OrderedDict[str, tuple[int, float]] = OrderedDict()
        """Node -> (its last beat by others' clocks, when it came by `_listened_s`), the longest silent first."""
        self._listened_s = self._noted_s = 0.0
        self._silent: dict[float, frozenset[str]] = {}

    def note(self, osds: Collection[OsdRecord], now_s: float, *, is_fresh: bool = False) -> None:
        """Take the records that may have changed. An OSD that is new here counts as heard now if `is_fresh`, else as far back as its beat is behind the newest."""
        known = self._heard
        changed = [record for record in osds if record.node not in known or known[record.node][0] != record.beat_at]
        if not changed:
            return
        gap_s, self._noted_s = now_s - self._noted_s, now_s
        self._listened_s += gap_s if gap_s <= OSD_SILENT_S else 0.0
        self._silent = {}
        new = [] if is_fresh else [record for record in changed if record.node not in known]
        for record in changed:
            known[record.node] = (record.beat_at, self._listened_s)
            known.move_to_end(record.node)
        if new:
            newest = max(beat_at for beat_at, _heard_s in known.values())
            known.update((record.node, (record.beat_at, self._listened_s - (newest - record.beat_at))) for record in new)
            self._heard = OrderedDict(sorted(known.items(), key=lambda row: row[1][1]))

    def note_answer(self, node: str) -> None:
        """An OSD has answered a call, however old its record is: after an outage of the directory, each needs time for its next beat."""
        if node in self._heard:
            self._heard[node] = self._heard[node][0], self._listened_s
            self._heard.move_to_end(node)
            self._silent = {}

    def forget(self, nodes: Iterable[str]) -> None:
        """Stop waiting for the heartbeats of these OSDs."""
        self._silent = {}
        for node in nodes:
            self._heard.pop(node, None)

    def silent(self, for_s: float = OSD_SILENT_S) -> frozenset[str]:
        """Return the nodes whose OSDs were not heard of lately, or for so long."""
        if for_s not in self._silent:
            self._silent[for_s] = frozenset(itertools.takewhile(lambda node: self._listened_s - self._heard[node][1] > for_s, self._heard))
        return self._silent[for_s]


def usable(record: OsdRecord) -> bool:
    """Whether new files may be placed on an OSD that is not silent: online, with room."""
    return record.state == "online" and record.has_room


def candidates(osds: Iterable[OsdRecord], silent: Container[str]) -> list[OsdRecord]:
    """Return the OSDs that can take new files, by node."""
    return sorted((record for record in osds if usable(record) and record.node not in silent), key=lambda record: record.node)


def awaited(osds: Iterable[OsdRecord], silent: Container[str]) -> list[str]:
    """Return the OSDs that have room for new files, but are unreachable or shut down."""
    roomy = (record for record in osds if record.has_room and not record.leaving and not record.retracted)
    return sorted(one.node for one in roomy if one.state == "away" or (one.state == "online" and one.node in silent))


class Pool:
    """Candidates for a volume's new files, indexed so that a file costs no more among thousands of them than among SAMPLE."""

    def __init__(self, records: list[OsdRecord]) -> None:
        self.records = records
        self._by_node = {record.node: record for record in records}
        self._groups = {field: _grouped(records, field) for field in ("site", "owner")}

    def sample(self, policy: VolumePolicy, *, near: str, turn: int, is_shunned: Callable[[str], bool]) -> list[OsdRecord]:
        """Return the servers among which to `choose`: random ones, the near one, and enough sites and owners to keep replicas apart."""
        count = max(SAMPLE, 2 * policy.copies * policy.width)
        if len(self.records) > count:
            chance = random.Random(turn)  # no secret
            found = {record.node: record for record in chance.sample(self.records, count)}
            if policy.placement == "near" and near in self._by_node:
                found[near] = self._by_node[near]
            for field in {"site": ("site",), "owner": ("owner", "site")}.get(policy.spread, ()):
                groups, present = self._groups[field], {getattr(record, field) for record in found.values()}
                wanted = min(len(groups), (policy.copies - 1) * policy.width + 1)
                if len(present) < wanted or (policy.width > 1 and wanted > 1):
                    for group in chance.sample(groups, wanted):
                        found.update((record.node, record) for record in chance.sample(group, min(policy.width, len(group))))
            if not any(map(is_shunned, found)):
                return list(found.values())
        return [record for record in self.records if not is_shunned(record.node)] or self.records


def _grouped(records: list[OsdRecord], field: str) -> list[list[OsdRecord]]:
    groups: dict[str, list[OsdRecord]] = {}
    for record in records:
        groups.setdefault(getattr(record, field), []).append(record)
    return list(groups.values())


def keeps_snapshots(layout: Layout, osds: Mapping[str, OsdRecord]) -> bool:
    """Whether all OSDs of a file keep old bytes for snapshots, as far as they are known."""
    return all((record := osds.get(osd)) is not None and record.keeps for replica in layout.replicas for osd in replica.osds)


def then(layout: Layout, snapshot: int) -> Layout:
    """Return a layout with those copies only that know what a file was at a snapshot. FsError(EIO): they are lost."""
    replicas = tuple(replica for replica in layout.replicas if replica.past < snapshot)
    if not replicas:
        raise FsError(errno.EIO, "what the file was then went with the machines that had it", "the file itself is there")
    return msgspec.structs.replace(layout, replicas=replicas)


def room(osds: Iterable[OsdRecord], silent: Container[str], copies: int = 1) -> tuple[int, int]:
    """Return (bytes in all, bytes free) for df, of files with so many copies. What is free on an OSD that gets no new files now is in neither: it would seem to be used."""
    used, frees, records = 0, list[int](), list(osds)
    for record in records:
        used += record.total_bytes - record.free_bytes
        frees += [record.free_bytes] if usable(record) and record.node not in silent else []
    free, used = _room_for(copies, sorted(frees, reverse=True)), used // max(1, min(copies, len(records)))
    return min(used + free, FILE_BYTES_MAX), min(free, FILE_BYTES_MAX)  # whatever they say: an answer has 64 bits


def _room_for(copies: int, frees: list[int]) -> int:
    """Return how many bytes fit on OSDs with so much free (the largest first) if each byte is on `copies` of them, or on all."""
    copies = min(copies, len(frees))
    for large in range(copies):  # so many are larger than they can be of use: each has a copy of everything
        free = sum(frees[large:]) // (copies - large)
        if frees[large] <= free:
            return free
    return 0


def choose(policy: VolumePolicy, good: list[OsdRecord], *, near: str, turn: int) -> Layout:
    """Choose the layout of a new file.

    Args:
        policy: of the volume: width, object size, near or spread.
        good: `candidates`.
        near: node of the client that makes the file.
        turn: any number, another one for each file: spreads files over OSDs, more on those with more room.

    Returns:
        A layout with as many copies as the policy wants, or as there are OSDs, each on others of them; the first one is the near one. They have fewer
        columns than the policy's width if there are not so many OSDs: copies come first.

    Raises:
        FsError(ENOSPC): no OSD can take it.
    """
    if not good:
        raise FsError(errno.ENOSPC, "no object server has room", "see `xos fs stat`")
    copies = min(policy.copies, len(good))
    width = min(policy.width, len(good) // copies)
    own = [record for record in good if record.node == near] if policy.placement == "near" else []
    first = own[:1]
    rest = [record for record in good if record not in first]
    chosen, replicas = list[OsdRecord](), list[Replica]()
    for _copy in range(copies):
        columns, first = first, []
        while len(columns) < width:
            far = apart(rest, chosen, policy.spread)
            columns.append(far[_weighted(far, turn)])
            rest.remove(columns[-1])
            turn = turn // 7 + 1
        chosen += columns
        replicas.append(Replica(tuple(record.node for record in columns)))
    return Layout(1, policy.object_bytes, tuple(replicas), policy.encrypt)


def choose_more(policy: VolumePolicy, layout: Layout, good: list[OsdRecord], others: Iterable[OsdRecord], turn: int) -> Replica | None:
    """Choose where one more copy of a file goes: on some of `good`, apart from where `others` are. None: there are too few."""
    rest, columns, chosen = list(good), list[OsdRecord](), list(others)
    while len(columns) < len(layout.replicas[0].osds):
        if not rest:
            return None
        far = apart(rest, chosen, policy.spread)
        columns.append(far[_weighted(far, turn)])
        rest.remove(columns[-1])
        turn = turn // 7 + 1
    return Replica(tuple(record.node for record in columns))


def apart(records: list[OsdRecord], others: list[OsdRecord], spread: str) -> list[OsdRecord]:
    """Return those of the records that have least in common with where other copies are."""
    if not others or spread == "node":
        return records
    owners, sites = {record.owner for record in others}, {record.site for record in others}

    def common(record: OsdRecord) -> tuple[bool, bool]:
        return spread == "owner" and record.owner in owners, record.site in sites

    least = min(map(common, records))
    return [record for record in records if common(record) == least]


def _weighted(records: list[OsdRecord], turn: int) -> int:
    """Return an index, each about as often (over many turns) as its OSD's share of the free space."""
    total = sum(record.free_bytes for record in records)
    # The golden ratio's multiples fall evenly over 0..1, so that few files are spread well already.
    at = int(turn * 0.6180339887498949 % 1.0 * total)
    for index, record in enumerate(records):
        at -= record.free_bytes
        if at < 0:
            return index
    return len(records) - 1
