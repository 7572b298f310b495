"""A metadata server without standbys starts after a crash, with its store or its log damaged."""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import shutil

import lmdb
import pytest

from kits.damage import damage, flip, flip_in_row
from kits.mrc import FILE, LAYOUT, ROOT, SUPER, town
from xtreemos.xtreemfs.mrc.errors import LogDamaged, StoreBroken
from xtreemos.xtreemfs.mrc.fsck import __main__ as fsck
from xtreemos.xtreemfs.mrc.machine import commands as do
from xtreemos.xtreemfs.mrc.machine import schema
from xtreemos.xtreemfs.mrc.machine.state import State
from xtreemos.xtreemfs.mrc.store.database import open_store, refuse_damaged

NAMES = [b"file%d" % number for number in range(6)]


def create(store, name):
    store.execute(do.Create(SUPER, ROOT, name, FILE | 0o644, 0, 5, layout=LAYOUT))
    store.sync()


@pytest.fixture(params=["files", "a start"])
def folder(tmp_path, request):
    """A folder whose log has been trimmed, and has these commands after the last commit. `older` beside it is an early copy."""
    folder = tmp_path / "mrc"
    folder.mkdir()
    with contextlib.closing(open_store(folder)) as store:
        for key, value in town().kv.rows.items():
            store.kv.put(key, value)
    shutil.copytree(folder, tmp_path / "older")
    for name in NAMES[: 3 if request.param == "files" else None]:
        with contextlib.closing(open_store(folder)) as store:
            create(store, name)
    store = open_store(folder)
    store.execute(do.Begin(1000))
    store.commit()
    store.execute(do.Begin(2000))
    for name in NAMES[3:] if request.param == "files" else ():
        create(store, name)
    store.drop()
    return folder


def names_in(folder):
    with contextlib.closing(open_store(folder)) as store:
        return [name for name in NAMES if State(store.kv, 0).find_name(ROOT, name)]


@pytest.mark.log_warnings("torn tail")
@pytest.mark.parametrize("how", ["flip", "truncate", "delete", "older"])
def test_a_damaged_store_is_refused_until_fsck_has_repaired_it(folder, how):
    assert damage(folder / "db/data.mdb", how, folder.parent / "older/db/data.mdb")
    for _start in range(2):
        with pytest.raises((StoreBroken, LogDamaged), match="store") as refusal:
            names_in(folder)
        assert "fsck" in refusal.value.hint
    assert fsck.main([str(folder), "--repair"]) == 0
    assert fsck.main([str(folder)]) == 0
    names_in(folder)


def rows_in(folder):
    with contextlib.closing(open_store(folder)) as store:
        return store.kv.scan(b"", schema.END, 1 << 20)


def test_a_changed_name_in_a_sound_page_is_refused_with_the_restore_and_fsck_says_what_it_accepts(folder, capsys):
    flip_in_row(folder / "db/data.mdb", NAMES[2] + schema.pack64(ROOT)[:1])
    with pytest.raises(StoreBroken, match="checksum") as refusal:
        names_in(folder)
    assert "xos core restore" in refusal.value.hint
    assert fsck.main([str(folder), "--repair"]) == 0
    assert "may stay wrong" in capsys.readouterr().out
    assert fsck.main([str(folder)]) == 0


@pytest.mark.parametrize("folder", ["files"], indirect=True)
def test_no_flipped_bit_changes_a_row_unnoticed(folder):
    rows, path, chance, refused = rows_in(folder), folder / "db/data.mdb", random.Random(1), 0
    sound = path.read_bytes()
    for at in chance.sample([at for at, byte in enumerate(sound) if byte and at >= 2 * os.sysconf("SC_PAGESIZE")], 150):
        flip(path, at, chance.randrange(8))
        try:
            refuse_damaged(folder / "db")
        except StoreBroken:
            refused += 1
        else:
            assert rows_in(folder) == rows, f"byte {at}"
        path.write_bytes(sound)
    assert refused > 5


def test_a_changed_number_of_the_last_command_does_not_pass_for_the_work_of_an_earlier_release(folder):
    flip_in_row(folder / "db/data.mdb", schema.SEQ + dict(rows_in(folder))[schema.SEQ])
    with pytest.raises(StoreBroken, match="checksum"):
        names_in(folder)


def test_a_store_that_an_earlier_release_has_changed_gets_a_new_checksum(folder):
    seq = schema.unpack64(dict(rows_in(folder))[schema.SEQ])
    (folder / "db/last-segment").unlink()
    with lmdb.open(str(folder / "db")) as env, env.begin(write=True) as change:
        change.put(schema.SEQ, schema.pack64(seq + 1))
        change.put(schema.xattr_key(ROOT, b"user.note"), b"of release 0.5")
    assert names_in(folder) == NAMES
    flip_in_row(folder / "db/data.mdb", b"of release")
    with pytest.raises(StoreBroken, match="checksum"):
        names_in(folder)


def test_a_scrub_finds_a_changed_row_even_after_it_was_replaced(folder):
    key = schema.xattr_key(ROOT, b"user.note")
    with contextlib.closing(open_store(folder)) as store:
        store.kv.put(key, b"a long value" + bytes(9000))
        store.commit()
        asyncio.run(store.scrub())
        flip_in_row(folder / "db/data.mdb", b"a long value")
        store.kv.put(key, store.kv.get(key) + b"!")
        store.commit()
        with pytest.raises(StoreBroken, match="checksum"):
            asyncio.run(store.scrub())


@pytest.mark.parametrize("how", ["truncate", "empty", "delete", "delete all", "older"])
def test_a_log_that_has_lost_its_end_is_refused_until_fsck_has_said_so(folder, how, tmp_path, capsys):
    store = open_store(folder)
    create(store, b"first")
    last = max((folder / "log").iterdir())
    shutil.copy(last, tmp_path / "segment")
    create(store, b"committed")
    store.commit()
    for number in range(9):
        create(store, b"logged%d" % number)
    store.drop()
    if how == "delete all":
        shutil.rmtree(folder / "log")
    elif how == "empty":
        last.write_bytes(b"")
    else:
        assert damage(last, how, tmp_path / "segment")
    for _start in range(2):
        with pytest.raises(LogDamaged, match="lost its end") as refusal:
            names_in(folder)
        assert "xos fs fsck --repair" in refusal.value.hint
    assert fsck.main([str(folder), "--repair"]) == 0
    assert "the log is truncated before command" in capsys.readouterr().out
    assert names_in(folder) == NAMES
    kept = b"logged0" if how == "truncate" else b"committed"
    assert schema.name_key(ROOT, kept) in dict(rows_in(folder))


@pytest.mark.parametrize("how", ["flip", "truncate", "delete"])
def test_a_damaged_marker_of_the_last_segment_is_ignored(folder, how):
    assert damage(folder / "db/last-segment", how)
    assert names_in(folder) == NAMES
