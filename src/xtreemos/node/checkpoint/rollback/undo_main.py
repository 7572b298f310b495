"""The program that works on an undo log: it rolls files back, or removes the segments that no restore point needs.

The user can write the undo records (`xtreemfs/rollback/undo_records.py`). So the program is a separate process that has only the user's rights and
sees only the VO's volumes. It reads a `Task` on standard input, and writes an empty line and a `Done`. In between it may write
lines with lists of inodes, each of which is answered by a line with the result of `fs.uses`.

An undo log (a *line*) is a folder with the files NUMBER.notes and NUMBER.bytes of each segment. NUMBER.NAME.moment exists as long
as the checkpoint NAME needs the restore point at which that segment begins.
"""

from __future__ import annotations

import contextlib
import os
import resource
import sys
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final, Literal

import msgspec

from xtreemos.aem.checkpoint_rules import WARNING
from xtreemos.foundation.values import outage_errnos
from xtreemos.names import own_gid
from xtreemos.node.checkpoint.rollback.replaced_files import ReplacedFileStore
from xtreemos.node.checkpoint.rollback.undo import FilesCannotGoBack, Rollback, Terms
from xtreemos.xtreemfs.model import Use
from xtreemos.xtreemfs.rollback import record_encryption
from xtreemos.xtreemfs.rollback.authorship import CLAIM_NS, Authorship
from xtreemos.xtreemfs.rollback.undo_records import COPIED_BYTES, GAP_ATTRIBUTE, StateAtRestorePoint, UndoRecord, line_of, notes_in

MEMORY_BYTES: Final = 4 << 30  # some millions of names
ASKED_MAX: Final = 2048  # inodes: asyncio reads lines of at most 64 KiB
LOOK_AGAIN_S: Final = 0.2
GAP: Final = "not all files can be rolled back, because the volume of checkpoints was full when the job changed them"


class Task(msgspec.Struct, frozen=True):
    """What is to be done about the moment `number`. `line` and `aside` are relative to `top`, the folder of volumes."""

    what: Literal["undo", "drop"]
    uid: int
    groups: tuple[int, ...]
    top: str
    line: str
    number: int
    aside: str = ""
    anywhere: frozenset[str] = frozenset()
    """The volumes without `--disks` or `--encrypt`. Only their files may be copied to `aside`."""
    terms: Terms = Terms()
    foresees: bool = False
    """Before a drop, look whether the rollback to that moment would have been refused."""


class Done(msgspec.Struct, frozen=True):
    """What came of it."""

    refusal: tuple[str, str] | None = None
    """Why it was not done, and what to do."""
    is_lasting: bool = True
    is_outage: bool = False
    lines: list[str] = []
    volumes: set[str] = set()
    """After a drop: those that may have snapshots for this line."""
    snapshots: set[str] = set()
    """Those that are needed."""
    open_from: int = 0
    """Segments from this one on may be written, and more snapshots made for them."""
    conflict: str = ""
    """With `Task.foresees`: the result of `Rollback.foresee`."""
    unseen: str = ""
    """Why there is no such result."""


def numbers(names: Iterable[str], suffix: str) -> list[int]:
    """Return the numbers of the files of one kind, ascending."""
    stems = (name.partition(".")[0] for name in names if name.endswith(suffix))
    return sorted(int(stem) for stem in stems if stem.isascii() and stem.isdigit())


def _names_in(line: Path) -> list[str]:
    try:
        return os.listdir(line)
    except FileNotFoundError:
        return []


def _notes(line: Path, number: int) -> Iterator[UndoRecord]:
    with (
        contextlib.suppress(FileNotFoundError),
        (line / f"{number}.notes").open("rb") as file,
    ):  # a drop has found that it says nothing new
        has_key = os.fsdecode(record_encryption.KEY_ATTRIBUTE) in os.listxattr(file.fileno())
        key = os.getxattr(file.fileno(), record_encryption.KEY_ATTRIBUTE) if has_key else b""
        yield from (record_encryption.opened(note, key) for note in notes_in(file))


def _has_gap(line: Path, number: int) -> bool:
    try:
        return GAP_ATTRIBUTE in os.listxattr(line / f"{number}.notes")
    except FileNotFoundError:
        return False


def _undo(task: Task) -> Done:
    """A claim that is still open may be of a mount that lives, and is about to say exactly which changes were the job's."""
    then, end_s = _then(task), time.monotonic() + CLAIM_NS / 10**9
    while then.authorship.claimed_until_ns > time.time_ns() and time.monotonic() < end_s:
        time.sleep(LOOK_AGAIN_S)
        then = _then(task)
    has_gap = any(_has_gap(Path(task.line), one) for one in numbers(os.listdir(task.line), ".notes") if one >= task.number)
    if has_gap and not task.terms.force:
        raise FilesCannotGoBack(
            GAP, "run the job anew, or accept files that are newer than the job's memory: `xos restart --force`"
        )
    undoing = Rollback(
        then, os.fsencode(task.line), ReplacedFileStore(os.fsencode(task.aside), task.anywhere), task.top, task.terms
    )
    return Done(lines=[WARNING + GAP] * has_gap + undoing.run(_find_uses))


def _find_uses(inos: list[int]) -> dict[int, Use]:
    found: dict[int, Use] = {}
    for at in range(0, len(inos), ASKED_MAX):
        sys.stdout.buffer.write(msgspec.json.encode(inos[at : at + ASKED_MAX]) + b"\n")
        sys.stdout.buffer.flush()
        found.update(msgspec.json.decode(sys.stdin.buffer.readline(), type=list[tuple[int, Use]]))
    return found


def _then(task: Task) -> StateAtRestorePoint:
    line, then = Path(task.line), StateAtRestorePoint()
    present = numbers(_names_in(line), ".notes")
    if task.number not in present:
        raise FilesCannotGoBack(f"the notes of what the job has changed are gone from {task.top}/{line}", "run the job anew")
    for number in present:
        for note in _notes(line, number) if number >= task.number else ():
            if note.sealed:
                raise FilesCannotGoBack(
                    f"a note in {task.top}/{line}/{number}.notes cannot be decrypted: it or its key is damaged", "run the job anew"
                )
            then.add(number, note)
    return then


def _keep_records(notes: Iterable[UndoRecord], path: Path) -> None:
    """Add the records of a segment that is about to be removed to the notes of the moment that needs them."""
    authorship = Authorship()
    for note in notes:
        if note.activity is not None:
            authorship.add(note.activity)
    if lines := b"".join(line_of(UndoRecord("", (), None, activity=one)) for one in authorship.summary()):
        with (
            contextlib.suppress(FileNotFoundError),
            open(os.open(path, os.O_WRONLY | os.O_APPEND), "wb", buffering=len(lines) + 2) as file,
        ):
            file.write(lines)
            file.flush()
            os.fsync(file.fileno())


def _foresee_and_drop(task: Task) -> Done:
    conflict = unseen = ""
    try:
        if task.foresees:
            looking = Rollback(_then(task), os.fsencode(task.line), ReplacedFileStore(b"", frozenset()), task.top, task.terms)
            conflict = looking.foresee(lambda: _then(task))
    except (FilesCannotGoBack, OSError, KeyError) as error:  # the job changes its files meanwhile
        unseen = repr(error)
    return msgspec.structs.replace(_drop(task), conflict=conflict, unseen=unseen)


def _drop(task: Task) -> Done:
    """Remove segments before the first moment, and those between moments that say nothing new since the moment before them."""
    line = Path(task.line)
    for mark in line.glob(f"{task.number}.*.moment"):
        mark.unlink(missing_ok=True)
    names = _names_in(line)
    moments, then = numbers(names, ".moment"), None
    done = Done(open_from=moments[-1] if moments else max(numbers(names, ".notes"), default=task.number) + 1)
    for number in numbers(names, ".notes"):
        then = StateAtRestorePoint() if number in moments else then
        notes = list(_notes(line, number))
        done.volumes.update(note.volume for note in notes if note.old is not None and note.old.size > COPIED_BYTES)
        if number >= done.open_from:
            continue
        needed = [note for note in notes if then is not None and then.add(number, note)]
        done.snapshots.update(note.old.snapshot for note in needed if note.old is not None)
        if not any(note.old is not None and note.old.at >= 0 for note in needed):
            for path in line.glob(f"{number}.*bytes"):
                path.unlink(missing_ok=True)
        if not needed and number not in moments and not (then is not None and _has_gap(line, number)):
            if then is not None:
                _keep_records(notes, line / f"{max(one for one in moments if one < number)}.notes")
            (line / f"{number}.notes").unlink(missing_ok=True)
    with contextlib.suppress(FileNotFoundError):  # a second drop was faster
        if not moments and names and not os.listdir(line):
            line.rmdir()
    return done


def main() -> None:
    """Do one task."""
    task = msgspec.json.decode(sys.stdin.buffer.readline(), type=Task)
    resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES, MEMORY_BYTES))
    record_encryption.load()
    os.chroot(task.top)
    os.chdir("/")
    os.setgroups(task.groups)
    os.setgid(own_gid(task.uid))
    os.setuid(task.uid)
    os.umask(0o077)
    try:
        done = _undo(task) if task.what == "undo" else _foresee_and_drop(task)
    except FilesCannotGoBack as error:
        done = Done((error.message, error.hint), is_lasting=error.is_lasting)
    except OSError as error:
        name = f"{task.top}/{os.fsdecode(error.filename)}" if isinstance(error.filename, str | bytes) else "a file"
        refusal = f"{name!a}: {error.strerror}", "fix that and try again"
        done = Done(
            refusal,
            is_lasting=isinstance(error, PermissionError),
            is_outage=error.errno in outage_errnos.IN_TRANSFER,
        )
    sys.stdout.buffer.write(b"\n" + msgspec.json.encode(done))


if __name__ == "__main__":
    main()
