"""Machines of a lab of four lose their power under programs: a core node for a while, another machine with its disk. For `make soak`."""

from __future__ import annotations

import os

import pytest

from instruments.fspower.cut import Cut
from instruments.fspower.machines import Machines
from instruments.fspower.programs import installed
from instruments.fspower.run import Series, line_of, under_programs
from kits.fsgrid import need_loop_devices
from kits.grid import until

pytestmark = [pytest.mark.timeout(1800), pytest.mark.skipif("XOS_POWER_CUTS" not in os.environ, reason="minutes of power cuts: `make soak` runs them")]


def test_programs_go_on_and_nothing_synced_is_lost_when_machines_die(tmp_path, capsys):
    def names():
        return [line for row in machines.ask("n1", "status")["vos"] for line in row["names"]]

    def while_n3_is_off():
        assert any("n3 are served by" in line for line in names())
        assert b"n3 are served by" in machines.sh("n1", "xos fs volumes 2>&1")

    need_loop_devices()
    everyday = [program for program in installed() if program.name != "PostgreSQL"]  # its start takes long: in `make soak`
    with Machines(f"t5-{os.getpid()}-power") as machines:
        series = Series(machines, tmp_path / "cut")
        for cut, meanwhile in (
            (under_programs(machines, "n3", everyday), while_n3_is_off),
            (Cut("n4", for_good=True, folder=f"{machines.volumes['n3']}/lost"), lambda: None),
        ):
            outcome = series.cut(cut, meanwhile)
            with capsys.disabled():
                print(f"\n{line_of(cut, outcome)}")
            assert outcome.problems == []
        until(lambda: not names(), "n3 has its names again", 150)
        assert series.changed("n3") == []
