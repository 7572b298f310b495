"""An object server's table is lost, and its columns are still there."""

from __future__ import annotations

import contextlib

import pytest

from xtreemos.xtreemfs.osd.files import RealDisk
from xtreemos.xtreemfs.osd.marks import Marks
from xtreemos.xtreemfs.osd.model import Key, Mark, data_name
from xtreemos.xtreemfs.osd.table_repair import open_marks

KEY = Key(7, 0)


def mark_in(folder):
    with (
        contextlib.closing(RealDisk(folder / "columns")) as disk,
        contextlib.closing(open_marks(folder / "marks", disk, 1)) as table,
    ):
        return Marks(table).mark(KEY)


@pytest.mark.log_warnings("is missing or empty")
@pytest.mark.parametrize("how", ["deleted", "emptied"])
def test_the_columns_of_a_lost_table_count_as_synced_so_that_their_sums_are_checked(tmp_path, how):
    assert mark_in(tmp_path) is None
    (column := tmp_path / "columns" / data_name(KEY)).parent.mkdir(exist_ok=True)
    column.write_bytes(b"data")
    assert mark_in(tmp_path) is None, "with its table, such a column was never synced"
    table = tmp_path / "marks/data.mdb"
    table.unlink() if how == "deleted" else table.write_bytes(b"")
    assert mark_in(tmp_path) == Mark(clean=True, length=4)
