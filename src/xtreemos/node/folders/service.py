"""The part of xosd that reports the owner's folders and mounts them in sandboxes. Every way of starting work passes this hook."""

from __future__ import annotations

import asyncio
import dataclasses
import logging
import os
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from xtreemos.aem.folders import FACT, IDS_FACT, identity, is_in
from xtreemos.aem.jobspec import JobSpec
from xtreemos.errors import TryLater, XosError
from xtreemos.foundation.jobd.sandbox import Bind, SandboxSpec, Submounts
from xtreemos.foundation.paths import user_state_dir
from xtreemos.foundation.util.argument_encoding import bytes_of
from xtreemos.node.component import Component
from xtreemos.node.context import Node
from xtreemos.node.folders import store
from xtreemos.node.folders.model import Choice, Folder, Shown, choose, keep_notices, vo_of
from xtreemos.node.folders.probes import Probes
from xtreemos.node.jobs.hooks import JobHook, Start
from xtreemos.node.jobs.refusals import FolderMissing

log = logging.getLogger(__name__)


class OwnerFolders(Component, JobHook):
    """Shows each job the folders that it names and that its user may see. `is_isolated` takes a VO's name."""

    def __init__(self, node: Node, is_isolated: Callable[[str], bool]) -> None:
        self._node = node
        self._is_isolated = is_isolated
        self._file = str(node.paths.private / store.FILE)
        of_lender = [user_state_dir()] if node.config.rootless else []  # a shared home also has the keys of other machines
        self._state = [os.path.realpath(folder) for folder in (node.paths.dir, *of_lender)]
        self._version: tuple[int, int] | None = None
        self._folders: tuple[Folder, ...] = ()
        self._probes = Probes()

    def _offered(self, vo: str) -> list[Folder]:
        if not os.access(self._file, os.F_OK) or self._is_isolated(vo):
            return []
        try:
            found = os.stat(self._file)
            if self._version != (found.st_ino, found.st_mtime_ns):
                self._version, self._folders = (found.st_ino, found.st_mtime_ns), ()
                self._folders = store.read(self._node.paths)
        except (OSError, XosError) as error:
            log.warning("no folder is shown to jobs: %s", error)
        return [one for one in self._folders if vo in map(vo_of, one.grants)]

    def facts(self, vo: str) -> Mapping[str, Any]:
        places = {place: one.shared for one in self._offered(vo) for place in one.places}
        if not places or vo not in self._node.vos:
            return {}
        node, owner = self._node.config.name, self._node.vos[vo].issued.attested.owner
        ids = {identity(place, node, name, owner) for place, shared in places.items() for name in ("", shared)}
        return {FACT: sorted(places), IDS_FACT: sorted(ids)}

    def _chosen(self, spec: JobSpec) -> list[Choice]:
        if not (offered := self._offered(spec.vo)):
            return []
        runtime = self._node.vos[spec.vo]
        if not runtime.synced.is_set():
            raise TryLater(f"node {self._node.config.name} does not know the groups of VO {spec.vo} yet", "try again")
        if spec.within and ((record := runtime.temporary.find(spec.within)) is None or record.isolated):
            return []
        user = runtime.users.get(spec.user)
        return choose(offered, spec, user.groups if user else ())

    async def prepare(self, start: Start) -> None:
        """Raises FolderMissing or TryLater, after which another node is tried."""
        spec, name = start.spec, self._node.config.name
        chosen = self._chosen(spec)
        for path in spec.folders:
            if not any(is_in(path, one.folder.places) for one in chosen):
                hint = "ask its owner" if spec.volumes is None else "a job with --files gets only the folders that are always shown"
                raise FolderMissing(f"node {name} does not show {path} to {spec.user}", hint)
        if not chosen:
            return
        owner, shown = self._node.vos[spec.vo].issued.attested.owner, list[Shown]()
        for folder, writable, _is_needed in await self._answering(start, chosen):
            # The kernel cannot make a later mount read-only.
            submounts = Submounts.FOLLOWED if folder.automount and writable else Submounts.PRESENT
            start.mount(*(Bind(folder.source, place, writable, submounts) for place in folder.places))
            shown += [Shown(place, writable, name, folder.shared, owner) for place in folder.places]
        store.note(start.make_folder(), shown)
        start.forbid_spare()
        start.adapt(_with_own_root)
        start.adapt(self._without_state)
        if (spec.part or spec).keep_s is not None and start.running.attempt == 1:
            start.running.notes.extend(keep_notices(shown))

    def _without_state(self, sandbox: SandboxSpec) -> SandboxSpec:
        """Hide the keys and sockets of a node without root from jobs that are shown its lender's home."""
        places = [
            (one.target or one.source) + folder.removeprefix(one.source)
            for one in sandbox.work
            for folder in self._state
            if one.submounts and is_in(folder, [one.source])
        ]
        return dataclasses.replace(sandbox, hidden=(*sandbox.hidden, *places))

    async def _answering(self, start: Start, chosen: Sequence[Choice]) -> list[Choice]:
        spec, origin = start.spec, start.origin
        is_restored = origin is not None and bool(spec.resume or start.running.attempt > 1)
        cwd = os.fsdecode(bytes_of(spec.cwd or ""))
        troubles = await asyncio.gather(*(self._probes.trouble(one.folder, cwd, start.uid) for one in chosen))
        answering = []
        for one, trouble in zip(chosen, troubles, strict=True):
            said = f"node {self._node.config.name} cannot show {one.folder.path}: {trouble}"
            if not trouble:
                answering.append(one)
            elif one.is_needed or is_restored:
                raise TryLater(said, "try again, or tell the node's owner")
            else:
                start.running.notes.append(f"{said}; the job starts without it, whereas a job with --folder would wait")
        return answering


def _with_own_root(sandbox: SandboxSpec) -> SandboxSpec:
    """In the root that a user's jobs share, the mount point would stay as an empty /data for jobs without the folder.

    An image is read-only and may lack the mount point, so its directory on the way to a folder is left out.
    """
    places = [one.target or one.source for one in sandbox.work if one.submounts]
    kept = tuple(folder for folder in sandbox.system.folders if not any(is_in(place, [folder]) for place in places))
    return dataclasses.replace(sandbox, root=None, system=dataclasses.replace(sandbox.system, folders=kept))
