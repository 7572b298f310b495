"""Sizes, modes, tables and the rows of `xos fs`."""

from __future__ import annotations

import asyncio
import re
from types import SimpleNamespace

import msgspec
import pytest

from xtreemos.cli.common import text_formats
from xtreemos.cli.fs import top
from xtreemos.errors import UsageError
from xtreemos.xtreemfs.model import OsdRecord


@pytest.mark.parametrize(
    ("text", "count"), [("none", 0), ("1", 1), ("999", 999), ("64K", 65536), ("1.5G", 3 << 29), ("4MiB", 4 << 20)]
)
def test_sizes_are_read(text, count):
    assert text_formats.parse_size(text, "--bytes") == count


@pytest.mark.parametrize("text", ["", "much", "-1", "1Q", "K"])
def test_what_is_no_size_is_told_with_its_option(text):
    with pytest.raises(UsageError, match="--bytes"):
        text_formats.parse_size(text, "--bytes")


def test_a_duration_is_read_or_refused_with_its_option():
    assert text_formats.parse_duration("1h30m") == 5400
    with pytest.raises(UsageError, match=r"^--idle: 'soon' is no duration"):
        text_formats.parse_duration("soon", "--idle")
    with pytest.raises(UsageError, match=r"^'soon' is no duration"):
        text_formats.parse_duration("soon")


@pytest.mark.parametrize("text", ["0", "0K", "0.5"])
def test_a_limit_of_0_is_refused_for_the_servers_would_take_it_for_none(text):
    with pytest.raises(UsageError, match="--bytes cannot be 0"):
        text_formats.parse_size(text, "--bytes")
    with pytest.raises(UsageError, match="--files cannot be 0"):
        text_formats.parse_count("0", "--files")


@pytest.mark.parametrize(("count", "text"), [(0, "0"), (1023, "1023"), (1024, "1.0K"), (3 << 29, "1.5G"), (1 << 70, "1024.0E")])
def test_sizes_are_shown(count, text):
    assert text_formats.size(count) == text


@pytest.mark.parametrize("text", ["8", "rwx", "-1", "10000", "0x7"])
def test_what_is_no_mode_is_refused(text):
    with pytest.raises(UsageError):
        text_formats.parse_mode(text)
    assert text_formats.parse_mode("2770") == 0o2770


def test_columns_are_as_wide_as_their_widest_cell():
    assert text_formats.table(("a", "name"), [(1, "x"), (100, "yy")]).splitlines() == ["A    NAME", "1    x", "100  yy"]


def status(requests: int, read: int) -> dict:
    return {
        "vo": "demo", "up_s": 3700, "requests": {"READ": requests, "LOOKUP": 5}, "errors": {"ENOENT": 2}, "bugs": 0, "outstanding": 1, "lock_waits": 0,
        "inodes": 9, "open_files": 1, "locks": 0, "dirty_bytes": 2048, "ahead_bytes": 0, "read_bytes": read, "written_bytes": 0,
        "mrcs": {"n1": {"up": True, "calls": 3, "failures": 0, "leases": 4, "recalls": 1, "waiting": 0}},
        "osds": {"n1": {"up": True, "calls": 7, "failures": 0}},
        "osd_records": [{"node": "n1", "state": "online", "total_bytes": 4096, "free_bytes": 1024, "used_bytes": 3072, "beat_at": 0, "address": "h:1"}],
    }  # fmt: skip


def test_rates_are_differences_of_two_looks():
    row = top.sample(status(30, 4096), status(10, 0), 2.0)
    assert row["per_s"] == {"requests": 10.0, "read": 2048.0, "written": 0.0}
    assert (row["requests"], row["leases"]) == (35, 4)
    text = top.screen(row)
    assert "10 requests/s" in text
    assert "read 2.0KB/s" in text
    assert "ENOENT 2" in text


def test_damage_is_shown_with_the_command_that_names_the_files():
    sound, bad = status(1, 1), status(1, 1)
    bad["osd_records"][0]["damaged_blocks"] = 3
    for found, told in ((sound, False), (bad, True)):
        row = top.sample(found, None, 1.0)
        for text in (top.screen(row), top.osds_text(row["osds"])):
            assert ("xos fs scrub --node n1" in text) == told
            assert re.search(rf"^n1 +silent +3.0K +1.0K +{3 if told else 0} ", text, re.MULTILINE)


def test_an_object_server_that_was_not_heard_of_is_silent():
    assert top.sample(status(1, 1), None, 1.0)["osds"][0]["state"] == "silent"


@pytest.mark.parametrize(("free_mib", "shown"), [(1025, "online"), (1023, "full"), (0, "full")])
def test_an_object_server_that_gets_no_new_files_is_full(free_mib, shown):
    record = OsdRecord(node="n1", address="", total_bytes=1 << 40, free_bytes=free_mib << 20, beat_at=100)
    assert record.state_at(101) == shown
    assert msgspec.structs.replace(record, state="failing").state_at(101) == "failing"


def test_without_a_terminal_one_look_stands_below_the_other(monkeypatch, capsys):
    class Ended(Exception): ...

    looks = iter([status(1, 1), status(3, 1)])

    async def ask(_method):
        if look := next(looks, None):
            return look
        raise Ended

    monkeypatch.setattr(top, "EVERY_S", 0)
    with pytest.raises(Ended):
        asyncio.run(top.top(SimpleNamespace(ask=ask), once=False, as_json=False))
    said = capsys.readouterr().out
    assert [block.split(",")[0] for block in said.split("\n\nVO")] == ["VO demo on this node", " demo on this node"]
    assert "\x1b" not in said
