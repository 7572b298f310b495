"""Holds, priorities and changes in the words of the batch systems."""

from dataclasses import replace

import pytest

from xtreemos.adapters.batch import gridengine, pbs, pbs_looking, scontrol, slurm, slurm_looking, tables, updates, words
from xtreemos.errors import UsageError
from xtreemos.jobs.model import Job, Label, State
from xtreemos.names import array_id, job_number, task_id

ONE = Job(array_id(b"12345678"), State.WAITING, Label("slurm", "one"), priority=3, submitted_at=1.0, notes={"time": "600"})
TASKS = [
    Job(task_id(array_id(b"abcdefgh"), index), state, Label("slurm", "fit", "1-3"))
    for index, state in enumerate((State.DONE, State.WAITING, State.WAITING))
]
JOBS, ARRAY = [ONE, *TASKS], job_number(TASKS[0].id)
GRID = words.Grid(lambda _where: [], lambda: JOBS, 0.0, "laptop", list)


def update(line):
    return scontrol.scontrol(line.split(), {}, GRID).update


@pytest.mark.parametrize(
    ("line", "result"),
    [
        (f"hold {ONE.number}", ([ONE], True, {})),
        (f"release {ONE.number},{ARRAY}", ([ONE, *TASKS[1:]], False, {})),
        (f"uhold JobId={ARRAY}_[1,3]", (TASKS[2:], True, {})),
        (f"top {ARRAY}_3", (TASKS[2:], None, {"priority": 4})),
        (f"top {ONE.number}", ([ONE], None, {"priority": 3})),
        (f"update JobId={ONE.number} TimeLimit=1-0 MinMemoryNode=2048", ([ONE], None, {"wall_s": 86400, "memory": 2 << 30})),
        (f"update jobid={ONE.number} timelimit=+30 nice=-2", ([ONE], None, {"more_s": 1800, "priority": 2})),
        (f"update job={ONE.number} TimeLimit+=0:30", ([ONE], None, {"more_s": 30})),
        (f"update job {ONE.number} TimeLimit-=4", ([ONE], None, {"wall_s": 360})),
        (f"update JobId {ONE.number} TimeLimit=-0:30", ([ONE], None, {"wall_s": 570})),
        (f"hold job {ONE.number}", ([ONE], True, {})),
    ],
)
def test_scontrol_names_jobs_and_their_changes(line, result):
    assert update(line) == result


@pytest.mark.parametrize(
    "line",
    [
        "hold",
        "hold 7",
        f"hold {ARRAY}_1",
        "update NodeName=n1 State=DRAIN",
        f"update JobId={ONE.number}",
        *(f"update JobId={ONE.number} {field}" for field in ("NumCPUs=4", "TimeLimit=UNLIMITED", "TimeLimit=-10", "Nice=x")),
        *(f"update JobId={ONE.number} {field}" for field in ("TimeLimit-=+1", "TimeLimit+=-1", "TimeLimit-=", "Nice-=1")),
        f"update JobId={ARRAY} TimeLimit-=1",
        f"update JobId={ONE.number},{ARRAY} TimeLimit-=1",
        "update job",
    ],
)
def test_scontrol_refuses_what_it_cannot_change(line):
    with pytest.raises(UsageError):
        update(line)


def test_submissions_carry_holds_and_priorities():
    def options(command, line):
        return command([*line.split(), "s.sh"], "#!/bin/sh\n", "/work", {}, GRID).wanted.options

    assert options(slurm.sbatch, "-H --nice=7") == {"hold": True, "priority": -7}
    assert (options(slurm.sbatch, "--nice"), options(slurm.sbatch, "")) == ({"priority": -100}, {})
    assert options(pbs.qsub, "-h -p -7") == options(gridengine.qsub, "-h -p -7") == {"hold": True, "priority": -7}
    with pytest.raises(UsageError, match="only jobs of sbatch"):
        slurm.srun(["--hold", "true"], "/work", {}, GRID)


def test_qhold_and_qrls_take_the_names_of_their_systems():
    assert updates.qhold("qhold", [f"{ARRAY}[2].grid"], JOBS, pbs_looking.jobs_named)[:2] == (TASKS[1:2], True)
    assert updates.qhold("qrls", ["-h", "u", "fit"], JOBS, gridengine.jobs_named)[:2] == (TASKS[1:], False)
    for arguments in ([], ["7"], ["-h", "s", "fit"]):
        with pytest.raises(UsageError):
            updates.qhold("qhold", arguments, JOBS, gridengine.jobs_named)


def test_listings_show_a_held_job():
    held = replace(ONE, is_held=True)
    assert (tables.reason(held), pbs_looking.attributes(held)["job_state"]) == ("JobHeldUser", "H")
    assert " hqw " in gridengine.qstat([], lambda: [held]).lines[-1]


def test_squeue_prints_and_sorts_by_an_unsigned_priority_that_is_zero_for_a_held_job():
    jobs = [replace(ONE, is_held=True), replace(ONE, priority=-10), ONE, replace(ONE, priority=-2)]
    lines = slurm_looking.squeue(["-h", "-o", "%y %Q %4p", "-S", "-p"], lambda: jobs).lines
    assert lines == ["-3 2147483651 0.50", "2 2147483646 0.49", "10 2147483638 0.49", "-3 0 0.00"]
    assert slurm_looking.squeue(["-O", "PriorityLong:"], lambda: [ONE]).lines == ["PRIORITY", "2147483651"]
