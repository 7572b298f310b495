"""What jobd does with a sandbox whose init has not reported the start in time."""

import signal
import subprocess
import time
from unittest.mock import MagicMock

import pytest

from xtreemos.aem.recovery import ends
from xtreemos.foundation.jobd.job import Job
from xtreemos.foundation.jobd.machine import ContainerEnded, State
from xtreemos.foundation.jobd.model import StartRequest


@pytest.fixture
def starting(tmp_path):
    """Yield a function that makes a job whose silent init is a shell script."""
    inits = []

    def make(script):
        inits.append(init := subprocess.Popen(["sh", "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        init.stdout.readline()
        request = StartRequest.from_params({"job": "j.1", "bundle": str(tmp_path / "bundle"), "stdio": "pipes"})
        job = Job(MagicMock(), MagicMock(), MagicMock(), MagicMock(), MagicMock(), request, MagicMock())
        job.pid, job._when_started = init.pid, MagicMock()
        return job, init

    yield make
    for init in inits:
        init.communicate()


def test_a_sandbox_that_has_forked_nothing_is_ended_and_costs_no_retry(starting):
    job, init = starting("echo; read line")
    job._kill_starting(init.pid)
    assert init.wait() == -signal.SIGKILL
    job.machine.on(ContainerEnded(signal.SIGKILL, 0), time.time())
    assert ends.of_record(job.machine.exit.to_wire(), is_part=False) is ends.End.REFUSED


def test_a_sandbox_whose_program_may_have_run_is_awaited(starting):
    job, init = starting("(echo; read line); true")
    job._kill_starting(init.pid)
    init.stdin.close()
    init.stdin = None
    assert (job.machine.state, init.wait()) == (State.STARTING, 0)
