"""Checks the store of an MRC that is not running, and mends it, also one that the MRC itself cannot open.

What a damaged log holds beyond the damage cannot be played:
with --repair the MRC goes on from before it, and the log as it was is kept beside it for whoever wants to look.
"""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import msgspec

from xtreemos.xtreemfs.lmdb.salvage import Pages
from xtreemos.xtreemfs.model import Era, VolumeRecord
from xtreemos.xtreemfs.mrc.errors import LogDamaged, StoreBroken
from xtreemos.xtreemfs.mrc.fsck import rules
from xtreemos.xtreemfs.mrc.fsck.repair import EPOCHS_LEAP, NUMBERS_LEAP, count_on, given_numbers, last_command
from xtreemos.xtreemfs.mrc.fsck.rows import damaged_counts
from xtreemos.xtreemfs.mrc.machine import history, placements, schema
from xtreemos.xtreemfs.mrc.store import log as logs
from xtreemos.xtreemfs.mrc.store.database import LmdbKv, Lock, Store, check_format, open_store, refuse_damaged
from xtreemos.xtreemfs.mrc.store.disk import FolderDisk
from xtreemos.xtreemfs.mrc.store.log_folder import LogFolder

ROWS_STEP: Final = 100_000  # between commits of a store that is made anew: what is not committed is in memory


def open_checked(folder: Path, *, repair: bool, known: Mapping[int, VolumeRecord] = rules.NOTHING_KNOWN) -> Store:
    """Open the store of an MRC that does not run; the caller holds its `Lock`. Says on standard output what recovery did.

    Args:
        folder: the MRC's.
        repair: mend what keeps it from being opened: first the store as it was last committed, so that its log may fit it again. If
            the log cannot be played even so, the store goes on from before the damage.
        known: see `checking.check`.

    Raises:
        LogDamaged, StoreBroken: the log cannot be played, and `repair` is False.
    """
    try:
        refuse_damaged(folder / "db")
        return _with_new_era(open_store(folder)) if repair else open_store(folder)
    except (LogDamaged, StoreBroken) as error:
        if not repair:
            raise
        print(error.line())
    return _with_new_era(_open_damaged(folder, known))


def _with_new_era(store: Store) -> Store:
    """Return a store that copies on other nodes have nothing in common with: what is mended is not in the log, so they are made anew."""
    eras = schema.to_eras(store.kv.get(schema.ERAS))
    era = Era(eras[-1].term + 1 if eras else 1, 0, store.seq + 1)
    store.kv.put(schema.ERAS, msgspec.msgpack.encode((era,)))
    placements.invalidate(store.kv)
    return store


def _open_damaged(folder: Path, known: Mapping[int, VolumeRecord]) -> Store:
    _save_rows(folder)
    _mend_committed(folder, known)
    try:
        return open_store(folder)
    except (LogDamaged, StoreBroken) as error:
        print(error.line())
    kept = folder / f"log.damaged-{int(time.time())}"
    shutil.copytree(folder / "log", kept)
    disk = LogFolder(folder)
    disk.forget_last()
    torn = logs.salvage(disk)
    try:
        store = open_store(folder)
    except (LogDamaged, StoreBroken) as error:
        print(error.line())
    else:
        print(f"the log is truncated before command {torn.seq if torn else store.seq + 1}; the original is kept in {kept}")
        return _doubted(store)
    for name in disk.names():  # it can be read and does not fit: what the store's last commit has is all there is
        disk.remove(name)
    print(f"the log does not fit the store, whose last commit is taken; the log is kept in {kept}")
    return _doubted(open_store(folder))


def _is_sound(folder: Path) -> bool:
    try:
        refuse_damaged(folder / "db")
    except StoreBroken:
        return False
    return True


def _save_rows(folder: Path) -> None:
    """If the store is damaged make a new one of the rows that can be read; the old file is kept."""
    path, new, kept = folder / "db" / "data.mdb", folder / "db.new", folder / f"db.damaged-{int(time.time())}"
    if _is_sound(folder):
        return
    pages = Pages(path)
    try:
        if not pages.damaged:
            print("a row has changed, and the checksum does not tell which: a name, size, mode or owner may stay wrong")
        count = _copy_rows(pages, new)
        kept.mkdir(mode=0o700)
        os.link(path, kept / path.name)
        os.replace(new / path.name, path)  # at no time is there no store: the MRC would begin an empty one
    finally:
        pages.close()
        shutil.rmtree(new, ignore_errors=True)
    print(f"{count} rows could be read, and are in a new store; as it was it is kept in {kept}")


def _copy_rows(pages: Pages, new: Path) -> int:
    shutil.rmtree(new, ignore_errors=True)  # of a run that was ended
    base, count = LmdbKv(new), 0
    try:
        for key, value in pages.rows():
            if key < schema.END and base.get(key) is None:
                base.put(key, value)
                count += 1
                if not count % ROWS_STEP:
                    base.commit()
        base.commit()
    finally:
        base.close()
    return count


def _mend_committed(folder: Path, known: Mapping[int, VolumeRecord]) -> None:
    """Mend the store without its log, and what it cannot be opened without: its format, and where the log goes on."""
    base = LmdbKv(folder / "db")
    try:
        held = base.get(schema.FORMAT_KEY) or schema.FORMAT
        ours = held in schema.LATER or held in schema.OLDER
        if not ours and held.startswith(schema.FORMATS):
            check_format(folder, held)
        if not ours:
            print("the store's format cannot be read: it is taken for ours")
            base.put(schema.FORMAT_KEY, schema.FORMAT)
        if schema.SEQ in damaged_counts(base):
            base.delete(schema.SEQ)
            last = max(last_command(base), logs.first_record(FolderDisk(folder / "log")) - 1)
            print(f"the store does not say what its last command was: {last}, as it seems")
            base.put(schema.SEQ, schema.pack64(last))
        # Files of the log get the numbers again under which object servers have them; what is made anew here (lost+found) gets others.
        given = given_numbers(base)
        placements.invalidate(base)
        count_on(base, given, NUMBERS_LEAP)
        count = rules.repair(base, print, known)
        count_on(base, given)
        if count:
            print(f"{count} problems of the last commit, repaired")
        base.commit()
    finally:
        base.close()


def _doubted(store: Store) -> Store:
    """Return a store that has lost commands: clients may have seen what they did, and object servers the numbers that they gave."""
    rules.doubt_sessions(store.kv)
    count_on(store.kv, given_numbers(store.kv), NUMBERS_LEAP)
    history.skip(store.kv, schema.unpack64(store.kv.get(schema.EPOCH) or bytes(8)) + EPOCHS_LEAP)
    return store


def run(folder: Path, *, repair: bool) -> int:
    """Check (and mend) the store in `folder`; return the exit code.

    Raises:
        FolderInUse: the MRC is running. LogDamaged, StoreBroken: the log cannot be played, and `repair` is False.
    """
    lock = Lock(folder)
    try:
        store = open_checked(folder, repair=repair)
        try:
            if store.torn is not None:
                print(f"a torn tail of {store.torn.bytes} bytes was cut off the log (a crash; nothing acknowledged was in it)")
            if repair:
                count = rules.repair(store.kv, print)
                print(f"{count} problems, all repaired" if count else "sound")
                return 0
            problems = rules.check(store.kv)
            for problem in problems:
                print(problem.text)
            print(f"{len(problems)} problems; --repair fixes them" if problems else "sound")
            return 1 if problems else 0
        finally:
            store.close()
    finally:
        lock.close()
