"""A home whose metadata server is away for a while: what programs find in it meanwhile and afterwards. Nothing here removes files where it might be wrong."""

from __future__ import annotations

import contextlib
import os

import pytest

from kits.grid import Shell, until

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="a lab needs root")


@contextlib.contextmanager
def silent_mrc(grid):
    """The metadata server of the homes, on n1, does not answer."""
    stopped = grid.pid("n1", "mrc.demo")
    grid.out(f"kill -STOP {stopped}", user=None)
    try:
        yield
    finally:
        grid.out(f"kill -CONT {stopped}", user=None)


@pytest.mark.soak(case="slow-tests")
def test_a_job_waits_for_its_working_folder_unless_it_has_file_timeouts(grid, own_shell):
    own_shell.do("cd; xos run --node n2 -- true; mkdir -p t5-away && sync . && cd t5-away")
    with silent_mrc(grid):
        killed, job = (own_shell.do(f"xos sub --node n2 -- {what}").split()[-1] for what in ("sleep 999", "pwd"))
        own_shell.do("(xos run --node n2 -- pwd </dev/null >/tmp/t5-waited 2>&1 &)")
        said = own_shell.do("xos run --file-timeouts --node n2 -- pwd </dev/null; echo rc=$?")
        interrupted = own_shell.do("timeout -k 30 5 xos run --node n2 --cwd new -- pwd </dev/null; echo rc=$?", 60)
        own_shell.do(f"xos kill {killed}")
        until(lambda: " killed " in own_shell.do(f"xos ps -a | grep {killed}"), "it ends while its folder is still away")
    assert interrupted.split()[-1] == "rc=124", interrupted
    until(lambda: "/home/alice.demo/t5-away" in own_shell.do("cat /tmp/t5-waited").split(), "the job without timeouts has waited")
    assert said.split()[-1] == "rc=75", said
    assert "t5-away cannot be entered" in said, said
    assert (
        own_shell.do(f"xos wait {job}; xos logs {job}; cd; rm /tmp/t5-waited; rmdir t5-away", 60).split()[-1]
        == "/home/alice.demo/t5-away"
    )


@pytest.mark.soak
def test_who_works_in_a_home_still_does_after_somebody_listed_the_volumes_while_its_server_was_away(grid):
    with contextlib.closing(Shell(grid, node="n2")) as shell:
        shell.do("cd")
        with silent_mrc(grid):
            until(lambda: grid.sh("ls -ld /xos/demo/home-alice", user=None, node="n2").returncode, "its lease has run out")
            grid.sh("ls -l /xos/demo", user=None, node="n2")  # now the name has, too
        until(lambda: shell.do("/bin/pwd") == "/home/alice.demo\n", "the working folder is there")
