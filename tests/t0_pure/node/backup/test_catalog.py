"""Which snapshots of a repository count as backups, which one is recovered, and which ones are kept."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest
from hypothesis import given
from hypothesis import strategies as st

from xtreemos.errors import NotFound, UsageError
from xtreemos.node.backup import catalog, retention
from xtreemos.node.backup.restic import Snapshot, Summary
from xtreemos.node.backup.retention import Keep

DAY_S = 86_400
FIRST, SECOND = ("alice", catalog.origin_of(1, 900)), ("alice", catalog.origin_of(2, 7))


def pair(letter: str, at: int, lineage=FIRST, *, complete: bool = True, volume: str = "v") -> list[Snapshot]:
    time, files = datetime.fromtimestamp(at, UTC), (letter * 64)[:64]
    return [
        Snapshot(files, time, "demo", tuple(catalog.files_tags(volume))),
        Snapshot(f"{at:064}", time, "demo", tuple(catalog.manifest_tags(volume, Summary(files), at, lineage, complete=complete))),
    ]


def test_only_files_with_a_manifest_are_a_backup():
    interrupted, forgotten = pair("b", 2)[0], pair("c", 3)[1]
    foreign = Snapshot("f" * 64, datetime.fromtimestamp(4, UTC), "laptop")
    namesake = pair("aaaaaaaa0", 5, volume="w")[0]
    snapshots = [*pair("a", 1), interrupted, forgotten, foreign, namesake]
    assert [(row.id, row.files) for row in catalog.backups_in(snapshots)] == [("aaaaaaaa", "a" * 64)]
    assert catalog.parents_in(snapshots, "demo") == {"v": interrupted.id, "w": namesake.id}


def test_a_change_of_owner_begins_no_new_lineage():
    files, manifest = pair("b", 2, ("bob", FIRST[1]))
    manifest = Snapshot(manifest.id, manifest.time, "demo", (*manifest.tags, *catalog.former_tags(["alice"])))
    backups = catalog.backups_in([*pair("a", 1), files, manifest])
    assert catalog.choose(backups, "v").id == "bbbbbbbb"
    assert [row.id for row in retention.outdated(backups, Keep(daily=1))] == ["aaaaaaaa"]


def test_the_newest_complete_backup_is_taken_and_an_incomplete_one_only_by_its_id():
    backups = catalog.backups_in([*pair("c", 3, complete=False), *pair("b", 2), *pair("a", 1)])
    assert catalog.choose(backups, "v").id == "bbbbbbbb"
    assert catalog.choose(backups, "v", "cccccccc").at == 3
    with pytest.raises(NotFound, match="all backups of volume v are incomplete"):
        catalog.choose(backups[-1:], "v")
    with pytest.raises(NotFound, match="no backup 'aaaaaaaa' of volume 'w'"):
        catalog.choose(backups, "w", "aaaaaaaa")
    with pytest.raises(NotFound, match="no backups of VO physics"):
        catalog.of_vo(backups, "physics")


@pytest.mark.parametrize("later", [SECOND, ("bob", FIRST[1])])
def test_the_backup_of_a_later_volume_of_the_same_name_is_taken_only_by_its_id(later):
    backups = catalog.backups_in([*pair("a", 1), *pair("b", 2, later)])
    with pytest.raises(UsageError, match="more than one volume named v") as refused:
        catalog.choose(backups, "v")
    assert "--backup aaaaaaaa for the earlier volume" in refused.value.line()
    assert catalog.choose(backups, "v", "bbbbbbbb").lineage == later


def test_once_the_earlier_volume_is_recovered_and_backed_up_there_is_no_question():
    assert catalog.choose(catalog.backups_in([*pair("a", 1), *pair("b", 2, SECOND), *pair("c", 3)]), "v").id == "cccccccc"


def test_a_volume_counts_as_removed_until_its_next_backup():
    note = Snapshot("e" * 64, datetime.fromtimestamp(2, UTC), "demo", tuple(catalog.removal_tags(["v", "w"])))
    assert catalog.removed_in([*pair("a", 1), note], "demo") == {"v", "w"}
    assert catalog.removed_in([*pair("a", 1), note, *pair("b", 3)], "demo") == {"w"}
    assert catalog.removed_in([note], "other") == set()


def test_the_newest_backup_of_each_kept_day_and_month_stays():
    noon = int(datetime(2026, 3, 31, 12).timestamp())  # noqa: DTZ001  # periods are in local time
    ages = [70 * DAY_S, 41 * DAY_S, 40 * DAY_S, 2 * DAY_S, DAY_S + 60, DAY_S, 0]
    backups = catalog.backups_in([row for letter, age in zip("1234567", ages, strict=True) for row in pair(letter, noon - age)])
    assert [row.id[0] for row in retention.outdated(backups, Keep(daily=2, monthly=2))] == ["1", "2", "4", "5"]


@given(
    st.lists(st.tuples(st.integers(1, 3 * DAY_S), st.sampled_from([FIRST, SECOND]), st.booleans()), max_size=20),
    st.builds(Keep, st.integers(0, 3), st.integers(0, 2), st.integers(0, 2)),
)
def test_neither_incomplete_backups_nor_those_of_another_volume_push_out_a_complete_one(runs, keep):
    at, snapshots = 10**9, []
    for number, (pause_s, lineage, complete) in enumerate(runs):
        at += pause_s
        snapshots += pair(f"{number:08}", at, lineage, complete=complete)
    backups = catalog.backups_in(snapshots)
    gone = retention.outdated(backups, keep)
    for lineage in (FIRST, SECOND):
        alone = [row for row in backups if row.lineage == lineage and row.complete]
        assert set(gone) & set(alone) <= set(retention.outdated(alone, keep)) - set(alone[-1:])


def test_half_a_backup_is_removed_only_when_its_run_is_long_over():
    old, running, foreign = pair("a", 1)[0], pair("c", 30 * DAY_S)[0], pair("d", 2, volume="w")[0]
    snapshots = [old, foreign, *pair("e", 3), *pair("b", 20 * DAY_S), running]
    assert retention.leftovers(snapshots, catalog.backups_in(snapshots)) == [old.id]
