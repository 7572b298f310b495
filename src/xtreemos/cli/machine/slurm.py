"""`xos join --slurm`: checks the command line, asks Slurm what it means, and starts the login node."""

from __future__ import annotations

import os
import shlex
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from xtreemos.aem.scheduling.model import memory_text
from xtreemos.cli.common.text_formats import parse_duration
from xtreemos.errors import UsageError
from xtreemos.foundation.clocks import span
from xtreemos.names import login_node_of, personal_node
from xtreemos.node.rootless import life
from xtreemos.node.rootless.settings import own_paths
from xtreemos.node.rootless_config import Cluster, Role
from xtreemos.node.slurm import joining, wire
from xtreemos.node.slurm.commands import Slurm
from xtreemos.node.slurm.exchange import Exchange
from xtreemos.node.slurm.model import SlurmError
from xtreemos.vo.pki.tokens import parse_token

OPTIONS: Final = ("slurm", "sbatch", "pilots", "idle", "setup")
LABEL_CHARS_MAX: Final = 15
"""A pilot's label adds `-slurm` and up to ten digits."""
PILOTS: Final = 8
IDLE_S_MIN: Final = 10


def _idle_s(text: str | None) -> float:
    idle_s = parse_duration("5m" if text is None else text, "--idle")
    if idle_s < IDLE_S_MIN:
        raise UsageError(f"--idle is at least {IDLE_S_MIN}s", "a pilot would end before its first job arrives")
    return idle_s


def _programs() -> str:
    """Return the folder of Slurm's commands. Those of `xos batch path` would submit to the grid."""
    folders = [one for one in os.get_exec_path() if not Path(one).match("xtreemos/batch/slurm")]
    if (sbatch := shutil.which("sbatch", path=os.pathsep.join(folders))) is None:
        raise SlurmError("Slurm's sbatch is not in PATH", "run this on a login node of the cluster")
    return str(Path(sbatch).absolute().parent)


def join(text: str, label: str, given: Mapping[str, Any]) -> None:
    """Join and start. `given` has the command's parameters. The token is spent only after all checks."""
    life.check_machine()
    token, options, idle_s = parse_token(text), list(given["sbatch"] or ()), _idle_s(given["idle"])
    if token.kind != "join" or not token.member:
        raise UsageError("this token is not for a personal node", "get one with: xos vo personal invite")
    if len(label) > LABEL_CHARS_MAX or login_node_of(name := personal_node(label, token.member)):
        raise UsageError(
            f"{label} cannot name a cluster", f"give a --name of at most {LABEL_CHARS_MAX} characters, without -slurmN"
        )
    wire.check_options(options)
    programs = _programs()
    shape = Slurm(programs, options).shape()
    folder = Path.home() / ".local/state/xtreemos/slurm" / f"{label}-{token.id[:8]}"
    cluster = Cluster(
        label=label, options=options, programs=programs, folder=str(folder), shape=shape,
        pilots_max=given["pilots"] or PILOTS, idle_s=idle_s, sandbox=not given["no_sandbox"],
        setup=os.path.abspath(given["setup"]) if given["setup"] else "",
    )  # fmt: skip
    try:
        Exchange(cluster.folder).make()
    except OSError as error:
        raise UsageError(f"cannot make {folder}: {error.strerror}") from error
    joining.enrol(own_paths(), text, label, Role(cluster=cluster))
    life.up(own_paths())
    print(f"node {name} is up, and runs only your jobs")
    print(*describe(cluster), sep="\n")


def describe(cluster: Cluster) -> list[str]:
    """Return the lines about a cluster for `xos join` and `xos status`."""
    shape = cluster.shape
    gpus = f", {shape.gpus} GPU{'s' * (shape.gpus > 1)}" if shape.gpus else ""
    size = f"{shape.cpus} core{'s' * (shape.cpus > 1)}{gpus} and {memory_text(shape.memory_bytes)} of memory"
    return [
        f"pilots: up to {cluster.pilots_max}, each with {size}, for jobs of at most {span(shape.job_s)}",
        f"their sbatch options: {shlex.join(cluster.options) or 'none'}",
        *([f"their set-up file: {cluster.setup}"] if cluster.setup else []),
        f"their logs: {cluster.folder}",
    ]
