"""The record of a job's state keeps the fields that nodes send and `--json` prints, and adds none."""

import json
from unittest.mock import MagicMock

import pytest

from xtreemos.aem.status import JobStatus
from xtreemos.node.jobs import history

OF_NODE = {
    "job": "j1", "attempt": 2, "user": "alice", "vo": "demo", "node": "n1", "state": "running", "command": "fit", "started_at": 10.0,
    "tty": False, "detached": True, "exit": None, "cpu_s": 1.5, "memory_bytes": 7, "pids": 3, "ancestors": [["j0", 1, False]],
}  # fmt: skip
VIEW = {
    "job": "j1", "user": "alice", "name": "fit", "state": "starting", "node": "n1", "attempt": 2, "losses": 1, "submitted_at": 5.0,
    "started_at": None, "outcome": None, "exit": None, "reason": "", "seq": 9, "moves": 0, "always": False, "restarts": 1,
    "before": [["n2", "exit code 1"]], "among": 3, "step": ["f", "fit", "d"], "ancestors": [],
}  # fmt: skip


def printed(status):
    return json.loads(json.dumps(status.to_wire()))


def test_a_row_of_a_node_is_passed_on_unchanged_even_from_a_later_version():
    row = OF_NODE | {"gpus": [0], "reported": "a field of that version"}
    assert list(printed(JobStatus.from_wire(row)).items()) == list(row.items())


def test_the_fields_of_a_detached_job_are_those_of_the_manager_and_then_of_its_node():
    managed = JobStatus.from_manager(VIEW)
    assert printed(managed) == {
        "job": "j1", "user": "alice", "node": "n1", "state": "starting", "command": "fit", "reason": "", "submitted_at": 5.0,
        "started_at": None, "attempt": 2, "moves": 0, "always": False, "restarts": 1, "before": [{"node": "n2", "what": "exit code 1"}],
        "among": 3, "ancestors": [], "detached": True, "tty": False, "exit": None, "outcome": None, "cpu_s": 0.0, "memory_bytes": 0,
        "label": "", "wrapper": "", "notes": {}, "held": False, "priority": 0, "limits": None,
    }  # fmt: skip
    assert (managed.step.name, managed.seq) == ("fit", 9)
    assert printed(managed.updated_by(JobStatus.from_wire(OF_NODE))) == printed(managed) | OF_NODE


def test_a_job_that_never_started_gets_an_exit_record():
    reason = "killed before it started, since job j0 did not end well"
    status = JobStatus.from_manager(VIEW | {"state": "ended", "outcome": "killed", "reason": reason})
    assert (status.exit, status.reason) == ({"code": None, "signal": None, "reason": reason}, "")
    assert (status.has_failed, status.was_skipped, status.shell_code, status.elapsed_s(99.0)) == (True, True, 75, None)


@pytest.mark.parametrize("cause", ["killed", "lost"])
def test_a_node_says_whether_a_job_was_killed_or_lost_without_the_words_of_its_reason(cause):
    attempt = MagicMock(exit=None, cause=cause, reason="in other words", ended_at=1.0)
    [row] = history.rows([attempt], "n1", ())
    assert JobStatus.from_wire(OF_NODE | {"exit": row.exit}).was_killed == (cause == "killed")


def test_a_node_of_an_earlier_release_says_killed_in_words():
    assert JobStatus.from_wire(OF_NODE | {"exit": {"code": None, "reason": "killed before it started"}}).was_killed
