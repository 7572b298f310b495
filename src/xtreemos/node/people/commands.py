"""Puts `xos` and Slurm's commands on the PATH of an interactive session."""

from __future__ import annotations

import dataclasses
import functools
import sys
from pathlib import Path
from typing import Final

from xtreemos.aem import cluster_login, interactive
from xtreemos.aem.folders import OVERRIDES
from xtreemos.foundation.jobd.sandbox import Bind, SandboxSpec, probe_system
from xtreemos.foundation.tools import modules
from xtreemos.node.jobs.app_folder import INNER_FOLDER
from xtreemos.node.jobs.hooks import JobHook, Start

BATCH: Final = f"{INNER_FOLDER}/batch/login"
PROFILE: Final = Path("/etc/profile")


class SessionCommands(JobHook):
    """The machine's profile resets the PATH of login shells, tmux's included. So an ssh session sees a copy with one more line."""

    async def prepare(self, start: Start) -> None:
        if not interactive.is_session(start.spec):
            return
        start.adapt(functools.partial(_with_commands, start.spec.job))
        start.mount(*_installation())
        if cluster_login.SEED in start.spec.env and PROFILE.exists():
            copy = start.make_folder() / "profile"
            copy.write_bytes(PROFILE.read_bytes() + f'\nPATH="{BATCH}:{OVERRIDES}:$PATH:{INNER_FOLDER}/bin"\n'.encode())
            copy.chmod(0o644)
            start.forbid_spare()
            start.mount(Bind(str(copy), str(PROFILE), writable=False))


@functools.cache
def _installation() -> list[Bind]:
    """Return the folders that `sbatch` needs and jobs do not see. An installation from a package has none."""
    covered = (*probe_system().folders, "/tmp", "/var/tmp")  # noqa: S108  # no mount points are made in a user's own folders
    needed = sorted({Path(sys.prefix), Path(sys.executable).parent, Path(sys.base_prefix), modules()})  # a bind omits submounts
    return [Bind(str(path), writable=False) for path in needed if not any(map(path.is_relative_to, covered))]


def _with_commands(job: str, sandbox: SandboxSpec) -> SandboxSpec:
    env = dict(sandbox.env)
    return dataclasses.replace(sandbox, env=tuple((env | {"PATH": f"{BATCH}:{env['PATH']}", interactive.VARIABLE: job}).items()))
