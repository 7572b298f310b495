"""The health of a VO's files: one report for `xos fs health` and for `/metrics`. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple

import msgspec

from xtreemos.foundation.filescope import is_checkpoints_of
from xtreemos.xtreemfs.directory.interface import State
from xtreemos.xtreemfs.model import OsdRecord
from xtreemos.xtreemfs.protocol.health import LATE_S, REASONS_MAX, FileCounts, Health

ANSWER_S: Final = 3.0
"""A metadata server that takes longer to give its counts is reported as silent."""
NEARLY_FULL: Final = 0.9
SCRUB_LATE_S: Final = 14 * 86_400
"""A scrub begins a week after the last one, and takes half a week at most."""
FILE_PROBLEMS: Final = {
    "unreachable": ("no reachable replica", "start the storage nodes that `xos fs osds` shows as down"),
    "short": ("too few reachable replicas", "start the storage nodes that are down, or watch the repair with `xos fs osds`"),
    "damaged": ("a damaged replica", "wait for the repair, and check the disk that `xos fs health` names"),
    "partial": ("a replica that lacks a snapshot", "wait for the repair, or remove the snapshot; see `xos fs health --paths`"),
    "outside": ("a replica outside the disks of the volume", "make room on the machines that `xos fs disks` allows"),
    "stuck": ("no allowed machine with room for another replica", "add space, or allow more machines with `xos fs disks`"),
    "failing": ("a repair that keeps failing", "`xos fs health --paths` names the reason and the files"),
    "lost": ("no data since a restore", "run `xos fs fsck --repair` on the core node, and remove the files that it still lists"),
}
_WITH_ALL_UP: Final = {
    "unreachable": "all storage nodes are up, so take the files that `xos fs health --paths` names from a backup with `xos fs recover`",
    "short": "watch the repair with `xos fs osds`",
}
"""The remedies if no storage node can be started, as after one has lost its disk."""
FREE_STATE_DISK: Final = "free space on that machine's state disk"
_ADD_SPACE: Final = "remove files or snapshots, or add space with `xos up --storage` or `--disk` there"


class Finding(NamedTuple):
    """A problem with its remedy. `is_outage`: some files cannot be used now."""

    text: str
    remedy: str
    is_outage: bool = False


class Disk(msgspec.Struct, frozen=True, kw_only=True):
    """One object server. None stands for a figure that its version does not report."""

    node: str
    state: str
    total_bytes: int
    free_bytes: int
    damaged_blocks: int
    snapshot_bytes: int | None
    """Old blocks of overwritten files."""
    scrubbed_at: int | None
    """Seconds since 1970; 0 if no scrub has ended."""
    unscrubbed_s: int | None
    """Time since the last scrub, or since the server's store was made."""

    @property
    def is_up(self) -> bool:
        """Whether the server reports, and is not leaving."""
        return self.state not in {"silent", "away", "leaving"}


class Report(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that monitoring needs. The files are healthy if there are no `problems`."""

    problems: tuple[str, ...]
    files: FileCounts
    snapshot_bytes: int
    """Disk space that only snapshots hold: removed files and old blocks, in all replicas."""
    volumes_without_backup: int
    """Volumes of checkpoints count neither here nor in `oldest_backup_s`."""
    oldest_backup_s: int | None
    """The longest time that a volume has gone without a complete backup, since its last one or its creation; None without volumes."""
    reasons: tuple[str, ...]
    disks: tuple[Disk, ...]
    silent: tuple[str, ...]
    """Metadata servers that gave no answer: their files are not counted."""
    paths: tuple[tuple[str, str], ...]


def report(state: State, answers: Mapping[str, Health], now_s: float) -> Report:
    """Combine the directory's records with the answers of the metadata servers."""
    rows = list(answers.values())
    files = FileCounts(**{name: sum(getattr(row.files, name) for row in rows) for name in FileCounts.__struct_fields__})
    answered = {osd for row in rows for osd in row.answered}
    disks = tuple(_disk(state.osds[node], now_s, has_answered=node in answered) for node in sorted(state.osds))
    silent = tuple(sorted(set(state.mrcs_in_use()) - answers.keys()))
    problems = [one.text for one in findings_in(silent, files, disks)]
    problems[len(silent) : len(silent)] = sorted({row.lack_of_room for row in rows if row.lack_of_room})
    volumes = [
        row for row in state.volumes.values() if not (row.removed or row.policy.volatile or is_checkpoints_of(row.owner, row.name))
    ]
    return Report(
        problems=tuple(problems),
        files=files,
        snapshot_bytes=sum(row.removed_bytes for row in rows) + sum(disk.snapshot_bytes or 0 for disk in disks),
        volumes_without_backup=sum(not row.backed_up_at for row in volumes),
        oldest_backup_s=max((max(0, int(now_s) - (row.backed_up_at or row.created_at)) for row in volumes), default=None),
        reasons=tuple(reason for row in rows for reason in row.reasons)[:REASONS_MAX],
        disks=disks,
        silent=silent,
        paths=tuple(sorted(path for row in rows for path in row.paths)),
    )


def findings(found: Report) -> list[Finding]:
    """Return the problems of a report with their remedies. Only a metadata server's lack of room does not follow from the figures."""
    known = {one.text: one for one in findings_in(found.silent, found.files, found.disks)}
    return [known.get(text, Finding(text, FREE_STATE_DISK)) for text in found.problems]


def findings_in(silent: Iterable[str], files: FileCounts, disks: Iterable[Disk]) -> Iterator[Finding]:
    """Yield the problems that follow from the silent metadata servers, the counts of files and the object servers."""
    for mrc in silent:
        text = f"the metadata server of {mrc} does not report: its files are not counted"
        yield Finding(text, "start that machine, or run `xos status` there", is_outage=True)
    disks = tuple(disks)
    remedies = _WITH_ALL_UP if all(disk.is_up and disk.state != "failing" for disk in disks) else {}
    for name, (words, usual) in FILE_PROBLEMS.items():
        remedy = remedies.get(name, usual)
        if count := getattr(files, name):
            yield Finding(f"{count:,} {'file has' if count == 1 else 'files have'} {words}", remedy, name == "unreachable")
    for disk in disks:
        if disk.is_up:  # one that is down or leaving matters by its files alone
            yield from _disk_findings(disk)


def _disk(record: OsdRecord, now_s: float, *, has_answered: bool) -> Disk:
    if has_answered:
        record = msgspec.structs.replace(record, beat_at=int(now_s))
    says, state = record.scrubbed_at >= 0, record.state_at(now_s)
    return Disk(
        node=record.node,
        state="silent" if state not in {"away", "leaving"} and now_s - record.beat_at > LATE_S else state,
        total_bytes=record.total_bytes,
        free_bytes=record.free_bytes,
        damaged_blocks=record.damaged_blocks,
        snapshot_bytes=record.snapshot_bytes if record.snapshot_bytes >= 0 else None,
        scrubbed_at=record.scrubbed_at if says else None,
        unscrubbed_s=max(0, int(now_s) - max(record.scrubbed_at, record.since)) if says else None,
    )


def _disk_findings(disk: Disk) -> Iterator[Finding]:
    if disk.state == "failing":
        yield Finding(f"a disk of {disk.node} is failing or missing", "mount it again, or run `xos up --drop-disk DIR` there")
    if disk.free_bytes < (1 - NEARLY_FULL) * disk.total_bytes:
        yield Finding(f"the disks of {disk.node} are {100 - 100 * disk.free_bytes // disk.total_bytes}% full", _ADD_SPACE)
    elif disk.state == "full":  # a small disk reaches its reserve earlier
        yield Finding(f"the disks of {disk.node} are full", _ADD_SPACE)
    if (disk.unscrubbed_s or 0) > SCRUB_LATE_S:
        yield Finding(f"no scrub of {disk.node} has ended in the last {SCRUB_LATE_S // 86_400} days", "run `xos fs scrub` there")
