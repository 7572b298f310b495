"""Jobs for programs: states, names, numbers, and the text that a job's shell reads, run here by real shells."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from xtreemos.aem import options
from xtreemos.aem.agent.ghost.ports import Hello
from xtreemos.aem.agent.runs.submission.description import describe
from xtreemos.errors import UsageError
from xtreemos.jobs.model import Job, Label, State, chosen, job_of, ranges, state_of, task_number
from xtreemos.jobs.script import Wanted, Word, script
from xtreemos.names import array_id, job_id, job_number, task_id, task_index

ROOT = Path(__file__).parents[3]
ARRAY = array_id(bytes(range(8)))


def ended(outcome="exited", **record):
    return {"state": "ended", "outcome": outcome, "exit": {"code": None, "signal": None, "reason": None, **record}}


@pytest.mark.parametrize(
    ("row", "state"),
    [
        ({"state": "queued"}, State.WAITING),
        ({"state": "starting"}, State.WAITING),
        ({"state": "running"}, State.RUNNING),
        ({"state": "stopped"}, State.SUSPENDED),
        ({"state": "away"}, State.AWAY),
        (ended(code=0), State.DONE),
        (ended(code=3), State.FAILED),
        (ended(signal=11), State.FAILED),
        (ended(signal=15), State.CANCELLED),
        (ended("killed", reason="killed before it started"), State.CANCELLED),
        (ended(signal=9, reason="time limit"), State.TIME_LIMIT),
        (ended(code=137, reason="memory limit"), State.MEMORY_LIMIT),
        (ended("lost", reason="node n2 died"), State.LOST),
        (ended("rejected", reason="the query names nothing"), State.REFUSED),
        ({"state": "exited", "exit": {"code": 0}}, State.DONE),  # a foreground program's
    ],
)
def test_the_state_of_a_row(row, state):
    assert state_of(row) is state
    assert state.is_end == (row["state"] in ("ended", "exited"))


@given(st.binary(min_size=8, max_size=8), st.integers(0, 9999))
def test_a_number_leads_back_to_its_job(random, index):
    for job in (job_id(random), array_id(random), task_id(array_id(random), index)):
        number = job_number(job)
        value = number << 15 if number >> 60 == 0 else number - (1 << 60)
        assert job == "j" + "".join("abcdefghijklmnopqrstuvwxyz234567"[value >> shift & 31] for shift in range(55, -5, -5))
    assert len(str(job_number(array_id(random)))) <= 14


@pytest.mark.parametrize(("tasks", "numbers"), [("0-3", [0, 1, 2, 3]), ("1-9:4", [1, 5, 9]), ("7", [7]), ("3,1,10-11", [3, 1, 10, 11])])
def test_numbers_of_tasks(tasks, numbers):
    assert [number for one in ranges(tasks) for number in one] == numbers
    assert [task_number(tasks, index) for index in range(len(numbers))] == numbers


@pytest.mark.parametrize("tasks", ["", "a", "3-1", "1-3,2", "1-", "1-9:0", "0-10000", ",".join(map(str, range(200)))])
def test_other_lists_of_tasks_are_refused(tasks):
    with pytest.raises(UsageError):
        ranges(tasks)


def test_a_name_is_found_again_in_what_the_manager_keeps():
    for label in (Label("slurm", "my job"), Label("pbs", "x" * 90, "1-9:2,20")):
        assert Label.read(" ".join(label.words())[:160]) == label
    assert Label.read("/usr/bin/sort -n").name == "sort"
    assert Label.read("sh -s mine").name == "sh"


def test_a_number_means_a_job_an_array_or_a_task():
    tasks = [Job(task_id(ARRAY, index), State.RUNNING, Label("slurm", "x", "1-5:2")) for index in range(3)]
    single = Job(array_id(b"12345678"), State.RUNNING, Label("slurm", "y"))
    jobs = [*tasks, single]
    assert [job.task for job in jobs] == [1, 3, 5, None]
    assert chosen(jobs, job_number(ARRAY)) == tasks
    assert chosen(jobs, job_number(ARRAY), 3) == [tasks[1]] == chosen(jobs, tasks[1].number)
    assert chosen(jobs, single.number) == [single]
    assert not chosen(jobs, single.number, 1)
    assert job_of({"job": ARRAY, "state": "queued", "command": None, "reason": "no room"}).reason == "no room"


@pytest.fixture(params=["sh", "bash"])
def run(request, tmp_path):
    """Run a job's text as its node would; return the process."""

    def start(wanted: Wanted, job: str = ARRAY, index: int = 0):
        env = {"PATH": os.environ["PATH"], "XOS_JOB": task_id(job, index), "XOS_INDEX": str(index)}
        words = [request.param, *wanted.label.words()[1:]]
        return subprocess.run(words, input=script(wanted).encode(), env=env, cwd=tmp_path, capture_output=True, check=False)

    return start


def test_a_job_s_shell_knows_its_numbers(run):
    env = {name: Word(f"${name}") for name in ("_job", "_raw", "_task", "_count")}
    for index, task in enumerate((1, 5, 9, 20)):
        done = run(Wanted(["sh", "-c", "echo $_job $_raw $_task $_count"], tasks="1-9:4,20", env=env), index=index)
        assert done.stdout.decode().split() == [str(job_number(ARRAY)), str(job_number(task_id(ARRAY, index))), str(task), "4"]


def test_a_text_is_run_by_its_interpreter_and_leaves_no_file(run, tmp_path):
    text = "#!/usr/bin/env python3\nimport sys\nprint(sys.argv[1:], repr(sys.stdin.read()), '_END')\nsys.exit(7)"
    done = run(Wanted(["a b", "$c"], text=text, env={"TMPDIR": str(tmp_path)}))
    assert (done.stdout, done.stderr, done.returncode) == (b"['a b', '$c'] '' _END\n", b"", 7)
    assert not list(tmp_path.iterdir())
    assert run(Wanted([], text="echo $0 >&2; kill -TERM $$")).returncode == -15


def test_files_are_opened_in_the_working_folder(run, tmp_path):
    (tmp_path / "in").write_text("given")
    both = ["sh", "-c", "cat; echo error >&2"]
    run(Wanted(both, stdin="in", stdout=Word("'out '$_job")))
    assert (tmp_path / f"out {job_number(ARRAY)}").read_text() == "givenerror\n"
    run(Wanted(both, stdin="in", stdout="out", stderr="err"))
    run(Wanted(both, stdin="in", stdout="out", stderr="err", append=True))
    assert ((tmp_path / "out").read_text(), (tmp_path / "err").read_text()) == ("givengiven", "error\nerror\n")
    assert run(Wanted(["echo", "x"], stdout="no/such")).returncode
    assert run(Wanted(["echo", "x"], stdin="nosuch")).stdout == b""


def test_programs_need_no_other_package_for_jobs():
    """They run with a Python of their own, which has our sources on its path."""
    program = f"import sys; sys.path.insert(0, {str(ROOT / 'src')!r}); import xtreemos.jobs, xtreemos.adapters.psij_words"
    subprocess.run([sys.executable, "-I", "-S", "-c", program], check=True)


def test_a_variable_without_a_proper_name_is_refused():
    with pytest.raises(UsageError):
        script(Wanted(["true"], env={"A;B": "x"}))


def test_an_array_of_one_task_is_an_array():
    """A script that submits `--count $N` finds XOS_INDEX whatever N is, and its number is short."""

    def described(*words):
        return describe(options.parse("sub", [*words, "true"]), Hello((b"xos",), env=(b"XOS_INDEX=7",)), "demo", "alice", detached=True)

    one = described("--count", "1")
    assert (one.env["XOS_INDEX"], one.count, task_index(one.job)) == ("0", 1, 0)
    assert described("--count", "1", "--env", "XOS_INDEX=3").env["XOS_INDEX"] == "3"
    assert described().env["XOS_INDEX"] == "7"
