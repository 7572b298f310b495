"""What options, states and columns of batch systems become: tables, without a grid. The calls are those of the clients that are named."""

from __future__ import annotations

import json
import subprocess

import pytest

from xtreemos.adapters import drmaa, psij_words
from xtreemos.adapters.batch import folder, gridengine, pbs, slurm, slurm_looking, tables, words
from xtreemos.errors import UsageError
from xtreemos.jobs.model import Job, Label, State
from xtreemos.jobs.script import Word
from xtreemos.names import array_id, job_number, task_id

ONE, ARRAY = array_id(b"12345678"), array_id(b"abcdefgh")
NUMBER, NUMBERS = job_number(ONE), job_number(ARRAY)
TIMES = {"submitted_at": 1.0, "started_at": 2.0, "ended_at": 5.0}
RUNNING = Job(ONE, State.RUNNING, Label("slurm", "my job"), "alice", "n1", elapsed_s=3700.0)
FAILED = Job(task_id(ARRAY, 1), State.FAILED, Label("slurm", "fit", "1-5:2"), "alice", "n2", code=3, elapsed_s=61.0, memory_bytes=2 << 20, **TIMES)
KILLED = Job(task_id(ARRAY, 2), State.CANCELLED, Label("slurm", "fit", "1-5:2"), "alice", "n2", signal=15, **TIMES)
JOBS = [RUNNING, FAILED, KILLED]
ENV = {"HOME": "/home/alice", "USER": "alice", "A": "mine"}


def test_every_table_knows_every_state():
    for table in (tables.STATES, pbs.STATES, drmaa.STATES, psij_words.STATES):
        assert set(table) == set(State)
    assert set(gridengine.STATES) == {state for state in State if not state.is_end}


# ---- sbatch


def sbatch(*options, text="#!/bin/sh\n"):
    return slurm.sbatch([*options, "dir/s.sh", "-x"], text, "/work", ENV).wanted


@pytest.mark.parametrize(
    ("options", "fields"),
    [
        ("", {"name": "s.sh", "argv": ["-x"], "cwd": None, "inherit": True, "cpus": None, "wall_s": None, "stdout": 'slurm-"$_raw".out', "stderr": None}),
        ("-J a -c 4 -n2 --mem 4G", {"name": "a", "cpus": 8, "memory_bytes": 4 << 30}),
        ("--mem-per-cpu 100 -c 2 --ntasks-per-node=1", {"cpus": 2, "memory_bytes": 200 << 20}),
        ("-t 90", {"wall_s": 5400.0}),
        ("-t 1-2", {"wall_s": 93600.0}),
        ("--time=1-02:03:04", {"wall_s": 93784.0}),
        ("-t 2:30", {"wall_s": 150.0}),
        ("-t UNLIMITED --mem 0", {"wall_s": None, "memory_bytes": None}),
        ("-o %x-%u-%%-%a.txt -e err --open-mode=append", {"stdout": "s.sh-alice-%-4294967294.txt", "stderr": "err", "append": True}),
        ("--array 1-9:2 -o %A_%a", {"tasks": "1-9:2", "stdout": '"$_job"_"$_task"'}),
        ("-w n3 --exclude n1,n2", {"node": "n3", "where": "node!=n1 and node!=n2"}),
        ("-C big&(a|b) --gres=gpu:a100:2", {"where": "(tags==big and (tags==a or tags==b)) and gpus>=2"}),
        ("-p long -A me --qos q --comment x --mail-type ALL --no-requeue", {"where": None, "retry": 0}),
        ("--reservation rabcdefgh2345", {"reservation": "rabcdefgh2345"}),
        ("--reservation maintenance", {"reservation": None}),
        ("--requeue -D /data", {"retry": 3, "cwd": "/data"}),
        ("--export NONE", {"inherit": False}),
        ("--export B=1,C=x", {"inherit": False}),
        ("--export ALL,B=1", {"inherit": True}),
        ("--export A,NOSUCH", {"inherit": False}),
    ],
)
def test_options_of_sbatch(options, fields):
    got = sbatch(*options.split())
    assert {name: getattr(got, name) for name in fields} == fields


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ("-d afternotok:1", "dependency afternotok:1 is not possible"),
        ("-N 2", "one node"),
        ("--begin now+1hour", "as soon as they can"),
        ("--array 1-9%2", "cannot be limited"),
        ("--nosuch", "unrecognized"),
        ("--mem lots", "no size"),
        ("--gres=fpga:1", "GPUs only"),
        ("-w n[1-3]", "one node"),
    ],
)
def test_what_sbatch_refuses_it_explains(options, why):
    with pytest.raises(UsageError, match=why):
        sbatch(*options.split())


def test_the_command_line_wins_over_the_script():
    text = '#!/bin/bash\n#SBATCH -J "from script" -c 2\n\n# text\n#SBATCH --exclusive\necho\n#SBATCH --nosuch\n'
    order = slurm.sbatch(["-c3", "s.sh"], text, "/work", ENV)
    assert (order.wanted.name, order.wanted.cpus) == ("from script", 3)
    assert order.notes == ("--exclusive does nothing here: other jobs may run on the same node; say --mem and -c",)
    with pytest.raises(UsageError, match="batch script"):
        sbatch(text="echo\n")


def test_the_calls_of_clients_are_understood():
    nextflow = "#!/bin/bash\n#SBATCH -J nf-x\n#SBATCH -o /w/.command.log\n#SBATCH --no-requeue\n#SBATCH --signal B:USR2@30\n#SBATCH -t 01:00:00\n#SBATCH --mem 1024M\n"
    got = sbatch(text=nextflow)
    assert (got.stdout, got.wall_s, got.memory_bytes) == ("/w/.command.log", 3600.0, 1 << 30)
    wrap = slurm.sbatch(["--parsable", "--wrap", "echo 1"], None, "/work", ENV)
    assert (wrap.parsable, wrap.wanted.text, wrap.wanted.argv) == (True, "#!/bin/sh\necho 1\n", [])


def test_srun_is_xos_run():
    assert slurm.srun(["-n1", "-c", "2", "--mem=1G", "--pty", "--export=ALL,B=1", "prog", "-n", "4"], ENV)[0] == [
        "--cpus", "2", "--memory", "1048576K", "--env", "B=1", "-t", "--", "prog", "-n", "4",
    ]  # fmt: skip
    with pytest.raises(UsageError, match="runs one"):
        slurm.srun(["-n4", "prog"], ENV)


@pytest.mark.parametrize(("options", "ranks"), [("-n3 --cpu-bind q", "0 1 2"), ("-l --ntasks 1 --nodes=1", "0"), ("--mem 5 --", "0")])
def test_srun_in_a_job_starts_programs_there(tmp_path, options, ranks):
    script = tmp_path / "srun"
    script.write_text(folder.scripts("slurm")["srun"])
    done = subprocess.run(["sh", script, *options.split(), "sh", "-c", "echo $SLURM_PROCID; exit 3"], env={"XOS_JOB": "j", "PATH": "/usr/bin:/bin"}, capture_output=True, check=False)
    assert (" ".join(sorted(done.stdout.decode().split())), done.returncode) == (ranks, 3)


# ---- squeue, sacct, scancel, sinfo


def test_what_clients_read_of_squeue():
    def look(*options):
        return [" ".join(line.split()) for line in slurm_looking.squeue(options, lambda: JOBS)]

    assert look("--noheader", "-o", "%i %t", "-t", "all", "-p", "Q", "-u", "alice.demo") == [f"{NUMBER} R", f"{NUMBERS}_3 F", f"{NUMBERS}_5 CA"]  # Nextflow
    assert look("-O", "JobArrayID,StateCompact,Reason", "-t", "all", "--me")[1:] == [f"{NUMBER} R None", f"{NUMBERS}_3 F NonZeroExitCode", f"{NUMBERS}_5 CA None"]
    assert look("--me", "-o", "%i", "-h", "-r", "-t", "all") == [str(NUMBER), f"{NUMBERS}_3", f"{NUMBERS}_5"]  # PSI/J
    assert look("-h", "-j", str(NUMBER), "-o", "%T %B") == ["RUNNING n1"]  # BatchSpawner
    assert look("--format=%i|%T", "--states=all", "--noheader", "--name", "fit") == [f"{NUMBERS}_3|FAILED", f"{NUMBERS}_5|CANCELLED"]  # Snakemake
    assert look()[1:] == [f"{NUMBER} grid my job alice R 1:01:40 1 n1"]
    assert look("-u", "bob", "-h") == []
    assert look("-n", "other,my job", "-h", "-o", "%j") == ["my job"]


def test_what_clients_read_of_sacct():
    def look(*options):
        return slurm_looking.sacct(options, lambda: JOBS)

    assert look("-X", "--noheader", "--format=jobid,state%20", "--job", f"{NUMBER},{NUMBERS}_5")[1].split() == [f"{NUMBERS}_5", "CANCELLED"]  # Parsl
    raw = look("-X", "--parsable2", "--clusters", "all", "--noheader", "--format=JobIdRaw,State", "--starttime", "x", "--endtime", "now", "--name", "fit")
    assert raw == [f"{FAILED.number}|FAILED", f"{KILLED.number}|CANCELLED"]  # Snakemake
    assert look("-p", "-o", "ExitCode,Elapsed,MaxRSS", "-s", "F") == ["ExitCode|Elapsed|MaxRSS|", "3:0|00:01:01|2048K|"]
    with pytest.raises(UsageError, match="column"):
        look("-o", "nosuch")


def test_scancel_names_jobs_arrays_and_tasks():
    def chosen(*options):
        return slurm_looking.scancel(slurm_looking.scancel_parser().parse_args(list(options)), [RUNNING, Job(KILLED.id, State.RUNNING, KILLED.label)])

    assert [job.id for job in chosen("-Q", str(NUMBER), f"{NUMBERS}_[4-5]")[0]] == [RUNNING.id, KILLED.id]
    assert [job.id for job in chosen("-n", "fit")[0]] == [KILLED.id]
    assert chosen("7", str(NUMBERS))[1] == ["7"]
    with pytest.raises(UsageError):
        chosen()


def test_sinfo_has_one_queue():
    assert slurm_looking.sinfo(["-h", "-o", "%P %D %N"], ["n1", "n2"]) == ["grid* 2 n1,n2"]


# ---- PBS


@pytest.mark.parametrize(
    ("options", "fields"),
    [
        ("", {"name": "s.sh", "cwd": "home", "inherit": False, "text": "#!/bin/bash\n"}),
        ("-N=a -V -l nodes=1:ppn=4:mem=2gb,walltime=1:00:00", {"name": "a", "inherit": True, "cpus": 4, "memory_bytes": 2 << 30, "wall_s": 3600.0}),
        ("-l select=1:ncpus=2:mpiprocs=2:mem=954MB -l place=scatter:shared", {"cpus": 2, "memory_bytes": 954 << 20}),
        ("-l vnode=n2 -q long -m n -A x", {"node": "n2"}),
        ("-J 1-3 -r y -S /bin/dash", {"tasks": "1-3", "retry": 3, "text": "#!/bin/dash\n"}),
        ("-j oe", {"stderr": None}),
    ],
)
def test_options_of_pbs(options, fields):
    got = pbs.qsub([*options.split(), "s.sh"], "", "/work", ENV).wanted
    assert {name: getattr(got, name) for name in fields} == fields


@pytest.mark.parametrize("options", ["-W depend=before:1", "-l nodes=2:ppn=1", "-l licence=1", "-h", "-I", "-J 1-9%3"])
def test_what_pbs_has_and_the_grid_has_not_is_refused(options):
    with pytest.raises(UsageError):
        pbs.qsub([*options.split(), "s.sh"], "", "/work", ENV)


def test_dependencies_name_the_jobs_that_the_numbers_were_made_of():
    task = task_id(ARRAY, 5)
    after = [f"{ONE[:-3]}:ok", f"{task}:ok", f"{ARRAY[:-3]}:any"]
    assert sbatch(f"--dependency=afterok:{NUMBER}:{job_number(task)},afterany:{NUMBERS}").after == after
    depend = f"depend=afterok:{NUMBER}.grid:{job_number(task)},afterany:{NUMBERS}[].grid"
    assert pbs.qsub(["-W", depend, "s.sh"], "", "/work", ENV).wanted.after == after


def test_what_clients_read_of_qstat():
    lines, unknown = pbs.qstat(["-f", "-F", "json", "-x", f"{NUMBER}.grid", f"{NUMBERS}[3].grid", f"{NUMBERS}[5].grid", "7.grid"], JOBS)
    found = json.loads("\n".join(lines))["Jobs"]  # PSI/J, Parsl
    assert {name: (job["job_state"], job.get("Exit_status")) for name, job in found.items()} == {
        f"{NUMBER}.grid": ("R", None), f"{NUMBERS}[3].grid": ("F", 3), f"{NUMBERS}[5].grid": ("F", 265),
    }  # fmt: skip
    assert unknown == ["7.grid"]
    assert pbs.qstat(["-f", "-1"], JOBS)[0][:4] == [f"Job Id: {NUMBER}.grid", "    Job_Name = my job", "    Job_Owner = alice@grid", "    job_state = R"]  # Nextflow
    assert pbs.qstat([], JOBS)[0][2].split() == [f"{NUMBER}.grid", "my_job", "alice", "00:00:00", "R", "grid"]
    assert pbs.qstat([], []) == ([], [])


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
    with pytest.raises(UsageError, match="xos sub --after"):
        gridengine.qsub(["-hold_jid", "1", "s.sh"], "", "/work", ENV)


def test_what_clients_read_of_grid_engine_s_qstat():
    lines = gridengine.qstat([], JOBS)
    assert [line.split()[0] for line in lines[2:]] == [str(NUMBER)]
    assert lines[2].split()[4] == "r"
    assert gridengine.qstat(["-u", "bob"], JOBS) == []


# ---- what they have in common


def test_names_of_files_are_safe_words():
    assert words.file_word("a b$(x)-%j", {"%j": Word("$_raw")}, "%.") == "'a b$(x)-'$_raw"
    assert words.directives("#!/bin/sh\n#SBATCHX -a\n#SBATCH\t-b 'c d' # why\nls\n#SBATCH -e\n", "#SBATCH") == ["-b", "c d"]
