"""DRMAA and PSI/J as mappings: what a template and a specification become, and how an end is told."""

from __future__ import annotations

from datetime import timedelta
from types import SimpleNamespace

import pytest

from xtreemos.adapters import drmaa, psij_words
from xtreemos.errors import UsageError
from xtreemos.jobs.model import Job, Label, State
from xtreemos.names import array_id, job_number

JOB, NAME = array_id(b"12345678"), Label("drmaa", "x")


def template(**given):
    return drmaa.wanted({"remote_command": ["/bin/cat"], **{name: [value] for name, value in given.items()}}, "", "/work", "/home/a")


@pytest.mark.parametrize(
    ("given", "fields"),
    [
        ({}, {"argv": ["/bin/cat"], "name": "cat", "cwd": None, "wall_s": None, "stdin": None}),
        ({"wd": "$drmaa_hd_ph$/x", "job_name": "n"}, {"cwd": "/home/a/x", "name": "n"}),
        ({"wct_hlimit": "", "input_path": "host:/in"}, {"wall_s": None, "stdin": "/in"}),
        ({"wct_hlimit": "01:00:00", "join_files": "y"}, {"wall_s": 3600.0, "stderr": None}),
        ({"js_state": "drmaa_hold", "native_specification": "--nice=5"}, {"options": {"hold": True, "priority": -5}}),
        ({"native_specification": "-h"}, {"options": {"hold": True}}),
        ({"duration_hlimit": "90"}, {"wall_s": 90.0}),
        ({"native_specification": "-shell yes -pe smp 2 -l h_vmem=1G"}, {"cpus": 2, "memory_bytes": 2 << 30}),
        ({"native_specification": "--mem=100 -c 3"}, {"cpus": 3, "memory_bytes": 100 << 20}),
    ],
)
def test_a_template_of_drmaa(given, fields):
    got = template(**given)
    assert {name: getattr(got, name) for name in fields} == fields


@pytest.mark.parametrize("given", [{"start_time": "10:00"}, {"native_specification": "-hold_jid 1"}, {"remote_command": ""}])
def test_what_drmaa_has_and_the_grid_has_not_is_refused(given):
    with pytest.raises(UsageError):
        template(**given)


@pytest.mark.parametrize(
    ("ends", "stat"),
    [({"code": 7}, 0x107), ({"signal": 9}, 0x200 | 9 << 16), ({}, 0x800)],
)
def test_how_a_job_ended_is_one_number(ends, stat):
    assert drmaa.stat_of(Job(JOB, State.FAILED, NAME, **ends)) == stat


class Grid:
    """Jobs of the session, without a grid."""

    def __init__(self, *jobs):
        self.jobs = {job.id: job for job in jobs}

    def look(self):
        return self.jobs


def test_drmaa_holds_and_releases_only_jobs_that_wait():
    session, name = drmaa.Session(), str(job_number(JOB))
    grid = session._jobs = Grid(Job(JOB, State.WAITING, NAME, is_held=True))
    grid.hold, grid.release = (held := []).extend, (released := []).extend
    assert session.answer(["ps", name]) == ["0", "", str(0x12)]
    assert (session.answer(["control", name, "2"])[0], held, released) == ("0", [JOB], [])
    assert (session.answer(["control", name, "3"])[0], held, released) == ("0", [JOB], [JOB])
    session._jobs = Grid(Job(JOB, State.RUNNING, NAME))
    assert [session.answer(["control", name, action])[0] for action in "23"] == ["21", "22"]


def test_a_session_waits_for_each_job_once():
    session, name = drmaa.Session(), str(job_number(JOB))
    session._jobs = Grid(Job(JOB, State.RUNNING, NAME))
    session._left[JOB] = None
    assert session.answer(["ps", name]) == ["0", "", "32"]
    assert session.answer(["wait", "0", name])[0] == "23"
    session._jobs = Grid(Job(JOB, State.FAILED, NAME, code=3))
    assert session.answer(["synchronize", "0", "0", "1", "0", "2", drmaa.ALL])[0] == "0"  # ids that nobody knows are no error
    assert session.answer(["wait", "0", drmaa.ANY])[:4] == ["0", "", name, str(0x103)]
    assert session.answer(["wait", "0", name])[0] == session.answer(["wait", "0", drmaa.ANY])[0] == "18"
    assert session.answer(["control", name, "2"])[0] == "18"


def test_two_threads_are_not_told_of_the_same_job():
    session, job = drmaa.Session(), Job(JOB, State.DONE, NAME, code=0)
    session._jobs, session._left = Grid(job), {JOB: None}
    found = session._find([drmaa.ANY])  # by the slower thread
    assert session.answer(["wait", "0", drmaa.ANY])[0] == "0"
    session._find = lambda _names: found
    assert session.answer(["wait", "0", drmaa.ANY])[0] == str(drmaa.TIMEOUT)


def spec(**changes):
    resources = {"version": 1, "computed_node_count": 1, "computed_process_count": 1, "cpu_cores_per_process": None, "gpu_cores_per_process": None, "memory": None}
    attributes = SimpleNamespace(duration=timedelta(minutes=10), custom_attributes={"xos.where": "node==n2"})
    return SimpleNamespace(
        executable="/bin/date", name=None, environment=None, inherit_environment=True, directory=None, attributes=attributes,
        resources=SimpleNamespace(**{**resources, **changes}),
    )  # fmt: skip


def test_a_specification_of_psij():
    got = psij_words.wanted(spec(computed_process_count=2, gpu_cores_per_process=1), ["launch"])
    assert (got.argv, got.name, got.cpus, got.wall_s, got.where) == (["launch"], "date", 2, 600.0, "(gpus>=2) and (node==n2)")
    with pytest.raises(UsageError):
        psij_words.wanted(spec(computed_node_count=2), [])


def test_psij_hears_of_each_state_on_the_way():
    job = Job(JOB, State.FAILED, NAME, code=143, started_at=2.0, ended_at=3.0)
    assert [one.state for one in psij_words.changes(job, "QUEUED")] == ["ACTIVE", "FAILED"]
    assert [one.state for one in psij_words.changes(job, "ACTIVE", cancelled=True)] == ["CANCELED"]
    assert psij_words.changes(Job(JOB, State.WAITING, NAME), "QUEUED") == []
