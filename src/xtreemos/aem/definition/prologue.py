"""Shell text that runs before a batch script: its TMPDIR, the folders of its logs, `srun`, `scontrol` and `module` on the PATH,
and the watchers of --signal and of the limits. Pure.

`legacy` must recognise each text, or rules judge the job as `sh`. So a released text never changes.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from xtreemos.foundation.batchfiles import PLACES, TMP_PREFIX
from xtreemos.foundation.signals import STEP_PIDS, WarningSignal

_HOST_FILES: Final = ("HYDRA_HOST_FILE", "OMPI_MCA_orte_default_hostfile", "PRTE_MCA_prte_default_hostfile")
_PAUSED: Final = '$(command -p cat "/run/xos/app/paused/$XOS_JOB" || echo 0)'
_NOW: Final = "$(command -p date +%s)"
_TIMER: Final = """\
( (
  exec </dev/null >/dev/null 2>&1
  trap '' HUP INT USR1 USR2
  _left={after_s} _paused={paused} _tail=$(command -v tail)
  _due=$(({now} + _left - _paused))
  while [ $_left -gt 0 ]; do
    timeout $_left "$_tail" --pid=$$ -s 0.2 -f /dev/null
    [ $? = 124 ] || exit
    [ {now} -le $((_due + _paused + 2)) ] || command -p sleep 3
    [ {paused} != $_paused ] || break
    _paused={paused}
    _left=$((_due + _paused - {now}))
  done
  {send}
) & )
"""
"""A job lasts as long as any of its processes, so the timer must end with the script. Each round makes up for the pauses of the
previous one. A round that ends late gives the node time to report that the machine stood still. The PATH is searched only at the
start, because it may name folders whose server is unreachable."""
_LIMITS: Final = """\
( (
  exec </dev/null >/dev/null 3>&2 2>&1
  trap '' HUP INT USR1 USR2
  _at() {{ echo "slurmstepd: error: $1" >&3; }}
  _paused={paused}
  trap '[ $(($(date +%s) + _paused - {paused} + {slack_s})) -lt "${{SLURM_JOB_END_TIME:-99999999999}}" ] ||
    _at "*** JOB $SLURM_JOB_ID ON $SLURMD_NODENAME CANCELLED AT $(date +%FT%T) DUE TO TIME LIMIT ***"' TERM
  tail --pid=$$ -s 0.2 -f /dev/null
  _n=$(sed -n 's/^oom_kill //p' /sys/fs/cgroup/memory.events)
  [ "${{_n:-0}}" = 0 ] || _at "Detected $_n oom_kill event(s) in StepId=$SLURM_JOB_ID.batch. Some of the step tasks have been OOM Killed."
) & )
"""
"""The time limit sends SIGTERM to all processes of the job, as `scancel` does. Only the time tells the two apart."""
LIMIT_SLACK_S: Final = 10
"""The node's clock for the time limit starts somewhat before the script's."""
RESTART_COUNT: Final = '[ -z "$XOS_RESTARTS" ] || export SLURM_RESTART_COUNT="$XOS_RESTARTS"\nunset XOS_RESTARTS\n'
GRANTED: Final = 'echo "salloc: Granted job allocation $SLURM_JOB_ID" >&2\n'
_TO_STEPS: Final = 'for _f in "$_dir"/steps/*; do kill -{number} $(_pids "${{_f##*/}}"); done'
RELEASED_TIMER: Final = _TIMER.format(
    after_s=1, paused=_PAUSED, now=_NOW, send='for _f in "$_dir"/steps/*; do kill -1 "${_f##*/}"; done'
)
"""An example of the timer for steps in release 0.4, which signalled only their tasks."""
SIGNAL_VARIABLE: Final = "XOS_BATCH_SIGNAL"
"""`[B:]NUMBER@SECONDS`, from which `amendment.restated` makes the timer for another time limit."""
OWN_TMP: Final = f"""\
_tmp=$(command -p mktemp -d "/tmp/{TMP_PREFIX}$XOS_JOB.XXXXXX") || exit
export TMPDIR="${{TMPDIR:-$_tmp}}"
"""
"""Checkpoints include /tmp. The node removes the folder (`privatetmp`), since a job that is killed cannot. A TMPDIR that is set
here was named by the user, because jobs do not inherit that variable."""
_TMP_OF_PARTS: Final = """\
_h=1
while [ $_h -lt {count} ]; do
  "$XOS_RSH" -n p$_h "command -p mkdir -p -m 700 $_tmp" &
  [ $((_h % 16)) != 0 ] || wait
  _h=$((_h + 1))
done
wait
"""
"""The script passes its TMPDIR to programs on the other hosts, so each needs a folder of that name."""
MAKE_FOLDER: Final = """; case $_f in ?*/*) [ -d "${_f%/*}" ] || command -p mkdir -p -- "${_f%/*}" || exit ;; esac\n"""
"""Follows `_f=FILE`."""
LOGS_OPEN: Final = "trap - EXIT\n"


def until_logs_open(system: str) -> str:
    """Return the text that leaves a note in the working directory if the job ends before `LOGS_OPEN`."""
    note = "job $_raw could not open its input or output files; for the reason, run: xos logs $XOS_JOB"
    return f"""trap 'echo "{note}" >>"{system}-$_raw.out"' EXIT\n"""


def environment(system: str, nodes: int) -> str:
    """Return the text that gives a job its TMPDIR on all its nodes, and its system's commands."""
    of_slurm = 'export SLURM_TMPDIR="$_tmp"\n' if system == "slurm" else ""
    return OWN_TMP + of_slurm + (tmp_of_parts(nodes) if nodes > 1 else "") + commands(system)


def tmp_of_parts(count: int) -> str:
    """Return the text that creates the folder of `OWN_TMP` on the other hosts of a parallel job."""
    return _TMP_OF_PARTS.format(count=count)


def commands(system: str) -> str:
    """Return the text that puts a system's commands for jobs on the PATH."""
    path = '"$_f/batch/slurm:$_f/batch/bin"' if system == "slurm" else '"$_f/batch/bin"'
    return f"""\
for _f in {PLACES}; do
  [ -f "$_f/batch/bash_env" ] || continue
  case $BASH_ENV in '' | */batch/bash_env) ;; *) export XOS_BATCH_BASH_ENV="$BASH_ENV" ;; esac
  export XOS_BATCH_PATH={path} BASH_ENV="$_f/batch/bash_env"
  export PATH="$XOS_BATCH_PATH:$PATH"
  break
done
export XOS_BATCH_DIR="$_dir" TMPDIR="${{TMPDIR:-/tmp}}"
"""


def host_file(ranks: Sequence[int]) -> str:
    """Return the text that writes `$_dir/nodes`, in which a host has one line for each of its processes, and shows it to `mpirun`."""
    hosts = [f"p{index}" for index in range(len(ranks))] if len(ranks) > 1 else ['"$XOS_NODE"']
    lines = "".join(f"yes {host} 2>/dev/null | head -n {count}; " for host, count in zip(hosts, ranks, strict=True))
    shown = "".join(f'export {name}="$_dir/nodes"\n' for name in _HOST_FILES if len(ranks) > 1)
    return f'{{ {lines}}} >"$_dir/nodes"\n{shown}'


def timer(after_s: float, number: int, *, to_script: bool) -> str:
    """Return the text that sends a signal after so long: to the script itself, or else to its running steps."""
    send = f"kill -{number} $$" if to_script else f"{STEP_PIDS}; {_TO_STEPS.format(number=number)}"
    return _TIMER.format(after_s=f"{max(after_s, 1):.0f}", paused=_PAUSED, now=_NOW, send=send)


def signal_lines(wall_s: float | None, number: int, before_s: int, *, to_script: bool) -> str:
    """Return the text for a signal so long before the time limit. Without a limit, it only records the request."""
    request = f"export {SIGNAL_VARIABLE}={'B:' * to_script}{number}@{before_s}\n"
    if wall_s is None:
        return request
    return request + timer(WarningSignal(number, before_s).after_s(wall_s), number, to_script=to_script)


def limit_lines(wall_s: float | None) -> str:
    """Return the text that writes Slurm's line to the script's standard error if the time limit or the memory limit strikes."""
    return _LIMITS.format(slack_s=int(min(LIMIT_SLACK_S, (wall_s or 0) / 2)) + 1, paused=_PAUSED)
