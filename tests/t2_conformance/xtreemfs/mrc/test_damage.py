"""Any row of the MRC's store may be damaged: fsck says so in words, mends it, leaves all else as it was, and then finds nothing."""

from __future__ import annotations

import functools
import re
import shutil
from random import Random
from typing import get_args

import msgspec
import pytest

from kits.mrc import ALICE, FILE, LAYOUT, ROOT, SESSION, SUPER, World, town
from xtreemos.xtreemfs.lmdb.salvage import Pages
from xtreemos.xtreemfs.model import Level, VolumePolicy, VolumeRecord, make_ino
from xtreemos.xtreemfs.mrc.errors import ChangeUnknown, StoreBroken
from xtreemos.xtreemfs.mrc.fsck import __main__, rules
from xtreemos.xtreemfs.mrc.group.trail import open_trail
from xtreemos.xtreemfs.mrc.machine import checkpoint_locks, placements, schema
from xtreemos.xtreemfs.mrc.machine import commands as do
from xtreemos.xtreemfs.mrc.machine.kv import MemoryKv
from xtreemos.xtreemfs.mrc.machine.model import Volume, Writer
from xtreemos.xtreemfs.mrc.machine.state import State
from xtreemos.xtreemfs.mrc.store import checksum
from xtreemos.xtreemfs.mrc.store.database import LmdbKv, Lock, Snapshot, open_store
from xtreemos.xtreemfs.protocol.messages import LockRange

TABLES = re.findall(r"^\| `(\w)` \|", schema.__doc__, re.MULTILINE)
WAYS = ("deleted", "random", "other type", "cut", "doubled")
ANY_VALUE = "xo"
"""Tables of which every value can be read: an xattr is what somebody wrote, a row without a name says all in its key."""
SEEDS = 6


@functools.cache
def sound_rows():
    kv = town().kv
    checkpoint_locks.write(kv, ROOT, (checkpoint_locks.Mark(LockRange("b", 0, 9, True), 1),))
    rows = kv.rows
    assert {chr(key[0]) for key in rows} == set(TABLES), "each table has rows to be damaged"
    return rows


def hurt(kv, random, key, way):
    """Damage a row; "doubled": its value comes again under another key of the same table."""
    value = kv.get(key)
    if way == "deleted":
        kv.delete(key)
    elif way == "random":
        kv.put(key, random.randbytes(len(value) or 5))
    elif way == "other type":
        kv.put(key, msgspec.msgpack.encode(random.choice([None, -5, "text", {"a": 1}, [[]], [-1, b"x", 2.5]])))
    elif way == "cut":
        kv.put(key, value[: random.randrange(len(value))] if value else b"")
    else:
        at = random.randrange(1, len(key))
        other = key[:at] + bytes([key[at] ^ 1 << random.randrange(8)]) + key[at + 1 :]
        if kv.get(other) is None:
            kv.put(other, value)


def tree(kv):
    """path -> what a program finds there: inode number, type, size, layout, target."""
    state, found = State(kv, 0), {}

    def walk(path, ino):
        for key, value in state.scan_all(*schema.prefix_range(schema.NAME + schema.pack64(ino))):
            entry, name = schema.to_name(value), path + b"/" + key[9:]
            inode = state.inode(entry.ino)
            found[name] = entry.ino, inode.mode >> 12, inode.size, state.cold(entry.ino)
            if inode.is_dir:
                walk(name, entry.ino)

    for row in state.volumes():
        walk(b"%d:" % row.record.id, make_ino(row.record.id, 1))
    return found


def owners(rows, keys):
    """Inodes that these rows tell of."""
    found = set()
    for key in keys & rows.keys():
        if key[:1] in (schema.INODE, schema.COLD):
            found.add(schema.ino_of(key))
        elif key[:1] == schema.NAME:
            found.add(schema.to_name(rows[key]).ino)
        elif key[:1] == schema.COOKIE:
            found.add(schema.to_entry(rows[key])[0])
    return found


def mend(kv):
    told = []
    assert rules.repair(kv, told.append) == len(told)
    assert all(re.search(r"[a-z]+ [a-z]+", text) for text in told)
    assert rules.check(kv) == []
    return told


def damaged_keys(kv):
    rows = sound_rows()
    return {key for key in rows.keys() | kv.rows.keys() if rows.get(key) != kv.rows.get(key)}


@pytest.mark.parametrize("table", TABLES)
def test_a_damaged_row_is_found_and_costs_no_more_than_what_it_alone_said(table):
    before = tree(MemoryKv(sound_rows()))
    keys = sorted(key for key in sound_rows() if key[:1] == table.encode() and key not in (schema.FORMAT_KEY, schema.INDEXED))
    for way in WAYS:
        for seed in range(SEEDS):
            random, kv = Random(f"{table} {way} {seed}"), MemoryKv(sound_rows())
            key = random.choice(keys)
            hurt(kv, random, key, way)
            changed = damaged_keys(kv)
            told = mend(kv)
            where = f"{way}, seed {seed}, {key!r}: {told}"
            if way not in ("deleted", "doubled") and changed and table not in ANY_VALUE:
                assert told, where
            after = tree(kv)
            alone = {schema.ino_of(key)} if table in "il" else set()
            assert [path for path, row in before.items() if row[0] not in alone and after.get(path) != row] == [], where
            World.make(worked_on(kv), "after")
            assert rules.check(kv) == [], where


def worked_on(kv):
    """A world that goes on with a store."""
    world = World()
    world.kv, world.log = kv, [None] * 1000
    return world


@pytest.mark.parametrize("part", range(4))
def test_of_many_damaged_rows_none_costs_what_is_intact(part):
    before = tree(MemoryKv(sound_rows()))
    for seed in range(part * 60, part * 60 + 60):
        random, kv = Random(seed), MemoryKv(sound_rows())
        for _turn in range(random.choice((2, 3, 8, 40))):
            hurt(kv, random, random.choice(sorted(kv.rows.keys() - {schema.FORMAT_KEY})), random.choice(WAYS))
        lost = owners(sound_rows(), damaged_keys(kv))
        told = mend(kv)
        after = tree(kv)
        anywhere = {row[0]: row for row in after.values()}
        for path, row in before.items():
            above = {before[path[:at]][0] for at in range(len(path)) if path[at : at + 1] == b"/" and path[:at] in before}
            if row[0] not in lost:  # its directory may be: then it is in lost+found
                there = after.get(path) if lost.isdisjoint(above) else anywhere.get(row[0])
                assert there == row, f"seed {seed}: {path} is lost: {told}"


# -- what is made anew -------------------------------------------------------------------------------------------------------


def test_a_directory_whose_record_is_lost_keeps_its_name_and_all_below_it():
    world = town()
    before = tree(world.kv)
    world.kv.put(schema.inode_key(world.get("a").ino), b"\xc1")
    assert "'a' in" in " ".join(mend(world.kv))
    assert tree(world.kv) == before
    assert world.get("a").mode & 0o777 == 0o700, "whose it was, nobody knows: it is the volume's owner's"


def test_a_file_whose_record_is_lost_keeps_its_name_and_its_size_is_asked_from_the_object_servers():
    world = town()
    ino = world.get("ahead").ino
    world.kv.delete(schema.inode_key(ino))
    mend(world.kv)
    assert world.get("ahead").ino == ino
    assert world.state.cold(ino).layout == LAYOUT
    assert (ino, SESSION, Writer(4, Level.WRITE)) in world.state.writers(), "as one that has written without telling"


def test_a_symlink_without_its_target_goes_and_is_named():
    world = town()
    world.kv.delete(schema.COLD + schema.pack64(world.get("s").ino))
    assert "'s' in" in " ".join(mend(world.kv))
    assert world.get("s") is None


def test_a_volume_whose_record_is_lost_keeps_its_name_and_its_owner():
    world = town()
    world.run(do.SetAttr(SUPER, make_ino(2, 1), 5, uid=world.state.number_of("u", "bob")))
    record = world.state.find_volume(2).record
    world.kv.delete(schema.VOLUME + schema.pack32(2))
    mend(world.kv)
    assert world.state.find_volume(2).record == record


def test_a_volume_whose_record_is_lost_has_that_of_the_directory():
    world = town()
    record = VolumeRecord(name="other", id=2, mrc="n1", owner="bob", policy=VolumePolicy(width=3, quota_files=7))
    world.kv.delete(schema.VOLUME + schema.pack32(2))
    rules.repair(world.kv, lambda _text: None, {2: record})
    assert world.state.find_volume(2) == Volume(record, "live", 0, 7)


def test_a_change_whose_answer_is_damaged_is_not_done_again():
    world = town()
    life = world.state.session(SESSION).life
    world.kv.put(schema.reply_key(SESSION, 3), b"\xc1")
    mend(world.kv)
    change = do.SetAttr(SUPER, world.get("a").ino, 5, mode=0o700)
    with pytest.raises(ChangeUnknown):
        world.run(do.Once(SESSION, life, 3, 3, change))
    world.run(do.Once(SESSION, life, 4, 4, change))


def test_numbers_of_files_that_are_gone_are_not_given_again_when_the_largest_is_lost():
    world = town()
    world.kv.delete(schema.COUNTER + schema.pack32(2))
    gone = world.ino(make_ino(2, 1)).ino + 5000
    mend(world.kv)
    assert world.make("y", at=make_ino(2, 1)).ino > gone


# -- as a program ------------------------------------------------------------------------------------------------------------


def make_folder(folder, rows=None):
    """An MRC's folder with these rows and one command behind them in its log."""
    lock, store = Lock(folder), open_store(folder)
    for key, value in (rows or sound_rows()).items():
        store.kv.put(key, value)
    store.close()
    store = open_store(folder)
    store.execute(do.Create(SUPER, ROOT, b"last", FILE | 0o644, 0, 5, layout=LAYOUT))
    store.sync()
    store.log.close()
    store.kv.close()  # a crash: it is in the log only
    lock.close()


@pytest.mark.parametrize("way", ["deleted", "random", "other type", "cut"])
@pytest.mark.parametrize("key", [schema.SEQ, schema.EPOCH, schema.FORMAT_KEY])
def test_a_store_that_does_not_say_where_it_was_is_refused_in_words_and_mended_with_its_log(tmp_path, capsys, key, way):
    make_folder(tmp_path)
    base = LmdbKv(tmp_path / "db")
    hurt(base, Random(1), key, way)
    base.commit()
    base.close()
    found = __main__.main([str(tmp_path)])
    assert found == 1 or (key, way) == (schema.FORMAT_KEY, "deleted"), "a store without a format is a new one"
    capsys.readouterr()
    assert __main__.main([str(tmp_path), "--repair"]) == 0
    assert __main__.main([str(tmp_path)]) == 0
    assert capsys.readouterr().out.endswith("sound\n")
    store = open_store(tmp_path)
    assert State(store.kv, 0).find_name(ROOT, b"last") is not None
    store.close()


@pytest.mark.parametrize("key", ["the largest number", "a name"])
def test_files_of_the_log_keep_their_numbers_when_the_store_is_mended_before_it(tmp_path, key):
    """Object servers have their data under these. Without its name a file is in lost+found, which needs a number, too."""
    make_folder(tmp_path)
    base = LmdbKv(tmp_path / "db")
    state = State(base, 0)
    last, entry = schema.unpack64(base.get(schema.COUNTER + schema.pack32(1))), state.find_name(ROOT, b"w")
    for gone in (
        [schema.COUNTER + schema.pack32(1)] if key != "a name" else [schema.name_key(ROOT, b"w"), schema.cookie_key(ROOT, entry.cookie)]
    ):
        base.delete(gone)
    if key != "a name":
        base.delete(schema.inode_key(make_ino(1, last)))
    base.delete(schema.SEQ)
    base.commit()
    base.close()
    assert __main__.main([str(tmp_path), "--repair"]) == 0
    store = open_store(tmp_path)
    state = State(store.kv, 0)
    assert state.find_name(ROOT, b"last").ino == make_ino(1, last + 1)
    assert (state.find_name(ROOT, b"lost+found") is not None) == (key == "a name")
    assert rules.check(store.kv) == []
    store.close()


@pytest.mark.parametrize("seed", range(12))
def test_the_program_mends_a_folder_with_damaged_rows(tmp_path, capsys, seed):
    make_folder(tmp_path)
    random, base = Random(seed), LmdbKv(tmp_path / "db")
    for key in random.sample(sorted(sound_rows()), 5):
        hurt(base, random, key, random.choice(WAYS))
    base.commit()
    base.close()
    assert __main__.main([str(tmp_path), "--repair"]) == 0
    assert "repaired" in capsys.readouterr().out
    assert __main__.main([str(tmp_path)]) == 0
    assert capsys.readouterr().out == "sound\n"


# -- damaged sectors ---------------------------------------------------------------------------------------------------------

SECTOR, PAGE = 512, 4096
KINDS = {1: "branch", 2: "leaf", 4: "long value", 8: "head"}


def kind_of(page):
    return KINDS.get(int.from_bytes(page[10:12], "little"), "rest of a long value")


@pytest.fixture(scope="module")
def large_folder(tmp_path_factory):
    """An MRC's folder whose store has branches on two levels, long values, and free pages; and what is in it."""
    world = town()
    folders = [world.mkdir(f"folder{number}", cred=ALICE).ino for number in range(12)]
    for number in range(1500):
        made = world.make(f"a file with a rather long name {number}", cred=ALICE, at=folders[number % 12])
        if number % 100 == 0:
            world.run(do.SetXattr(ALICE, made.ino, b"user.long", Random(number).randbytes(9000), 0, 5))
    folder = tmp_path_factory.mktemp("mrc")
    make_folder(folder, world.kv.rows)
    lock, store = Lock(folder), open_store(folder)
    for number in range(400):
        store.execute(do.Unlink(SUPER, folders[number % 12], b"a file with a rather long name %d" % number, 5, False, 0, False))
        if number % 50 == 0:
            store.commit()
    store.execute(do.Create(SUPER, ROOT, b"after the last commit but one", FILE | 0o644, 0, 5, layout=LAYOUT))
    store.close()
    lock.close()
    return folder


def rows_of(folder):
    base = LmdbKv(folder / "db")
    try:
        return dict(base.scan(b"\0", b"\xff", 1 << 30))
    finally:
        base.close()


def spoil(path, random, kind):
    """Zero or garble a sector of a page of some kind, free ones included; returns the page as it was."""
    data = bytearray(path.read_bytes())
    start = random.choice([at for at in range(0, len(data), PAGE) if kind_of(data[at : at + PAGE]) == kind])
    page, at = bytes(data[start : start + PAGE]), start + random.randrange(PAGE // SECTOR) * SECTOR
    data[at : at + SECTOR] = bytes(SECTOR) if random.random() < 0.5 else random.randbytes(SECTOR)
    path.write_bytes(data)
    return page


@pytest.mark.parametrize("kind", KINDS.values())
def test_of_a_store_with_a_damaged_sector_all_is_saved_that_is_in_other_pages(large_folder, tmp_path, capsys, kind):
    rows = rows_of(large_folder)
    before = tree(MemoryKv(rows))
    for seed in range(10):
        folder = tmp_path / str(seed)
        shutil.copytree(large_folder, folder)
        page = spoil(folder / "db" / "data.mdb", Random(f"{kind} {seed}"), kind)
        assert __main__.main([str(folder)]) in (0, 1), seed
        assert __main__.main([str(folder), "--repair"]) == 0, seed
        capsys.readouterr()
        assert __main__.main([str(folder)]) == 0, seed
        assert capsys.readouterr().out == "sound\n", seed
        lost = owners(rows, {key for key in rows if key in page}) if kind == "leaf" else set()
        after = tree(MemoryKv(rows_of(folder)))
        assert [path for path, row in before.items() if row[0] not in lost and after.get(path) != row] == [], seed
        shutil.rmtree(folder)


def test_a_store_without_its_root_has_none_of_what_a_program_wrote_that_looks_like_a_page(tmp_path):
    """A long value has pages of its own, and these have no number: a program could write rows of its own choice there."""
    base = LmdbKv(tmp_path)
    for number in range(500):
        base.put(b"i%d" % number, bytes(50))
    base.put(b"x", bytes(3 * PAGE))
    base.commit()
    base.close()
    data = bytearray((tmp_path / "data.mdb").read_bytes())
    numbers = {kind: [at // PAGE for at in range(0, len(data), PAGE) if kind_of(data[at : at + PAGE]) == kind] for kind in KINDS.values()}
    (root,), (long,), leaf = numbers["branch"], numbers["long value"], numbers["leaf"][0]
    forged = bytearray(data[leaf * PAGE : leaf * PAGE + PAGE].replace(b"i", b"z"))
    forged[:8] = (long + 1).to_bytes(8, "little")
    data[long * PAGE + PAGE : long * PAGE + 2 * PAGE] = forged
    data[root * PAGE : root * PAGE + SECTOR] = bytes(SECTOR)
    (tmp_path / "data.mdb").write_bytes(data)
    pages = Pages(tmp_path / "data.mdb")
    assert pages.damaged == 1
    assert {key for key, _value in pages.rows()} == {b"x", checksum.KEY, *(b"i%d" % number for number in range(500))}
    pages.close()


@pytest.mark.parametrize("seed", range(6))
def test_a_store_that_lmdb_has_written_is_never_taken_for_a_damaged_one(tmp_path, seed):
    base, rows, random = LmdbKv(tmp_path), {}, Random(seed)
    for _commit in range(15):
        fewer, longest = random.random() * 0.8, random.choice((60, 3000, 20000))
        for _turn in range(random.choice((1, 30, 600))):
            if rows and random.random() < fewer:
                key = next(iter(rows))
                base.delete(key)
                del rows[key]
            else:
                key = random.choice((random.randbytes(9), next(iter(rows), b"first")))  # a value in the same commit again, too
                rows[key] = random.randbytes(random.randrange(longest))
                base.put(key, rows[key])
        base.commit()
        for quick in (True, False):
            pages = Pages(tmp_path / "data.mdb", quick=quick)
            assert not pages.damaged
            assert quick or {key: value for key, value in pages.rows() if key != checksum.KEY} == rows
            pages.close()
    base.close()


def test_an_mrc_does_not_start_with_damaged_pages_and_a_check_beside_it_says_so(large_folder, tmp_path):
    shutil.copytree(large_folder, tmp_path / "mrc")
    path = tmp_path / "mrc" / "db" / "data.mdb"
    data = bytearray(path.read_bytes())
    for at in range(0, len(data), PAGE):
        if kind_of(data[at : at + PAGE]) == "branch":
            data[at : at + SECTOR] = bytes(SECTOR)
    path.write_bytes(data)
    for look in (open_store, Snapshot):
        with pytest.raises(StoreBroken, match="damaged pages") as caught:
            look(tmp_path / "mrc")
        assert "xos fs fsck --repair" in caught.value.hint
    assert path.read_bytes() == data


def test_a_store_of_an_older_version_is_gone_on_with_and_that_version_refuses_it_from_then_on(tmp_path):
    make_folder(tmp_path)
    base = LmdbKv(tmp_path / "db")
    base.put(schema.FORMAT_KEY, b"xos-mrc-1")
    base.commit()
    base.close()
    assert __main__.main([str(tmp_path), "--repair"]) == 0
    store = open_store(tmp_path)
    assert store.kv.get(schema.FORMAT_KEY) == schema.SHARED
    store.close()


@pytest.mark.parametrize("opened", [open_store, open_trail])
@pytest.mark.parametrize("older", [b"xos-mrc-3", b"xos-mrc-4"])
def test_a_store_of_a_released_version_gets_its_index_of_files_by_machine(tmp_path, older, opened):
    make_folder(tmp_path)
    open_store(tmp_path).close()
    base = LmdbKv(tmp_path / "db")
    expected = list(placements.scan(base))
    for key, _value in base.scan(b"", b"\xff", 1 << 20):
        if key[:1] in (schema.PLACED, schema.PLACEMENT) or key == schema.INDEXED:
            base.delete(key)
    base.put(schema.FORMAT_KEY, older)
    base.commit()
    base.close()
    store = opened(tmp_path)
    assert list(placements.scan(store.kv)) == expected != []
    assert store.kv.get(schema.FORMAT_KEY) == b"xos-mrc-4", "the last release can still open it"
    store.close()


def test_a_new_command_comes_with_a_new_format():
    shared = [kind for kind in get_args(do.AnyCommand) if kind.__struct_config__.tag <= do.SHARED_TAGS]
    assert (schema.SHARED, len(shared), do.SHARED_TAGS) == (b"xos-mrc-4", 38, 38)


def test_a_store_of_another_version_is_left_as_it_is(tmp_path, capsys):
    make_folder(tmp_path)
    base = LmdbKv(tmp_path / "db")
    base.put(schema.FORMAT_KEY, b"xos-mrc-77")
    base.put(schema.VOLUME + schema.pack32(1), b"in words of the future")
    base.commit()
    base.close()
    assert __main__.main([str(tmp_path), "--repair"]) == 1
    assert "newer version" in capsys.readouterr().err
    base = LmdbKv(tmp_path / "db")
    assert base.get(schema.VOLUME + schema.pack32(1)) == b"in words of the future"
    base.close()
