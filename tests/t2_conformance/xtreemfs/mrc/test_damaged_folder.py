"""A metadata server without standbys starts after a crash, with its store or its log damaged."""

from __future__ import annotations

import contextlib
import shutil

import pytest

from kits.damage import damage
from kits.mrc import FILE, LAYOUT, ROOT, SUPER, town
from xtreemos.xtreemfs.mrc.errors import LogDamaged, StoreBroken
from xtreemos.xtreemfs.mrc.fsck import __main__ as fsck
from xtreemos.xtreemfs.mrc.machine import commands as do
from xtreemos.xtreemfs.mrc.machine.state import State
from xtreemos.xtreemfs.mrc.store.database import open_store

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
