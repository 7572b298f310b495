"""What options, states and columns of batch systems become: tables, without a grid. The calls are those of the clients that are named."""

from __future__ import annotations

import json
import re
import subprocess
import time
from dataclasses import replace
from unittest.mock import Mock

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from xtreemos.adapters import drmaa, psij_words
from xtreemos.adapters.batch import (
    gridengine,
    hostlists,
    moments,
    pbs,
    pbs_looking,
    scontrol,
    slurm,
    slurm_looking,
    slurm_nodes,
    steps,
    tables,
    words,
)
from xtreemos.adapters.batch.commands import ends_to_tell
from xtreemos.adapters.batch.options import Answered
from xtreemos.adapters.batch.slurm_options import SALLOC, SBATCH, SRUN
from xtreemos.aem.agent.runs.control import status_query
from xtreemos.aem.definition import prologue
from xtreemos.aem.status import JobStatus
from xtreemos.errors import UsageError
from xtreemos.jobs.model import Job, Label, State, job_of
from xtreemos.jobs.script import Wanted, Word, script
from xtreemos.names import array_id, job_number, task_id

ONE, ARRAY = array_id(b"12345678"), array_id(b"abcdefgh")
NUMBER, NUMBERS = job_number(ONE), job_number(ARRAY)
TIMES = {"submitted_at": 1e6, "started_at": 1e6 + 1, "ended_at": 1e6 + 4}
RUNNING = Job(ONE, State.RUNNING, Label("slurm", "my job"), "alice", "n1", elapsed_s=3700.0)
FAILED = Job(
    task_id(ARRAY, 1),
    State.FAILED,
    Label("slurm", "fit", "1-5:2"),
    "alice",
    "n2",
    code=3,
    elapsed_s=61.0,
    memory_bytes=2 << 20,
    **TIMES,
)
KILLED = Job(task_id(ARRAY, 2), State.CANCELLED, Label("slurm", "fit", "1-5:2"), "alice", "n2", signal=15, **TIMES)
JOBS = [RUNNING, FAILED, KILLED]
WIDE = "the job wants 2 nodes at once, and 0 can take it now"
UNHEALTHY = "takes no new jobs because its health script fails: /scratch is not mounted"
ENV = {"HOME": "/home/alice", "USER": "alice", "A": "mine"}
NOW = time.mktime((2027, 3, 10, 12, 0, 0, 0, 0, -1))
NODES = [{"node": f"n{at}", "cpus": 8, "memory": 1 << 30, "running": at == 2, "serves": at != 4} for at in (1, 2, 3, 4)]
NODES[0]["gpu_cards"] = ["GPU-1 nvidia 32768M 550.1 Tesla V100-SXM2-32GB"]
GRID = words.Grid(lambda _where: NODES, lambda: JOBS, NOW, "laptop", lambda: [*NODES, {"node": "n9", "silent": True}])


def test_every_table_knows_every_state():
    for table in (tables.STATES, pbs_looking.STATES, drmaa.STATES, psij_words.STATES):
        assert set(table) == set(State)
    assert set(gridengine.STATES) == {state for state in State if not state.is_end}


# ---- sbatch


def sbatch(*options, text="#!/bin/sh\n"):
    return slurm.sbatch([*options, "dir/s.sh", "-x"], text, "/work", ENV, GRID).wanted


def notes(*options, text="#!/bin/sh\n"):
    return "\n".join(slurm.sbatch([*options, "s.sh"], text, "/work", ENV, GRID).notes)


@pytest.mark.parametrize(
    ("options", "fields"),
    [
        (
            "",
            {
                "name": "s.sh",
                "argv": ["-x"],
                "cwd": None,
                "inherit": True,
                "cpus": None,
                "wall_s": None,
                "stdout": 'slurm-"$_raw".out',
                "stderr": None,
            },
        ),
        ("-J a -c 4 -n2 --mem 4G", {"name": "a", "cpus": 8, "memory_bytes": 4 << 30}),
        ("--mem-per-cpu 100 -c 2 --ntasks-per-node=1", {"cpus": 2, "memory_bytes": 200 << 20}),
        ("-t 90", {"wall_s": 5400.0}),
        ("-t 1-2", {"wall_s": 93600.0}),
        ("--time=1-02:03:04", {"wall_s": 93784.0}),
        ("-t 2:30", {"wall_s": 150.0}),
        ("-t UNLIMITED --mem 0", {"wall_s": None, "memory_bytes": None}),
        (
            "-o %x-%u-%%-%a.txt -e err --open-mode=append",
            {"stdout": 's.sh-alice-%-"4294967294".txt', "stderr": "err", "append": True},
        ),
        ("--array 1-9:2 -o %A_%a", {"tasks": "1-9:2", "stdout": '"$_job"_"$_task"'}),
        ("-w n3 --exclude n1,n2", {"node": "n3", "where": "node!=n1 and node!=n2"}),
        ("-C big&(a|b) --gres=gpu:a100:2", {"where": "(tags==big and (tags==a or tags==b)) and gpus>=2"}),
        ("--mail-type end --mail-type fail", {"options": {"notify": "mail"}}),
        ("--mail-type BEGIN,FAIL", {"options": {"notify": "mail:fail"}}),
        ("--mail-type ALL --mail-type NONE", {"options": {}}),
        ("-p long -A me --qos q --comment x --mail-type ALL --no-requeue", {"where": None, "retry": 0}),
        ("--reservation rabcdefgh2345", {"reservation": "rabcdefgh2345"}),
        ("--reservation maintenance", {"reservation": None}),
        ("--requeue -D /data", {"retry": 3, "cwd": "/data"}),
        ("--export NONE", {"inherit": False}),
        ("--export B=1,C=x", {"inherit": False}),
        ("--export ALL,B=1", {"inherit": True}),
        ("--export A,NOSUCH", {"inherit": False}),
        ("--array 0-2%3 --job=x -t 0:0", {"tasks": "0-2", "at_once": 3, "name": "x", "wall_s": None}),
        ("-N 2 --ntasks-per-node 3 -c2 --mem-per-cpu 1M", {"nodes": 2, "cpus": 6, "memory_bytes": 6 << 20}),
        ("-n 20", {"nodes": 3, "cpus": 7}),
        ("-n 20 -N 1", {"nodes": 1, "cpus": 20}),
        ("-n 5 --ntasks-per-node 2", {"nodes": 3, "cpus": 2}),
        ("-w n[1-2] -x n[08-09]", {"nodes": 2, "node": None, "where": "node!=n08 and node!=n09 and (node==n1 or node==n2)"}),
        ("--gres=gpu:v100:2", {"where": "gpus>=2", "gpu_query": "model=='v100'"}),
        ("--gpus-per-node=Tesla_V100-sxm2:1", {"gpu_query": "model=='teslav100sxm2'"}),
        ("--gres=gpu:v10:1", {"gpu_query": ""}),
        ("-N2 -G 4 --cpus-per-gpu 3 --mem-per-gpu 1G", {"where": "gpus>=2", "cpus": 6, "memory_bytes": 2 << 30}),
        ("--exclusive=user", {"cpus": 8}),
        ("--begin now+1hour", {"begin_at": NOW + 3600}),
        ("--no-requeue", {"requeue_signal": 0}),
        (f"-d afternotok:{NUMBER},after:{NUMBERS}_3", {"after": [f"{ONE[:-3]}:failed", f"{FAILED.id}:started"]}),
        (f"-a 1,3,5 -d aftercorr:{NUMBERS}", {"after": [f"{ARRAY[:-3]}:each"]}),
        ("-J other -d singleton", {"after": ["singleton"]}),
    ],
)
def test_options_of_sbatch(options, fields):
    got = sbatch(*options.split())
    assert {name: getattr(got, name) for name in fields} == fields


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ("-d afterok:1?afterok:2", "is not possible"),
        (f"-a 0-2 -d aftercorr:{NUMBERS}", "do not correspond"),
        ("--array 1-1000000000", "at most"),
        ("--mem 1G --mem-per-cpu 1G", "mutually exclusive"),
        ("--m 1", "ambiguous"),
        ("-n 0", "from 1"),
        ("-x n[1-999999999]", "more than"),
        ("--nosuch", "unrecognized"),
        ("--mem lots", "no size"),
        ("--gres=fpga:1", "GPUs only"),
        ("-N 4 -w n[1-3]", "names 3"),
    ],
)
def test_what_sbatch_refuses_it_explains(options, why):
    with pytest.raises(UsageError, match=why):
        sbatch(*options.split())


@pytest.mark.parametrize("options", ["--nice 10", "--nice -5", "--kill-on-bad-exit 1", "--gres=gpu:1,gpumem:10g"])
def test_what_the_release_accepted_is_still_accepted(options):
    for line, text in ((f"{options} s.sh", ""), ("s.sh", f"#SBATCH {options}\n")):
        wanted = slurm.sbatch(line.split(), f"#!/bin/sh\n{text}", "/work", ENV).wanted
        assert (wanted.name, wanted.argv, wanted.cpus) == ("s.sh", [], None)


def test_the_command_line_wins_over_the_script():
    text = '#!/bin/bash\n#SBATCH -J "from script" -c 2\n\n# text\n#SBATCH --exclusive\necho\n#SBATCH --nosuch\n'
    order = slurm.sbatch(["-c3", "s.sh"], text, "/work", ENV)
    assert (order.wanted.name, order.wanted.cpus) == ("from script", 3)
    assert "s.sh:7" in order.notes[0]
    assert sbatch("--mem=64G", text="#!/bin/sh\n#SBATCH --mem-per-cpu=1G\n").memory_bytes == 64 << 30
    from_variables = slurm.sbatch(["-c3", "s.sh"], text, "/work", {"SBATCH_JOB_NAME": "x", "SBATCH_TIMELIMIT": "2"}).wanted
    assert (from_variables.name, from_variables.wall_s) == ("x", 120)
    with pytest.raises(UsageError, match="batch script"):
        sbatch(text="echo\n")


def test_the_calls_of_clients_are_understood():
    nextflow = "#!/bin/bash\n#SBATCH -J nf-x\n#SBATCH -o /w/.command.log\n#SBATCH --no-requeue\n#SBATCH --signal B:USR2@30\n#SBATCH -t 01:00:00\n#SBATCH --mem 1024M\n"
    got = sbatch(text=nextflow)
    assert (got.stdout, got.wall_s, got.memory_bytes) == ("/w/.command.log", 3600.0, 1 << 30)
    wrap = slurm.sbatch(["--parsable", "--wrap", "echo 1"], None, "/work", ENV)
    assert (wrap.parsable, wrap.wanted.text, wrap.wanted.argv) == (True, "#!/bin/sh\necho 1\n", [])


@pytest.mark.parametrize(
    ("options", "note"),
    [
        ("--mail-type ALL --mail-user a", "ignored: --mail-user (mail goes only"),
        ("--mail-type begin,end", "ignored: --mail-type=BEGIN ("),
        ("--reservation rabcdefgh", "ignored: --reservation=rabcdefgh"),
        ("-p gpu", "ignored: --partition=gpu"),
        ("--gres gpu:a100:1", "GPU type a100"),
        ("--gres gpu:a100:1,gpu:v100:1", "GPU types a100, v100"),
        ("--signal USR1", "no time limit"),
        ("--cpus-per-gpu 2", "ignored: --cpus-per-gpu"),
        ("-a 1-2 -o out-%A", "overwrite each other"),
        ("-o out-%z", "%z in out-%z is no placeholder"),
    ],
)
def test_an_option_without_effect_is_named(options, note):
    assert note in notes(*options.split())


@pytest.mark.parametrize(
    ("options", "new_nodes", "is_obeyed"),
    [
        ("-c4 --hint=nomultithread", 2, True),
        ("-n4 --threads-per-core=1", 2, True),
        ("-c4 --hint=nomultithread", 1, False),
        ("-c4 --hint=multithread", 2, False),
        ("--threads-per-core=1", 2, False),
    ],
)
def test_one_thread_of_each_core_is_asked_for_if_all_nodes_know_that(options, new_nodes, is_obeyed):
    grid = words.Grid(nodes=lambda where: [{"cpus": 8}] * (new_nodes if where == "release>=0.5" else 2))
    line = [*options.split(), "prog"]
    for order in (slurm.sbatch(line, "#!/bin/sh\n", "/w", ENV, grid), slurm.srun(line, "/w", ENV, grid)):
        assert (order.wanted.options, bool(order.notes)) == (({"no-smt": True}, False) if is_obeyed else ({}, True))


@pytest.mark.parametrize(("table", "understand"), [(SBATCH, None), (SALLOC, slurm.salloc), (SRUN, slurm.srun)])
def test_every_option_changes_the_job_or_is_refused_or_named(table, understand):
    """Two values of one option, or a flag and its absence, never give the same order without a word."""

    def outcome(*options):
        line = ["-N2", "-n4", "-G2", "-t9", *options, "prog"]
        try:
            return understand(line, "/w", ENV, GRID) if understand else slurm.sbatch(line, "#!/bin/sh\n", "/w", ENV, GRID)
        except (UsageError, Answered):
            return None

    already_so = {"--ignore-pbs", "--exact", "--overlap", "--preserve-env"}
    plain = outcome()
    declared = [one for one in table.options if one.fate != "implied" and one.key not in already_so]
    assert [one.key for one in declared if outcome(one.key + ("=3" if one.takes else "")) == plain] == []


@pytest.mark.parametrize("line", ["#SBATCH--array=1-2", "#SBATCH\xa0--array=1-2", "#SBATCH --array\xa01-2 # bob's"])
def test_directives_are_read_as_slurm_reads_them_and_with_odd_spaces(line):
    assert sbatch(text=f"#!/bin/sh\n{line}\n").tasks == "1-2"


def test_a_broken_directive_is_reported_with_its_line():
    with pytest.raises(UsageError, match=r"dir/s\.sh:2: no closing quotation"):
        sbatch(text="#!/bin/sh\n#SBATCH --comment=bob's\n")
    assert "s.sh:2" in notes(text="#!/bin/sh\n  #SBATCH -n 2\n")
    assert "submit this script with qsub" in notes(text="#!/bin/sh\n#PBS -N x\n")


def test_singleton_is_left_to_the_manager():
    assert sbatch("-J", "my job", "-d", "singleton").after == ["singleton"]


def test_a_job_may_name_an_image_and_a_step_may_not():
    line = ["--container-image=registry.example#a:1", "prog"]
    for command in (slurm.srun, slurm.salloc):
        assert command(line, "/work", ENV, GRID).wanted.image == "registry.example/a:1"
    with pytest.raises(UsageError, match="software of its job"):
        steps.step_of(SRUN.parse(line), Mock(), {})
    with pytest.raises(UsageError, match="with --container-image"):
        sbatch("--container=/bundle")


@pytest.mark.parametrize(
    ("options", "count"), [((), None), (("-N2",), None), (("-N2", "-n3"), "3"), (("-N2", "--ntasks-per-node=2"), "4")]
)
def test_a_job_is_told_a_number_of_tasks_only_if_it_has_asked_for_one(options, count):
    for wanted in (sbatch(*options), slurm.salloc(options, "/work", ENV, GRID).wanted):
        assert (wanted.env.get("SLURM_NTASKS"), wanted.env.get("SLURM_NPROCS")) == (count, count)
    assert slurm.srun(["prog"], "/work", ENV, GRID).wanted.env["SLURM_NTASKS"] == "1"


def test_srun_and_salloc_outside_a_job_are_foreground_jobs():
    one = slurm.srun(["-n1", "-c", "2", "--mem=1G", "--pty", "--export=B=1", "prog", "-n", "4"], "/work", ENV, GRID)
    assert (one.wanted.argv, one.wanted.cpus, one.wanted.env["B"], one.wanted.inherit, one.terminal) == (
        ["prog", "-n", "4"],
        2,
        "1",
        False,
        True,
    )
    many = slurm.srun(["-N2", "-lo", "%t.txt", "prog"], "/work", ENV, GRID).wanted
    assert (many.nodes, many.argv) == (2, ["srun", "--label", "--output=%t.txt", "--", "prog"])
    assert slurm.salloc(["-N2"], "/work", ENV, GRID).wanted.env["SLURM_JOB_NODELIST"] == "p[0-1]"


@pytest.mark.parametrize(
    ("text", "shown"),
    [("16:00", "03-10 16:00"), ("9am", "03-11 09:00"), ("tomorrow", "03-11 00:00"), ("teatime", "03-10 16:00"), ("now+2days", "03-12 12:00"),
     ("2027-04-01T08:30:00", "04-01 08:30"), ("04/02/27", "04-02 00:00"), ("0403-07:15", "04-03 07:15")],
)  # fmt: skip
def test_start_times(text, shown):
    assert time.strftime("%m-%d %H:%M", time.localtime(moments.slurm_at(text, NOW))) == shown


@given(st.lists(st.from_regex(r"[ab]{1,2}[0-9]{0,3}", fullmatch=True), max_size=8))
def test_a_list_of_hosts_survives_its_short_form(hosts):
    assert hostlists.expand(hostlists.compress(hosts)) == hosts


# ---- squeue, sacct, scancel, sinfo


def is_alice(name):
    return name in ("alice", "alice.demo")


@pytest.mark.parametrize(
    "command",
    [slurm_looking.squeue, slurm_looking.sacct, slurm_looking.scancel, pbs_looking.qstat, gridengine.qstat, gridengine.qdel],
)
def test_a_user_filter_takes_the_own_names_and_warns_of_others(command):
    assert command(["-u", "alice"], lambda: JOBS, is_me=is_alice) != command(["-u", "alice"], list, is_me=is_alice)
    own, both = (command(["-u", users], lambda: JOBS, is_me=is_alice) for users in ("alice", "alice,bob"))
    assert "bob is not your user name" in both.notes[-1]
    if isinstance(own, slurm_looking.Listing):
        assert both.lines == own.lines
        assert command(["-u", "bob"], lambda: JOBS, is_me=is_alice) == command(["-u", "bob"], list, is_me=is_alice)
    else:
        assert both.jobs == own.jobs
        with pytest.raises(UsageError, match="bob is not your user name") as refused:
            command(["-u", "bob"], lambda: JOBS, is_me=is_alice)
        assert "`xos kill JOB`" in refused.value.hint


@pytest.mark.parametrize(
    ("why", "word"),
    [
        ("no node matches 16 cores (n1, n2: it has 2 cores, 16 are wanted)", "BadConstraints"),
        ("node n2 has 4G of memory, 64G are wanted", "BadConstraints"),
        (f"{WIDE} (n1: it has 2 cores, 16 are wanted; n2: it has 4G of memory, 64G are wanted)", "BadConstraints"),
        (f"{WIDE} (n1: it has 2 cores, 16 are wanted; n2: it has booked 8 of 16 cores, 16 more are wanted)", "Resources"),
        ("the only node that matches is full (n1: it has 2 cores, 16 are wanted; n2: it has no free job slot)", "Resources"),
        ("no node that matches takes jobs now", "ReqNodeNotAvail"),
        ("node n2 will be paused for maintenance in 5 min, too soon for a job without --time", "ReqNodeNotAvail"),
        (f"node n2 {UNHEALTHY}; see `xos nodes`", "ReqNodeNotAvail"),
        (f"node n2 {UNHEALTHY} since its start time; see `xos nodes`", "ReqNodeNotAvail"),
        (f"{WIDE} (n1, n2: it {UNHEALTHY})", "ReqNodeNotAvail"),
        (f"{WIDE} (n1: it {UNHEALTHY}; n2, n3: it has no free job slot)", "Resources"),
        ("refused by n3: it cannot restore the checkpoint", "ReqNodeNotAvail"),
        ("refused by n3: it has no free job slot", "Resources"),
        ("for job jaaaaaaaaaaaa", "Dependency"),
        ("the cap of alice is 4 cores at once, and is used up", "AssocGrpCpuLimit"),
        ("the cap of staff is 1 GPU at once, and is used up", "AssocGrpGRES"),
        ("the cap of alice is 2 jobs at once, and is used up", "AssocGrpJobsLimit"),
    ],
)
def test_a_job_that_no_node_can_run_is_told_from_one_that_waits_for_room(why, word):
    assert tables.reason(replace(RUNNING, state=State.WAITING, reason=f"waiting: {why}")) == word


def test_what_clients_read_of_squeue():
    def look(*options):
        return [" ".join(line.split()) for line in slurm_looking.squeue(options, lambda: JOBS, is_me=is_alice).lines]

    assert look("--noheader", "-o", "%i %t", "-t", "all", "-p", "Q", "-u", "alice.demo") == [
        f"{NUMBER} R",
        f"{NUMBERS}_3 F",
        f"{NUMBERS}_5 CA",
    ]  # Nextflow
    assert look("-O", "JobArrayID,StateCompact,Reason", "-t", "all", "--me")[1:] == [
        f"{NUMBER} R None",
        f"{NUMBERS}_3 F NonZeroExitCode",
        f"{NUMBERS}_5 CA None",
    ]
    assert look("--me", "-o", "%i", "-h", "-r", "-t", "all") == [str(NUMBER), f"{NUMBERS}_3", f"{NUMBERS}_5"]  # PSI/J
    assert look("-h", "-j", str(NUMBER), "-o", "%T %B") == ["RUNNING n1"]  # BatchSpawner
    assert look("--format=%i|%T", "--states=all", "--noheader", "--name", "fit") == [
        f"{NUMBERS}_3|FAILED",
        f"{NUMBERS}_5|CANCELLED",
    ]  # Snakemake
    assert look()[1:] == [f"{NUMBER} grid my job alice R 1:01:40 1 n1"]
    assert look("-n", "other,my job", "-h", "-o", "%j") == ["my job"]


@pytest.mark.parametrize(
    ("options", "days"),
    [([], None), (["-S", "now-2hours"], None), (["-S", "now-3days"], 3), (["-S", "now-9weeks"], 30), (["-j", str(NUMBER)], 30)],
)
def test_sacct_reaches_further_back_for_an_earlier_start_or_a_job_that_it_lacks(options, days):
    ages_s = []
    listing = slurm_looking.sacct(["-n", *options], list, now_at=NOW, history=lambda age_s: ages_s.append(age_s) or JOBS)
    assert ([round(age_s / 86400) for age_s in ages_s], bool(listing.lines)) == (([days], True) if days else ([], False))


def test_sacct_finds_the_early_tasks_of_an_array_that_has_run_for_days():
    def tasks(submitted_at):
        late = replace(KILLED, submitted_at=submitted_at)
        words = ["-nPX", "-o", "jobid", "-j", str(NUMBERS)]
        return slurm_looking.sacct(words, lambda: [late], now_at=NOW, history=lambda _age_s: [FAILED, late]).lines

    assert (len(tasks(NOW - 3600)), len(tasks(NOW - 2 * 86400))) == (1, 2)


def test_what_clients_read_of_sacct():
    def look(*options):
        return slurm_looking.sacct(options, lambda: JOBS, now_at=NOW).lines

    assert look("-X", "--noheader", "--format=jobid,state%20", "--job", f"{NUMBER},{NUMBERS}_5")[1].split() == [
        f"{NUMBERS}_5",
        "CANCELLED",
    ]  # Parsl
    raw = look(
        "-X",
        "--parsable2",
        "--clusters",
        "all",
        "--noheader",
        "--format=JobIdRaw,State",
        "--starttime",
        "1970-01-01T00:00",
        "--endtime",
        "now",
        "--name",
        "fit",
    )
    assert raw == [f"{FAILED.number}|FAILED", f"{KILLED.number}|CANCELLED"]  # Snakemake
    assert look("-p", "-o", "ExitCode,Elapsed,MaxRSS", "-s", "F") == ["ExitCode|Elapsed|MaxRSS|", "3:0|00:01:01|2048K|"]
    with pytest.raises(UsageError, match="column"):
        look("-o", "nosuch")


def test_no_column_of_sacct_shows_the_figure_of_another():
    row = {"job": ONE, "state": "ended", "cpu_s": 7.0, "notes": {"mem": "512", "nodes": "2"}}
    jobs = [job_of(row | {"exit": {"code": 3, "user_s": 5.0, "system_s": 2.0}}), job_of(row | {"state": "running"})]
    listing = slurm_looking.sacct(["-nP", "-o", "TotalCPU,UserCPU,SystemCPU,ReqMem,DerivedExitCode"], lambda: jobs, now_at=NOW)
    assert listing.lines == ["00:00:07|00:00:05|00:00:02|1024M|", "00:00:07|||1024M|"]
    assert "does not record DerivedExitCode" in listing.notes[0]
    assert {"ru_utime=5.0", "ru_stime=2.0"} <= set(drmaa.usage_of(jobs[0]))


def test_sacct_shows_whole_times_and_marks_what_it_cuts():
    job = replace(FAILED, submitted_at=NOW, started_at=NOW, ended_at=NOW)
    titles, _, row = slurm_looking.sacct(["-o", "Submit,Start,End,State%4,State%6,JobID%3"], lambda: [job], now_at=NOW).lines
    assert titles.split()[3:] == ["Stat", "State", "Job"]
    assert row.split() == [*[tables.moment(NOW)] * 3, "FAI+", "FAILED", f"{NUMBERS}_3"]


def test_the_filters_of_listings_are_obeyed():
    noted = [
        replace(RUNNING, notes={"cpus": "4", "time": "7200", "mem": "512", "partition": "long"}),
        replace(FAILED, notes={"cpus": "1"}),
    ]

    def squeue(*options):
        return slurm_looking.squeue(["-h", "-t", "all", "-o", "%N", *options], lambda: noted).lines

    def sacct(*options):
        return slurm_looking.sacct(["-nP", *options], lambda: noted, now_at=NOW).lines

    assert (squeue("-w", "n[2-3]"), squeue("-p", "long"), squeue("-A", "x"), squeue("-S", "-N")) == (
        ["n2"],
        ["n1"],
        [],
        ["n2", "n1"],
    )
    assert squeue("-j", f"{NUMBERS}_[1-1000000000]") == ["n2"]
    assert sacct("-j", str(NUMBER), "-j", str(NUMBERS), "-o", "NodeList") == ["n1", "n2"]  # submitit
    assert sacct("-S", "now-1hour", "-o", "AllocCPUS,Timelimit,ReqMem,Partition") == ["4|02:00:00|512M|long"]
    assert sacct("-b", "-I", "1") == [f"{NUMBERS}_3|FAILED|3:0"]
    with pytest.raises(UsageError, match="state"):
        squeue("-t", "runing")


def test_a_parallel_job_is_one_line_with_the_nodes_of_its_parts():
    driver = replace(RUNNING, notes={"nodes": "2", "cpus": "2"})
    parts = [Job(task_id(ARRAY, at), State.RUNNING, RUNNING.label, node=f"n{at + 2}", part=at, started_by=ONE) for at in (0, 1)]
    assert [job.node for job in slurm_looking.whole_jobs([driver, *parts])] == ["n[2-3]"]
    assert [job.state for job in slurm_looking.whole_jobs([driver])] == [State.WAITING]
    ended_part = job_of({"job": task_id(ARRAY, 99), "state": "exited", "command": "sh -s slurm 1-2 fit", "detached": False})
    assert (ended_part.task, slurm_looking.whole_jobs([ended_part])) == (None, [])


def test_ended_parts_are_not_listed_as_jobs():
    driver = JobStatus(job=ONE).having(
        job=ONE, state="running", command="sbatch s", wrapper="xos run", notes={"label": "sh -s slurm - fit"}
    )
    ended = JobStatus(job=ONE).having(
        job=task_id(ARRAY, 9), state="exited", command="sh -s slurm - fit", detached=False, parent=ONE
    )
    of_srun = [
        ended.having(job=task_id(ARRAY, at), command="sh -s srun - x", parent=None, exit={"code": 0, "part": at}) for at in (0, 1)
    ]
    rows = status_query.combine([msgspec.structs.replace(driver, parts=2)], [ended, *of_srun])
    assert [job.id for job in slurm_looking.whole_jobs(job_of(row.to_wire()) for row in rows)] == [ONE, task_id(ARRAY, 0)]


def test_sbatch_with_wait_names_a_limit_once_for_all_tasks():
    cut = replace(RUNNING, state=State.TIME_LIMIT, reason="time limit")
    assert ends_to_tell([cut, cut, replace(RUNNING, state=State.FAILED, reason="")]) == [f"job {cut.number} and 1 more: time limit"]


def test_a_job_is_known_by_its_label_whatever_command_is_shown():
    rows = [
        ("sbatch s.sh", "sh -s slurm - fit", {}),
        ("sbatch s.sh", "xos run", {"label": "sh -s slurm - fit"}),
        ("./sim 1", "sh -c x", {}),
    ]
    jobs = [
        job_of({"job": ONE, "state": "running", "command": shown, "wrapper": runs, "notes": noted}) for shown, runs, noted in rows
    ]
    assert [job.label for job in jobs] == [Label("slurm", "fit"), Label("slurm", "fit"), Label("", "sim")]


def test_scancel_ends_only_batch_jobs_that_pass_every_filter():
    long = replace(RUNNING, notes={"cpus": "1", "partition": "long"})
    debug = replace(KILLED, state=State.RUNNING, notes={"cpus": "1", "partition": "debug"})
    unrecorded = replace(FAILED, state=State.RUNNING)
    service = Job(array_id(b"service1"), State.RUNNING, Label("", "fit"), "alice", "n1")

    def plan(*options):
        return slurm_looking.scancel(options, lambda: [long, debug, unrecorded, service], is_me=is_alice)

    assert plan("-Q", str(NUMBER), f"{NUMBERS}_[4-5]").jobs == [long, debug]
    assert plan("-u", "alice", "-p", "debug").jobs == [debug]
    assert "not recorded" in plan("-p", "debug").notes[0]
    assert plan("-n", "fit").jobs == [debug, unrecorded]
    assert plan("--me").jobs == [long, debug, unrecorded]
    assert plan("-w", "n1").jobs == [long]
    assert plan("-p", "debug", str(NUMBER)).jobs == plan("-A", "other").jobs == plan("-u", "").jobs == plan("-t", "PD").jobs == []
    assert (plan(str(service.number)).jobs, "xos kill" in plan(str(service.number)).errors[0]) == ([], True)
    assert "job id 7" in plan("7", str(NUMBERS)).errors[0]
    for options in ((), ("-u", "alice", ""), (f"{NUMBER}.0",), ("-M", "all"), ("-t", "")):
        with pytest.raises(UsageError):
            plan(*options)


def test_scancel_ends_no_more_than_slurm_would():
    one, other = (
        replace(job, state=State.RUNNING, user="ann.lee", label=Label("slurm", name), notes={"cpus": "1"})
        for job, name in ((RUNNING, "a"), (FAILED, "a,b"))
    )

    def plan(line, **variables):
        return slurm_looking.scancel(line.split(), lambda: [one, other], variables, lambda name: name == "ann.lee")

    assert plan("-u ann.lee").jobs == [one, other]
    assert plan("--me", SLURM_CLUSTERS="other").jobs == []
    assert plan("-n b", SCANCEL_NAME="a").jobs == plan("-t PD", SCANCEL_STATE="R").jobs == []
    assert plan("-n a,b").jobs == [other]
    assert plan(f"-s USR1 {NUMBER}", SCANCEL_BATCH="true").scope == plan(f"-s USR1 {NUMBER}.batch").scope == "script"
    with pytest.raises(UsageError, match="not your user name"):
        plan("--me", SCANCEL_USER="ann.roe")
    with pytest.raises(UsageError, match="--interactive is not possible"):
        plan("--me", SCANCEL_INTERACTIVE="true")


def test_sinfo_groups_and_filters_nodes():
    def sinfo(*options):
        return slurm_nodes.sinfo(["-h", *options], lambda: NODES).lines

    closed = [{**NODES[0], "closed": "takes no new jobs because its health script fails: no GPU"}]
    assert slurm_nodes.sinfo(["-hR", "-o", "%t %E"], lambda: closed).lines == ["drain its health script fails: no GPU"]
    assert sinfo("-o", "%P %D %N") == ["grid* 4 n[1-4]"]
    assert sinfo("-o", "%t %N %C") == ["idle n[1,3] 0/16/0/16", "mix n2 1/7/0/8", "drain n4 0/0/8/8"]
    assert [line.split()[0] for line in sinfo("-Nl", "-n", "n[1-2]")] == ["n1", "n2"]
    assert sinfo("-t", "down") == []


def test_the_reason_of_a_node_is_shown_in_full_and_names_announced_maintenance():
    rows = [{**NODES[0], "closed": UNHEALTHY}, {**NODES[1], "pause_at": int(NOW)}, {"node": "n9", "silent": True}]
    why, pause = "its health script fails: /scratch is not mounted", "will be paused for maintenance at 2027-03-10T12:00:00"
    assert slurm_nodes.sinfo(["-hR"], lambda: rows).lines == [f"{why} n1", f"{'Not responding':<{len(why)}} n9"]
    assert slurm_nodes.sinfo(["-h", "-n", "n2", "-o", "%t %E"], lambda: rows).lines == [f"mix {pause}"]
    shown = scontrol.scontrol(["show", "nodes"], {}, replace(GRID, all_nodes=lambda: [*rows[:2], NODES[2]])).listing.lines
    assert [line.strip() for line in shown if "Reason" in line] == [f"Reason={why}", f"Reason={pause}"]


def test_test_only_takes_no_node_that_is_closed_or_would_be_paused_during_the_job():
    rows = [{**NODES[0], "closed": UNHEALTHY}, {**NODES[1], "pause_at": int(NOW), "pause_left": 1800}, NODES[2]]

    def hosts(**fields):
        return slurm_nodes.hosts_for(Wanted(["true"], **fields), rows)

    assert (hosts(), hosts(wall_s=600), hosts(wall_s=600, nodes=2)) == (["n3"], ["n2"], ["n2", "n3"])
    with pytest.raises(UsageError, match="Required node not available") as refused:
        hosts(wall_s=7200, nodes=2)
    assert "n1: its health script fails: /scratch is not mounted; n2: will be paused" in refused.value.hint
    with pytest.raises(UsageError, match="Requested node configuration is not available"):
        hosts(nodes=4)


def test_a_node_that_does_not_answer_is_down_and_its_job_has_that_reason():
    rows = [NODES[0], {"node": "n9", "silent": True}]

    def sinfo(*options):
        return slurm_nodes.sinfo(["-h", "-o", "%N %t %F %E", *options], lambda: rows).lines

    up, down = "n1 idle 0/1/0/1 none", "n9 down* 0/0/1/1 Not responding"
    assert (sinfo(), sinfo("-r")) == ([up, down], [up])
    assert sinfo("-t", "DOWN") == sinfo("-d") == sinfo("-R") == [down]
    assert pbs_looking.pbsnodes(["n9"], lambda: rows).lines[1].split() == ["state", "=", "down"]
    away = replace(RUNNING, state=State.AWAY)
    assert tables.squeue_lines([away], *tables.letter_fields("%t %N %R", tables.LETTERS), header=False) == ["R n1 (NodeDown)"]


@pytest.mark.parametrize(("kills", "told"), [(0, ""), (2, "slurmstepd: error: Detected 2 oom_kill event(s) in StepId=7.batch")])
def test_a_script_s_error_file_names_the_memory_kills_of_its_control_group(tmp_path, kills, told):
    (tmp_path / "memory.events").write_text(f"oom 3\noom_kill {kills}\noom_group_kill 0\n")
    text = f"SLURM_JOB_ID=7\n{prologue.limit_lines(None)}".replace("/sys/fs/cgroup", str(tmp_path))
    with subprocess.Popen(["sh", "-c", text], stderr=subprocess.PIPE, text=True) as job:
        job.wait()  # the watcher ends when the script has been reaped
        assert job.stderr.read().partition(". ")[0] == told


def test_scontrol_shows_jobs_and_hosts():
    def show(*arguments):
        return scontrol.scontrol(arguments, {"SLURM_JOB_NODELIST": "p[0-1]"}, GRID).listing.lines

    assert show("show", "hostnames") == ["p0", "p1"]
    assert "State=DOWN*" in show("-o", "show", "node", "n9")[0].split()
    assert {"JobState=FAILED", "ExitCode=3:0", "ArrayTaskId=3"} <= set(show("-o", "show", "jobid", f"{NUMBERS}_3")[0].split())
    for arguments in (("show", "job", "7"), ("update", "JobId=1"), ("requeue", str(NUMBER))):
        with pytest.raises(UsageError):
            show(*arguments)


# ---- PBS


@pytest.mark.parametrize(
    ("options", "fields"),
    [
        ("", {"name": "s.sh", "cwd": "home", "inherit": False, "text": "#!/bin/bash\n"}),
        (
            "-N=a -V -l nodes=1:ppn=4:mem=2gb,walltime=1:00:00",
            {"name": "a", "inherit": True, "cpus": 4, "memory_bytes": 2 << 30, "wall_s": 3600.0},
        ),
        ("-l select=1:ncpus=2:mpiprocs=2:mem=954MB -l place=scatter:shared", {"cpus": 2, "memory_bytes": 954 << 20}),
        ("-l vnode=n2 -q long -m n -A x", {"node": "n2"}),
        ("-J 1-3 -r y -S /bin/dash", {"tasks": "1-3", "retry": 3, "text": "#!/bin/dash\n"}),
        ("-j oe", {"stderr": None}),
        ("-l nodes=1:ppn=2,pmem=200mb", {"cpus": 2, "memory_bytes": 400 << 20}),
        ("-l nodes=2:ppn=4,mem=2gb", {"nodes": 2, "cpus": 4, "memory_bytes": 1 << 30}),
        ("-l select=1:ncpus=1+1:ncpus=1", {"nodes": 1, "cpus": 2}),
        ("-l select=2:ncpus=1:mem=1gb -l place=scatter", {"nodes": 2, "cpus": 1, "memory_bytes": 1 << 30}),
        ("-l select=4:ncpus=4:mem=1gb", {"nodes": 2, "cpus": 8, "memory_bytes": 2 << 30}),
        ("-t 1-9%3 -a 1300", {"tasks": "1-9", "at_once": 3, "begin_at": NOW + 3600}),
    ],
)
def test_options_of_pbs(options, fields):
    got = pbs.qsub([*options.split(), "s.sh"], "", "/work", ENV, GRID).wanted
    assert {name: getattr(got, name) for name in fields} == fields


@pytest.mark.parametrize("options", ["-W depend=before:1", "-l nodes=9999", "-l licence=1", "-p high", "-I", "-J 1-1000000000"])
def test_what_pbs_has_and_the_grid_has_not_is_refused(options):
    with pytest.raises(UsageError):
        pbs.qsub([*options.split(), "s.sh"], "", "/work", ENV)


def test_pbs_takes_every_v_and_names_what_it_ignores():
    order = pbs.qsub(["-v", "A=1", "-v", "B='2,c'", "-l", "nodes=1:ib,cput=1:00", "-m", "abe", "s.sh"], "", "/work", ENV)
    assert (order.wanted.env["A"], order.wanted.env["B"]) == ("1", "2,c")
    assert [re.sub(r" \(.*?\)", "", note) for note in order.notes] == ["ignored: -l ib, -l cput; -m"]


def test_qdel_ends_only_the_tasks_that_are_named():
    tasks = [replace(FAILED, state=State.RUNNING), replace(KILLED, state=State.RUNNING)]
    for qdel, line in (
        (pbs_looking.qdel, f"-t 3 {NUMBERS}[]"),
        (pbs_looking.qdel, f"{NUMBERS}[3].grid"),
        (gridengine.qdel, f"{NUMBERS}.3"),
    ):
        assert qdel(line.split(), lambda: tasks).jobs == tasks[:1]
    for qdel in (pbs_looking.qdel, gridengine.qdel):
        with pytest.raises(UsageError, match="-t may be given once"):
            qdel(f"{NUMBERS} -t 3 {NUMBER} -t 5".split(), lambda: tasks)


def test_dependencies_name_the_jobs_that_the_numbers_were_made_of():
    task = task_id(ARRAY, 5)
    after = [f"{ONE[:-3]}:ok", f"{task}:ok", f"{ARRAY[:-3]}:any"]
    assert sbatch(f"--dependency=afterok:{NUMBER}:{job_number(task)},afterany:{NUMBERS}").after == after
    depend = f"depend=afterok:{NUMBER}.grid:{job_number(task)},afterany:{NUMBERS}[].grid"
    assert pbs.qsub(["-W", depend, "s.sh"], "", "/work", ENV).wanted.after == after


def test_what_clients_read_of_qstat():
    lines, _, unknown, _ = pbs_looking.qstat(
        ["-f", "-F", "json", "-x", f"{NUMBER}.grid", f"{NUMBERS}[3].grid", f"{NUMBERS}[5].grid", "7.grid"], lambda: JOBS
    )
    found = json.loads("\n".join(lines))["Jobs"]  # PSI/J, Parsl
    assert {name: (job["job_state"], job.get("Exit_status")) for name, job in found.items()} == {
        f"{NUMBER}.grid": ("R", None), f"{NUMBERS}[3].grid": ("F", 3), f"{NUMBERS}[5].grid": ("F", 265),
    }  # fmt: skip
    assert unknown == ["7.grid"]
    assert pbs_looking.qstat(["-f", "-1"], lambda: JOBS)[0][:4] == [
        f"Job Id: {NUMBER}.grid",
        "    Job_Name = my job",
        "    Job_Owner = alice@grid",
        "    job_state = R",
    ]  # Nextflow
    assert pbs_looking.qstat([], lambda: JOBS)[0][2].split() == [f"{NUMBER}.grid", "my_job", "alice", "00:00:00", "R", "grid"]
    assert pbs_looking.qstat([], list).lines == []


# ---- Grid Engine


def test_options_of_grid_engine():
    text = "#$ -N nf\n#$ -o /w/.command.log\n#$ -j y\n#$ -terse\n#$ -notify\n#$ -pe smp 4\n#$ -l h_rt=01:00:00\n#$ -l h_rss=2048M,mem_free=2048M\n"
    order = gridengine.qsub(["-cwd", "-v", "A,B=1,2", "s.sh", "x"], text, "/work", ENV)  # Nextflow
    got = order.wanted
    assert (got.cpus, got.memory_bytes, got.wall_s, got.cwd, got.argv, got.stderr) == (4, 8 << 30, 3600.0, None, ["x"], None)
    assert (got.env["A"], got.env["B"]) == ("mine", "1,2")
    assert gridengine.submitted(order, 12) == "12"
    array = gridengine.qsub(["-t", "3", "-pe", "smp", "2", "-b", "y", "sleep", "-c", "1"], "", "/work", ENV)
    assert (array.wanted.text, array.wanted.argv, array.wanted.tasks) == (None, ["sleep", "-c", "1"], "1-3")
    assert gridengine.submitted(array, 12) == 'Your job-array 12.1-3:1 ("sleep") has been submitted'
    held = gridengine.qsub(["-hold_jid", "my*,fit", "-t", "1-4", "-tc", "2", "s.sh"], "", "/work", ENV, GRID).wanted
    assert (held.after, held.at_once) == (["name=my*", "name=fit"], 2)


def test_what_clients_read_of_grid_engine_s_qstat():
    lines = gridengine.qstat([], lambda: JOBS).lines
    assert [line.split()[0] for line in lines[2:]] == [str(NUMBER)]
    assert lines[2].split()[4] == "r"


# ---- what they have in common


def test_names_of_files_are_safe_words():
    assert words.file_word("a b$(x)-%j", {"%j": Word("$_raw")}, "%.") == "'a b$(x)-'$_raw"
    assert words.directives("#!/bin/sh\n#SBATCHX -a\n#SBATCH\t-b 'c d' # why\nls\n#SBATCH -e\n", "#SBATCH").words == ["-b", "c d"]


def _submits(understand):
    return lambda line: script(understand(line, "#!/bin/sh\n", "/w", ENV, GRID).wanted)


COMMANDS = [
    (SBATCH, _submits(slurm.sbatch)),
    (SRUN, lambda line: slurm.srun([*line, "x"], "/w", ENV, GRID)),
    (pbs.QSUB, _submits(pbs.qsub)),
    (gridengine.QSUB, _submits(gridengine.qsub)),
    (slurm_looking.SQUEUE, lambda line: slurm_looking.squeue(line, GRID.jobs)),
    (slurm_looking.SACCT, lambda line: slurm_looking.sacct(line, GRID.jobs, now_at=NOW)),
    (slurm_looking.SCANCEL, lambda line: slurm_looking.scancel(line, GRID.jobs)),
    (slurm_nodes.SINFO, lambda line: slurm_nodes.sinfo(line, lambda: NODES)),
    (pbs_looking.QSTAT, lambda line: pbs_looking.qstat(line, GRID.jobs)),
    (pbs_looking.QDEL, lambda line: pbs_looking.qdel(line, GRID.jobs)),
    (gridengine.QDEL, lambda line: gridengine.qdel(line, GRID.jobs)),
]
PIECES = [
    *"012-:,=%[]+@._/$'\\ \n\0²",
    "9" * 12,
    "9" * 5000,
    str(NUMBERS),
    *["now", "select", "nodes", "ncpus", "mem", "gpu", "afterok", "depend", "G", "%j", "%9i", "all"],
]


@pytest.mark.parametrize(("table", "command"), COMMANDS, ids=[table.name for table, _ in COMMANDS])
@given(data=st.data())
def test_no_command_line_gives_a_traceback(table, command, data):
    values = st.lists(st.sampled_from(PIECES), max_size=5).map("".join)
    options = st.sampled_from([one.key for one in table.options if one.fate == "obeyed" and one.takes] or ["-x"])
    line = [word for pair in data.draw(st.lists(st.tuples(options, values), max_size=3)) for word in pair] + data.draw(
        st.lists(values, max_size=1)
    )
    try:
        outcome = command(line)
    except (UsageError, Answered) as refusal:
        outcome = str(refusal)
    assert outcome


def test_a_native_specification_names_an_ignored_option_once(capsys):
    for _job in range(2):
        assert drmaa.native("--mem=100 --job-name=fit")["memory_bytes"] == 100 << 20
    assert capsys.readouterr().err.count("ignored: --job-name") == 1
    with pytest.raises(UsageError, match="cannot be read"):
        drmaa.native("--comment=bob's")
