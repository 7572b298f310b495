"""A log-out in a real grid: what was closed before is there, what acts by the session's ticket is closed, and a second log-in leaves nothing behind."""

from __future__ import annotations

import json
import os
import time

import pytest

from kits.grid import LABS, until
from xtreemos.vo.model import SESSION_S_MAX

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="a lab needs root")

VOLUME = "/xos/demo/t5-bobs"


@pytest.fixture
def volume(grid):
    """One of bob's, in which names are made ahead."""
    grid.renew("bob")
    grid.out("xos fs mkvol t5-bobs --create-ahead", user="bob")
    yield "t5-bobs"
    grid.out("xos fs rmvol t5-bobs --force --yes", user="bob")


MAKE = """
import os, itertools
try:
    for number in itertools.count():
        with open(f"{number}", "x") as file:
            file.write("text")
        print(number, flush=True)
except PermissionError:
    pass
"""


@pytest.mark.integrity
def test_every_file_that_was_closed_before_a_log_out_is_there_after_it(grid, volume):
    said = grid.out(f"cd {VOLUME}; (python3 -c '{MAKE}' | tail -n 1) & until [ -e 500 ]; do sleep 0.05; done; xos logout >&2; wait", user="bob")
    last = int(said)
    assert last > 100
    sizes = grid.out(f"cd {VOLUME}; stat -c '%n %s' $(seq 0 {last}) | grep -c ' 4$'", user="bob", node="n2")
    assert int(sizes) == last + 1


@pytest.mark.guard
def test_a_mount_as_root_is_closed_while_its_owner_is_logged_out(grid, volume):
    grid.out("echo text > /xos/demo/t5-bobs/f; sync /xos/demo/t5-bobs/f", user="bob", node="n2")
    grid.out(f"mkdir -p /tmp/t5-r; xos fs mount --root {volume} /tmp/t5-r", user=None, node="n2")
    try:
        reads = "cat /tmp/t5-r/f"
        assert grid.out(reads, user=None, node="n2") == "text\n"
        grid.out("xos logout", user="bob", node="n1")  # a program that was sent from there may have left a ticket on n2
        grid.out("xos logout", user="bob", node="n2")
        refused = until(lambda: (done := grid.sh(reads, user=None, node="n2")).returncode and done, "it is closed")
        assert b"Permission denied" in refused.stderr
        grid.out("true", user="bob", node="n2")  # logs him in
        until(lambda: grid.sh(reads, user=None, node="n2").stdout == b"text\n", "it is open again")
    finally:
        grid.out("xos fs umount /tmp/t5-r; rmdir /tmp/t5-r", user=None, node="n2")


def test_a_second_log_in_prolongs_the_session_or_is_refused_in_a_line_and_leaves_no_process(grid):
    agents = "pgrep -u bob -f '[a]em.agent --grid'"
    grid.out("true", user="bob")
    before = grid.out(agents, user=None)
    passwords = json.loads((LABS / grid.name / "users.json").read_text())

    def log_in(user):
        return grid.sh(f"xos login {user}@demo --password-stdin", user="bob", stdin=passwords[user].encode() + b"\n")

    mine = json.loads(grid.out("xos whoami --json", user="bob"))
    until(lambda: int(time.time()) + SESSION_S_MAX > mine["ends_at"], "the next second")
    assert log_in("bob").stdout.startswith(b"still logged in as bob@demo; the session renews itself until 2")
    later = json.loads(grid.out("xos whoami --json", user="bob"))
    assert later["sid"] == mine["sid"]
    assert later["ends_at"] > mine["ends_at"]
    assert log_in("alice").stderr == b"xos: you are logged in on this machine already, as bob@demo; to end that session: xos logout --vo demo\n"
    until(lambda: grid.out(agents, user=None) == before, "the second agent has ended")
