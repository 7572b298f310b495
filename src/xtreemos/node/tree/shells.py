"""Runs a job's program in a grid shell, which the agent of jobs serves (`aem/shell/injob.py`)."""

from __future__ import annotations

import dataclasses
import functools
import os
import shutil
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

from xtreemos.aem import spread
from xtreemos.aem.shell.folder import INNER, JobFolder
from xtreemos.errors import TryLater
from xtreemos.foundation.jobd.sandbox import Bind, SandboxSpec
from xtreemos.foundation.linux import loopdisk
from xtreemos.foundation.paths import NodePaths
from xtreemos.foundation.tools import ToolMissing, native
from xtreemos.node.jobs.app_folder import INNER_FOLDER
from xtreemos.node.jobs.hooks import JobHook, KnownToJobd, Start
from xtreemos.node.jobs.local import LocalJobs
from xtreemos.node.jobs.running_attempt import RunningAttempt
from xtreemos.node.vo.runtime import VoRuntime

_OPEN: Final = f'export XOS_SHELL={INNER} PATH="$PATH:{INNER_FOLDER}/bin:{INNER}/bin"; {INNER}/xos far </dev/null >&2'
"""The first `far` makes the agent fill the folder."""
_PRELOAD: Final = f'LD_PRELOAD={INNER}/catch.so${{LD_PRELOAD:+:$LD_PRELOAD}} exec "$@"'
_ENTER: Final = f"{_OPEN}; {_PRELOAD}"
_LOGIN: Final = f"""\
. /etc/profile
if [ -r ~/.bash_profile ]; then . ~/.bash_profile; elif [ -r ~/.bash_login ]; then . ~/.bash_login; elif [ -r ~/.profile ]; then . ~/.profile; fi
logout() {{ exit "$@"; }}
{_OPEN}
"""
"""The start-up files of a login shell. /etc/profile sets PATH anew, so they come first."""


def shell_of(paths: NodePaths, key: str) -> Path:
    """Return the folder of an attempt's grid shell, which exists only if it has one."""
    return paths.run / "shells" / key


def _entering(sandbox: SandboxSpec, *, has_terminal: bool) -> SandboxSpec:
    program = sandbox.argv[0]
    if sandbox.argv[1:] == ("-l",) and program.endswith("/bash"):
        if has_terminal:  # an exec after the profile would lose its aliases and functions
            return dataclasses.replace(sandbox, argv=("/bin/sh", "-c", _PRELOAD, "sh", program, "--rcfile", f"{INNER}/login"))
        return dataclasses.replace(sandbox, argv=(program, "-lc", _ENTER, program, program))
    return dataclasses.replace(sandbox, argv=("/bin/sh", "-c", _ENTER, "sh", *sandbox.argv))


def _spreading(scope: str, sandbox: SandboxSpec) -> SandboxSpec:
    """Unlike dash, bash passes exported functions on, which GNU parallel runs."""
    marks = f"{spread.MAIN_PID}=$$ {spread.OUTPUT}=$(command -p stat -Lc %d:%i /proc/$$/fd/1)"
    argv = "/bin/bash", "-p", "-c", f"export {marks}; {_ENTER}", "xos", *sandbox.argv
    return dataclasses.replace(sandbox, argv=argv, env=tuple((dict(sandbox.env) | {spread.SCOPE: scope}).items()))


class JobShells(JobHook):
    """`wanted` tells which jobs get a grid shell, beside those that spread."""

    def __init__(self, jobs: LocalJobs, vos: Mapping[str, VoRuntime], wanted: Callable[[Start], bool]) -> None:
        self._jobs = jobs
        self._vos = vos
        self._wanted = wanted
        self._keys: set[str] = set()

    async def prepare(self, start: Start) -> None:
        if not (start.spec.spreads or self._wanted(start)):
            return
        folder = shell_of(self._jobs.paths, start.running.key)
        self._keys.add(start.running.key)
        try:
            self._furnish(folder, start)
        except OSError as error:
            raise TryLater(f"node {self._jobs.node} cannot make a grid shell: {error.strerror}", "tell its owner") from error
        start.forbid_spare()
        start.mount(Bind(str(folder), INNER, writable=False))  # else the job could lay links for its agent, which is outside
        if start.spec.spreads:
            start.adapt(functools.partial(_spreading, spread.scope_of(start.spec) or ""))
        else:
            start.adapt(functools.partial(_entering, has_terminal=start.spec.tty is not None))

    def _furnish(self, folder: Path, start: Start) -> None:
        folder.parent.mkdir(exist_ok=True)
        folder.parent.chmod(0o755)
        loopdisk.make_guest_folder(folder, start.uid)
        for name in ("catch.so", "view.so"):
            if (library := native(f"libxos{name}")) is None:
                raise ToolMissing(f"node {self._jobs.node} lacks the libraries of the grid shell", "tell its owner")
            shutil.copy(library, folder / name)
        (folder / "xos").symlink_to(f"{INNER_FOLDER}/libexec/xos")
        (folder / "ghost.sock").symlink_to(f"{INNER_FOLDER}/ghost.sock")
        JobFolder(folder).of_vo.write_text(self._vos[start.spec.vo].settings().catalogue or "", encoding="utf-8")
        if start.spec.spreads:
            (folder / "spread").touch()
        else:
            (folder / "login").write_text(_LOGIN, encoding="utf-8")
        for path in folder.iterdir():
            os.chown(path, start.uid, start.uid, follow_symlinks=False)

    def release(self, running: RunningAttempt) -> None:
        self._remove(running.key)

    async def recover(self, known: KnownToJobd, life: str) -> None:  # noqa: ARG002  # the interface
        self._keys |= {path.name for path in shell_of(self._jobs.paths, "").glob("*")}
        for key in self._keys - self._jobs.live.keys():
            self._remove(key)

    def _remove(self, key: str) -> None:
        if key in self._keys:
            self._keys.remove(key)
            loopdisk.remove_guest_folder(shell_of(self._jobs.paths, key))  # its agent may still write; `recover` tries again
