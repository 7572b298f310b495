"""`srun` and `scontrol` inside a job: `python3 injob.py srun ...`.

A job need not see the installed package. Each node therefore shows this module and its imports below /run/xos/app, and they need
only the standard library. The job's own facts come from its variables, because the grid shows a job only its descendants.
"""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).parents[3]))

from xtreemos.adapters.batch import hostlists, launcher, mpi, slurm_options, steps
from xtreemos.adapters.batch.options import Answered, number
from xtreemos.errors import UsageError, XosError


def srun(words: Sequence[str], env: Mapping[str, str]) -> int:
    """Run one step, and return its exit code."""
    chosen = slurm_options.SRUN.parse(words)
    job = steps.Allocation.of(env)
    step = steps.step_of(chosen, job, env)
    commands = [chosen.words] * sum(step.counts)
    if chosen.has("--multi-prog"):
        commands = steps.programs(os.fsdecode(Path(chosen.words[0]).read_bytes()), chosen.words[1:], len(commands))
    is_mpi = _check_mpi(commands, cwd=step.cwd, path=env.get("PATH", ""), are_independent=chosen.has("--mpi"))
    for note in () if chosen.has("--quiet") else chosen.notes():
        print(f"srun: {note}", file=sys.stderr, flush=True)
    folder = Path(env.get("XOS_BATCH_DIR") or "/dev/shm/xos-batch")  # noqa: S108  # each job has its own
    step_id, claims = launcher.claim(folder, step, job, is_quiet=chosen.has("--quiet"))
    tasks = steps.tasks_of(step, job, claims, step_id, {**env, "SLURM_LAUNCH_NODE_IPADDR": _own_address(job)})
    for task in tasks if is_mpi else ():  # by this variable Open MPI would expect a PMI server
        task.env.pop("SLURM_NODELIST", None)
    return launcher.Launch(step, job, tasks, commands, env).run()


def _check_mpi(commands: Sequence[Sequence[str]], *, cwd: str, path: str, are_independent: bool) -> bool:
    """Tell whether each task is an MPI program of its own. If they would have to form one, raise UsageError, or warn in doubt."""
    programs = [mpi.without_prefixes(argv, cwd=cwd, path=path) for argv in sorted(set(map(tuple, commands)))]
    certain = [argv[0] for argv in programs if mpi.is_mpi_program(argv, cwd=cwd, path=path)]
    likely = certain or [name for name in {argv[0] for argv in programs} if mpi.has_mpi_library(name, cwd=cwd, path=path)]
    if not likely or are_independent or len(commands) == 1:
        return bool(likely)
    hint = f"use `mpirun -n {len(commands)}` in place of srun, in sbatch or salloc; --mpi=none starts independent copies"
    if certain:
        raise UsageError(f"{certain[0]} is an MPI program, and srun cannot join its tasks", hint)
    print(
        f"srun: warning: a library of {min(likely)} uses MPI, and srun cannot join its tasks; {hint}", file=sys.stderr, flush=True
    )
    return False


def _own_address(job: steps.Allocation) -> str:
    """Return the address at which all tasks reach the host of `srun`."""
    if len(job.hosts) == 1:
        return "127.0.0.1"
    try:
        return socket.gethostbyname(job.hosts[job.here])
    except socket.gaierror:  # most steps do not need the address
        return job.hosts[job.here]


def host_lines(words: Sequence[str], env: Mapping[str, str]) -> list[str] | None:
    """Answer `scontrol show hostnames|hostlist|hostlistsorted [LIST]`, which needs no grid; None for other commands."""
    if len(words) not in (2, 3) or words[0] != "show" or not words[1].lower().startswith("host"):
        return None
    text = words[2] if words[2:] else env.get("SLURM_JOB_NODELIST", "")
    if not text:
        raise UsageError("host list is empty")
    hosts = hostlists.expand(text)
    if "hostnames".startswith(kind := words[1].lower()):
        return hosts
    if kind not in ("hostlist", "hostlistsorted"):
        return None
    return [
        hostlists.compress(
            hosts if kind == "hostlist" else sorted(set(hosts), key=lambda host: (host.rstrip("0123456789"), len(host), host))
        )
    ]


def clock(seconds: float, *, padded: bool = False) -> str:
    """Return `[D-]H:MM:SS`, without hours if there are none and it need not be `padded`."""
    days, rest = divmod(int(seconds), 86400)
    hours, rest = divmod(rest, 3600)
    if padded or days:
        return f"{f'{days}-' if days else ''}{hours:02d}:{rest // 60:02d}:{rest % 60:02d}"
    return f"{hours}:{rest // 60:02d}:{rest % 60:02d}" if hours else f"{rest // 60}:{rest % 60:02d}"


def moment(at: float | None) -> str:
    """Return a time as Slurm writes it."""
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.localtime(at)) if at else "Unknown"


def record_lines(rows: Sequence[Mapping[str, str]], *, one_line: bool) -> list[str]:
    """Return one record of `scontrol show`, with a line for each row. Fields without a value are left out."""
    lines = [line for row in rows if (line := " ".join(f"{name}={value}" for name, value in row.items() if value))]
    return [" ".join(lines)] if one_line else [lines[0], *(f"   {line}" for line in lines[1:]), ""]


def _own_record(env: Mapping[str, str]) -> list[dict[str, str]]:
    def fields(**names: str) -> dict[str, str]:
        return {field: env.get(name, "") for field, name in names.items()}

    job, files = steps.Allocation.of(env), fields(StdErr="XOS_BATCH_STDERR", StdOut="XOS_BATCH_STDOUT")
    start, end = (number(env.get(name, "0"), name, most=1 << 36) for name in ("SLURM_JOB_START_TIME", "SLURM_JOB_END_TIME"))
    paused_s, limit_s = launcher.paused_s(), launcher.changed_limit_s()
    end = start + limit_s if limit_s else end
    used_s = max(0.0, time.time() - start - paused_s)
    return [
        fields(JobId="SLURM_JOB_ID", ArrayJobId="SLURM_ARRAY_JOB_ID", ArrayTaskId="SLURM_ARRAY_TASK_ID", JobName="SLURM_JOB_NAME"),
        {"UserId": f"{env.get('USER', '')}({os.getuid()})"} | fields(Account="SLURM_JOB_ACCOUNT", QOS="SLURM_JOB_QOS"),
        {"JobState": "RUNNING", "Reason": "None", "ExitCode": "0:0"},
        {"Requeue": str(int("XOS_BATCH_REQUEUES" in env)), "Restarts": env.get("SLURM_RESTART_COUNT", "0")},
        {"RunTime": clock(used_s, padded=True), "TimeLimit": clock(end - start, padded=True) if end else "UNLIMITED"},
        {"StartTime": moment(start), "EndTime": moment(end and end + paused_s)},
        fields(Partition="SLURM_JOB_PARTITION"),
        fields(NodeList="SLURM_JOB_NODELIST"),
        {"BatchHost": job.hosts[0]},
        {"NumNodes": str(len(job.hosts)), "NumCPUs": str(sum(job.cpus)), "NumTasks": str(sum(job.tasks))},
        fields(Command="XOS_BATCH_COMMAND"),
        fields(WorkDir="XOS_BATCH_CWD"),
        *({name: file and os.path.join(env.get("XOS_BATCH_CWD", ""), file)} for name, file in files.items()),
    ]


def _requeue(env: Mapping[str, str]) -> int:
    """End this job's script by the signal after which the manager queues the job again."""
    if "XOS_BATCH_REQUEUES" not in env:
        raise UsageError("Requested operation is presently disabled for this job", "submit it with sbatch, without --no-requeue")
    job, script = steps.Allocation.of(env), number(env["XOS_BATCH_REQUEUES"], "XOS_BATCH_REQUEUES", least=2, most=1 << 30)
    if job.here:
        command = f"kill -{slurm_options.REQUEUE_SIGNAL} {script}"
        return subprocess.run([env["XOS_RSH"], "-n", job.hosts[0], command], check=False).returncode
    os.kill(script, slurm_options.REQUEUE_SIGNAL)
    return 0


def scontrol(words: Sequence[str], env: Mapping[str, str]) -> int:
    """Answer what concerns this job or no job at all, and leave the rest to the installed package."""
    own = {env.get("SLURM_JOB_ID"), f"{env.get('SLURM_ARRAY_JOB_ID')}_{env.get('SLURM_ARRAY_TASK_ID')}"}
    plain = [part for word in words if word not in ("-o", "--oneliner", "-d", "-dd", "--details") for part in word.split("=", 1)]
    if (lines := host_lines(plain, env)) is not None:
        print(*lines, sep="\n")
    elif len(plain) == 3 and plain[0] == "show" and plain[1].lower() in ("job", "jobs", "jobid") and plain[2] in own:
        print(*record_lines(_own_record(env), one_line="-o" in words or "--oneliner" in words), sep="\n")
    elif len(plain) == 2 and plain[0] == "requeue" and plain[1] in own:
        return _requeue(env)
    else:
        os.execvpe("xos", ["xos", "batch", "slurm", "scontrol", *words], env)  # noqa: S606
    return 0


def main(words: Sequence[str]) -> int:
    """Run `srun ...` or `scontrol ...`, and return the exit code."""
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    rows = Path("/proc/self/environ").read_bytes().split(b"\0")  # Python has added LC_CTYPE to os.environ
    env = dict(os.fsdecode(row).split("=", 1) for row in rows if b"=" in row[1:])
    try:
        return (srun if words[0] == "srun" else scontrol)(words[1:], env)
    except Answered as text:
        print(text, end="")
        return 0
    except (XosError, OSError) as error:
        print(f"{words[0]}: error: {error.line() if isinstance(error, XosError) else error}", file=sys.stderr)
        return 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
