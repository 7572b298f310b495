"""pip or git replaces the files of release 0.5 while its nodes run. Their daemons then start helpers by paths that have moved."""

import os
import shutil
import subprocess

import pytest

from kits import moves, released
from kits.grid import ROOT, Grid, until
from xtreemos.foundation.releases import CURRENT, Release

OLD = Release(0, 5)
START = r"""
ln -sfn $PWD ../upgrade
cat >steps <<'END'
echo $RANDOM$RANDOM >/tmp/word; cp /tmp/word $1.word
for step in 1 2; do until [ -e ../go.$1.$step ]; do sleep 0.05; done; echo $step >>$1.log; done
cat /tmp/word
END
(xos run -n --node n2 -- bash steps front >front.out 2>&1 && echo 0 >code || echo $? >code) >/dev/null 2>&1 &
until [ -s front.word ]; do sleep 0.05; done
xos sub -n --checkpoint-every 1h -- bash steps saved >job
until [ -s saved.word ]; do sleep 0.05; done
xos checkpoint $(<job) >checkpoint
touch ../go.saved.1
until [ -s saved.log ]; do sleep 0.05; done
"""
RESTORE = r"""
xos kill -9 $(<job); xos wait $(<job) || [ $? = 137 ]
rm ../go.saved.1
xos restart $(<checkpoint) >job
until xos ps | grep -q "$(<job).* running"; do sleep 0.05; done
"""
FINISH = r"""
touch ../go.{front,saved}.{1,2}
xos wait $(<job); xos logs --stdout $(<job) | cmp - saved.word
until [ -s code ]; do sleep 0.05; done; tail -n 1 front.out | cmp - front.word
echo $(cat code front.log saved.log)
"""


@pytest.fixture
def installed():
    """A copy of the release's checkout, by hard links. It is not below /tmp, which the machines of a lab do not share."""
    copy = ROOT / f"build/in-place-{os.getpid()}"
    subprocess.run(["cp", "-al", released.checkout(OLD), copy], check=True)
    yield copy
    shutil.rmtree(copy)


@pytest.mark.integrity
@pytest.mark.timeout(600)
def test_a_login_and_its_jobs_outlive_the_upgrade_and_the_old_xosd_rolls_files_back(installed):
    grid = Grid(f"t5-{os.getpid()}-in-place", installed)

    def step(script: str) -> str:
        return grid.out(f"set -e; cd -P moves/upgrade\n{script}", timeout_s=120)

    def releases() -> set[str]:
        return set(grid.out('xos nodes --json | grep -Po \'"release": "\\K[0-9.]+\'').split())

    try:
        grid.lab("up", "--nodes", "2", "--core", "1")
        moves.run(grid, START)
        session = grid.out("xos whoami").split()[2]
        logs = [grid.file(node, "/var/log/xtreemos/xosd.log") for node in ("n1", "n2")]
        until(lambda: all("pinned" in log.read_text() for log in logs), "the daemons have pinned their modules")
        for folder in ("src", "build/bin"):
            (installed / folder).rename(installed / f"{folder}.old")
            shutil.copytree(ROOT / folder, installed / folder, symlinks=True)

        step(RESTORE)
        assert step("cat saved.log || true") == "", "the line that the job wrote after its checkpoint is gone"
        step("xos migrate $(<job)")
        assert releases() == {str(OLD)}
        assert not [log for log in logs if "Traceback" in log.read_text()]

        for node in ("n1", "n2"):
            grid.out("xos up --restart", user=None, node=node, timeout_s=120)
            released.wait_serving(grid, node)
        assert step(FINISH) == "0 1 2 1 2\n"
        assert (releases(), grid.out("xos whoami").split()[2]) == ({str(CURRENT)}, session)
    finally:
        grid.lab("down")
