"""Refuses a job whose program cannot start on this node, so that another node gets it, and answers the same question for `--why`."""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import logging
import os
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from xtreemos.aem.definition import legacy
from xtreemos.aem.folders import OVERRIDES, is_in
from xtreemos.aem.jobspec import JobSpec, from_wire, is_everywhere
from xtreemos.errors import PermissionRefused
from xtreemos.fabric.rpc import Handler, ServerCall
from xtreemos.foundation import filescope
from xtreemos.foundation.jobd import sandbox
from xtreemos.foundation.linux import installed_programs
from xtreemos.foundation.paths import GRID_FILES
from xtreemos.foundation.util.argument_encoding import bytes_of
from xtreemos.names import unix_name
from xtreemos.node.component import Component
from xtreemos.node.jobs.app_folder import INNER_FOLDER, folder_of
from xtreemos.node.jobs.hooks import JobHook, Start
from xtreemos.node.jobs.local import LocalJobs
from xtreemos.node.jobs.refusals import CannotExecute, ProgramMissing
from xtreemos.node.jobs.sandbox import has_nodes_path
from xtreemos.node.jobs.service import guarded
from xtreemos.node.programs.judging import Judge, Misfit, programs_of
from xtreemos.node.programs.substitutes import substituted
from xtreemos.node.programs.view import View
from xtreemos.node.volumes.checkpoint_volume import Whose, acting_as

log = logging.getLogger(__name__)

LOOK_S: Final = 10.0
"""A job whose files do not answer for so long starts unchecked."""
THREADS: Final = 32
THREADS_PER_USER: Final = 2
"""One user's dead volume must not occupy the threads of the others."""
_OWN: Final = ("/proc", "/sys", "/dev", "/run", "/tmp", "/var/tmp")  # noqa: S108  # made for each job
_OUR_FOLDER: Final = f"{INNER_FOLDER}/bin"
_ADVICE: Final = "choose other nodes, or bring the software with --image"

HandOver = Callable[[str, str], Awaitable[None]]


class Programs(JobHook, Component):
    """Checks the program of each job that runs on the node's own software."""

    def __init__(self, jobs: LocalJobs, hand_over: HandOver | None, manager_reacts: Callable[[str], bool]) -> None:
        """`hand_over`: see `HomeRule`; None on a node without the grid's files. `manager_reacts`: whether a VO's manager knows these refusals."""
        self._jobs = jobs
        self._hand_over = hand_over
        self._manager_reacts = manager_reacts
        self._system = sandbox.probe_system()
        self._threads = ThreadPoolExecutor(THREADS, "programs")
        self._turns = defaultdict[int, asyncio.Semaphore](lambda: asyncio.Semaphore(THREADS_PER_USER))

    def methods(self) -> dict[str, Handler]:
        return {"program.check": guarded(frozenset({"user"}), self._answer)}

    async def _answer(self, call: ServerCall) -> Any:
        """`program.check {spec}` of a user whose job the node would admit: `{reason}`, why its program cannot start here; "" if it can."""
        spec = from_wire(call.params.get("spec"))
        if (spec.user, spec.vo) != (call.caller.name, call.caller.vo):
            raise PermissionRefused(f"{call.caller} cannot start programs as {spec.user}@{spec.vo}")
        self._jobs.hooks.admit(spec)
        misfit, _warning = await self._judge(spec, self._jobs.accounts.uid_for(spec.user, spec.vo), spec.folders, is_start=False)
        return {"reason": misfit.reason if misfit else ""}

    async def prepare(self, start: Start) -> None:
        if start.spec.image is None and substituted(start.spec.argv) != tuple(start.spec.argv):
            start.adapt(lambda box: dataclasses.replace(box, argv=substituted(box.argv)))
        if not start.spec.detached or self._manager_reacts(start.spec.vo):  # an earlier manager would try again for ever
            start.unless_restored(functools.partial(self._check, start))

    async def _check(self, start: Start) -> None:
        places = [bind.target or bind.source for bind in start.binds]
        misfit, warning = await self._judge(start.spec, start.uid, places, is_start=True)
        if misfit is not None:
            raise (ProgramMissing if misfit.is_missing else CannotExecute)(f"node {self._jobs.node} {misfit.reason}", _ADVICE)
        if warning:
            start.running.notes.append(f"node {self._jobs.node} {warning}; that environment in your PATH does not work there")

    async def _judge(self, spec: JobSpec, uid: int, mounted: Sequence[str], *, is_start: bool) -> tuple[Misfit | None, str]:
        """Return why the job's program cannot start, or else a warning. `mounted`: the places that hooks show to the job."""
        if spec.image is not None or spec.into or (spec.part is not None and spec.part.index and not spec.part.each):
            return None, ""
        names = [os.fsdecode(bytes_of(name)) for name in programs_of(substituted(legacy.executed(spec)), spec.env)]
        home = f"/home/{unix_name(spec.user, spec.vo)}"
        of_owner = _not_own(tuple(mounted))
        if has_nodes_path(spec, of_owner) and all(map(installed_programs.is_installed, names)):
            return None, ""  # the usual case needs no thread
        env = self._jobs.sandboxes.environment(spec, home, of_owner)
        ours = folder_of(self._jobs.paths, spec.vo) / "bin"
        names = [name for name in names if "/" in name or not os.path.lexists(ours / name)]
        env["PATH"] = ":".join(folder for folder in env["PATH"].split(":") if folder not in (_OUR_FOLDER, OVERRIDES))
        judge = Judge(
            self._view(spec, home, mounted),
            sandbox.MACHINE,
            "/tmp" if spec.own_folder else os.fsdecode(bytes_of(spec.cwd or home)),  # noqa: S108  # unknown, like the new folder
            {name: os.fsdecode(bytes_of(env[name])) for name in ("PATH", "LD_LIBRARY_PATH", "LD_PRELOAD") if name in env},
            lambda path: self._hand_over is not None and is_everywhere(path, spec.user, spec.vo),
        )
        if is_start and self._hand_over is not None:
            await self._hand_over(spec.user, spec.vo)
        try:
            async with asyncio.timeout(LOOK_S):
                return await self._in_thread(uid, functools.partial(_look, judge, names, Whose(spec.user, spec.vo, uid, ())))
        except TimeoutError:
            log.info("the program of job %s is not checked: its files do not answer", spec.job)
            return None, ""

    async def _in_thread(self, uid: int, work: Callable[[], tuple[Misfit | None, str]]) -> tuple[Misfit | None, str]:
        turn = self._turns[uid]
        await turn.acquire()
        done = asyncio.get_running_loop().run_in_executor(self._threads, work)
        done.add_done_callback(lambda _done: turn.release())
        return await asyncio.shield(done)

    def _view(self, spec: JobSpec, home: str, mounted: Sequence[str]) -> View:
        """A job with `--files` learns nothing of the other volumes, although the mount may have tickets for them."""
        shown = {folder: folder for folder in self._system.folders}
        volumes, home_volume = f"{GRID_FILES}/{spec.vo}", filescope.home_of(spec.user)
        if self._hand_over is None:
            shown[home] = home
        else:
            shown |= (
                {volumes: volumes} if spec.volumes is None else {f"{volumes}/{name}": f"{volumes}/{name}" for name in spec.volumes}
            )
            if spec.volumes is None or home_volume in spec.volumes:
                shown[home] = f"{volumes}/{home_volume}"  # the home itself may not be mounted yet
        others = {place for place in (home, *mounted) if place not in shown and not place.startswith(str(GRID_FILES))}
        return View(shown, dict(self._system.links), {*_OWN, str(self._jobs.paths.dir), *others})


@functools.lru_cache(maxsize=16)
def _not_own(places: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(place for place in places if not is_in(place, _OWN))


def _look(judge: Judge, names: Sequence[str], whose: Whose) -> tuple[Misfit | None, str]:
    with acting_as(whose):
        misfit = next(filter(None, map(judge.misfit, names)), None)
        return misfit, "" if misfit else judge.warning()
