"""Caps, the half-life, maintenance and the jobs ahead, in the Python API and in Slurm's commands. A script stands in for `xos`."""

import json

import pytest

from xtreemos import jobs
from xtreemos.adapters.batch import commands
from xtreemos.errors import XosError
from xtreemos.jobs import client
from xtreemos.names import array_id, job_number

JOB = array_id(b"12345678")
CAPS = [
    {"holder": "", "each": True, "cores": None, "gpus": 4, "jobs": 100},
    {"holder": "students", "each": False, "cores": 256, "gpus": 0, "jobs": None},
]
ANSWERS = {
    "vo cap": {"caps": CAPS},
    "vo half-life": {"half_life_s": 14 * 86400.0},
    "whoami": {"user": "alice", "vo": "demo"},
    "ps": [{"job": JOB, "state": "queued"}],
    "why": {"ahead": {"running_jobs": 12, "running_cpus": 96.0, "waiting_jobs": 1, "waiting_cpus": 4.0, "later": 1}},
    "nodes": [{"node": "n1"}, {"node": "n2", "pause_at": 1_800_000_000}, {"node": "n3", "pause_at": "soon"}],
}


@pytest.fixture
def calls(monkeypatch, tmp_path):
    """Return a function that lists the command lines of `xos` so far."""
    cases = "".join(f"'{verb} '*) echo '{json.dumps(answer)}';;\n" for verb, answer in ANSWERS.items())
    front = tmp_path / "xos"
    front.write_text(f'#!/bin/sh\necho "$*" >>{tmp_path}/calls\ncase "$*" in\n${{REFUSED:-none}}*) exit 1;;\n{cases}esac\n')
    front.chmod(0o755)
    monkeypatch.setattr(client, "xos_path", lambda: str(front))
    monkeypatch.setenv("LOGNAME", "local")
    return lambda: (tmp_path / "calls").read_text().splitlines()


@pytest.fixture
def slurm(calls, capfd):
    def run(line):
        assert commands.main(line.split()) == 0
        printed = capfd.readouterr()
        return printed.out.splitlines(), printed.err

    return run


def test_python_reads_and_sets_caps_and_the_half_life(calls):
    grid = jobs.Jobs()
    assert grid.caps() == grid.caps("-alice") == [jobs.Cap(gpus=4, jobs=100, each=True), jobs.Cap("students", cores=256, gpus=0)]
    grid.set_cap(jobs.Cap("students", gpus=0, each=True))
    grid.set_half_life(7200)
    grid.set_half_life(None)
    assert grid.half_life_s() == 14 * 86400
    assert calls()[1:5] == [
        "vo cap --json -- -alice",
        "vo cap --cores=none --gpus=0 --jobs=none --each -- students",
        "vo half-life -- 7200.000s",
        "vo half-life -- default",
    ]


@pytest.mark.usefixtures("calls")
def test_python_names_a_wrong_argument():
    grid = jobs.Jobs()
    for call in (lambda: grid.set_cap("alice"), lambda: grid.set_half_life("7d"), lambda: grid.ahead([JOB]), lambda: grid.caps(7)):
        with pytest.raises(XosError, match=", not "):
            call()


@pytest.mark.usefixtures("calls")
def test_python_sees_the_jobs_ahead_and_announced_maintenance():
    assert jobs.Jobs().ahead(JOB) == jobs.Ahead(12, 96, 1, 4)
    assert jobs.Jobs().maintenance() == {"n2": 1_800_000_000}


def test_sacctmgr_lists_the_caps_that_bind_the_caller(slurm, calls):
    rows = ["grid||local|100|gres/gpu=4", "grid|students|||cpu=256,gres/gpu=0"]
    assert slurm("sacctmgr -P show assoc")[0] == ["Cluster|Account|User|GrpJobs|GrpTRES", *rows]
    assert "vo cap --json -- alice" in calls()
    assert slurm("sacctmgr -np list Associations where user=alice format=GrpJobs%5,QOS")[0] == ["100||", "||"]
    assert slurm("sacctmgr show assoc format=account,grptres")[0][3].split() == ["students", "cpu=256,gres/gpu=0"]
    assert slurm("sacctmgr -n show assoc user=bob")[0] == slurm("sacctmgr -n list user alice format=account")[0] == []
    assert slurm("sacctmgr -nP show assoc user=alice format=account")[0] == []
    assert "ignored: cluster=x" in slurm("sacctmgr show assoc cluster=x")[1]


def test_scontrol_shows_the_half_life(slurm):
    assert "PriorityDecayHalfLife   = 14-00:00:00" in slurm("scontrol show config")[0]


def test_squeue_start_says_what_is_ahead_of_one_job_but_not_to_a_program(slurm):
    assert "12 running (96 cores), 1 waiting (4 cores)" in slurm(f"squeue --start -j {job_number(JOB)}")[1]
    assert slurm("squeue --start -h")[1] == slurm("squeue --start -o %S")[1] == slurm("squeue")[1] == ""


def test_listings_succeed_where_the_settings_cannot_be_read(slurm, monkeypatch):
    monkeypatch.setenv("REFUSED", "vo")
    assert slurm("sacctmgr show assoc")[0] == []
    assert slurm("scontrol show config")[0][0].startswith("ClusterName")
    monkeypatch.setenv("REFUSED", "why")
    assert len(slurm("squeue --start")[0]) == 2
