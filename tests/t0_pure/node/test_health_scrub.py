"""Damaged audit logs and nightly backups are named, and the remedies end the warnings."""

from __future__ import annotations

import json

import pytest

from kits.damage import damage
from xtreemos.foundation.paths import NodePaths
from xtreemos.node.health import scrub
from xtreemos.vo.audit.audit_log import Audit, AuditRecord, parts_of

pytestmark = pytest.mark.log_warnings("the chain breaks|does not continue")


@pytest.fixture
def path(tmp_path):
    """A log of a metadata server, with segments."""
    chain = Audit(tmp_path / "node/fs/demo/mrc/audit.jsonl", segment_bytes=100_000)
    for number in range(1000):
        chain.append(AuditRecord(number, "demo", "alice", "fs.mkvol", True))
    chain.close()
    assert len(parts_of(chain.path)) == 3
    return chain.path


def words(tmp_path, *contradictions):
    """Return the result of one whole pass."""
    checks = scrub.Scrub(NodePaths(tmp_path), "demo")
    return [checks.look(0, contradictions) for _ in range(10)][-1]


def accept(tmp_path):
    folder = tmp_path / "node/vo/demo"
    return (folder / scrub.FINDINGS).rename(folder / scrub.ACCEPTED).read_text().splitlines()


@pytest.mark.parametrize(("part", "how"), [(0, "flip"), (1, "flip"), (2, "flip"), (0, "truncate"), (1, "delete")])
def test_a_broken_chain_is_named_once_and_later_damage_again(tmp_path, monkeypatch, path, part, how):
    monkeypatch.setattr(scrub, "CHUNKS_PER_LOOK", 2)
    damage(parts_of(path)[part], how)
    assert words(tmp_path) == {"audit-broken"}
    assert len(accept(tmp_path)) == 1
    assert words(tmp_path) == set()
    assert words(tmp_path, "it does not continue") == {"audit-broken"}
    assert len(accept(tmp_path)) == 2
    assert words(tmp_path, "it does not continue") == set()


@pytest.mark.parametrize(("part", "how"), [(0, "flip"), (2, "flip"), (1, "delete")])
def test_a_broken_chain_of_a_purged_vo_is_named(tmp_path, path, part, how):
    (tmp_path / "node/vo/demo").mkdir(parents=True)
    (folder := tmp_path / "node/audits/old.0011").mkdir(parents=True)
    parts = [one.rename(folder / f"20260101T000000-mrc-{one.name}") for one in parts_of(path)]
    assert words(tmp_path) == set()
    damage(parts[part], how)
    assert words(tmp_path) == {"audit-broken"}
    assert [line.startswith(f"{parts[-1]}: ") for line in accept(tmp_path)] == [True]
    assert words(tmp_path) == set()


def test_an_expired_segment_and_an_unfinished_line_are_no_damage(tmp_path, path):
    parts_of(path)[0].unlink()
    with path.open("ab") as file:
        file.write(b'{"allowed": tr')
    assert words(tmp_path) == set()


@pytest.mark.parametrize("name", ["KV_vo.json", "KV_vo.snapshot"])
def test_a_backup_of_an_earlier_release_needs_only_its_files(tmp_path, name):
    (folder := tmp_path / "node/backups/demo/2026-02-01").mkdir(parents=True)
    (folder / "KV_vo.json").write_text(json.dumps({"config": {}, "state": {}}))
    (folder / "KV_vo.snapshot").write_bytes(b"snapshot")
    assert words(tmp_path) == set()
    (folder / name).unlink()
    assert words(tmp_path) == {"backup-damaged"}
