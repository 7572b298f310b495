"""The folder of commands that a user puts on the PATH to have a batch system: `export PATH=$(xos batch path):$PATH`.

Nothing is on the PATH by itself, so the commands of a real system on the same machine are never hidden. The folder is in the home, which is the same
on all nodes: `srun` is called by jobs, too, and starts programs there without asking anybody.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from xtreemos.adapters.batch.slurm import srun_parser
from xtreemos.errors import UsageError
from xtreemos.foundation.tools import ToolMissing, native, remedy

SYSTEMS = {"slurm": ("sbatch", "scancel", "squeue", "sacct", "sinfo", "srun"), "pbs": ("qsub", "qstat", "qdel"), "sge": ("qsub", "qstat", "qdel")}

_COMMAND = """\
#!/bin/sh
exec xos batch SYSTEM NAME "$@"
"""
_SRUN = """\
#!/bin/sh
# In a job the program starts here, as often as asked for.
[ -n "$XOS_JOB" ] || exec xos batch srun "$@"
count=${SLURM_NTASKS:-1}
while [ $# -gt 0 ]; do
  case $1 in
    -n | --ntasks) count=$2; shift 2 ;;
    -n?*) count=${1#-n}; shift ;;
    --ntasks=*) count=${1#*=}; shift ;;
    --) shift; break ;;
    VALUES) shift 2 ;;
    -*) shift ;;
    *) break ;;
  esac
done
export SLURM_NTASKS="$count" SLURM_PROCID=0 SLURM_LOCALID=0
[ "$count" != 1 ] || exec "$@"
code=0 started=
while [ "$SLURM_PROCID" -lt "$count" ]; do
  "$@" &
  started="$started $!"
  SLURM_PROCID=$((SLURM_PROCID + 1)) SLURM_LOCALID=$SLURM_PROCID
done
for one in $started; do wait "$one" || code=$?; done
exit $code
"""


def scripts(system: str) -> dict[str, str]:
    """Return the texts of a system's commands by name; raises UsageError."""
    if system not in SYSTEMS:
        raise UsageError(f"there is no batch system {system!r} here", f"there are: {', '.join(SYSTEMS)}")
    return {name: _srun_text() if name == "srun" else _COMMAND.replace("NAME", name).replace("SYSTEM", system) for name in SYSTEMS[system]}


def _srun_text() -> str:
    """Write `srun`, which must know which options have a value in the next word."""
    valued = [option for action in srun_parser().actions() if action.nargs is None for option in action.option_strings]
    return _SRUN.replace("VALUES", " | ".join(option for option in valued if option not in ("-n", "--ntasks")))


def _library() -> Path:
    found = native("libdrmaa.so")
    if found is None:
        raise ToolMissing("libdrmaa.so was not built", remedy("gcc") + ", which needs a C compiler")
    return found


def path(words: Sequence[str]) -> str:
    """Make sure that the folder of a system has its commands; return it, or for `drmaa` the library, for DRMAA_LIBRARY_PATH."""
    system = words[0] if words else "slurm"
    if system == "drmaa":
        return str(_library())
    base = os.environ.get("XDG_DATA_HOME") or Path.home() / ".local/share"
    folder = Path(base) / "xtreemos" / "batch" / system
    folder.mkdir(parents=True, exist_ok=True)
    for name, text in scripts(system).items():
        file = folder / name
        if not file.exists() or file.read_text() != text:
            new = folder / f".{name}.{os.getpid()}"
            new.write_text(text)
            new.chmod(0o755)
            new.replace(file)
    return str(folder)
