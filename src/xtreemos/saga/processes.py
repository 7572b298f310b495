"""The processes of a job (GFD.90, section 4.1, which refers to JSDL's SPMD extension), and the command that starts them. Pure.

A job on several hosts is a parallel job of the grid. Its part `p0` stages the files, starts all processes and collects their output.
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from xtreemos.aem.jsdl import SUPERVISOR
from xtreemos.saga.errors import BadParameter, NotThere

PROCESSES_MAX = 1 << 16
MPI = frozenset({"mpi", "openmpi", "intelmpi", "mpich", "mpich1", "mpich2", "mpich-gm", "mpich-mx", "mvapich", "mvapich2"})
"""The variations that the nodes' `mpirun` starts."""
PLAIN = frozenset({"", "none", "openmp"})
_PROCESS_VARIABLE = "XOS_PROCESS_SCRIPT"
_LAUNCHER = f"""\
{SUPERVISOR}_each=$1 _script=${_PROCESS_VARIABLE} _number=1
unset {_PROCESS_VARIABLE}
shift
{{ _exec "$@" <&9 9<&- & }} 9<&0
_pids=" $!"
while [ "$_number" -lt "$XOS_PROCESSES" ]; do
  if [ "$_number" -lt "$_each" ]; then {{ XOS_PROCESS=$_number; _exec "$@"; }} &
  else printf %s "$_script" | _exec "$XOS_RSH" "p$((_number / _each))" "XOS_PROCESS=$_number exec sh" &
  fi
  _pids="$_pids $!" _number=$((_number + 1))
done
_wait
_exit
"""
"""Takes the processes per host and the program. Other parts get their script as input, which keeps variables out of command lines."""
_MPI_VARIABLES = {
    "OMPI_MCA_rmaps_base_oversubscribe": "1",
    "OMPI_MCA_hwloc_base_binding_policy": "none",
    "PRTE_MCA_rmaps_default_mapping_policy": ":oversubscribe",
    "PRTE_MCA_hwloc_default_binding_policy": "none",
}
"""The description decides how many ranks a host has, and a rank with threads needs more than the one core that Open MPI binds it to."""


@dataclass(frozen=True, slots=True)
class Processes:
    """`count` processes, which fill the hosts in order with `per_host` each."""

    count: int = 1
    per_host: int = 1
    is_mpi: bool = False

    @property
    def hosts(self) -> int:
        """How many nodes the job needs."""
        return -(-self.count // self.per_host)

    def command(self, argv: Sequence[str]) -> list[str]:
        """Return the command that starts all processes of a program."""
        if not self.is_mpi:
            return ["sh", "-c", _LAUNCHER, "saga", str(self.per_host), *argv] if self.count > 1 else [*argv]
        slots = ",".join(f"p{index}:{self.per_host}" for index in range(self.hosts))
        # mpirun interprets `:` and some options even among a program's arguments.
        program = ["sh", "-c", f"exec {shlex.join(argv)}"]
        return ["mpirun", "-n", str(self.count), *(["-host", slots] if self.hosts > 1 else []), *program]

    def variables(self, argv: Sequence[str], env: Mapping[str, str]) -> dict[str, str]:
        """Return the launcher's variables, with which every process gets those of `env`."""
        if self.is_mpi:
            return {**_MPI_VARIABLES, **({"OMPI_MCA_mca_base_env_list": ";".join(env)} if env else {}), **env}
        if self.count == 1:
            return dict(env)
        shared = {**env, "XOS_PROCESSES": str(self.count)}
        exports = "".join(f"export {name}={shlex.quote(value)}\n" for name, value in shared.items())
        return {**shared, "XOS_PROCESS": "0", _PROCESS_VARIABLE: f"{{\n{exports}exec {shlex.join(argv)} </dev/null\n}}\n"}


def processes(variation: str, *, count: int | None, per_host: int | None, threads: int | None, cpus: float | None) -> Processes:
    """Return the processes that a description asks for. `variation` is a name or its URI.

    Raises:
        BadParameter: there are too many. NotThere: the grid cannot start this variation.
    """
    name = variation.rpartition("/")[2].lower()
    if name not in MPI | PLAIN:
        raise NotThere(f"the grid cannot start a job of the SPMD variation {variation!r:.80}", "write MPI, OpenMP or None")
    if count is None:
        count = max(int(cpus // (threads or 1)), 1) if name in MPI and cpus else per_host or 1
    if count > PROCESSES_MAX:
        raise BadParameter(f"a job has at most {PROCESSES_MAX} processes, not {count}")
    return Processes(count, min(per_host or 1, count), name in MPI)
