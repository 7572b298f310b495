"""Which snapshots of a repository count as backups, and which one is recovered."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest

from xtreemos.errors import NotFound
from xtreemos.node.backup import catalog
from xtreemos.node.backup.restic import Snapshot


def pair(letter: str, at: int, *, complete: bool = True) -> list[Snapshot]:
    time = datetime.fromtimestamp(at, UTC)
    return [
        Snapshot(letter * 64, time, "demo", tuple(catalog.files_tags("v"))),
        Snapshot(f"{at:064}", time, "demo", tuple(catalog.manifest_tags("v", letter * 64, at, complete=complete))),
    ]


def test_only_files_with_a_manifest_are_a_backup():
    interrupted, forgotten = pair("b", 2)[0], pair("c", 3)[1]
    foreign = Snapshot("f" * 64, datetime.fromtimestamp(4, UTC), "laptop")
    assert [row.id for row in catalog.backups_in([*pair("a", 1), interrupted, forgotten, foreign])] == ["aaaaaaaa"]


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
