"""The same scripts and sessions on Debian's Slurm and on the grid, and libraries that drive Slurm: the soak case `slurm`."""

from __future__ import annotations

import difflib
import gzip
import os
import re
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from kits import slurm_scripts
from kits.grid import ROOT, own_lab
from xtreemos.adapters.batch.slurm_looking import SACCT, SCANCEL, SQUEUE
from xtreemos.adapters.batch.slurm_nodes import SINFO
from xtreemos.adapters.batch.slurm_options import SALLOC, SBATCH, SRUN

pytestmark = [
    pytest.mark.soak(case="slurm"),
    pytest.mark.timeout(600),
]
SESSION_S = 200
ON_SLURM = {"node": "login", "user": None}
TUNE_SLURM = """
echo MinJobAge=3600 >> /etc/slurm/slurm.conf
echo SchedulerParameters=batch_sched_delay=0,sched_interval=1,bf_interval=2 >> /etc/slurm/slurm.conf
sed -i 's/ DefaultTime=.*//' /etc/slurm/slurm.conf
scontrol reconfigure
"""
"""Slurm is to remember ended jobs, start jobs promptly, and like the grid have no default time limit."""
BATCH_PATH = "export PATH=$(xos batch path):$PATH"
FRESH_FOLDER = "rm -rf ~/batch && mkdir ~/batch && cd ~/batch"
SITE = ROOT / "build" / "slurm-clients" / "site"
HELPERS = r"""
job() { cat > s.sh; rm -f out; sbatch --parsable -W -o out "$@" s.sh > id; echo "exit $?"; cat out; }
wrap() { sbatch --parsable -o /dev/null "${@:2}" --wrap "$1"; }
ended() { while [ -n "$(squeue -h -j $1)" ]; do sleep 0.3; done; }
"""
SESSIONS = {
    "variables": r"""
job -N2 -n3 -J name --mem-per-cpu=100 -A acct <<'E'
#!/bin/bash
env | grep -E '^SLURM_(JOB_NAME|JOB_NUM_NODES|NNODES|NTASKS|NPROCS|TASKS_PER_NODE|CPUS_ON_NODE|JOB_CPUS_PER_NODE)=' | sort
env | grep -E '^(SLURM_(NODEID|PROCID|LOCALID|GTIDS|JOB_ACCOUNT|CPUS_PER_TASK|MEM_PER_.*)|ENVIRONMENT)=' | sort
[ "$SLURM_SUBMIT_DIR" = "$PWD" ] && basename "$0"; scontrol show hostnames | wc -l
E
job -N2 --ntasks-per-node=2 --mem=1G <<'E'
#!/bin/sh
echo $SLURM_NTASKS $SLURM_NTASKS_PER_NODE $SLURM_TASKS_PER_NODE $SLURM_MEM_PER_NODE
E
""",
    "directives": r"""
for line in "--comment=bob's" ' -J a b' '--job-name=a#b' ' --job "x y"' ' -J a -J b' ' -n 0' ' --mem = 4G' \
  ' --mem=1G --mem-per-cpu=1G' ' --nosuch'; do
  printf '#!/bin/sh\n#SBATCH%s\n  #SBATCH -J indented\necho $SLURM_JOB_NAME\n#SBATCH -J late\n' "$line" | job | sed 's/exit [1-9].*/refused/'
done
printf '#!/bin/sh\n#SBATCH -J script\necho $SLURM_JOB_NAME\nexit 7\n' | SBATCH_JOB_NAME=variable job
echo 'echo no interpreter' | job
""",
    "files": r"""
id=$(wrap 'for v in ID COUNT MIN MAX STEP; do printenv SLURM_ARRAY_TASK_$v; done' \
  -W -J x -a 1-5:2%2 -o 'o-%x-%3a-%2t-%n-%s-%%-%z' -e 'e-%A-%a')
wrap true -W -o 'b\\%j' > /dev/null; wrap 'echo 1' -W -o none > /dev/null
ls | sed "s/$id/ID/"; cat o-x-003*
echo old > log; wrap 'echo new' -W -o log --open-mode=append > /dev/null; cat log
""",
    "steps": r"""
job -N2 -n3 <<'E'
#!/bin/bash
exec 2>/dev/null
host='$(scontrol show hostnames | grep -n "^$SLURMD_NODENAME$" | cut -d: -f1)'
for options in '' -n2 '-N1 -n2' '-n2 --ntasks-per-node=1' '-N1 -n1 -r1' '-m cyclic'; do
  echo "srun $options"; srun -l $options sh -c "echo $host"' $SLURM_LOCALID $SLURM_NODEID $SLURM_NTASKS $SLURM_STEP_ID' | sort
done
mkdir sub; echo data > in.txt; printf '0 echo a%%t\n* echo b%%o\n' > programs
srun -o part_%2t.txt printenv SLURM_PROCID; tail part_*
srun -N1 -n1 --chdir=$PWD/sub sh -c 'basename "$(pwd -P)"'
Y=1 srun -N1 -n1 -r1 --export=X=7 /bin/sh -c 'echo X=$X Y=$Y'
srun -i in.txt cat; echo piped | srun cat; echo first | srun -i0 -l cat
srun --multi-prog programs | sort
srun sh -c 'exit $SLURM_PROCID'; echo $?
srun -N1 -n1 sh -c 'kill -SEGV $$'; echo $?
srun -N3 true || echo refused
for i in 1 2 3 4 5; do srun -N1 -n1 --exact sh -c 'touch r$0; sleep 1; ls r? | wc -l > count$0; rm r$0' $i & done; wait
sort -n count? | tail -1 | awk '{print $1 <= 3}'
E
""",
    "dependencies": r"""
bad=$(wrap 'until [ -e go ]; do sleep 0.2; done; exit $((SLURM_ARRAY_TASK_ID == 2))' -a 1-2)
for kind in afterok afternotok afterany; do ids="$ids $(wrap "touch $kind" -d $kind:$bad --kill-on-invalid-dep=yes)"; done
ids="$ids $(wrap 'touch aftercorr$SLURM_ARRAY_TASK_ID' -a 1-2 -d aftercorr:$bad --kill-on-invalid-dep=yes)"
ids="$ids $(wrap 'touch aftertask' -d afterok:${bad}_1)"
wrap 'ls after* > before; touch after' -d after:$bad -W > /dev/null; cat before; touch go
for id in $ids; do ended $id; done; ls after*
for i in 1 2 3; do id=$(wrap "mkdir lock && sleep 1 && echo $i >> order && rmdir lock" -J single -d singleton); done
ended $id; cat order
start=$SECONDS; wrap true -W --begin now+5 > /dev/null; echo $((SECONDS - start >= 4))
""",
    "listings": r"""
a=$(wrap true -J a -A one -t 90 -c 2 --begin now+1hour); b=$(wrap true -J b -A two -a 1-3 --begin now+1hour)
squeue -r -S j -o '%j|%K|%a|%T|%l|%C|%D' -n a,b | sort; squeue -h -j $a -O 'Name:6,State:.10|,NumCPUs:'
scontrol show job $a | grep -oE '(JobName|JobState|TimeLimit|NumCPUs)=[^ ]*'
scancel -A two -n a; scancel -t RUNNING -n a; scancel ${b}_2; squeue -hr -o '%j %K' -n a,b | sort
scancel -A two; squeue -h -o %j -n a,b; scancel $a; squeue -h -n a,b
squeue -t nosuch || echo refused; scancel || echo refused
scontrol show hostlist a1,a2,a3,b,c01,c02; scontrol show hostnames 'x[08-10,3],y'
sinfo -h -o '%D'; sinfo -hN -o %D; sinfo -h -t down -o %N | grep .
sbatch --test-only --wrap true; echo $?; sbatch --test-only -c 100 --wrap true; echo $?
""",
    "allocations": r"""
srun -N2 -l printenv SLURM_NODEID | sort; echo in | srun cat; srun sh -c 'exit 3'; echo $?
salloc -Q -N2 -n2 sh -c 'echo $SLURM_NNODES; srun printenv SLURM_PROCID | sort; exit 4'; echo $?
""",
    "signals": r"""
echo 'trap "echo task; exit 0" USR1; : > ready$SLURM_PROCID; while :; do sleep 0.1; done' > waits
running() { until [ "$(squeue -h -j $id -o %t)" = R ]; do sleep 0.2; done; }
id=$(wrap 'srun sh waits; echo script' -N2 -o out -e err); until [ -e ready0 -a -e ready1 ]; do sleep 0.2; done
running; scancel -s USR1 $id; ended $id; cat out; rm ready*
id=$(wrap '. ./waits' -o out -e err); until [ -e ready0 ]; do sleep 0.2; done
running; scancel -b -s USR1 $id; ended $id; cat out
job -t 2 -e err --signal=B:USR1@110 <<< $'#!/bin/sh\n. ./waits'
""",
}


@pytest.fixture(scope="module")
def grid():
    """Two nodes, and beside them a Slurm of two nodes."""
    with own_lab(f"slurm-{os.getpid()}", "--nodes", "2", "--core", "1", "--with", "slurm", timeout_s=300) as one:
        one.out(TUNE_SLURM, node="login", user="root")
        yield one


def on_grid(grid, session: str) -> subprocess.CompletedProcess[bytes]:
    return grid.sh(f"{BATCH_PATH}\n{FRESH_FOLDER}\n{session}", timeout_s=SESSION_S)


@pytest.fixture(scope="module")
def results(grid, request):
    """The results of the selected scripts on Slurm and on the grid. All run at the same time."""
    selected = [item.callspec.params["script"] for item in request.session.items if "results" in item.fixturenames]

    def run(start: str, *, is_slurm: bool, **where) -> dict[str, slurm_scripts.Result]:
        def shell(text: str, stdin: bytes) -> bytes:
            done = grid.sh(f"{start}\n{text}", stdin=stdin, timeout_s=slurm_scripts.RUN_S + 100, **where)
            assert done.returncode == 0, done.stderr.decode()
            return done.stdout

        return slurm_scripts.run(selected, shell, is_slurm=is_slurm)

    with ThreadPoolExecutor() as pool:
        real = pool.submit(run, "", is_slurm=True, **ON_SLURM)
        ours = run(BATCH_PATH, is_slurm=False)
        return real.result(), ours


@pytest.mark.timeout(900)
@pytest.mark.parametrize("script", slurm_scripts.SCRIPTS, ids=lambda script: script.name)
def test_a_script_has_the_results_that_it_has_on_slurm(results, script):
    real, ours = (side[script.name] for side in results)
    seen = [f"#{line[0].replace(' ', '=')} {line[2:]}" for line in difflib.ndiff(real.lines, ours.lines) if line[0] != "?"]
    report = "\n".join([f"{script.name} gave:", *seen, "Slurm said:", real.remarks, "The grid said:", ours.remarks])
    assert (real.lines, ours.lines) == (script.on_slurm, script.on_grid), report


@pytest.mark.parametrize("name", SESSIONS)
def test_a_session_prints_what_it_prints_on_slurm(grid, name):
    with ThreadPoolExecutor() as pool:
        slurm = pool.submit(grid.sh, f"{FRESH_FOLDER}\n{HELPERS}{SESSIONS[name]}", timeout_s=SESSION_S, **ON_SLURM)
        done = on_grid(grid, HELPERS + SESSIONS[name])
    expected = slurm.result().stdout.decode()
    assert expected.count("\n") >= 5
    assert done.stdout.decode() == expected, done.stderr.decode()


@pytest.mark.parametrize("table", [SBATCH, SRUN, SALLOC, SQUEUE, SACCT, SCANCEL, SINFO], ids=lambda table: table.name)
def test_every_option_of_the_manual_page_is_in_the_table(table):
    page = re.sub(r"\\f[BIRP]|\\", "", gzip.decompress(Path(f"/usr/share/man/man1/{table.name}.1.gz").read_bytes()).decode())
    section = re.split(r"(?m)^\.SH ", re.split(r'(?m)^\.SH "?OPTIONS', page)[1])[0]
    listed = re.findall(r"(?m)^\.TP.*\n(?:(-\w) ?, ?)?(--[\w-]+)", section)
    known = {name: option for option in table.options for name in option.names}
    assert len(listed) > 15
    assert [long for short, long in listed if long not in known or (short and known.get(short) != known[long])] == []


def python(grid, program: str) -> list[str]:
    done = on_grid(
        grid, f"cp -r {SITE} site; export PYTHONPATH=$PWD/site; cat > main.py <<'E'\n{program}\nE\n/usr/bin/python3 main.py"
    )
    assert done.returncode == 0, done.stderr.decode()
    return done.stdout.decode().splitlines()


def test_submitit_runs_arrays_and_tasks_on_two_nodes(grid):
    program = """
import submitit, time
executor = submitit.AutoExecutor(folder="logs")
executor.update_parameters(timeout_min=5, slurm_array_parallelism=2, slurm_partition="dev", mem_gb=1)
jobs = executor.map_array(pow, [1, 2, 3], [2, 2, 2])
with executor.batch():
    more = [executor.submit(divmod, 7, by) for by in (2, 0)]
print(executor.cluster, [job.result() for job in jobs + more[:1]], "ZeroDivisionError" in str(more[1].exception()))
while (state := jobs[0].get_info(mode="force")["State"]) == "RUNNING":
    time.sleep(0.5)
print(state)
executor.update_parameters(nodes=2, tasks_per_node=2)
def where():
    env = submitit.JobEnvironment()
    return env.global_rank, env.node, env.hostnames
print(executor.submit(where).results())
"""
    ranks = [(rank, rank // 2, ["p0", "p1"]) for rank in range(4)]
    assert python(grid, program) == ["slurm [1, 4, 9, (3, 1)] True", "COMPLETED", str(ranks)]


def test_submitit_checkpoints_before_the_time_limit_and_goes_on(grid):
    program = """
import submitit, time
class Count(submitit.helpers.Checkpointable):
    starts = 0
    def __call__(self, needed):
        self.starts += 1
        while self.starts < needed:
            time.sleep(0.1)
        return self.starts
executor = submitit.AutoExecutor(folder="logs")
executor.update_parameters(timeout_min=1, slurm_signal_delay_s=40)
with executor.batch():
    jobs = [executor.submit(Count(), needed) for needed in (1, 3)]
print([job.result() for job in jobs])
"""
    assert python(grid, program) == ["[1, 3]"]


def test_simple_slurm_submits_lists_and_cancels(grid):
    program = """
import datetime
from simple_slurm import Slurm
array = Slurm(array=range(3, 6), cpus_per_task=1, job_name="simple", time=datetime.timedelta(minutes=5), wait="",
              output=f"{Slurm.JOB_NAME}_{Slurm.JOB_ARRAY_ID}.out")
first = array.sbatch("echo", Slurm.SLURM_ARRAY_TASK_ID, verbose=False)
print([open(f"simple_{task}.out").read().strip() for task in (3, 4, 5)])
later = Slurm(job_name="later", dependency=dict(afterok=first), begin="now+1hour", time="0:10:00")
job = later.sbatch("true", verbose=False)
later.squeue.update_squeue()
print(later.squeue.jobs[job]["ST"], later.squeue.jobs[job]["TIME_LEFT"])
later.scancel.cancel_job(job)
later.squeue.update_squeue()
print(job in later.squeue.jobs, Slurm(ntasks=2).srun("true"))
"""
    assert python(grid, program) == ["['3', '4', '5']", "PD 10:00", "False 0"]


def test_mpirun_takes_its_ranks_from_the_job(grid):
    program = "from mpi4py import MPI; w = MPI.COMM_WORLD; n = w.gather(MPI.Get_processor_name()); w.rank or print(*n)"
    session = f"{HELPERS}\njob -N2 -n3 -t2 <<'E'\n#!/bin/bash\nmpirun.openmpi /usr/bin/python3 -c '{program}'\nE"
    assert on_grid(grid, session).stdout.decode().splitlines() == ["exit 0", "p0 p0 p1"]
    select = "-l select=2:ncpus=2:mpiprocs=2 -l place=scatter -j oe -o $PWD/out -W block=true"
    session = f"xos batch qsub {select} > id <<'E'\nmpirun.openmpi /usr/bin/python3 -c '{program}'\nE\ncat out"
    assert on_grid(grid, session).stdout.decode() == "p0 p0 p1 p1\n"
