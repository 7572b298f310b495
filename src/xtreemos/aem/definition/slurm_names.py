"""The usual options of `sbatch`, `srun` and the commands around them, and what to write in their place. Pure.

These names are not declared to argparse: they have no abbreviations, take none away, and appear in no help. A name or an
abbreviation of ours takes precedence. Source: the manual pages of Slurm 22.05.
"""

from __future__ import annotations

import re
from collections.abc import Container
from typing import Final, NamedTuple

from xtreemos.foundation.clocks import SLURM_TIME


class Equivalent(NamedTuple):
    """Our option for some `names` of Slurm. Without `ours` there is none, and `advice` says what to do."""

    names: str
    ours: str
    advice: str
    same: str | None = None
    """A pattern of the values with which both mean exactly the same, so that Slurm's name is accepted; "" for a switch."""


_COUNT: Final = r"[0-9]+"
_BATCH: Final = "submit the script with `xos batch sbatch`"
ROWS: Final = (
    Equivalent("-c --cpus-per-task", "--cpus", "write --cpus N", _COUNT),
    Equivalent("-N", "--nodes", "write --nodes N", _COUNT),
    Equivalent("-t", "--time", "write --time with a unit, such as --time 90m", rf"(?=.*[:-]){SLURM_TIME}"),
    Equivalent("--gpus-per-node", "--gpus", "write --gpus N", _COUNT),
    Equivalent("-w --nodelist", "--node", "write --node NAME for one node, or --on EXPR for a choice", r"\w[\w.-]*"),
    Equivalent("-H", "--hold", "write --hold", ""),
    Equivalent("--pty", "--tty", "write --tty", ""),
    Equivalent("-n --ntasks --ntasks-per-node", "--cpus", "write --cpus N for cores on one node, or --nodes N for several nodes"),
    Equivalent("--mincpus --cores", "--cpus", "write --cpus N"),
    Equivalent("--mem-per-cpu --mem-per-gpu", "--memory", "write --memory SIZE, which is for all cores on a node together"),
    Equivalent("-G --gres --gpus-per-task", "--gpus", "write --gpus N, which counts the GPUs on each node"),
    Equivalent("-a --array", "--count", "write --count N, and --at-once N for a limit; XOS_INDEX counts from 0"),
    Equivalent("-J --job-name", "--label", "write --label NAME"),
    Equivalent("--comment", "--note", "write --note comment=TEXT"),
    Equivalent("-p --partition -C --constraint", "--on", "choose nodes with --on, such as --on 'tags==big'"),
    Equivalent("-x --exclude", "--on", "write --on 'node!=NAME'"),
    Equivalent("-d --dependency", "--after", "write --after JOB for afterok, or --after JOB:any for afterany"),
    Equivalent("-b", "--begin", "write --begin TIME"),
    Equivalent("--nice", "--priority", "write --priority N; a higher one starts first"),
    Equivalent("-D --chdir --workdir", "--cwd", "write --cwd DIR"),
    Equivalent("--export", "--env", "write --env NAME=VALUE for each variable"),
    Equivalent("--error", "--output", "write --output FILE, which also gets standard error"),
    Equivalent("--requeue --retries", "--retry", "write --retry"),
    Equivalent("--no-requeue", "--retry", "leave it out: only --retry starts a job again"),
    Equivalent("--mail-type --mail-user", "--notify", "write --notify me, or --notify me:fail"),
    Equivalent("--container --container-image", "--image", "write --image NAME"),
    Equivalent("--test-only --dry-run", "--why", "write --why, which starts nothing"),
    Equivalent("--x11", "-X", "write -X"),
    Equivalent("-A --account", "--vo", "jobs are charged to you in your VO, which --vo chooses"),
    Equivalent("-W --wait", "", "`xos run` waits for its program, and `xos wait JOB` for a submitted job"),
    Equivalent("--wrap", "", "write the command at the end: -- sh -c 'COMMAND'"),
    Equivalent("-i --input", "", "redirect standard input: < FILE"),
    Equivalent("--parsable", "", "leave it out: `xos sub` prints only the job's id"),
    Equivalent("--exclusive", "", "book all cores with --cpus N, or see `xos reserve`"),
    Equivalent("-q --qos --tmp --open-mode", "", _BATCH),
)
_BY_NAME: Final = {name: row for row in ROWS for name in row.names.split()}
_OF_SRUN: Final = {"-N": Equivalent("-N", "--nodes", "write --nodes N, and --each to run the program on every node as srun does")}
SWITCHES: Final = frozenset(
    ("-H", "--pty", "--requeue", "--no-requeue", "--test-only", "--dry-run", "--x11", "-W", "--wait", "--parsable", "--exclusive")
)
"""The names in ROWS whose next word is no value."""

_MINE: Final = {"-u --user --me": "`xos cancel --mine` cancels all your jobs"}
OF_QUERIES: Final = {
    "xos ps": {
        "--me": "leave it out: `xos ps` lists your jobs",
        "-t -s --states": "write `xos ps --state running`, or another state such as queued or failed",
        "-j --job --jobs": "write `xos ps JOB`",
        "-n --name": "write `xos ps --label NAME`",
        "-S --starttime": "write `xos ps --since yesterday`, or a date",
        "-o -O --format --noheader -P --parsable --parsable2": "`xos ps --json` prints all fields for a script",
        "-l --long": "`xos stat JOB` shows the details of a job",
        "--start": "`xos why JOB` tells why a job waits",
        "-i --iterate": "`xos top` refreshes its list",
    },
    "xos cancel": {
        **_MINE,
        "-a --all": _MINE["-u --user --me"],
        "-n --name --jobname": "write `xos cancel --label NAME`",
        "-s --signal": "`xos kill -s USR1 JOB` sends a signal",
        "-t --state": "`xos ps --state queued` lists such jobs, and `xos cancel JOB` takes several",
        "-j --job --jobs": "write `xos cancel JOB`",
    },
    "xos kill": _MINE,
    "xos logs": {
        "-n --lines": "write `xos logs --tail 20 JOB`",
        "-F": "write `xos logs -f JOB`",
        "-j --job": "write `xos logs JOB`",
    },
    "xos stat": {"-j --job --jobs": "write `xos stat JOB`"},
    "xos wait": {"-j --job --jobs": "write `xos wait JOB`", "-t": "write `xos wait --timeout 1h JOB`"},
    "xos nodes": {
        "-N --Node -l --long": "leave it out: `xos nodes` lists each node",
        "-p --partition": "write `xos nodes --where 'tags==big'`",
    },
}
"""By our command: the advice on options of `squeue`, `sacct`, `scancel`, `sinfo` and `tail`. None of them is accepted."""


def advice_on_query(name: str, command: str) -> str:
    """Return what to write in place of an option in OF_QUERIES, or ""."""
    return next((advice for names, advice in OF_QUERIES.get(command, {}).items() if name in names.split()), "")


def find(name: str, command: str) -> Equivalent | None:
    """Return the row for a name of Slurm in a command such as `xos run`, if it has one."""
    return (_OF_SRUN.get(name) if command == "xos run" else None) or _BY_NAME.get(name)


def is_same(row: Equivalent, value: str, declared: Container[str]) -> bool:
    """Tell whether a command with the `declared` options can take Slurm's option with this value for `row.ours`."""
    return row.same is not None and row.ours in declared and (not row.same or re.fullmatch(row.same, value) is not None)
