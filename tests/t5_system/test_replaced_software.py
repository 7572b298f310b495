"""pip or git replaces the files of running processes by a release that has nothing in common with theirs."""

import os
import sys

import pytest

from kits import old_session
from kits.grid import ROOT, until
from xtreemos.aem.agent.commands.table import COMMANDS

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="a lab needs root")

COPY = "/var/tmp/replaced"
XOS = f"PYTHONPATH={COPY}/src {sys.executable} -m xtreemos.cli"
AGENT = "$(pgrep -u $UID -f '[m] xtreemos.aem.agent --grid')"
RESTARTED = ("xosd", "osd.demo", "mount.demo")


@pytest.fixture
def copy(grid):
    """The package's directory in a second installation on n2."""
    grid.out(f"mkdir {COPY}; cp -a {ROOT}/src {COPY}; ln -s {ROOT}/build {ROOT}/.venv {COPY}", user=None, node="n2")
    yield grid.file("n2", f"{COPY}/src/xtreemos")
    grid.out(f"rm -r {COPY}", user=None, node="n2")


def test_every_command_works_in_an_old_session(grid, copy):
    assert not [name for name in COMMANDS if f"xos {name}" not in old_session.SCRIPT]
    end_agent = f"old={AGENT}; : >/proc/$old/fd/2; kill -9 $old; while kill -0 $old; do sleep 0.05; done"
    try:
        agent = grid.out(f"{end_agent}; {XOS} whoami >&2; echo {AGENT}", node="n2").strip()
        assert COPY.encode() in grid.file("n2", f"/proc/{agent}/environ").read_bytes()
        until(lambda: "pinned" in grid.file("n2", f"/proc/{agent}/fd/2").read_text(), "the agent has pinned its modules")
        for path in copy.rglob("*.py"):
            path.write_text("raise ImportError('another release')")
        grid.out(old_session.SCRIPT, node="n2", timeout_s=240)
        assert grid.out(f"echo {AGENT}", node="n2").strip() == agent
    finally:
        grid.out(f"{end_agent}; xos whoami", node="n2")
        grid.kill_all()


def test_a_restart_needs_all_successors_and_uses_them(grid, copy):
    def state() -> list[object]:
        return [grid.file("n2", "/var/lib/xtreemos/node/services.json").read_text(), *(grid.pid("n2", one) for one in RESTARTED)]

    before = state()
    (copy / "xtreemfs/client/__main__.py").write_text("import absent")
    failed = grid.sh(f"{XOS} up --restart", user=None, node="n2", timeout_s=120)
    assert failed.returncode == 1
    assert b"the new mount.demo cannot be loaded: ModuleNotFoundError: No module named 'absent'" in failed.stderr
    assert state() == before

    assert "unfinished" not in grid.out("xos up --restart && xos status", user=None, node="n2", timeout_s=120)
    for name in RESTARTED:
        assert grid.pid("n2", name) not in before
        assert b"successor" in grid.file("n2", f"/proc/{grid.pid('n2', name)}/cmdline").read_bytes()
    until(lambda: not grid.sh("xos run -n --node n2 -- ls").returncode, "n2 runs jobs")
