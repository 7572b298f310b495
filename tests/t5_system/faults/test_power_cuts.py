"""Machines of a lab of four lose their power under programs."""

from __future__ import annotations

import os

import pytest

from instruments.fspower.cut import Cut
from instruments.fspower.machines import Machines
from instruments.fspower.programs import installed
from instruments.fspower.run import Series, line_of, under_programs
from kits.fsgrid import need_loop_devices
from kits.grid import until

pytestmark = [pytest.mark.timeout(1800), pytest.mark.skipif(os.geteuid() != 0, reason="a lab needs root")]


@pytest.fixture(scope="module")
def machines():
    need_loop_devices()
    with Machines(f"t5-{os.getpid()}-power") as lab:
        yield lab


@pytest.fixture(scope="module")
def series(machines, tmp_path_factory):
    return Series(machines, tmp_path_factory.mktemp("power") / "cut")


def names(machines):
    """Return what `xos status` says of who keeps names."""
    return [line for row in machines.ask("n1", "status")["vos"] for line in row["names"]]


def survive(series, cut, capsys, meanwhile=lambda: None):
    outcome = series.cut(cut, meanwhile)
    with capsys.disabled():
        print(f"\n{line_of(cut, outcome)}")
    assert outcome.problems == []


@pytest.mark.soak(case="power-cuts")
@pytest.mark.soak(case="power-cuts-xfs")
def test_programs_go_on_and_nothing_synced_is_lost_when_machines_die(machines, series, capsys):
    """A core node dies whose names they use: another one serves these."""

    def while_n3_is_off():
        assert any("n3 are served by" in line for line in names(machines))
        assert b"n3 are served by" in machines.sh("n1", "xos fs volumes 2>&1")

    survive(series, Cut("n3", for_good=False, folder=f"{machines.volumes['n3']}/off"), capsys, while_n3_is_off)


@pytest.mark.soak(case="power-cuts")
@pytest.mark.soak(case="power-cuts-xfs")
def test_everyday_programs_end_right_and_a_lost_disk_loses_nothing(machines, series, capsys):
    survive(series, under_programs(machines, "n3", installed()), capsys)
    survive(series, Cut("n4", for_good=True, folder=f"{machines.volumes['n3']}/lost"), capsys)
    until(lambda: not names(machines), "n3 has its names again", 150)  # a minute after it is back
    assert series.changed("n3") == []
