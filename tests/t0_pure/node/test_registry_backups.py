"""A failed backup of members and jobs leaves no files behind."""

from __future__ import annotations

import asyncio
import errno

import pytest

from xtreemos.errors import Unreachable, XosError
from xtreemos.node.vo import backups

DAYS = [f"2026-01-0{day}" for day in range(1, 8)]


@pytest.mark.parametrize(("error", "left"), [(Unreachable("away"), DAYS), (OSError(errno.ENOSPC, "full"), DAYS[1:])])
def test_failures_free_their_space_and_a_full_disk_costs_only_the_oldest_backup(tmp_path, monkeypatch, error, left):
    async def fail(_fabric, half, _without):
        half.mkdir()
        raise error

    monkeypatch.setattr(backups, "backup", fail)
    for name in (*DAYS, "2025-12-24.half"):
        (tmp_path / name).mkdir()
    for day in ("2026-01-08", "2026-01-09"):
        with pytest.raises(XosError):
            asyncio.run(backups.back_up(None, tmp_path, day))
    assert sorted(path.name for path in tmp_path.iterdir()) == left
