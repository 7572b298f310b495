"""fsck over MRC and OSDs: each kind of difference is found, what can be is mended, and a second look then finds only what is lost."""

from __future__ import annotations

import msgspec
import pytest
from rich.progress import Progress

from kits.mrc import ALICE, LAYOUT, World
from xtreemos.cli.fs import check
from xtreemos.vo.model import SKEW_S
from xtreemos.xtreemfs.model import Layout, Replica, VolumePolicy, VolumeRecord, make_ino
from xtreemos.xtreemfs.mrc.fsck import objects, picture, rules
from xtreemos.xtreemfs.mrc.fsck.objects import Columns
from xtreemos.xtreemfs.mrc.machine import commands as do
from xtreemos.xtreemfs.mrc.machine import past, placements, schema
from xtreemos.xtreemfs.mrc.machine.model import LOST, UNLINKED
from xtreemos.xtreemfs.protocol.messages import ColumnRow

MIB = 1 << 20
OBJECT = 4 * MIB


def there(ino, column=0, length=-1, taken=4096):
    return ColumnRow(ino, column, "there", length, taken)


@pytest.fixture
def world():
    one = World()
    one.run(do.Epochs(1 << 16))
    made = one.make("f", cred=ALICE)
    one.set(made.ino, ALICE, size=6 * MIB)
    inode = one.ino(made.ino)
    inode.blocks = 100
    one.state.put_inode(inode)
    assert not rules.check(one.kv)
    return one


def ino_of(world, name="f"):
    return world.get(name).ino


def whole(world):
    return {"n1": [there(ino_of(world), 0, OBJECT)], "n2": [there(ino_of(world), 1, 2 * MIB)]}


def look(world, rows, silent=(), volumes=None, damaged=(), since=None):
    seen = picture.look(world.kv)
    known = {row.record.id: row.record for row in seen.volumes.values()} | (volumes or {})
    return objects.check(seen, world.state, Columns(rows, frozenset(silent), frozenset(damaged), since or {}), "n1", known)


def mend(world, findings):
    check._mend(world.kv, findings, check.Report(Progress(disable=True)))


def test_what_fits_is_sound(world):
    assert look(world, whole(world)) == []


def test_a_file_of_which_nothing_is_there_is_named_by_its_path(world):
    found = look(world, {"n1": [], "n2": []})
    assert len(found) == 1
    assert ":/f (inode" in found[0].text
    assert found[0].problem is None


def test_a_lost_file_is_not_revived_from_the_columns_of_its_snapshots(world):
    world.run(do.CatchUp(ino_of(world), 0, -1, 0, 0, is_lost=True, is_unlinked=True))
    (found,) = look(world, whole(world))
    assert "deleted or replaced after the backup" in found.text
    assert found.problem is None


@pytest.mark.parametrize("since", [{}, {"n1": 1 << 40}], ids=["moved", "old disk replaced"])
def test_a_file_that_was_moved_and_deleted_gets_the_layout_of_its_snapshots_and_stays_lost(since):
    world, ino = copied("n1", "n3")
    world.run(do.Strike(("n3",), (ino,)))
    world.run(do.CatchUp(ino, 0, -1, 0, 0, is_lost=True))
    rows = {"n1": [], "n2": [there(ino, 0, 9 * MIB)], "n3": [ColumnRow(ino, 0, "there", 7 * MIB, 4096, is_unlinked=True)]}
    assert [one.problem for one in look(world, rows, silent=["n4"], since=since)] == [None]
    moved, lost = look(world, rows, since=since)
    assert "its versions in snapshots were moved to n3" in moved.text
    mend(world, [moved])
    layout, inode = world.state.cold(ino).layout, world.ino(ino)
    assert (layout.osds, layout.version > objects.LAYOUTS_LEAP) == ({"n3"}, True)
    assert (inode.flags, inode.size) == (LOST | UNLINKED, 7 * MIB)
    assert (look(world, rows, since=since), rules.check(world.kv)) == ([lost], [])


@pytest.mark.parametrize("is_unlinked", [False, True])
@pytest.mark.parametrize("is_changed", [False, True])
def test_a_file_that_was_found_again_is_repaired_after_its_removal_although_a_snapshot_has_it_as_lost(is_unlinked, is_changed):
    world, ino = copied("n1")
    world.run(do.MakeSnapshot(1, 77, "before", 10**9, nightly=False))
    world.run(do.CatchUp(ino, 0, -1, 0, 0, is_lost=True))
    world.run(do.MakeSnapshot(1, 78, "after", 2 * 10**9, nightly=False))
    if is_changed:
        world.set(ino, mode=0o600)
    mend(world, look(world, {"n1": [], "n2": [ColumnRow(ino, 0, "there", 6 * MIB, 4096, is_unlinked)]})[:1])
    world.unlink("f")
    file = placements.find(world.kv, ino)
    assert (file.is_live, file.layout.osds, file.inode.lacks_data) == (False, {"n2"}, False)
    assert file.inode.flags & LOST, "the size in that snapshot is outdated"


def test_a_column_that_its_osd_misses_is_lost_although_others_are_there(world):
    rows = whole(world)
    rows["n2"] = [ColumnRow(ino_of(world), 1, "lost", 2 * MIB, 0)]
    assert look(world, rows)[0].text.endswith("column 1 is lost on n2")


def test_damage_that_an_osd_knows_of_is_told_once(world):
    rows, ino = whole(world), ino_of(world)
    found = look(world, rows, damaged=[("n2", ino, 1), ("n2", ino + 1, 0), ("n3", ino, 1)])
    assert [(one.ino, one.text.partition("): ")[2], one.mends) for one in found] == [(ino, "column 1 is damaged on n2", "")]
    rows["n2"] = [ColumnRow(ino, 1, "lost", 2 * MIB, 0)]
    assert len(look(world, rows, damaged=[("n2", ino, 1)])) == 1


def test_a_hole_needs_no_column(world):
    assert look(world, {"n1": whole(world)["n1"], "n2": []}) == []
    inode = world.ino(ino_of(world))
    inode.blocks = 0
    world.state.put_inode(inode)
    assert look(world, {"n1": [], "n2": []}) == []


def test_a_column_that_may_have_been_on_a_lost_disk_is_no_hole(world):
    rows, made_s = (
        {"n1": whole(world)["n1"], "n2": []},
        world.ino(ino_of(world)).btime_ns // 10**9 + SKEW_S,
    )  # the clocks may differ
    assert look(world, rows, since={"n1": made_s + 1, "n2": made_s}) == []
    assert [one.text.partition("): ")[2] for one in look(world, rows, since={"n2": made_s + 1})] == [
        "column 1 was on disks that n2 does not have any more"
    ]


def test_silence_of_an_osd_proves_nothing(world):
    assert look(world, {"n1": []}, silent=["n2"]) == []


def test_a_file_on_a_node_that_has_left_is_not_lost(world, capsys):
    findings = look(world, {"n1": whole(world)["n1"]})
    assert "n2, which is no object server" in findings[0].text
    report = check.Report(Progress(disable=True))
    report.findings = findings
    assert check._verdict(report, repair=False)
    said = capsys.readouterr().err
    assert "there again when those join again" in said
    assert "lost data" not in said
    assert "--repair" not in said


def test_columns_of_no_file_become_one_in_lost_and_found(world):
    stray = make_ino(1, 77)
    rows = whole(world)
    rows["n1"] += [there(stray, 0, OBJECT)]
    rows["n2"] += [there(stray, 1, MIB)]
    seen = picture.look(world.kv)
    assert objects.suspects(seen, world.state, Columns(rows), "n1", {}) == {stray}
    found = look(world, rows)
    assert len(found) == 1
    mend(world, found)
    inode = world.ino(stray)
    assert (inode.size, inode.nlink) == (OBJECT + MIB, 1)
    assert world.state.cold(stray).layout.replicas[0].osds == LAYOUT.replicas[0].osds
    assert world.names(world.get("lost+found").ino) == [f"#{stray:x}"]
    assert (look(world, rows), rules.check(world.kv)) == ([], [])
    assert world.make("next").ino > stray, "its number is not given again"


@pytest.mark.parametrize("kind", ["stray", "nameless", "shorter"])
def test_a_repair_of_the_present_changes_no_snapshot(world, kind):
    def in_snapshot():
        kv = past.Past(world.kv, 1, past.of_volume(world.kv, 1)[0].number)
        return [
            kv.scan(*schema.prefix_range(table + schema.pack32(1)[1:]), 99) for table in (schema.INODE, schema.NAME, schema.COOKIE)
        ]

    world.run(do.MakeSnapshot(1, 78, "kept", 10**9, nightly=False))
    before, rows = in_snapshot(), whole(world)
    assert all(before)
    if kind == "stray":
        rows["n1"] += [there(make_ino(1, 77), 0, 5)]
    elif kind == "nameless":
        world.state.put_inode(msgspec.structs.replace(world.ino(ino_of(world)), ino=world.state.new_ino(1), size=0, blocks=0))
        rules.repair(world.kv, lambda _text: None)
    else:
        rows["n2"] = [there(ino_of(world), 1, MIB)]
    mend(world, look(world, rows))
    assert world.ino(ino_of(world)).size == OBJECT + MIB if kind == "shorter" else world.get("lost+found")
    assert in_snapshot() == before


def test_lost_found_takes_the_number_of_none_of_many_files_that_it_is_made_for(world):
    strays = [ino_of(world) + more for more in (1, 2, 3, 7)]
    rows = whole(world)
    rows["n1"] += [there(ino, 0, 5) for ino in strays]
    mend(world, look(world, rows))
    assert world.names(world.get("lost+found").ino) == [f"#{ino:x}" for ino in strays]
    assert look(world, rows) == []


def test_a_file_of_which_its_client_is_still_to_tell_keeps_its_number(world):
    """It was made ahead, and has bytes, while the server was stopped for the repair."""
    client, rows = "a" * 32, whole(world)
    world.run(do.OpenSession(client, "n1", 1))
    made = world.run(do.Reserve(client, 1, 4, (LAYOUT,))) + 7
    rows["n1"] += [there(made, 0, 5)]
    (found,) = look(world, rows)
    assert (found.problem, "has told of it" in found.mends) == (None, True)
    assert world.make("new", session=client, epoch=4, ino=made).ino == made
    assert look(world, rows) == []


def test_of_what_a_client_has_made_and_never_told_a_file_is_made_once_it_is_gone(world):
    client, rows = "a" * 32, whole(world)
    world.run(do.OpenSession(client, "n1", 1))
    made = world.run(do.Reserve(client, 1, 4, (LAYOUT,))) + 7
    rows["n1"] += [there(made, 0, 5)]
    world.run(do.CloseSession(client))
    mend(world, look(world, rows))
    assert world.names(world.get("lost+found").ino) == [f"#{made:x}"]


def test_of_a_damaged_column_without_a_file_nothing_is_out_of_reach(world):
    stray = make_ino(1, 77)
    rows = whole(world)
    rows["n1"] += [ColumnRow(stray, 0, "there", -1, 8192)]
    mend(world, look(world, rows))
    assert world.ino(stray).size == 8192, "reading says what is wrong with it; an empty file would hide it"


def test_a_file_that_one_osd_was_told_to_delete_is_deleted_on_the_others(world):
    stray = make_ino(1, 78)
    rows = whole(world)
    rows["n1"] += [ColumnRow(stray, 0, "deleted", 0, 0)]
    rows["n2"] += [there(stray, 1, MIB)]
    mend(world, look(world, rows))
    assert world.state.find_inode(stray) is None
    assert world.state.garbage(stray) == ("n2",)
    assert look(world, rows) == [], "it is on its way"


def test_columns_of_a_removed_volume_are_deleted(world):
    stray = make_ino(9, 5)
    gone = VolumeRecord(name="old", id=9, mrc="n1", owner="alice", removed=True)
    rows = whole(world)
    rows["n1"] += [there(stray, 0, 5)]
    found = look(world, rows, volumes={9: gone})
    assert found[0].mends == "its columns are deleted"
    mend(world, found)
    assert world.state.garbage(stray) == ("n1",)


def test_files_of_a_volume_that_this_store_does_not_know_yet_come_to_lost_and_found(world):
    """It was made after the store was copied, and the copy was put back."""
    stray = make_ino(9, 5)
    live = VolumeRecord(name="results", id=9, mrc="n1", owner="new")
    rows = whole(world)
    rows["n1"] += [there(stray, 0, 5)]
    (found,) = look(world, rows, volumes={9: live})
    assert found.mends == "they become a file in lost+found"
    assert rules.repair(world.kv, lambda _text: None, {9: live})
    mend(world, look(world, rows))
    assert (world.ino(stray).size, world.state.garbage(stray)) == (5, ())
    assert world.run(do.Principals((("u", "new"),))) == [world.ino(stray).uid], "its owner was not known either"
    assert (look(world, rows), rules.check(world.kv, {9: live})) == ([], [])


def test_a_volume_whose_name_was_given_away_after_the_store_was_copied_gets_another(world):
    anew = VolumeRecord(name="vol", id=9, mrc="n1", owner="alice")
    assert rules.repair(world.kv, lambda _text: None, {9: anew})
    assert {row.record.name: (row.record.id, row.state) for row in world.state.volumes()} == {
        "vol": (9, "live"),
        "recovered-1": (1, "new"),
    }
    assert rules.check(world.kv, {9: anew}) == []
    assert look(world, whole(world)) == []


def test_a_file_that_grew_after_the_store_was_copied_is_as_long_as_its_columns_again(world):
    ino, rows = ino_of(world), whole(world)
    rows["n2"][0] = there(ino, 1, 3 * MIB)
    (found,) = look(world, rows)
    assert f"{6 * MIB} bytes, and its object servers have {7 * MIB}" in found.text
    mend(world, [found])
    assert world.state.writers_of(ino) == [""], "the object servers are asked at the next start"
    assert look(world, rows) == [], "who writes a file tells its size later"


def test_a_file_of_which_nobody_says_how_long_it_is_is_asked_about_and_not_called_sound(world):
    ino, rows = ino_of(world), whole(world)
    rows["n2"][0] = there(ino, 1)  # changed lately, or damaged
    seen = picture.look(world.kv)
    assert objects.suspects(seen, world.state, Columns(rows), "n1", {}) == {ino}
    (found,) = look(world, rows)
    assert "n2 cannot say yet how long it is" in found.text
    assert found.mends
    world.run(do.Writer("c" * 32, ino, 1))
    assert objects.suspects(seen, world.state, Columns(rows), "n1", {}) == set(), "its writer tells its size"
    assert look(world, rows) == []


def test_columns_of_no_file_wait_for_an_object_server_that_may_have_the_rest():
    world, stray = World(policy=VolumePolicy(width=2)), make_ino(1, 77)
    (found,) = look(world, {"n1": [there(stray, 0, OBJECT)]}, silent=["n2"])
    assert (found.problem, found.mends) == (None, "they are looked at when all of them answer")
    mend(world, look(world, {"n1": [there(stray, 0, OBJECT)], "n2": [there(stray, 1, OBJECT)]}))
    assert world.ino(stray).size == 2 * OBJECT
    world = World(policy=VolumePolicy(width=1))
    assert look(world, {"n1": [there(stray, 0, 5)]}, silent=["n2"])[0].problem is not None, "that is all of it"


def test_columns_of_another_mrc_are_no_business_of_ours(world):
    rows = whole(world)
    rows["n1"] += [there(make_ino(9, 5), 0, 5)]
    assert look(world, rows, volumes={9: VolumeRecord(name="b", id=9, mrc="n2", owner="bob")}) == []


def test_columns_of_a_volume_that_nobody_knows_are_told_and_left_alone(world):
    rows = whole(world)
    rows["n1"] += [there(make_ino(9, 5), 0, 5)]
    found = look(world, rows)
    assert "nobody knows" in found[0].text
    assert found[0].problem is None
    assert "--adopt USER" in found[0].remedy


def test_an_adopted_volume_gives_its_files_to_a_member(world):
    rows, ino = whole(world), make_ino(9, 5)
    for osd in rows:
        rows[osd] += [there(ino, 0, 5)]
    other = {8: VolumeRecord(name="b", id=8, mrc="n2", owner="bob")}
    rows["n1"] += [there(make_ino(8, 5), 0, 5)]
    assert objects.adopt(picture.look(world.kv), world.state, Columns(rows), "n1", other, owner="bob", now_ns=10**9) == [
        "recovered-9"
    ]
    mend(world, look(world, rows, volumes=other))
    assert look(world, rows, volumes=other) == []
    assert objects.path_of(ino, picture.look(world.kv), {}) == f"recovered-9:/lost+found/#{ino:x}"
    assert (world.ino(ino).size, world.state.principal(world.ino(ino).uid)) == (5, ("u", "bob"))
    assert world.state.cold(ino).layout.osds == {"n1", "n2"}
    assert world.state.find_volume(9).state == "new", "the server tells the directory"


def test_an_empty_file_that_was_deleted_after_the_backup_is_named(world):
    rows, ino = whole(world), world.make("cur", cred=ALICE).ino
    assert look(world, rows) == []
    rows["n2"] += [ColumnRow(ino, 0, "deleted", 0, 0)]
    (found,) = look(world, rows)
    assert ":/cur (inode" in found.text
    assert "deleted or replaced" in found.text


@pytest.mark.parametrize(
    ("witnesses", "since", "silent", "is_removed"),
    [("n1 n2", {}, (), True), ("n2", {"n1": 200}, (), False), ("n2", {}, (), False), ("n1 n2", {}, ("n3",), False)],
)
def test_a_snapshot_that_was_removed_after_the_backup_goes_only_if_all_its_servers_agree(
    world, witnesses, since, silent, is_removed
):
    volume = ino_of(world) >> 40
    gone = world.run(do.MakeSnapshot(volume, 77, "gone", 100 * 10**9, nightly=False))
    world.run(do.MakeSnapshot(volume, 78, "kept", 101 * 10**9, nightly=False))
    removed = {osd: {(volume, gone.number)} for osd in witnesses.split()}
    columns = Columns(whole(world), frozenset(silent), since=since, removed=removed)
    (found,) = objects.check(picture.look(world.kv), world.state, columns, "n1", {})
    assert ":/.snapshots/gone:" in found.text
    assert ("--remove" in found.remedy) != is_removed
    mend(world, [found])
    assert [row.id for row in world.state.find_volume(volume).record.snapshots] == ([78] if is_removed else [77, 78])


def test_files_that_wait_for_their_deletion_are_no_strays(world):
    ino = ino_of(world)
    world.unlink("f")
    assert look(world, {"n1": [there(ino, 0)], "n2": [there(ino, 1)]}) == []
    world.run(do.Deleted("n1", (ino,)))
    assert look(world, {"n1": [], "n2": [there(ino, 1)]}) == []


def test_a_width_that_the_columns_do_not_show_is_the_volume_s():
    world = World(policy=VolumePolicy(width=3, object_bytes=MIB))
    stray = make_ino(1, 50)
    mend(world, look(world, {"n1": [], "n2": [there(stray, 1, 10)]}))
    assert world.ino(stray).size == MIB + 10
    assert len(world.state.cold(stray).layout.replicas[0].osds) == 3


# -- files without a layout --------------------------------------------------------------------------------------------------


def bare(width=1, size=6 * MIB, object_bytes=OBJECT):
    """A world with a file of that size whose layout is lost."""
    world = World(policy=VolumePolicy(width=width, object_bytes=object_bytes))
    world.run(do.Epochs(1 << 16))
    ino = world.make("f").ino
    inode = world.set(ino, size=size)
    inode.blocks = 100
    world.state.put_inode(inode)
    world.kv.delete(schema.COLD + schema.pack64(ino))
    return world, ino


def test_a_lost_layout_is_found_again_from_the_columns():
    world, ino = bare(width=2)
    rows = {"n1": [there(ino, 1, 2 * MIB)], "n2": [there(ino, 0, OBJECT)], "n3": []}
    assert objects.suspects(picture.look(world.kv), world.state, Columns(rows), "n1", {}) == {ino}, "their lengths are asked"
    found = look(world, rows)
    assert [":/f (inode" in finding.text and bool(finding.mends) for finding in found] == [True]
    mend(world, found)
    assert world.state.cold(ino).layout.replicas[0].osds == ("n2", "n1")
    assert look(world, rows) == []


@pytest.mark.parametrize(
    ("width", "size", "rows", "osds"),
    [
        (1, 6 * MIB, {"n1": [], "n2": [(0, 6 * MIB)]}, ("n2",)),
        (1, 6 * MIB, {"n1": [], "n2": [(0, -1)]}, ("n2",)),  # it is damaged: there is one place for it all the same
        (3, MIB, {"n1": [(0, MIB)]}, ("n1",)),  # as wide as the volume says or not: these bytes lie the same
        (3, 6 * MIB, {"n1": [(0, 6 * MIB)]}, ("n1",)),  # made when there was one object server
        (3, 13 * MIB, {"n1": [(0, 5 * MIB)], "n2": [(1, OBJECT)], "n3": [(2, OBJECT)]}, ("n1", "n2", "n3")),
        (3, 40 * MIB, {"n1": [(0, 5 * MIB)], "n2": [(1, OBJECT)]}, None),  # with holes: two or three
        (3, 12 * MIB, {"n1": [(0, OBJECT)], "n2": [(1, OBJECT)]}, None),  # a hole, or lost?
        (1, 6 * MIB, {"n1": [(0, 6 * MIB)], "n2": [(0, 6 * MIB)]}, None),  # which of them is it?
        (1, 6 * MIB, {"n1": [], "n2": []}, None),
    ],
)
def test_a_layout_is_made_of_columns_only_if_they_leave_nothing_open(width, size, rows, osds):
    world, ino = bare(width, size)
    rows = {osd: [there(ino, column, length) for column, length in held] for osd, held in rows.items()}
    (finding,) = look(world, rows)
    assert (finding.problem is None) == (osds is None)
    mend(world, [finding])
    layout = world.state.cold(ino).layout
    assert (layout.replicas[0].osds if layout else None) == osds
    damaged = any(row.length < 0 for held in rows.values() for row in held)
    assert len(look(world, rows)) == (osds is None or damaged), "what is lost is told again"


def test_no_layout_is_made_while_an_object_server_is_silent():
    world, ino = bare()
    (finding,) = look(world, {"n1": [there(ino, 0, 6 * MIB)]}, silent=["n2"])
    assert "n2 cannot be asked" in finding.text
    assert (finding.problem, bool(finding.mends)) == (None, True), "that is not lost"


def test_an_empty_file_without_a_layout_can_be_written_again():
    world, ino = bare(size=0)
    world.kv.put(schema.inode_key(ino), msgspec.msgpack.encode(msgspec.structs.replace(world.ino(ino), blocks=0)))
    rows = {"n1": [], "n2": []}
    mend(world, look(world, rows))
    assert len(world.state.cold(ino).layout.replicas[0].osds) == 1
    assert look(world, rows) == []


def test_a_column_that_is_lost_keeps_its_place_in_a_layout_that_is_found_again():
    world, ino = bare(width=2)
    rows = {"n1": [there(ino, 0, OBJECT)], "n2": [ColumnRow(ino, 1, "lost", 2 * MIB, 0)]}
    mend(world, look(world, rows))
    assert world.state.cold(ino).layout.replicas[0].osds == ("n1", "n2")
    assert look(world, rows)[0].text.endswith("column 1 is lost on n2")


# -- several copies ------------------------------------------------------------------------------------------------------------


def copied(*osds, size=6 * MIB):
    """A world with a file that has a whole copy on each of these."""
    world = World(policy=VolumePolicy(copies=len(osds)))
    world.run(do.Epochs(1 << 16))
    ino = world.make("f").ino
    world.set(ino, size=size)
    inode = world.ino(ino)
    inode.blocks = 100
    world.state.put_inode(inode)
    world.state.put_cold(ino, layout=Layout(1, OBJECT, tuple(Replica((osd,)) for osd in osds)))
    return world, ino


def test_what_one_copy_lacks_another_has_so_that_copy_is_given_up():
    world, ino = copied("n1", "n2")
    rows = {"n1": [ColumnRow(ino, 0, "lost", 6 * MIB, 0)], "n2": [there(ino, 0, 6 * MIB)]}
    (finding,) = look(world, rows)
    assert "there is another" in finding.mends
    mend(world, [finding])
    assert [replica.osds for replica in world.state.cold(ino).layout.replicas] == [("n2",)]
    assert look(world, rows) == []


def test_if_all_copies_lack_something_none_is_given_up():
    world, ino = copied("n1", "n2")
    rows = {osd: [ColumnRow(ino, 0, "lost", 6 * MIB, 0)] for osd in ("n1", "n2")}
    assert [finding.problem for finding in look(world, rows)] == [None, None]


def test_a_lost_layout_is_found_again_with_its_current_copies():
    world, ino = copied("n1", "n2", "n3")
    world.run(do.Strike(("n3",), (ino,)))
    world.kv.delete(schema.COLD + schema.pack64(ino))
    rows = {osd: [there(ino, 0, 6 * MIB)] for osd in ("n1", "n2", "n3")}
    mend(world, look(world, rows))
    assert [replica.osds for replica in world.state.cold(ino).layout.replicas] == [("n1",), ("n2",)]
    assert world.state.writers_of(ino) == [""], "the object servers say whether they are alike"


def test_a_file_that_was_cut_after_the_store_was_copied_is_listed_and_gets_its_length(world):
    ino, rows = ino_of(world), whole(world)
    rows["n2"][0] = there(ino, 1, MIB)
    (found,) = look(world, rows)
    assert f"{6 * MIB} bytes, and its object servers have only {5 * MIB}" in found.text
    assert [one.problem for one in look(world, rows, damaged=[("n2", ino, 1)])] == [None], "damage is not made into a shorter file"
    mend(world, [found])
    assert (world.ino(ino).size, look(world, rows), rules.check(world.kv)) == (5 * MIB, [], [])


def test_a_hole_at_the_end_is_no_cut(world):
    ino = ino_of(world)
    assert look(world, {"n1": [there(ino, 0, OBJECT, taken=100 * 512)], "n2": [there(ino, 1, MIB)]}) == []


def test_a_struck_out_replica_does_not_replace_one_that_went_with_its_disk():
    world, ino = copied("n1", "n2")
    world.run(do.Strike(("n2",), (ino,)))
    world.run(do.CatchUp(ino, 0, -1, 0, 0, is_lost=True))
    rows, since = {"n1": [], "n2": [there(ino, 0, 7 * MIB)]}, {"n1": 1 << 40}
    (found,) = look(world, rows, since=since)
    assert ("on replaced disks" in found.text, found.problem) == (True, None)
    mend(world, look(world, rows | {"n1": [there(ino, 0, 6 * MIB)]}, since=since))  # the disk is back
    assert (world.ino(ino).size, world.state.cold(ino).layout.osds) == (6 * MIB, {"n1"})


def test_a_file_that_was_deleted_after_the_store_was_copied_is_listed_and_one_that_has_moved_is_found(world):
    ino = ino_of(world)
    world.run(do.CatchUp(ino, 0, -1, 0, 0, is_lost=True))
    (found,) = look(world, {"n1": [], "n2": []})
    assert ("was deleted or replaced" in found.text, found.mends) == (True, "")
    rows = {"n1": [], "n2": [], "n3": [there(ino, 0, OBJECT)], "n4": [there(ino, 1, MIB)]}
    assert [one.problem for one in look(world, rows, silent=["n5"])] == [None]
    mend(world, look(world, rows))
    layout = world.state.cold(ino).layout
    assert (world.ino(ino).size, layout.replicas, layout.version > LAYOUT.version) == (5 * MIB, (Replica(("n3", "n4")),), True)
    assert look(world, rows) == rules.check(world.kv) == []
