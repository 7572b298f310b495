"""Who is invited again: nothing of theirs is lost by it, and what they start after the log-in runs at once."""

from __future__ import annotations

import json
import os

import pytest

from kits.grid import LABS, until

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="a lab needs root")


def accept(grid, token: str) -> str:
    """Have bob set the password that he had; whatever he does next logs him in."""
    password = json.loads((LABS / grid.name / "users.json").read_text())["bob"]
    said = grid.sh("xos vo accept - --password-stdin", user=None, stdin=f"{token}\n{password}\n".encode()).stdout.decode()
    for node in ("n1", "n2"):
        grid.sh("xos logout", user="bob", node=node)
    return said


def test_who_only_lost_a_token_loses_no_programs(grid):
    job = grid.out("xos sub --node n2 -- sleep 1000", user="bob").strip()
    until(lambda: [row["state"] for row in json.loads(grid.out("xos ps --json", user="bob")) if row["job"] == job] == ["running"], "it runs")
    said = grid.out("xos vo invite bob --again")
    assert "works on with the old password" in said
    rows = json.loads(grid.out("xos ps --json", user="bob"))
    assert [row["state"] for row in rows if row["job"] == job] == ["running"]
    assert "sessions with the old password ended" in accept(grid, said.split()[-1])
    rows = json.loads(grid.out(f"xos ps --json; xos kill {job}", user="bob"))
    assert [row["state"] for row in rows if row["job"] == job] == ["running"]


def test_programs_run_at_once_after_a_member_is_back(grid):
    """His files were nobody's meanwhile, on every node: the kernel must ask again whose they are before his first program starts."""
    for node in ("n1", "n2"):
        grid.out("ls -la ~ > /dev/null", user="bob", node=node)
    grid.out("xos vo suspend bob")
    accept(grid, grid.out("xos vo invite bob --again").split()[-1])
    said = grid.out("for i in 1 2 3 4; do for n in n1 n2; do xos run --node $n -- pwd || echo rc $?; done; done", user="bob")
    assert said == "/home/bob.demo\n" * 8
