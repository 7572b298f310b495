"""The files that give a batch script the commands of its system, and `module`.

A node writes them into the folder that jobs see, read-only, as /run/xos/app. `xos batch path` writes them into the user's home, for
jobs on nodes of an earlier version. They must never lie in /tmp: a job that `--files` confines shares that with the user's other jobs.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from xtreemos.foundation.tools import modules

PLACES: Final = '/run/xos/app "${XDG_DATA_HOME:-$HOME/.local/share}/xtreemos/batch/lib"'
"""Where a job's shell looks for the files, in this order."""
TMP_PREFIX: Final = "xos-tmp."
"""The TMPDIR of a batch job has this, the job's id, a dot and random letters as its name."""
_OF_BATCH: Final = ("__init__", "cards", "hostlists", "injob", "launcher", "mpi", "options", "slurm_options", "steps")
MODULES: Final = (
    "__init__.py",
    "errors.py",
    "foundation/__init__.py",
    "foundation/clocks.py",
    "foundation/signals.py",
    "foundation/stdout.py",
    "adapters/__init__.py",
    *(f"adapters/batch/{name}.py" for name in _OF_BATCH),
)
"""These import only each other and the standard library."""

IN_JOB: Final = """\
#!/bin/bash -p
[ -n "$XOS_JOB" ] && [ "$XOS_JOB" != "$XOS_INTERACTIVE" ] || exec xos batch slurm "${0##*/}" "$@"
for python in /usr/bin/python3.[1-9][0-9] /opt/xtreemos/bin/python python3; do [ ! -x $python ] || break; done
for lib in PLACES; do
  [ ! -f "$lib/xtreemos/adapters/batch/injob.py" ] || exec $python -I -S "$lib/xtreemos/adapters/batch/injob.py" "${0##*/}" "$@"
done
echo "${0##*/}: error: node $XOS_NODE is of an earlier version; run 'xos batch path' once in your home in the grid" >&2
exit 1
""".replace("PLACES", PLACES)
"""`srun` and `scontrol`. It is bash because other shells drop exported functions."""

_INITS: Final = (
    '"$MODULESHOME/init/bash" /etc/profile.d/modules.sh /etc/profile.d/lmod.sh /etc/profile.d/z00_lmod.sh '
    "/usr/share/modules/init/bash /usr/share/Modules/init/bash /usr/share/lmod/lmod/init/bash"
)
_MODULE: Final = f"""\
#!/bin/sh
for init in {_INITS}; do
  [ ! -r "$init" ] || {{ echo "module: only a bash script can use $init; begin the script with #!/bin/bash" >&2; exit 1; }}
done
echo "module: ignored: $* (node $XOS_NODE has neither Environment Modules nor Lmod; the programs on PATH are used)" >&2
"""
_BASH_ENV: Final = f"""\
case :$PATH: in *:"${{XOS_BATCH_PATH-}}":*) ;; *) PATH=${{XOS_BATCH_PATH:+$XOS_BATCH_PATH:}}$PATH ;; esac
case :$PATH: in *:"${{XOS_BATCH_QSUB-}}":*) ;; *) PATH=${{XOS_BATCH_QSUB:+$XOS_BATCH_QSUB:}}$PATH ;; esac
case :$PATH: in *:/run/xos/app/overrides:*) ;; *) PATH=/run/xos/app/overrides:$PATH ;; esac
case :$PATH: in *:/run/xos/app/parts:*) ;; *) PATH=${{XOS_RSH:+/run/xos/app/parts:}}$PATH ;; esac
declare -F module >/dev/null || module() {{
  local - init; set +eu
  for init in {_INITS}; do
    [ ! -r "$init" ] || {{ unset -f module; . "$init"; break; }}
  done
  if [ -r "$init" ]; then module "$@"; else command module "$@"; fi
}}
declare -F ml >/dev/null || ml() {{
  case ${{1---}} in
    --) module list; return ;;
    --* | -t | add | load | try-load | rm | del | unload | purge | reset | restore | save | swap | switch | use | unuse | list | av | avail | \\
      spider | show | display | whatis | help | keyword | is-loaded | is-avail | refresh | reload | update) module "$@"; return ;;
  esac
  local name
  for name; do [[ $name != -* ]] || module unload "${{name#-}}" || return; done
  for name; do [[ $name = -* ]] || module load "$name" || return; done
}}
[ -z "${{XOS_BATCH_BASH_ENV-}}" ] || . "$XOS_BATCH_BASH_ENV"
"""
"""Read by every bash of the job. It also restores the PATH that /etc/profile resets for `#!/bin/bash -l`."""

SLURM_COMMANDS: Final = (
    "sbatch",
    "salloc",
    "srun",
    "scancel",
    "squeue",
    "sacct",
    "sinfo",
    "scontrol",
    "sacctmgr",
    "sshare",
    "seff",
)
_OF_QUEUES: Final = ("qsub", "qstat", "qdel", "qhold", "qrls")
SYSTEMS: Final = {"slurm": SLURM_COMMANDS, "pbs": (*_OF_QUEUES, "pbsnodes"), "sge": _OF_QUEUES}
IN_JOBS: Final = "/run/xos/app/batch"
"""Has a folder with the commands of each system."""
_OF_JOBS: Final = {
    f"{system}/{name}": f'#!/bin/sh\ncommand -v xos >/dev/null || PATH=$PATH:/run/xos/app/bin\nexec xos batch {system} {name} "$@"\n'
    for system, names in SYSTEMS.items()
    for name in names
}
_OF_SESSIONS: Final = {f"login/{name}": f'#!/bin/sh\nexec xos batch slurm {name} "$@"\n' for name in SLURM_COMMANDS}
_SCRIPTS: Final = {"bash_env": _BASH_ENV, "bin/module": _MODULE, "bin/ml": _MODULE, "slurm/srun": IN_JOB, "slurm/scontrol": IN_JOB}


def provide(folder: Path) -> None:
    """Make sure that a folder has all the files. Raises OSError."""
    for name in MODULES:
        write(folder / "xtreemos" / name, (modules() / "xtreemos" / name).read_bytes(), 0o644)
    for name, text in (_OF_JOBS | _SCRIPTS | _OF_SESSIONS).items():
        write(folder / "batch" / name, text.encode(), 0o755)


def write(file: Path, content: bytes, mode: int) -> None:
    """Give a file this content, unless it has it. A job that runs the file meanwhile sees the old or the new one. Raises OSError."""
    if not file.exists() or file.read_bytes() != content:
        file.parent.mkdir(parents=True, exist_ok=True)
        new = file.with_name(f".{file.name}.{os.urandom(8).hex()}")  # jobs that share a home have the same process ids
        try:
            new.write_bytes(content)
            new.chmod(mode)
            new.replace(file)
        except OSError:
            new.unlink(missing_ok=True)
            raise
