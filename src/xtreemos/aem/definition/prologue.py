"""Shell text that runs before a batch script: it puts `srun`, `scontrol` and `module` on the PATH, and starts the watchers of --signal and of the limits. Pure.

`legacy` must recognise each text, or rules judge the job as `sh`. So a released text never changes.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from xtreemos.foundation.batchfiles import PLACES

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
_TO_STEPS: Final = 'for _f in "$_dir"/steps/*; do kill -{number} "${{_f##*/}}"; done'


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
    send = f"kill -{number} $$" if to_script else _TO_STEPS.format(number=number)
    return _TIMER.format(after_s=f"{max(after_s, 1):.0f}", paused=_PAUSED, now=_NOW, send=send)


def limit_lines(wall_s: float | None) -> str:
    """Return the text that writes Slurm's line to the script's standard error if the time limit or the memory limit strikes."""
    return _LIMITS.format(slack_s=int(min(LIMIT_SLACK_S, (wall_s or 0) / 2)) + 1, paused=_PAUSED)


def retimed(script: bytes, more_s: float) -> bytes:
    """Return a batch script whose end time and `timer` are later by `more_s`, which may be negative."""
    times = rb"(?<=\$\(\(SLURM_JOB_START_TIME \+ )[0-9]{1,18}(?=\)\))|(?<=\n  _left=)[0-9]{1,18}(?= _paused=)"
    return re.sub(times, lambda found: b"%d" % max(1, int(found[0]) + round(more_s)), script)
