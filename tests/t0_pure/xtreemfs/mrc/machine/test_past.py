"""Snapshots in the MRC's machine: whatever happens afterwards, each reads exactly as the volume was; and nothing is left of those that are removed."""

import errno
import random

import pytest

from kits.mrc import ALICE, BOB, DIR, FILE, LAYOUT, LINK, ROOT, SUPER, World, refused, town
from xtreemos.xtreemfs.errors import FsError
from xtreemos.xtreemfs.model import Layout, Replica, VolumeRecord, make_ino
from xtreemos.xtreemfs.mrc.machine import commands as do
from xtreemos.xtreemfs.mrc.machine import past, schema, views
from xtreemos.xtreemfs.mrc.machine.kv import MemoryKv
from xtreemos.xtreemfs.mrc.machine.names import EXCHANGE
from xtreemos.xtreemfs.mrc.machine.snapshots import SNAPSHOTS_MAX
from xtreemos.xtreemfs.mrc.machine.state import State

STEPS = 250


def rows_of(kv, volume=1):
    """Return what a snapshot has to keep of a volume."""
    return {key: value for table in schema.IN_SNAPSHOTS for key, value in kv.scan(*schema.volume_range(table, volume), 1 << 30)}


def snap(world, name, number=900, volume=1):
    return world.run(do.MakeSnapshot(volume, number, name, world.now * 10**9))


def let_go(world, volume=1, keys=7):
    """Have all rows of removed snapshots deleted; return in how many steps."""
    steps = 1
    while not world.run(do.Thin(volume, keys)):
        steps += 1
    return steps


class History:
    """Random commands, and copies of the volume as it was at each snapshot that is there."""

    def __init__(self, seed):
        self.chance = random.Random(seed)
        self.world = World()
        self.copies = {}
        self.made = 0
        self.files = set()

    def some(self, kind=None):
        names = [(key, schema.to_name(value)) for key, value in self.world.kv.scan(*schema.volume_range(schema.NAME, 1), 1 << 30)]
        if not names:
            return None
        key, name = self.chance.choice(names)
        return (schema.ino_of(key), key[9:].decode(), name.ino) if kind in (None, name.type) else None

    def folder(self):
        found = self.some(DIR >> 12)
        return found[2] if found is not None and self.chance.random() < 0.7 else ROOT

    def step(self):
        what = self.chance.choices(
            ["make", "unlink", "rename", "link", "set", "xattr", "open_and_unlink", "snap", "drop", "thin"], [30, 15, 10, 5, 15, 5, 4, 4, 3, 6]
        )[0]
        try:
            getattr(self, what)()
        except FsError:
            pass  # such as a folder that is not empty: nothing was changed

    def make(self):
        mode = self.chance.choice((FILE | 0o644, FILE | 0o600, DIR | 0o755, LINK | 0o777))
        made = self.world.make(f"n{self.chance.randrange(40)}", mode, self.chance.choice((SUPER, ALICE, BOB)), self.folder())
        if made.is_file:
            self.files.add(made.ino)

    def unlink(self, *, keep=False):
        if (found := self.some()) is not None:
            self.world.unlink(found[1], at=found[0], directory=self.world.ino(found[2]).is_dir, keep=keep)

    def open_and_unlink(self):
        self.unlink(keep=True)
        if self.chance.random() < 0.7:
            self.world.run(do.Free(tuple(self.world.state.orphans())))

    def rename(self):
        if (found := self.some()) is not None:
            flags = self.chance.choice((0, 0, EXCHANGE))
            self.world.rename(found[1], f"n{self.chance.randrange(40)}", at=found[0], to=self.folder(), flags=flags)

    def link(self):
        if (found := self.some()) is not None:
            self.world.link(found[2], f"n{self.chance.randrange(40)}", at=self.folder())

    def set(self):
        if (found := self.some()) is not None:
            fields = {"size": self.chance.randrange(1000)} if self.world.ino(found[2]).is_file else {"mtime_ns": self.world.now}
            self.world.set(found[2], **fields)

    def xattr(self):
        if (found := self.some()) is not None:
            name = b"user.%d" % self.chance.randrange(3)
            command = do.RemoveXattr(SUPER, found[2], name, 5) if self.chance.random() < 0.4 else None
            self.world.run(command or do.SetXattr(SUPER, found[2], name, self.chance.randbytes(3) * self.chance.randrange(2), 0, 5))

    def snap(self):
        self.made += 1
        made = snap(self.world, f"s{self.made}", 100 + self.made)
        self.copies[f"s{self.made}"] = made, rows_of(self.world.kv)

    def drop(self):
        if self.copies:
            name = self.chance.choice(list(self.copies))
            self.world.run(do.DropSnapshot(1, name))
            del self.copies[name]

    def thin(self):
        self.world.run(do.Thin(1, self.chance.choice((1, 5, 50))))

    def check(self):
        kv = self.world.kv
        for made, copy in self.copies.values():
            then = past.Past(kv, 1, made.number)
            assert rows_of(then) == copy
            assert all(then.get(key) == copy.get(key) for key in {*copy, *rows_of(kv)})
            start, end = schema.volume_range(schema.COOKIE, 1)
            rows, page = [], [(start, b"")]
            while page:
                page = then.scan(page[-1][0] + b"\0" * bool(rows), end, 3)
                rows += page
            assert rows == [row for row in sorted(copy.items()) if row[0][:1] == schema.COOKIE]

    def needed(self):
        """Return the files that are there, or in a snapshot."""
        rows = [rows_of(self.world.kv), *(copy for _made, copy in self.copies.values())]
        return {schema.ino_of(key) for one in rows for key in one if key[:1] == schema.INODE} & self.files


@pytest.mark.parametrize("seed", range(25))
def test_each_snapshot_reads_as_the_volume_was_and_files_are_deleted_when_the_last_one_lets_go(seed):
    history = History(seed)
    for _step in range(STEPS):
        history.step()
        if history.chance.random() < 0.1:
            history.check()
    let_go(history.world)
    history.check()
    garbage = {ino for ino, _osds in history.world.state.all_garbage(0, 1 << 20) if history.world.state.garbage(ino)}
    assert garbage == history.files - history.needed()
    for name in list(history.copies):
        history.world.run(do.DropSnapshot(1, name))
        del history.copies[name]
    let_go(history.world)
    assert {ino for ino, _osds in history.world.state.all_garbage(0, 1 << 20)} == history.files - history.needed()
    assert not [key for key in history.world.kv.rows if key[:1] in (schema.OLD, schema.SNAPSHOTS, schema.SHOWN)]


@pytest.mark.parametrize("seed", range(3))
def test_a_file_in_a_snapshot_is_read_where_its_last_copies_are_and_none_is_left_behind(seed):
    osds = ("n1", "n2", "n3")
    history, last, copied = History(seed), {}, set()
    world, chance = history.world, history.chance
    for step in range(STEPS):
        if chance.random() < 0.3:
            layout = Layout(1, 1 << 20, tuple(Replica((osd,)) for osd in osds))
            copied.add(world.run(do.Create(SUPER, ROOT, b"c%d" % step, FILE | 0o644, 0, 5, layout=layout)).inode.ino)
        if copied and chance.random() < 0.5:
            world.run(do.Strike((chance.choice(osds),), (chance.choice(sorted(copied)),)))
        last |= {ino: world.state.cold(ino).layout for ino in copied if world.state.find_inode(ino) is not None}
        history.step()
        for made, copy in history.copies.values():
            then = State(past.Past(world.kv, 1, made.number), 0)
            assert all(then.cold(ino).layout == last[ino] for ino in copied if schema.inode_key(ino) in copy)
    for name in history.copies:
        world.run(do.DropSnapshot(1, name))
    let_go(world)
    assert all(set(world.state.garbage(ino)) == set(osds) for ino in copied if world.state.find_inode(ino) is None)


def test_the_last_layout_counts_also_while_the_newest_snapshot_goes():
    world = World()
    layout = Layout(1, 1 << 20, tuple(Replica((osd,)) for osd in ("n1", "n2", "n3")))
    ino = world.run(do.Create(SUPER, ROOT, b"f", FILE | 0o644, 0, 5, layout=layout)).inode.ino
    one = snap(world, "one", 901)
    snap(world, "two", 902)
    world.run(do.Strike(("n1",), (ino,)))
    world.run(do.DropSnapshot(1, "two"))
    world.run(do.Strike(("n2",), (ino,)))
    world.unlink("f")
    for _ in range(2):
        assert State(past.Past(world.kv, 1, one.number), 0).cold(ino).layout.replicas == (Replica(("n3",)),)
        let_go(world)


def test_the_same_commands_give_the_same_store_again():
    history = History(77)
    for _step in range(STEPS):
        history.step()
    again = World()
    for command in history.world.log[1:]:
        again.run(command)
    assert again.kv.rows == history.world.kv.rows


def test_a_snapshot_is_shown_as_a_volume_with_the_same_numbers():
    world = World()
    folder = world.mkdir("d", 0o750, ALICE)
    made = world.make("f", cred=ALICE, at=folder.ino)
    world.set(made.ino, size=7)
    world.run(do.SetXattr(ALICE, made.ino, b"user.x", b"1", 0, 5))
    one = snap(world, "one", 901)
    world.unlink("f", at=folder.ino)
    world.rename("d", "e")
    world.make("new")
    shown = past.Shown(world.kv)
    shown.note(world.state.find_volume(1).record)
    state, root = State(shown, 0), make_ino(901, 1)
    place = make_ino(1, past.FOLDER_NUMBER)
    assert [name for name, _row in views.listing(state, BOB, place, 0, 10)[1].rows] == [b"one"]
    assert views.lookup(state, BOB, place, b"one")[1].ino == root
    assert views.lookup(state, BOB, place, b"..")[1].ino == ROOT
    assert state.inode(root).parent == place
    assert [name for name, _row in views.listing(state, SUPER, root, 0, 10)[1].rows] == [b"d"]
    old = views.lookup(state, ALICE, make_ino(901, folder.ino & 0xFFFFFFFFFF), b"f")[1]
    assert (old.ino, old.size, old.uid) == (make_ino(901, made.ino & 0xFFFFFFFFFF), 7, ALICE.uid)
    assert views.get_xattr(state, ALICE, old.ino, b"user.x") == b"1"
    assert state.cold(old.ino).layout == LAYOUT
    assert len(shown.scan(*schema.volume_range(schema.INODE, 901), 100)) == 3
    refused(errno.EACCES, views.listing, state, BOB, make_ino(901, folder.ino & 0xFFFFFFFFFF), 0, 10)
    assert views.lookup(state, SUPER, ROOT, b"new")[1] is not None
    world.run(do.DropSnapshot(1, "one"))
    shown.note(world.state.find_volume(1).record)
    refused(errno.ESTALE, state.inode, root)
    refused(errno.ESTALE, state.inode, place)
    assert one.number == world.state.find_volume(1).record.snapshots_until


def test_bytes_are_kept_only_for_files_that_a_snapshot_has():
    world = World()
    old = world.make("old")
    assert past.newest_of(world.kv, old.ino) == 0
    one = snap(world, "one", 901)
    new = world.make("new")
    assert (past.newest_of(world.kv, old.ino), past.newest_of(world.kv, new.ino)) == (one.number, 0)
    two = snap(world, "two", 902)
    assert two.number > one.number
    assert past.newest_of(world.kv, new.ino) == two.number
    world.run(do.DropSnapshot(1, "two"))
    assert (past.newest_of(world.kv, old.ino), past.newest_of(world.kv, new.ino)) == (one.number, 0)


def test_names_ids_and_count_of_snapshots_are_bounded():
    world = town()
    snap(world, "one", 901)
    refused(errno.EEXIST, snap, world, "one", 902)
    refused(errno.EEXIST, snap, world, "two", 901)
    refused(errno.EEXIST, snap, world, "two", 2)
    refused(errno.EEXIST, world.run, do.MakeVolume(VolumeRecord(name="new", id=901, mrc="n1", owner="bob"), 0o755, 5, 5, 1))
    refused(errno.ENOENT, world.run, do.DropSnapshot(1, "two"))
    refused(errno.ENOENT, snap, world, "x", 903, volume=7)
    refused(errno.EINVAL, world.run, do.SetNights(1, 1000))
    for number in range(2, SNAPSHOTS_MAX):  # the town has one
        snap(world, f"s{number}", 1000 + number)
    refused(errno.EMLINK, snap, world, "more", 5000)
    world.run(do.DropSnapshot(1, "one"))
    let_go(world)
    snap(world, "more", 5000)


@pytest.mark.parametrize("keys", [7, 1000])
def test_a_removed_volume_takes_its_snapshots_with_it(keys):
    world = World()
    kept = [world.make(f"f{number}").ino for number in range(20)]
    snap(world, "one", 901)
    for number in range(10):
        world.unlink(f"f{number}")
    snap(world, "two", 902)
    assert world.state.all_garbage(0, 100) == [(ino, ("~n1", "~n2")) for ino in kept[:10]], "notices, and no deletion"
    world.run(do.RemoveVolume(1, force=True))
    while not world.run(do.Purge(1, keys)):
        pass
    assert world.state.all_garbage(0, 100) == [(ino, ("n1", "n2")) for ino in kept]
    assert not [key for key in world.kv.rows if key[:1] in (schema.OLD, schema.SNAPSHOTS, schema.SHOWN)]


def test_a_store_without_snapshots_has_no_rows_more():
    world = World()
    world.make("x")
    world.unlink("x")
    assert not [key for key in world.kv.rows if key[:1] in (schema.OLD, schema.SNAPSHOTS, schema.SHOWN)]
    assert past.of_volume(MemoryKv(), 1) == ()
