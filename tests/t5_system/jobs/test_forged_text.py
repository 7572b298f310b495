"""The text of a job neither hides the job nor controls the terminal of somebody who lists it."""

from __future__ import annotations

import json
import shlex

import pytest

from kits.grid import until
from xtreemos.aem.definition.wrappers import NOTIFICATION_SHOWN
from xtreemos.transfer.launch import ARGV

pytestmark = pytest.mark.root


@pytest.fixture(autouse=True)
def _nothing_left(grid):
    yield
    grid.kill_all()


def test_a_job_cannot_pose_as_a_file_transfer_or_a_notification(grid):
    shown = " ".join(ARGV)
    grid.out(f"xos sub --show-as {shlex.quote(shown)} -- sleep 900")
    grid.out(f"xos sub --show-as {shlex.quote(NOTIFICATION_SHOWN)} -- sleep 900")
    child = f"sleep 900 | xos run -- {shlex.join(ARGV)}"
    grid.out(f"xos sub -- sh -c {shlex.quote(child)}")
    until(lambda: [row["command"] for row in json.loads(grid.out("xos ps --json"))].count(shown) == 2, "both jobs are listed")
    assert "notification" in grid.out("xos batch squeue -h -o %j").split()
    grid.out("xos cancel --mine")
    until(
        lambda: not [row for row in json.loads(grid.out("xos ps -a --json")) if row["command"] == shown and not row["exit"]],
        "ended",
    )


def test_a_members_text_is_printed_without_control_characters(grid):
    job = grid.out(r"""xos sub --on $'tags=="a\e[2J\nFORGED"' --note $'comment=c\e[2J\nFORGED' -- true""").strip()
    until(lambda: "FORGED" in grid.out("xos ps"), "the manager has given its reason")
    name = r"$'f\e[2J\nFORGED'"
    grid.out(f"touch {name}")
    try:
        for command in (
            "xos ps -a",
            f"xos ps --why {job}",
            f"xos stat {job}",
            "xos batch squeue -o %k",
            "xos batch sacct -P -o comment",
            "xos batch scontrol show job",
            f"xos fs stat {name}",
            f"xos fs replicas ./{name}",
        ):
            said = grid.out(command)
            assert "?[2J?FORGED" in said, command
            assert "\x1b" not in said, command
        assert json.loads(grid.out(f"xos fs stat --json {name}"))["path"].endswith("f\x1b[2J\nFORGED")
        assert grid.row(job)["notes"]["comment"] == "c\x1b[2J\nFORGED"
        assert "\x1fc?" in grid.out(r"xos batch squeue -h -o $'%i\x1f%k'")
        assert grid.out(r"xos run -- printf '\033[2J'") == "\x1b[2J"
    finally:
        grid.out(f"rm {name}")
