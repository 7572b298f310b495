"""Which backup of a core node is restored, which ones are kept, and which machine may be replaced."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest

from xtreemos.errors import NotFound, UsageError
from xtreemos.node.backup import catalog, core_catalog
from xtreemos.node.backup.restic import Snapshot
from xtreemos.node.backup.retention import Keep
from xtreemos.node.config import NodeConfig
from xtreemos.node.restore.guards import check_replaceable

DAY_S = 86_400


def snapshot(at: int, founded_at: int = 5) -> Snapshot:
    return Snapshot(f"{at:08}" * 8, datetime.fromtimestamp(at, UTC), "demo", tuple(core_catalog.tags("n1", founded_at, "0.6", at)))


def test_the_newest_backup_is_chosen_unless_a_later_grid_has_used_the_repository():
    snapshots = [snapshot(20), snapshot(10), Snapshot("f" * 64, datetime.fromtimestamp(30, UTC), "laptop")]
    assert catalog.backups_in(snapshots) == []
    assert core_catalog.choose(core_catalog.backups_in(snapshots)).at == 20
    both = core_catalog.backups_in([*snapshots, snapshot(40, founded_at=35)])
    with pytest.raises(UsageError, match="more than one core node"):
        core_catalog.choose(both)
    assert core_catalog.choose(both, "00000010").at == 10
    for backups, wanted in ((both, "other"), ([], "")):
        with pytest.raises(NotFound):
            core_catalog.choose(backups, wanted)


def test_retention_keeps_the_last_week_of_each_node():
    backups = core_catalog.backups_in([*(snapshot(day * DAY_S) for day in range(1, 11)), snapshot(99 * DAY_S, founded_at=9)])
    assert [row.at // DAY_S for row in core_catalog.outdated(backups, Keep(daily=1))] == [1, 2]
    assert core_catalog.outdated(backups, Keep(daily=10)) == []


def test_only_the_backups_own_node_or_an_empty_one_is_replaced():
    (backup,) = core_catalog.backups_in([snapshot(10)])
    check_replaceable(None, backup)
    check_replaceable(NodeConfig(name="new", address="", created_at=99), backup)
    check_replaceable(NodeConfig(name="n1", address="", created_at=5.5, vos=["demo"]), backup)
    with pytest.raises(UsageError, match="another node"):
        check_replaceable(NodeConfig(name="n1", address="", created_at=99, vos=["demo"]), backup)
    with pytest.raises(UsageError, match="one of three"):
        check_replaceable(NodeConfig(name="n1", address="", created_at=5, vos=["demo"], routes=["a:1", "b:1", "c:1"]), backup)
