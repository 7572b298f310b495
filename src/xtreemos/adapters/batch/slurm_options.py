"""The option tables of `sbatch`, `salloc` and `srun`, and the values that they share. Pure; it also runs inside jobs.

Source: the manual pages of Slurm 22.05, with the options that versions up to 26.05 have added. A soak test compares the tables with
the installed pages.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from xtreemos.adapters.batch.options import Table, ignored, implied, number, obeyed, refused
from xtreemos.errors import UsageError
from xtreemos.foundation import clocks, signals

VERSION: Final = "slurm 22.05.8"
"""The version whose commands are imitated. Clients parse this line to choose their options."""
REQUEUE_SIGNAL: Final = 44
"""A real-time signal. The manager queues a batch job again when this signal has ended it."""
NO_TASK: Final = "4294967294"
"""What Slurm puts for %a in a job that is no array."""
NICE_MAX: Final = 2147483645
NICE_DEFAULT: Final = "100"
PAD_MAX: Final = 10
SIGNAL_MAX: Final = 64
TASKS_MAX: Final = 4096
"""Of one step."""
LAYOUT: Final = "tasks are not bound to sockets or cores"
NO_SITE: Final = "the grid has no such setting"

INFO: Final = obeyed("--help --usage, -V --version")
_SHARED: Final = (
    obeyed("-h --help --usage, -V --version, -Q --quiet, -J --job-name=, -D --chdir=, -t --time=, --signal=, --exclusive[=]"),
    obeyed("-N --nodes=, -n --ntasks=, --ntasks-per-node --tasks-per-node=, -c --cpus-per-task=, --mincpus=, -O --overcommit"),
    obeyed("--mem=, --mem-per-cpu=, --mem-per-gpu=, --tmp=, -w --nodelist=, -x --exclude=, -C --constraint=, --reservation="),
    obeyed("--gpus-per-socket=, --sockets-per-node=, --tres-per-task=, --gpu-bind=, --hint=, --threads-per-core="),
    obeyed("-G --gpus=, --gpus-per-node=, --gpus-per-task=, --gres=, --cpus-per-gpu=, --ntasks-per-gpu=, -m --distribution="),
    obeyed("-M --clusters --cluster=, -b --begin=, -d --dependency="),
    obeyed("-p --partition=, -A --account=, -q --qos=, --comment=, --wckey=", "the name is only recorded"),
    implied("-s --oversubscribe --share, --use-min-nodes"),
    ignored("--mail-user=", "mail goes only to your address in the VO"),
    ignored("--priority=, --prefer=, --deadline=, --time-min=", "jobs start by fair share, with their full time limit"),
    ignored("--mem-bind --mem_bind=, --gres-flags=, -B --extra-node-info=", LAYOUT),
    ignored("--tres-bind=", "use --gpu-bind"),
    ignored("--cores-per-socket=, --ntasks-per-core=, --ntasks-per-socket=", LAYOUT),
    ignored("--cpu-bind --cpu_bind=, -S --core-spec=, --thread-spec=", LAYOUT),
    ignored("--contiguous, --spread-job, --switches=, --network=", "the scheduler prefers nodes in one network by itself"),
    ignored("--acctg-freq=, --cluster-constraint=, --cpu-freq=, --gpu-freq=, --delay-boot=, --reboot, --mcs-label=", NO_SITE),
    ignored("--power=, --profile=, --extra=, -v --verbose", NO_SITE),
    ignored("--segment=, --consolidate-segments, --spread-segments, --stepmgr, --resv-ports[=], --mem-update=", NO_SITE),
    ignored("--oom-kill-step[=]", "the kernel kills single processes; see `srun --kill-on-bad-exit`"),
    refused("--resources=", "nobody counts hierarchical resources"),
    ignored("-k --no-kill[=]", "a job ends when one of its nodes fails"),
    refused("-L --licenses=", "nobody counts licences"),
    refused("--bb=, --bbf=", "there are no burst buffers"),
    obeyed("--container-image="),
    refused("--container=, --container-id=, --container-type=", "name an OCI image with --container-image"),
    refused("--container-mounts=", "a job in an image sees your home and /xos at their usual paths"),
    refused("--container-workdir=", "use --chdir"),
    refused("--container-name=, --container-save=, --container-writable", "images are read-only; see `xos image add`"),
    refused("--container-remap-root", "a job runs as the user who submits it"),
    refused("--uid=, --gid=", "a job runs as the user who submits it"),
    refused("-F --nodefile=", "use --nodelist"),
    refused("--het-group=", "all nodes of a job get the same resources"),
)
_FILES: Final = obeyed("-o --output=, -e --error=, -i --input=, --open-mode=, --export=, --test-only")
_LIMITS: Final = ignored("--propagate[=]", "a job always gets your resource limits")
_LOGIN: Final = ignored("--get-user-env[=]", "no login shell is run; begin the script with #!/bin/bash -l")
_WAITS: Final = ignored("-I --immediate[=]", "the command waits until nodes are free; Ctrl-C gives up")
_MAIL: Final = ignored("--mail-type=", "only sbatch sends mail")
_NOT_QUEUED: Final = (
    refused("-H --hold", "only jobs of sbatch can be held"),
    ignored("--nice[=]", "only jobs of sbatch have a priority"),
)
_X11: Final = refused("--x11[=]", "use `xos run -X`")

SBATCH: Final = Table(
    "sbatch",
    "[OPTIONS] [SCRIPT [ARGUMENTS]]",
    *_SHARED,
    _FILES,
    obeyed("-a --array=, --wrap=, --parsable, -W --wait, --requeue, --no-requeue, --kill-on-invalid-dep=, --ignore-pbs"),
    obeyed("--mail-type=, -H --hold, --nice[=]"),
    implied("--wait-all-nodes="),
    _LIMITS,
    _LOGIN,
    ignored("--mpi=, --kill-on-bad-exit[=]", "this is an option of srun"),
    refused("--batch=", "use --constraint"),
    refused("--export-file=", "use --export"),
    takes_program=True,
    version=VERSION,
)
SALLOC: Final = Table(
    "salloc",
    "[OPTIONS] [COMMAND [ARGUMENTS]]",
    *_SHARED,
    *_NOT_QUEUED,
    implied("--wait-all-nodes=, --no-bell"),
    ignored("--bell, -K --kill-command[=]", NO_SITE),
    _LOGIN,
    _WAITS,
    _X11,
    _MAIL,
    refused("--no-shell", "an allocation ends with its command; see `xos reserve`"),
    takes_program=True,
    version=VERSION,
)
SRUN: Final = Table(
    "srun",
    "[OPTIONS] PROGRAM [ARGUMENTS]",
    *_SHARED,
    _FILES,
    obeyed("-l --label, --pty, -K --kill-on-bad-exit[=], -W --wait=, --exact, --overlap, -r --relative=, --multi-prog, --mpi="),
    obeyed("--jobid=, -E --preserve-env"),
    *_NOT_QUEUED,
    implied("-u --unbuffered, -X --disable-status, --quit-on-interrupt, --external-launcher"),
    _LIMITS,
    _WAITS,
    _X11,
    _MAIL,
    ignored("--accel-bind=", LAYOUT),
    ignored("--msg-timeout=, --treewidth=, --slurmd-debug=, -T --threads=", NO_SITE),
    ignored("--bcast[=], --bcast-exclude=, --compress[=], --send-libs[=]", "your home is the same on all nodes"),
    refused("--prolog=, --epilog=, --task-prolog=, --task-epilog=", "call these programs in the script"),
    refused("--async, --parsable", "start srun in the background with &"),
    refused("--ignore-signals=", "let the program ignore them"),
    refused("--wait-for-children", "let the program wait for its children"),
    refused("-Z --no-allocate", "every program runs in a job"),
    takes_program=True,
    version=VERSION,
)

_SAME_NAME: Final = (
    "ACCOUNT CLUSTERS CONSTRAINT CONTAINER CPUS_PER_GPU DISTRIBUTION ERROR EXCLUSIVE EXPORT GPUS GPUS_PER_NODE GPUS_PER_TASK GRES HINT "
    "IGNORE_PBS INPUT JOB_NAME MEM_PER_CPU MEM_PER_GPU NO_REQUEUE OPEN_MODE OUTPUT OVERCOMMIT PARTITION QOS REQUEUE RESERVATION SIGNAL "
    "GPU_BIND TRES_PER_TASK WAIT WCKEY"
)
SBATCH_VARIABLES: Final = {f"SBATCH_{name}": f"--{name.lower().replace('_', '-')}" for name in _SAME_NAME.split()} | {
    "SBATCH_ARRAY_INX": "--array",
    "SBATCH_MEM_PER_NODE": "--mem",
    "SBATCH_TIMELIMIT": "--time",
}


def time_s(text: str) -> float | None:
    """Return the seconds of `MINUTES`, `M:S`, `H:M:S`, `D-H`, `D-H:M` or `D-H:M:S`; None means no limit. Raises UsageError."""
    if text.upper() in ("-1", "UNLIMITED", "INFINITE"):
        return None
    if not re.fullmatch(clocks.SLURM_TIME, text):
        raise UsageError(f"{text[:40]!r} is no time", "write for example 90 (minutes), 1:30:00 or 2-0")
    return clocks.slurm_time_s(text) or None


def priority(text: str, what: str) -> int:
    """Return a number that may have a sign. Raises UsageError, which names `what`."""
    if not re.fullmatch(r"[+-]?[0-9]{1,10}", text) or abs(int(text)) > NICE_MAX:
        raise UsageError(f"{what} takes a number from -{NICE_MAX} to {NICE_MAX}, not {text[:40]!r}")
    return int(text)


def signal_number(text: str) -> int:
    """Return the number of `15`, `TERM` or `SIGTERM`. Raises UsageError."""
    if text[:1].isdigit():
        return number(text, "a signal", least=1, most=SIGNAL_MAX)
    try:
        return signals.NUMBERS[f"SIG{text.upper().removeprefix('SIG')}"]
    except KeyError:
        raise UsageError(f"there is no signal {text[:40]}") from None


def node_range(text: str) -> tuple[int, int]:
    """Return the least and the largest number of nodes of `2` or `2-4`. Raises UsageError."""
    least, dash, most = text.partition("-")
    first = number(least, "--nodes", least=1)
    return first, number(most, "--nodes", least=first) if dash else first


def spread(tasks: int, nodes: int) -> list[int]:
    """Return how many of the tasks each node gets; the first nodes get the remainder."""
    return [tasks // nodes + (index < tasks % nodes) for index in range(nodes)]


class Exported(NamedTuple):
    """What `--export` says. `named` maps a variable to its value, or to None for the caller's value."""

    named: dict[str, str | None]
    inherits: bool


def variables_of(text: str) -> dict[str, str | None]:
    """Return the variables of `NAME=VALUE,NAME`. A value may be quoted, and may contain commas that no name follows."""
    named: dict[str, str | None] = {}
    item = r"""([^=,]+)(?:=(?:"([^"]*)"(?=,|$)|'([^']*)'(?=,|$)|(.*?)(?=,\s*[A-Za-z_]\w*(?:[=,]|$)|,?$)))?"""
    for found in re.finditer(item, text, re.DOTALL):
        if not re.fullmatch(r"[A-Za-z_][A-Za-z0-9_]*", name := found[1].strip()):
            raise UsageError(f"{name[:80]!r} cannot be the name of a variable")
        named[name] = next((value for value in found.groups()[1:] if value is not None), None)
    return named


def exported(text: str) -> Exported:
    """Understand the value of `--export`. Raises UsageError."""
    named = variables_of(text)
    modes = [name for name, value in named.items() if value is None and name.upper() in ("ALL", "NONE", "NIL")]
    return Exported({name: value for name, value in named.items() if name not in modes}, "ALL" in map(str.upper, modes))


def name_pieces(pattern: str) -> Iterator[tuple[str, str, int]]:
    """Split a pattern of a file name into (text, letter, width). Plain text has no letter; `%4j` gives ("%4j", "j", 4)."""
    if "\\" in pattern:  # a backslash switches all placeholders off
        yield re.sub(r"\\(.?)", r"\1", pattern), "", 0
        return
    for found in re.finditer(r"%%|%([0-9]{0,9})([A-Za-z])|%|[^%]+", pattern):
        yield "%" if found[0] == "%%" else found[0], found[2] or "", min(int(found[1] or 0), PAD_MAX)
