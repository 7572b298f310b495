"""A VO is closed, and dissolved while one of its machines is off. The shared grid's own VO goes on."""

from __future__ import annotations

import json
import os

import pytest

from kits.grid import until
from kits.traces import STATE, nats_accounts, traces

pytestmark = [pytest.mark.skipif(os.geteuid() != 0, reason="a lab needs root"), pytest.mark.timeout(300)]

VO = "shortlived"
PASSWORD = "echo correct-horse-5 |"


def person(user):
    return f"export XOS_AGENT_DIR=/tmp/t5-{VO}-{user}; mkdir -p -m 700 $XOS_AGENT_DIR; cd /tmp;"


def admit(grid, user, invite):
    accept, login = f"xos vo accept --password-stdin {invite}", f"xos login --password-stdin {user}@{VO}"
    grid.out(f"{person(user)} {PASSWORD} {accept}; {PASSWORD} {login}", user=None)


@pytest.mark.story
def test_a_dissolved_vo_leaves_only_its_audit_also_on_a_node_that_was_off(grid):
    def carol(script):
        return grid.sh(f"{person('carol')} {script}", user=None, timeout_s=150)

    admit(grid, "carol", json.loads(grid.out(f"xos vo create {VO} --admin carol --json", user=None))["invite"])
    grid.out(f"xos join {json.loads(carol('xos vo resource invite --json').stdout)['token']} --yes", user=None, node="n2")
    accounts = nats_accounts(grid, VO)
    until(lambda: carol("xos run --node n2 -- sh -c 'echo thesis-7f3a >~/file; sync ~/file'").returncode == 0, "n2 runs programs")
    for node in ("n1", "n2"):
        assert carol(f"xos sub --node {node} -- sh -c 'echo up; sleep 300'").returncode == 0
    until(lambda: carol("xos ps").stdout.count(b"running") == 2, "both nodes run a job of the VO")
    other = grid.out("xos sub --node n1 -- sleep 300").strip()
    assert traces(grid, "n2", VO, accounts=accounts)

    assert b"is not closing" in carol(f"xos vo dissolve {VO} --finish --now --yes").stderr
    assert b"xos fs export" in carol(f"xos vo dissolve {VO} --yes").stdout
    until(lambda: b"is closing" in carol("xos run --node n2 -- true").stderr, "n2 refuses jobs")
    as_carol = f"setpriv --reuid $(id -u carol.{VO}) --regid $(id -u carol.{VO}) --clear-groups"
    until(lambda: b"Read-only" in carol(f"{as_carol} mktemp -p /home/carol.{VO}").stderr, "the mount of n1 has heard of it, too")
    files = carol(f"{as_carol} sh -c 'cd /home/carol.{VO}; cat file; touch new'")
    assert (files.stdout, b"Read-only" in files.stderr) == (b"thesis-7f3a\n", True)
    assert b"to save their files" in carol(f"xos vo dissolve {VO} --finish --yes").stderr

    grid.lab("kill", "n2")
    try:
        ended = carol(f"xos logout; xos vo dissolve {VO} --finish --now --yes")
    finally:
        grid.lab("start", "n2")
    assert ended.returncode == 0, ended
    until(lambda: VO not in grid.file("n2", f"{STATE}/grid.json").read_text(), "n2 hears of the end", 90)
    grid.wait_takes_jobs("n2")
    for node in ("n1", "n2"):
        assert traces(grid, node, VO, accounts=accounts, words=("thesis-7f3a",)) == [], node
        assert "vo.dissolved" in grid.out(f"xos vo audit {VO}", user=None, node=node)
    assert grid.row(other)["state"] == "running"
    grid.out(f"xos kill {other}")
    assert b"a dissolved VO had the name" in carol(f"xos vo create {VO} --admin carol").stderr
