"""The decisions of pre-copy."""

from __future__ import annotations

import asyncio
import time
from dataclasses import replace
from pathlib import PurePath
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from xtreemos.aem.checkpoint_rules import Schedule
from xtreemos.errors import Unreachable
from xtreemos.foundation.criu import waiting, wire
from xtreemos.node.checkpoint.periodic import PeriodicCheckpoints, _Kept
from xtreemos.node.checkpoint.precopy import model, sender
from xtreemos.node.checkpoint.precopy.model import Area
from xtreemos.node.checkpoint.precopy.protection import BYTES_MIN, Protection

MIB = 1 << 20


def smaps(head="rw-p 00000000 00:00 0 ", *, at=MIB, size=8 * MIB, used_kib=4096, flags="rd wr mr mw me ac") -> bytes:
    counters = f"Rss: {used_kib} kB\nShared_Clean: 0 kB\nShared_Dirty: 0 kB\nSwap: 0 kB"
    return f"{at:x}-{at + size:x} {head}\n{counters}\nVmFlags: {flags} \n".encode()


def test_only_large_ordinary_anonymous_areas_count():
    others = [
        smaps("rw-s 00000000 00:01 7 /dev/zero (deleted)"),
        smaps("rw-p 00000000 08:01 7 /lib/x"),
        smaps("rw-p 00000000 00:00 0   [stack]"),
        smaps(flags="rd wr lo"),
        smaps(size=MIB),
        smaps(used_kib=8),
        smaps(size=1 << 40),
    ]
    text = b"".join([smaps(), smaps("rw-p 00000000 00:00 0   [heap]", flags="rd wr nh"), *others])
    assert list(model.areas_in(text, 9, 2, may_be_huge=True)) == [
        Area(9, 2, MIB, 9 * MIB, 4 * MIB, may_be_huge=huge) for huge in (True, False)
    ]


@pytest.mark.parametrize(
    ("head", "at", "flags", "count"),
    [
        ("---p 00000000 00:00 0 ", 9 * MIB, "mr", 2),
        ("rw-p 00000000 00:00 0 ", 9 * MIB, "rd wr mr mw me ac hg", 2),
        ("rw-p 00000000 00:00 0 ", 9 * MIB, "rd wr mr mw me ac", 1),
        ("---p 00000000 00:00 0 ", 10 * MIB, "mr", 1),
        ("---p 00000000 00:00 0 ", 9 * MIB, "mr nh", 1),
        ("---p 00000000 00:00 0 ", 9 * MIB, "mr nr", 1),
        ("r--p 00000000 08:01 7 /lib/x", 9 * MIB, "rd", 1),
    ],
)
def test_an_area_takes_the_neighbours_along_with_which_it_could_merge(head, at, flags, count):
    text = smaps() + smaps(head, at=at, size=4096, used_kib=0, flags=flags)
    assert len(list(model.areas_in(text, 9, 2, may_be_huge=True))) == count


def test_a_region_is_never_divided(monkeypatch):
    layout, opened = model.Layout(), Area(1, 1, 0, MIB, MIB)
    region = [opened, Area(1, 1, MIB, 2 * model.MARGIN_BYTES, 0, region_offset=MIB)]
    layout.plan([opened])
    layout.plan(region)
    assert [one.window for one in layout.placed.values()] == [1, 1]
    monkeypatch.setattr(model, "AREAS_MAX", 1)
    assert model.choose(region) == []


def forked(pid: int, *, shared_mib: int = 100, frame: int = 1) -> Area:
    """Return 100 MiB of one of two processes that share their first pages."""
    area = Area(pid, pid, 0, 100 * MIB, 100 * MIB, shared_mib * MIB, proportional_bytes=100 * MIB - shared_mib * MIB // 2)
    return replace(area, samples=frozenset((at, frame) for at in area.sample_addresses if at < area.shared_bytes))


def windows_after(layout: model.Layout, *areas: Area) -> tuple[list[str], list[tuple[int, int]]]:
    """Return the new overlays, and rows of (pid, window) in the pager's order."""
    overlays = [one for one in layout.plan(areas) if one.startswith("overlay")]
    return overlays, [(area.pid, found.window) for area, found in layout.placed.items()]


def test_each_family_gets_overlays_on_the_member_that_shares_most():
    areas = forked(1, shared_mib=60), forked(2), forked(3, frame=2), forked(4, frame=2), forked(5, shared_mib=1)
    assert windows_after(model.Layout(), *areas) == (["overlay 1", "overlay 0"], [(2, 0), (3, 1), (5, 4), (4, 2), (1, 3)])


def test_workers_come_and_go_without_a_new_base_or_more_overlays():
    layout = model.Layout()
    layout.plan([forked(1, shared_mib=0)])
    assert windows_after(layout, forked(2), forked(1, shared_mib=99)) == (["overlay 0"], [(1, 0), (2, 1)])
    assert windows_after(layout, forked(3), forked(1)) == ([], [(1, 0), (3, 1)])


def test_a_fork_that_is_left_to_criu_counts_as_lost_sharing():
    areas = [forked(1), forked(2)]
    assert (model.allowed_bytes(areas, areas), model.allowed_bytes(areas, areas[:1])) == (118 * MIB, 18 * MIB)


def test_criu_shares_nothing_between_areas_with_different_bounds():
    assert model.least_bytes_after_criu([forked(1), forked(2)]) == 100 * MIB
    assert model.least_bytes_after_criu([forked(1), replace(forked(2), end=101 * MIB)]) == 200 * MIB


@pytest.mark.parametrize(
    ("sizes", "goes_on"),
    [([], True), ([0], False), ([900, 90], True), ([900, 800], False), ([900, 2], False), ([900, 400, 200, 99, 50, 20], False)],
)
def test_rounds_end_when_they_are_small_or_stop_shrinking(sizes, goes_on):
    assert model.needs_another_round([size * MIB for size in sizes]) == goes_on


@given(st.lists(st.lists(st.integers(0, 100), unique=True).map(sorted), max_size=5))
def test_the_target_keeps_exactly_the_ranges_of_the_latest_areas(rounds):
    layout, sizes, kept = model.Layout(), [], set()
    for bounds in rounds:
        areas = [Area(1, 1, start << 30, end << 30, MIB) for start, end in zip(bounds[::2], bounds[1::2], strict=False)]
        touched = {"clear": set(), "area": set()}
        for verb, *words in map(str.split, layout.plan(areas)):
            if verb == "window":
                sizes.append(int(words[0]))
                continue
            window, offset, size = map(int, words[:3])
            assert offset + size <= sizes[window]
            touched[verb] |= {(window, at) for at in range(offset, offset + size, 1 << 30)}
        assert touched["clear"] == kept - touched["area"]
        kept = touched["area"]
        assert len(kept) << 30 == sum(one.end - one.start for one in areas)


def test_a_restore_fails_if_criu_has_seen_an_area_with_other_bounds():
    def plan(end: int) -> bytes:
        message = wire.encode([(14, wire.SIZED, wire.encode([(1, 0, MIB), (2, 0, end), (7, 0, 0x201)]))])
        areas = waiting.Areas(f"1\n5 {MIB} 0 0 {4 * MIB}\n".encode())
        areas.tag(5, bytes(4) + len(message).to_bytes(4, "little") + message)
        return areas.plan(b"", 0)

    assert plan(5 * MIB)
    with pytest.raises(wire.BadImage, match="has not seen"):
        plan(6 * MIB)


@pytest.mark.parametrize("reads", [False, True])
def test_a_round_ends_when_the_target_is_silent(monkeypatch, reads):
    monkeypatch.setattr(sender, "SILENT_S_MAX", 0.01)
    never = asyncio.Event().wait
    call, outlet = Mock(receive=never), Mock(sent_bytes=0)
    source = SimpleNamespace(
        round_to=AsyncMock() if reads else lambda _copy: never(), confine=lambda _room: None, planned_bytes=MIB
    )
    with pytest.raises(Unreachable, match="no progress"):
        asyncio.run(sender.Sender(None, SimpleNamespace(exit=None), call, source, outlet=outlet, tell=None).send_last(0))


@pytest.mark.parametrize(("left_s", "cancels"), [(3000, False), (100, True)])
def test_only_the_last_checkpoint_cancels_the_rounds_even_if_a_save_waits_already(left_s, cancels):
    running = Mock(state="running", is_frozen=False, waits_for=None, exit=None, is_leaving=False, eviction="", added_s=0.0)
    saver = Mock(jobs=Mock(live={"j.1": running}, bytes_to_save=lambda _running: 1 << 30), moments=Mock(take_gaps=list))
    keeping = PeriodicCheckpoints(saver, None, None)
    keeping._kept["j.1"] = _Kept(Schedule(0, time.monotonic() + left_s, 3600), is_saving=True)
    keeping.look()
    assert saver.cancel_rounds.called == cancels


def test_only_large_or_checked_jobs_are_stopped_for_write_protection():
    plain, checked = (Protection(PurePath("/job")), Protection(PurePath("/job"), is_checked=True))
    assert plain.commands(BYTES_MIN - 1) == checked.commands(0) == []
    assert plain.commands(BYTES_MIN) == ["protect 250 0 /job/cgroup.threads"]
    assert checked.commands(1) == ["protect 5000 1 /job/cgroup.threads"]


def test_the_samples_of_forks_meet_and_follow_no_stride():
    coarse, fine = (model.Area(1, 1, 1 << 30, 2 << 30, 1 << 30, shared_bytes=size).sample_addresses for size in (1 << 30, 1 << 27))
    assert set(coarse) < set(fine)
    assert len({at % (2 << 20) for at in coarse}) > len(coarse) // 2
