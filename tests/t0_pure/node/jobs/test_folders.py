"""How long ended jobs stay on a node's disk."""

from __future__ import annotations

from xtreemos.node.jobs.folders import KEEP_S, STRAY_S, Folder, beyond_bound, remove, scan, superfluous


def test_output_of_detached_jobs_stays_a_day_and_only_the_latest():
    folders = [Folder(f"j{age}.1", -float(age), spooled=True) for age in range(10)]
    assert superfluous(folders, 0.0) == []
    assert superfluous(folders, 0.0, keep_max=7) == ["j7.1", "j8.1", "j9.1"]
    assert superfluous(folders, KEEP_S - 8.5) == ["j9.1"]


def test_what_a_crash_left_goes_after_a_while():
    assert superfluous([Folder("j.1", 0.0, spooled=False)], STRAY_S) == []
    assert superfluous([Folder("j.1", 0.0, spooled=False)], STRAY_S + 1) == ["j.1"]


def test_folders_that_somebody_knows_are_not_looked_at(tmp_path):
    for key in ("known.1", "jobd.1", "over.1", "log.1"):
        (tmp_path / key / "spool").mkdir(parents=True)
    (tmp_path / "jobd.1" / "jobd.json").touch()
    (tmp_path / "log.1" / "spool" / "stdout").touch()
    (tmp_path / "link.1").symlink_to(tmp_path / "over.1")
    assert {(one.key, one.spooled) for one in scan(tmp_path, {"known.1"})} == {("over.1", False), ("log.1", True)}
    remove(tmp_path, ["over.1", "never.1"])
    assert sorted(path.name for path in tmp_path.iterdir()) == ["jobd.1", "known.1", "link.1", "log.1"]


def test_output_without_a_copy_does_not_fill_a_small_disk():
    folders = [Folder(f"j{number}.1", -number, spooled=True, is_unsaved=True) for number in range(4000)]
    assert superfluous(folders, 0.0, disk_bytes=10 << 30) == []
    assert superfluous(folders, 0.0, disk_bytes=500 << 20) == [one.key for one in folders[3200:]]


def test_beyond_a_quarter_of_the_space_the_member_with_the_most_output_loses_the_largest():
    sizes = {"alice.1": 30, "bob.1": 20, "bob.2": 25, "bob.3": 20, "carol.1": 1}
    ended = [Folder(key, 0.0, True, size << 20) for key, size in sizes.items()]
    owners = {key: key.partition(".")[0] for key in sizes}
    assert beyond_bound(ended, 1.0, 300 << 20, lambda: owners) == []
    assert beyond_bound(ended, 1.0, 300 << 20, lambda: owners, 250 << 20) == ["bob.2"]
    assert beyond_bound(ended, 1.0, 200 << 20, lambda: owners) == ["bob.2"]
    assert beyond_bound(ended, 1.0, 120 << 20, lambda: owners) == ["bob.2", "bob.3"]


def test_a_full_disk_costs_no_small_output_and_none_that_is_being_saved():
    ended = [Folder("small.1", 0.0, True, 1000), Folder("fresh.1", 0.0, True, 1 << 30, is_unsaved=True)]
    assert beyond_bound(ended, 1.0, 0, dict) == []
    assert beyond_bound(ended, 100.0, 0, dict) == ["fresh.1"]


def test_the_only_copy_of_large_output_stays_until_the_disk_is_nearly_full():
    ended = [Folder("unsaved.1", 0.0, spooled=True, size_bytes=5 << 30, is_unsaved=True)]
    assert [beyond_bound(ended, 100.0, free_bytes, dict) for free_bytes in (1 << 30, 1 << 29)] == [[], ["unsaved.1"]]


def test_many_or_large_jobs_of_one_member_displace_no_output_of_another():
    def owners():
        return {one.key: one.key.partition(".")[0] for one in folders}

    folders = [Folder(f"alice.{age}", -float(age), spooled=True) for age in range(10)] + [Folder("bob.1", -99.0, spooled=True)]
    assert superfluous(folders, 0.0, keep_max=9, owners=owners) == ["alice.8", "alice.9"]
    folders = [Folder(one.key, one.at, spooled=True, size_bytes=100 << 20) for one in folders]
    assert superfluous(folders, KEEP_S / 2, owners=owners) == ["alice.9"]
