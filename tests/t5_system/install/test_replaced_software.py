"""pip or git replaces the files of running processes by a release that has nothing in common with theirs."""

import os
import shutil
import subprocess
import sys

import pytest

from kits import old_session, released
from kits.grid import ROOT, until
from xtreemos.foundation.releases import Release

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="a lab needs root")

COPY = "/var/tmp/replaced"
XOS = f"PYTHONPATH={COPY}/src {sys.executable} -m xtreemos.cli"
AGENT = "$(pgrep -u $UID -f '[m] xtreemos.aem.agent --grid')"
END_AGENT = f"old={AGENT}; : >/proc/$old/fd/2; kill -9 $old; while kill -0 $old; do sleep 0.05; done"
FLOWS = r"""
set -e
flow() { mkdir $1; cd $1; shift; printf '[one]\nrun = "echo step >out"\nmakes = ["out"]\n' >f.toml; xos flow "$@" f.toml >&2; cat out; }
flow ~/old-flow-$$
flow /tmp/old-flow-$$ --cwd copy
xos run -n -- sh -c 'echo half >partial; exit 137' || date -r partial +%Y
xos copies --forget --force >&2
"""
RESTARTED = ("xosd", "osd.demo", "mount.demo")


@pytest.fixture
def copy(grid):
    """The package's directory in a second installation on n2."""
    grid.out(f"mkdir {COPY}; cp -a {ROOT}/src {COPY}; ln -s {ROOT}/build {ROOT}/.venv {COPY}", user=None, node="n2")
    yield grid.file("n2", f"{COPY}/src/xtreemos")
    grid.out(f"rm -r {COPY}", user=None, node="n2")


def test_every_command_works_in_an_old_session(grid, copy):
    try:
        agent = grid.out(f"{END_AGENT}; {XOS} whoami >&2; echo {AGENT}", node="n2").strip()
        assert COPY.encode() in grid.file("n2", f"/proc/{agent}/environ").read_bytes()
        until(lambda: grid.file("n2", f"/proc/{agent}/fd/2").read_text().count("pinned") == 2, "both kinds of modules are pinned")
        for path in copy.rglob("*.py"):
            path.write_text("raise ImportError('another release')")
        grid.out(old_session.SCRIPT, node="n2", timeout_s=240)
        assert grid.out(FLOWS, node="n2", timeout_s=120).split() == ["step", "step", "1980"]
        assert grid.out(f"echo {AGENT}", node="n2").strip() == agent
    finally:
        grid.out(f"{END_AGENT}; xos whoami; rm -rf ~/.xos-copies /tmp/old-flow* ~/old-flow*", node="n2")
        grid.kill_all()


def test_an_agent_of_release_0_4_works_with_the_files_of_this_release(grid, copy):
    """That agent pins nothing: it imports flows late, and reads the far end's modules at their first use."""

    def install(checkout):
        shutil.rmtree(copy)
        shutil.copytree(checkout / "src/xtreemos", copy)

    install(released.checkout(Release(0, 4)))
    try:
        agent = grid.out(f"{END_AGENT}; {XOS} whoami >&2; echo {AGENT}", node="n2").strip()
        install(ROOT)
        assert grid.out(FLOWS, node="n2", timeout_s=120).split() == ["step", "step", "1980"]
        assert "0.4" in grid.out("xos whoami", node="n2")
        assert grid.out(f"echo {AGENT}", node="n2").strip() == agent
    finally:
        grid.out(f"{END_AGENT}; xos whoami; rm -rf ~/.xos-copies /tmp/old-flow* ~/old-flow*", node="n2")
        grid.kill_all()
    late = f"""import sys, xtreemos.aem.agent.jobsagent
for name, module in list(sys.modules.items()):
    if name.startswith("xtreemos") and hasattr(module, "__path__"):
        module.__path__ = ["{ROOT}/src/" + name.replace(".", "/")]
import xtreemos.aem.shell.injob, xtreemos.aem.flow.command"""
    subprocess.run([released.checkout(Release(0, 4)) / ".venv/bin/python", "-Ic", late], check=True)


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
