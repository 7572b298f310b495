"""The grid shell of a job, served by the agent of jobs; README.md says what differs from a log-in's."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from xtreemos.aem import spread
from xtreemos.aem.agent.ghost.ports import Launcher, NotMine
from xtreemos.aem.agent.runs.core import AgentCore
from xtreemos.aem.discovery.need import LISTING, SOME, Need
from xtreemos.aem.discovery.nodes import ALL_NODES, GATHER_S, Candidate, NodePool
from xtreemos.aem.scheduling.family import Parent
from xtreemos.aem.shell import procfiles, rules
from xtreemos.aem.shell.desk import Desk
from xtreemos.aem.shell.files import SandboxFiles
from xtreemos.aem.shell.folder import JobFolder
from xtreemos.aem.shell.learning import Learning
from xtreemos.aem.shell.view import View

TEXT_BYTES_MAX = 1 << 20
Ghosts = Callable[[], Mapping[str, int]]


def _inner_pid(pid: int) -> int:
    """Return the number that a process has in its sandbox; 0 if it has ended."""
    with contextlib.suppress(OSError):
        if found := re.search(rb"^NSpid:.*\t(\d+)$", Path(f"/proc/{pid}/status").read_bytes(), re.MULTILINE):
            return int(found[1])
    return 0


class ClusterView(View):
    """The processes of a cluster, as the machine of an `ssh CLUSTER` session reports them."""

    def __init__(self, folder: Path, pool: NodePool, parent: Parent, ghosts: Ghosts, files: SandboxFiles) -> None:
        super().__init__(folder, pool, parent.spec.user, lambda: {job: _inner_pid(pid) for job, pid in ghosts().items()}, "")
        self._parent = parent
        self._sandbox = files
        self._uids: dict[str, dict[str, int]] = {}

    async def _nodes(self) -> list[Candidate]:
        if self._parent.spec.spreads:  # such a job may not list the processes of others, and sees its ghosts as they are
            return []
        return await self._pool.ask(self._parent.spec.where, ALL_NODES, GATHER_S, LISTING)

    async def _processes(self, node: str) -> Any:
        answer = await self._pool.call(self._parent.node, "cluster.processes", {"node": node})
        self._uids[node] = answer["uids"]
        return answer

    async def _signal(self, node: str, params: dict[str, Any]) -> None:
        await self._pool.call(self._parent.node, "cluster.signal", {**params, "node": node})

    def _ghost(self, pid: int) -> list[bytes] | None:
        return self._sandbox.read(f"/proc/{pid}/stat", 4096).rpartition(b") ")[2].split() or None

    def _owner(self, job: tuple[str, str], here: procfiles.Here) -> procfiles.Here:
        uid = self._uids[job[0]].get(job[1], procfiles.NOBODY)
        return here if uid == here.uid else dataclasses.replace(here, uid=uid, gid=uid, is_other=True)


class JobDesk(Desk):
    """`pid` is any process of the job. Raises OSError if that has ended."""

    def __init__(self, core: AgentCore, launch: Launcher, parent: Parent, ghosts: Ghosts, pid: int) -> None:
        async def survey(fact: str) -> list[Candidate]:
            need = Need(more=(fact,), limit=SOME, distinct=True) if fact == "programs" else Need(more=(fact,), from_table=True)
            return await core.pool.ask(parent.spec.where, ALL_NODES, GATHER_S, need)

        async def settings() -> dict[str, Any]:
            return {"catalogue": folder.of_vo.read_text(encoding="utf-8")}

        folder, self._sandbox = JobFolder(Path(parent.shell)), SandboxFiles(f"/proc/{pid}/root")
        learning = Learning(folder, core.user, core.vo, survey, settings, own=folder.path, spreads=parent.spec.spreads)
        view = ClusterView(folder.proc, core.pool, parent, ghosts, self._sandbox)
        super().__init__(core, launch, folder, learning, view, survey, lambda: True, files=self._sandbox)

    @property
    def is_alive(self) -> bool:
        """Whether the sandbox still has its init."""
        return self._sandbox.is_folder("/proc/1")

    async def _read(self) -> list[str]:
        for name in ("catalogue",) if (self._folder.path / "taught").exists() else ("catalogue", "taught"):
            data = await asyncio.to_thread(self._sandbox.read, f"{self._learning.home}/.config/xtreemos/{name}", TEXT_BYTES_MAX)
            (self._folder.path / name).write_bytes(data)
        return await super()._read()

    async def _choose(self, command: rules.Command, pid: int) -> NotMine | None:
        """Keep the main process of a job that spreads: elsewhere, the programs that it starts would not be caught."""
        if command.env.get(spread.MAIN_PID) == str(_inner_pid(pid)) and not command.path.startswith(self._learning.known.links):
            return NotMine()
        return await super()._choose(command, pid)

    async def _is_captured(self, command: rules.Command) -> bool:  # noqa: ARG002  # a job captures no machine's software
        return False

    def _pid_in_shell(self, pid: int) -> int:
        return _inner_pid(pid)

    def close(self) -> None:
        super().close()
        self._sandbox.close()
