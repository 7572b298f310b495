"""Batch scripts as a node's shell runs them, and the steps that `srun` starts in them, with real processes on this machine."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from xtreemos.adapters.batch import commands, folder, gridengine, pbs, slurm, steps
from xtreemos.adapters.batch.slurm_options import REQUEUE_SIGNAL
from xtreemos.aem.definition import prologue
from xtreemos.foundation.batchfiles import TMP_PREFIX
from xtreemos.jobs.script import script
from xtreemos.names import array_id, job_number, task_id
from xtreemos.node.sandbox import checkpoint_tmp

JOB = array_id(b"12345678")
NUMBER = job_number(JOB)


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Run a script as task `index` of a job; return its exit code and the lines of its output."""
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "data"))
    folder.path([])
    (tmp_path / "tmp").mkdir()

    def run(text, *options, system=slurm.sbatch, index=0, errors="", **env):
        wanted = system(
            [*options, "s.sh"] if system is pbs.qsub else ["-o", "out", *options, "s.sh"], text, str(tmp_path), {}
        ).wanted
        env |= {"PATH": f"{tmp_path}:/usr/bin:/bin", "XOS_JOB": task_id(JOB, index), "XOS_INDEX": str(index), "XOS_NODE": "n1"}
        env |= {"XDG_DATA_HOME": os.environ["XDG_DATA_HOME"], "HOME": str(tmp_path)}
        shell = script(wanted).replace(f"/tmp/{TMP_PREFIX}", f"{tmp_path}/tmp/{TMP_PREFIX}")
        done = subprocess.run(["sh", "-s"], input=shell, env=env, cwd=tmp_path, capture_output=True, text=True, check=False)
        assert errors in done.stderr if errors else done.stderr == ""
        return done.returncode, (tmp_path / "out").read_text().splitlines() if (tmp_path / "out").exists() else []

    return run


def test_srun_in_a_job_obeys_its_options(run):
    text = """#!/bin/bash
#SBATCH -n 2
mkdir sub; echo data > in.txt; printf '0 echo a%%t\\n* echo b%%o\\n' > programs
srun -o part_%2t.txt sh -c 'echo rank $SLURM_PROCID'; cat part_00.txt part_01.txt
srun -n1 --chdir=sub sh -c 'basename "$PWD"'
Y=1 srun -n1 --export=X=7 sh -c 'echo X=$X Y=$Y'
srun -n1 -i in.txt cat
echo piped | srun -l cat | sort
srun --ntasks-per-node=1 echo once
srun --multi-prog programs | sort
f() { echo function; }; export -f f; srun -n1 bash -c f
srun -Q sh -c 'exit $((SLURM_PROCID + 3))' 2>/dev/null; echo $?
srun -K sh -c '[ $SLURM_PROCID = 0 ] && exit 1; exec sleep 60' 2>/dev/null; echo $?
srun -n1 --cpus-per-gpu 1 echo said
srun --bogus true
"""
    assert run(text) == (1, [
        "rank 0", "rank 1", "sub", "X=7 Y=", "data", "0: piped", "1: piped", "once", "a0", "b1", "function", "4", "143",
        "srun: ignored: --cpus-per-gpu (without effect in this command line)", "said",
        "srun: error: unrecognized option --bogus; see `srun --help`",
    ])  # fmt: skip


@pytest.mark.parametrize("program", ["echo x", "yes"])
def test_srun_fails_if_labelled_output_cannot_be_written(run, program):
    code, lines = run(f"#!/bin/sh\nsrun -l {program} >/dev/full\n")
    assert (code, lines[-1]) == (74, "srun: error: writing the output failed: No space left on device")


def test_an_exclusive_step_waits_for_a_free_cpu(run):
    step = "srun -n1 --exclusive sh -c 'mkdir busy || echo overlap; echo $SLURM_STEP_ID; srun -n1 --exclusive true; rmdir busy' &"
    assert run(f"#!/bin/sh\n{step}\n{step}\n{step}\nwait\n", "-n1") == (0, ["0", "2", "4"])


def test_the_signal_before_the_time_limit_is_postponed_by_the_pauses_of_the_job(tmp_path):
    """The timer's `timeout` is replaced by one that ends 1 s late by a fake clock, after the node has added a pause of 7 s."""
    (tmp_path / JOB).write_text("2\n")
    timer = prologue.timer(10, 15, to_script=True).replace(steps.PAUSED_FOLDER, str(tmp_path))
    timer = timer.replace("command -p date +%s", "echo $now")
    text = f"XOS_JOB={JOB} now=0; timeout() {{ echo $1 >>slept; now=$((now + $1 + 1)); echo 9 >$XOS_JOB; return 124; }}\n{timer}exec sleep 60"
    assert subprocess.run(["sh", "-c", text], cwd=tmp_path, check=False).returncode == -15
    assert (tmp_path / "slept").read_text() == "10\n6\n"


@pytest.mark.parametrize(
    ("option", "start", "count"),
    [
        ("B:USR1@50", ". ./waits", 1),
        ("USR1@50", "srun -n2 sh waits", 2),
        ("USR1@50", "srun -n1 sh -c 'trap : USR1; sh waits; true'", 1),
        ("USR1@50", "srun -n2 sh -c 'trap : USR1; sh waits; true'", 2),
    ],
)
def test_a_signal_reaches_the_script_or_its_steps_before_the_time_limit(run, tmp_path, option, start, count):
    """The timer's `timeout` is replaced by one that ends when the programs are ready."""
    (tmp_path / "timeout").write_text(
        f"#!/bin/sh\necho $1 > slept; until [ -e ready{count - 1} -a -e ready0 ]; do sleep 0.02; done; exit 124\n"
    )
    (tmp_path / "timeout").chmod(0o755)
    (tmp_path / "waits").write_text(
        "trap '' USR1; sleep 20 & trap 'echo saved; kill $!; exit 0' USR1; : > ready$SLURM_PROCID; wait"
    )
    assert run(f"#!/bin/sh\n{start}", "-t1", f"--signal={option}") == (0, ["saved"] * count)
    assert (tmp_path / "slept").read_text() == "10\n"


@pytest.mark.parametrize(("options", "receipt"), [([], "Submitted batch job 7"), (["-Q", "--parsable"], "7"), (["--quiet"], "")])
def test_sbatch_prints_the_number_unless_it_is_quiet(options, receipt):
    assert slurm.submitted(slurm.sbatch([*options, "s.sh"], "#!/bin/sh\n", "/", {}), 7) == receipt


def test_a_job_sees_itself_and_can_requeue_itself(run, tmp_path):
    text = "#!/bin/sh\nscontrol show job $SLURM_JOB_ID | grep -oE '(Command|TimeLimit|StdOut)=.*'\nscontrol requeue $SLURM_JOB_ID\necho on"
    assert run(text, "-t90") == (-REQUEUE_SIGNAL, ["TimeLimit=01:30:00", f"Command={tmp_path}/s.sh", f"StdOut={tmp_path}/out"])
    assert "presently disabled" in run(text, "--no-requeue")[1][-2]


def test_a_job_reads_how_often_it_has_been_requeued(run):
    text = "#!/bin/sh\nscontrol show job $SLURM_JOB_ID | grep -o 'Requeue=.*'"
    assert run(text, XOS_RESTARTS="2") == (0, ["Requeue=1 Restarts=2"])
    assert run(text, "--no-requeue") == (0, ["Requeue=0 Restarts=0"])


def test_a_python_script_can_spawn_itself(run):
    text = """#!/usr/bin/env python3
import multiprocessing
if __name__ == "__main__":
    child = multiprocessing.get_context("spawn").Process(target=print, args=("child",))
    child.start()
    child.join(30)
"""
    assert run(text) == (0, ["child"])


def test_module_is_the_node_s_own_or_says_that_there_is_none(run, tmp_path):
    (tmp_path / "init").mkdir()
    (tmp_path / "init/bash").write_text('module() { export LOADED="$2"; }\n')
    text = "#!/bin/bash -eu\nmodule load gcc\necho ${LOADED-nothing}\n"
    assert run(text, MODULESHOME=str(tmp_path)) == (0, ["gcc"])
    assert run(text.replace("bash", "sh"), MODULESHOME=str(tmp_path))[0] == 1
    if not any(os.path.exists(f"/usr/share/{name}") for name in ("modules", "Modules", "lmod")):
        code, [line, loaded] = run(text)
        assert (code, line.partition(" (")[0], loaded) == (0, "module: ignored: load gcc", "nothing")


@pytest.mark.parametrize(
    ("system", "options", "name"),
    [
        (slurm.sbatch, "-a 1-3 -o %x-%3a-%A-%N-%n-%2t-%s-%%", f"s.sh-002-{NUMBER}-n1-0-00-batch-%"),
        (slurm.sbatch, "-a 1-3 -o a\\\\%j", "a\\%j"),
        (pbs.qsub, "-j oe -J 1-3 -o log.^array_index^", "log.2"),
        (pbs.qsub, "-j oe -t 1-3 -o run.log", "run.log-2"),
        (pbs.qsub, "-j oe -t 1-3 -o $PBS_O_WORKDIR/${PBS_JOBID}.log", f"{NUMBER}[2].grid.log"),
    ],
)
def test_each_task_has_the_file_that_its_system_would_give_it(run, tmp_path, system, options, name):
    run("#!/bin/sh\necho result", *options.split(), system=system, index=1)
    assert (tmp_path / name).read_text() == "result\n"


@pytest.mark.parametrize(("system", "options"), [(slurm.sbatch, ""), (pbs.qsub, "-j oe -o out"), (gridengine.qsub, "-j y")])
def test_each_job_has_a_fresh_tmpdir_that_its_node_removes(run, tmp_path, system, options):
    text = '#!/bin/sh\nls $TMPDIR; : >$TMPDIR/input; echo $TMPDIR; [ "${SLURM_TMPDIR-$TMPDIR}" = $TMPDIR ] && ${SLURM_JOB_ID:+printenv SLURM_TMPDIR}'
    outputs = [run(text, *options.split(), system=system, index=index) for index in (0, 1, 1)]
    assert [(code, len(set(lines))) for code, lines in outputs] == [(0, 1)] * 3
    folders = [Path(lines[0]) for _code, lines in outputs]
    assert len(set(folders)) == 3
    (tmp_path / f"tmp/{TMP_PREFIX}link").symlink_to(tmp_path / "data")
    checkpoint_tmp.discard_tmpdirs(tmp_path, {task_id(JOB, 0)})
    for path in checkpoint_tmp.discard_unused(tmp_path, ()):
        checkpoint_tmp.delete(path)
    assert (list((tmp_path / "tmp").iterdir()), list(tmp_path.glob("private/*"))) == (folders[:1], [])
    assert list((tmp_path / "data").iterdir())
    checkpoint_tmp.delete_tmpdirs(tmp_path / "tmp", task_id(JOB, 0))
    assert not folders[0].exists()
    assert run("#!/bin/sh\necho $TMPDIR", *options.split(), system=system, TMPDIR="/named") == (0, ["/named"])


@pytest.mark.parametrize(
    ("system", "options", "name"),
    [
        (slurm.sbatch, "-o logs/%j/out -e -errors/e", f"logs/{NUMBER}/out"),
        (pbs.qsub, "-j oe -o logs/", f"logs/s.sh.o{NUMBER}"),
        (gridengine.qsub, "-j y -o logs/$JOB_ID/out", f"logs/{NUMBER}/out"),
    ],
)
def test_the_folders_of_logs_are_created(run, tmp_path, system, options, name):
    assert run("#!/bin/sh\necho result", *options.split(), system=system)[0] == 0
    assert (tmp_path / name).read_text() == "result\n"
    assert not list(tmp_path.glob("*.out"))


def test_the_folders_of_a_step_are_created(run):
    assert run("#!/bin/sh\nsrun -o steps/%t/out echo result; cat steps/0/out") == (0, ["result"])


@pytest.mark.parametrize(("options", "error"), [("-o out/log", "File exists"), ("-e .", "directory"), ("-i missing", "missing")])
def test_a_job_that_cannot_open_its_files_leaves_a_note(run, tmp_path, options, error):
    (tmp_path / "out").touch()
    assert run("#!/bin/sh\n", *options.split(), errors=error)[0] != 0
    assert (tmp_path / f"slurm-{NUMBER}.out").read_text().endswith(f"run: xos logs {task_id(JOB, 0)}\n")


def test_ml_is_short_for_module(run, tmp_path):
    (tmp_path / "init").mkdir()
    (tmp_path / "init/bash").write_text('module() { echo "$*"; }\n')
    said = run("#!/bin/bash -eu\nml\nml gcc -intel\nml purge\nml load a b\nml spider c\n", MODULESHOME=str(tmp_path))
    assert said == (0, ["list", "unload intel", "load gcc", "purge", "load a b", "spider c"])
    assert "only a bash script" in run("#!/bin/sh\nml gcc\n", MODULESHOME=str(tmp_path))[1][0]


def test_scripts_from_windows_are_read_from_files_and_from_standard_input(tmp_path):
    (path := tmp_path / "s.sh").write_bytes(b"\xef\xbb\xbf#PBS -N x\r\necho \xe9 > res.txt\r\n")
    saved = os.dup(0)
    with path.open("rb") as file:
        os.dup2(file.fileno(), 0)
    try:
        assert commands.read_script([]) == commands.read_script([str(path)]) == "#PBS -N x\necho \udce9 > res.txt\n"
    finally:
        os.dup2(saved, 0)
        os.close(saved)


@pytest.mark.needs("mpirun")
def test_srun_names_mpirun_for_an_mpi_program_and_runs_a_single_rank(run, tmp_path):
    (tmp_path / "sim.c").write_text(
        "int MPI_Init(void *, void *), MPI_Finalize(void);\nint main(void) { MPI_Init(0, 0); MPI_Finalize(); return 7; }"
    )
    (tmp_path / "sim.py").write_text("from mpi4py import MPI\n")
    subprocess.run(["gcc", "-o", "sim", "sim.c", "-l:libmpi.so.40"], cwd=tmp_path, check=True)
    text = "#!/bin/sh\nsrun ./sim; srun env A=1 nice -n 5 stdbuf -oL sim; srun python3 -u sim.py; srun printenv SLURM_LAUNCH_NODE_IPADDR; srun -n1 ./sim\n"
    code, lines = run(text, "-n2")
    assert all("mpirun -n 2" in line for line in lines[:3])
    assert (code, lines[3:5]) == (7, ["127.0.0.1"] * 2), lines


@pytest.mark.needs("mpirun")
def test_srun_warns_if_a_library_can_initialize_mpi(run, tmp_path):
    (tmp_path / "solver.c").write_text("int MPI_Init(void *, void *);\nint solve(void) { return MPI_Init(0, 0); }")
    (tmp_path / "app.c").write_text("int solve(void);\nint main(int count, char **words) { return count > 1 && solve(); }")
    build = 'gcc -shared -fPIC -o libsolver.so solver.c -l:libmpi.so.40; gcc -o app app.c -L. -lsolver -Wl,-rpath,"$PWD"'
    code, lines = run(f"#!/bin/sh -e\n{build}\nsrun ./app; srun --mpi=none ./app; srun -n1 ./app\n", "-n2")
    assert (code, ["mpirun -n 2" in line for line in lines]) == (0, [True])


def test_the_account_commands_list_nothing_and_change_nothing(capsys):
    assert commands.main(["sacctmgr", "-n", "-s", "list", "user", "alice", "format=account%256"]) == 0
    assert commands.main(["sshare", "-U", "--format", "Account%256", "--noheader"]) == 0
    assert commands.main(["sacctmgr", "add", "account", "physics"]) == 1
    assert capsys.readouterr().out == ""


def test_options_of_later_slurm_versions_are_known_and_spoil_no_abbreviation():
    chosen = slurm.SBATCH.parse(["--oom-kill-step=1", "--segment", "2", "--res=night", "s.sh"])
    assert (chosen.get("--reservation"), chosen.words) == ("night", ["s.sh"])


def test_a_job_fails_if_it_cannot_have_its_own_tmpdir(run, tmp_path):
    (tmp_path / "tmp").rmdir()
    code, lines = run("#!/bin/sh\necho ran")
    assert (code, [line.partition(":")[0] for line in lines]) == (1, ["mktemp"])
