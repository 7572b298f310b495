"""The batch commands list the limits of jobs that have no notes, from the manager's view to the printed line."""

import json

import msgspec
import pytest

from kits.manager import Bench, answer_of, job_name
from xtreemos.adapters.batch import scontrol, slurm_looking, words
from xtreemos.aem.agent.commands.listings import job_json
from xtreemos.aem.detached_options import DetachedOptions, Parts
from xtreemos.aem.status import JobStatus
from xtreemos.jobs.model import job_of


def listed(**fields):
    bench = Bench()
    bench.submit(1, **fields)
    [view] = msgspec.to_builtins(answer_of(bench.ask("list", brief=True)).result["jobs"])
    return job_of(json.loads(json.dumps(job_json(JobStatus.from_manager(view)))))


def squeue(job):
    return slurm_looking.squeue(["-h", "-o", "%l %C %m %D %b"], lambda: [job]).lines[0]


@pytest.mark.parametrize(
    ("fields", "line"),
    [
        ({"wall_s": float("inf")}, "UNLIMITED 1 0 1 N/A"),
        ({}, "UNLIMITED 1 0 1 N/A"),
        ({"wall_s": 5400.0, "cpus": 2.5, "memory_bytes": 1 << 30}, "1:30:00 3 1024M 1 N/A"),
        ({"course": DetachedOptions(parts=Parts(3, 2.0, 1 << 20, 1))}, "UNLIMITED 6 1M 3 gres:gpu:1"),
        ({"cpus": 4.0, "notes": {"cpus": "3"}}, "UNLIMITED 3 0 1 N/A"),
    ],
)
def test_squeue_shows_the_limits_of_any_detached_job(fields, line):
    assert squeue(listed(**fields)) == line


def test_the_trackable_resources_count_the_gpus_of_all_nodes():
    job = listed(course=DetachedOptions(parts=Parts(3, 2.0, 1 << 20, 2)))
    [line] = scontrol.scontrol(["-o", "show", "job"], {}, words.Grid(jobs=lambda: [job])).listing.lines
    assert "TRES=cpu=6,mem=3M,node=3,gres/gpu=6" in line.split()


def test_scontrol_shows_and_lowers_the_time_limit_of_any_detached_job():
    job = listed(wall_s=600.0, cpus=2.0)
    grid = words.Grid(jobs=lambda: [job])
    [line] = scontrol.scontrol(["-o", "show", "job"], {}, grid).listing.lines
    assert {"TimeLimit=00:10:00", "NumCPUs=2", "TRES=cpu=2,node=1"} <= set(line.split())
    assert scontrol.scontrol(["update", f"job={job.number}", "TimeLimit-=1"], {}, grid).update.changes == {"wall_s": 540}


@pytest.mark.parametrize("value", [float("inf"), float("nan"), -1.0])
def test_a_view_with_an_impossible_limit_is_refused(value):
    with pytest.raises(msgspec.ValidationError):
        JobStatus.from_manager({"job": job_name(1), "limits": {"wall_s": value}})
