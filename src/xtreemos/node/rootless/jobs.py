"""Which jobs a node without root takes, as whom they run, and their home where the grid's files cannot be mounted."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from typing import Any

from xtreemos.aem.detached.model import Cause
from xtreemos.aem.jobspec import JobSpec, is_everywhere
from xtreemos.aem.scheduling import rootless
from xtreemos.aem.scheduling.model import needs_root
from xtreemos.fabric.rpc import Handler
from xtreemos.foundation.identity.accounts import Account, Accounts
from xtreemos.foundation.jobd.sandbox import Bind
from xtreemos.names import member_of, unix_name
from xtreemos.node.checkpoint.service import MoveService
from xtreemos.node.component import Component
from xtreemos.node.config import NodeConfig
from xtreemos.node.gpus import lending
from xtreemos.node.jobs.app_folder import furnish
from xtreemos.node.jobs.hooks import JobHook, Start
from xtreemos.node.jobs.local import LocalJobs
from xtreemos.node.jobs.refusals import NotMatching, OwnerRefuses
from xtreemos.node.jobs.running_attempt import RunningAttempt
from xtreemos.node.rootless.settings import local_home
from xtreemos.node.sandbox import checkpoint_tmp
from xtreemos.node.vo.runtime import VoRuntime


class BatchTmpdirs(JobHook):
    """Removes the TMPDIR of a batch job that has used the machine's /tmp, as jobs without a sandbox do."""

    async def ended(self, running: RunningAttempt, cause: Cause) -> None:  # noqa: ARG002
        if running.name.startswith("sh -"):  # other jobs must not pay for a look at /tmp
            await asyncio.to_thread(checkpoint_tmp.delete_tmpdirs, Path("/tmp"), running.job)  # noqa: S108


class OwnAccounts(Accounts):
    """The node's member has the uid of the daemons."""

    def __init__(self, path: Path, config: NodeConfig) -> None:
        super().__init__(path)
        self._own = [Account(member_of(config.name), vo, os.getuid()) for vo in config.vos if not config.core]
        self._uids |= {(one.user, one.vo): one.uid for one in self._own}

    def _next(self, local_ids: set[int]) -> int:
        return super()._next({*local_ids, os.getuid()})

    def by_uid(self, uid: int) -> Account | None:
        return next((one for one in self._own if one.uid == uid), None) or super().by_uid(uid)


def make_local_home(_user: str, _vo: str, _uid: int) -> Path:
    """As `ensure_home`, for the folder in the lender's home."""
    try:
        local_home().mkdir(mode=0o700, exist_ok=True)
    except OSError as error:
        raise OwnerRefuses(f"the jobs' home {local_home()} cannot be made: {error.strerror}") from error
    return local_home()


class RootlessJobs(JobHook, Component):
    """Refuses the options whose hooks this node lacks, and reports the attributes by which schedulers avoid it."""

    def __init__(self, config: NodeConfig, jobs: LocalJobs, moves: MoveService) -> None:
        assert config.rootless is not None
        self._config = config
        self._settings = config.rootless
        self._jobs = jobs
        self._moves = moves
        moves.saver.disable("it runs without root")

    def facts(self, _vo: str) -> dict[str, Any]:
        settings, has_home = self._settings, self._config.files == "grid"
        own = {rootless.LEVEL: settings.level, rootless.TAKES_LIMITS: settings.takes_limits, rootless.GRID_HOME: has_home}
        return {"gpus": 0, **own, **settings.attributes}

    def methods(self) -> dict[str, Handler]:
        """These two answer with the reason why a job stays."""
        return {name: self._moves.methods()[name] for name in ("job.move", "job.save")}

    async def serve_vo(self, runtime: VoRuntime) -> None:
        furnish(self._jobs.paths, runtime.vo)  # topics are not served

    def admit(self, spec: JobSpec) -> None:
        name = self._config.name
        if spec.user != member_of(name):
            raise OwnerRefuses(f"node {name} runs only the jobs of {member_of(name)}", "use another node")
        has_gpus = self._settings.slurm or lending.named(self._config.gpus)
        if lacking := needs_root(spec) or ("GPUs" if spec.gpu_count and not has_gpus else ""):
            raise NotMatching(f"node {name} runs without root, and has no {lacking}", "use another node")

    async def prepare(self, start: Start) -> None:
        spec = start.spec
        start.forbid_spare()
        if self._config.files == "local":
            start.mount(Bind(str(local_home()), f"/home/{unix_name(spec.user, spec.vo)}"))
        is_local = self._settings.level == "plain" and spec.cwd and not is_everywhere(spec.cwd, spec.user, spec.vo)
        if is_local and await asyncio.to_thread(os.path.isdir, folder := os.path.normpath(spec.cwd or "/")):
            start.mount(Bind(folder))  # a plain process may start in any folder of the machine
