"""The user's secret for his display is put into a program's first words here, and goes nowhere else."""

from __future__ import annotations

import struct

import pytest

from xtreemos.aem.agent.runs.foreground.display import COOKIE, cookie_in, has_windows, with_cookie


def entry(family: int, *parts: bytes) -> bytes:
    return struct.pack(">H", family) + b"".join(struct.pack(">H", len(part)) + part for part in parts)


def test_the_secret_is_that_of_this_machine_and_display():
    authority = entry(256, b"other", b"0", COOKIE, b"a") + entry(256, b"here", b"1", COOKIE, b"b") + entry(256, b"here", b"0", COOKIE, b"c")
    assert [cookie_in(authority, "here", number) for number in "012"] == [b"c", b"b", b""]
    assert cookie_in(entry(65535, b"", b"", COOKIE, b"any") + b"\1", "here", "7") == b"any"


@pytest.mark.parametrize(("mark", "order"), [(b"l", "<"), (b"B", ">")])
def test_what_a_program_shows_is_replaced_when_it_is_whole(mark, order):
    setup = mark + struct.pack(f"{order}xHHHH2x", 11, 0, 3, 1) + b"abc\0d\0\0\0"
    assert {with_cookie(setup[:cut], b"s" * 16) for cut in range(len(setup))} == {None}
    assert with_cookie(setup + b"more", b"s" * 16) == mark + struct.pack(f"{order}xHHHH2x", 11, 0, 18, 16) + COOKIE + b"\0\0" + b"s" * 16 + b"more"


@pytest.mark.parametrize(("program", "display", "has"), [("xdpyinfo", ":0", True), ("xdpyinfo", "", False), ("ls", ":0", False), ("none", ":0", False)])
@pytest.mark.needs("xdpyinfo")
def test_only_programs_with_windows_get_the_display_unasked(program, display, has):
    assert has_windows(program, {"DISPLAY": display}) == has
