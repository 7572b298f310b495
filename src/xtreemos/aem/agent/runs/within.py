"""Narrows a job to the temporary VO that `--within` names. Nodes check the same by themselves."""

from __future__ import annotations

import os

import msgspec

from xtreemos.aem.agent.runs.description import within_volumes
from xtreemos.aem.discovery.registry import RegistryView
from xtreemos.aem.jobspec import JobSpec, volume_at
from xtreemos.errors import UsageError
from xtreemos.foundation import filescope, query
from xtreemos.foundation.paths import GRID_FILES
from xtreemos.names import TEMPORARY_FACT
from xtreemos.vo.model import TemporaryVo


async def entered(registry: RegistryView | None, spec: JobSpec, *, keeps_folder: bool = True) -> JobSpec:
    """Return a job with the full name, the nodes and the volumes of its temporary VO. Raises XosError: there is none for this user."""
    if not spec.within or registry is None:
        return spec
    return narrowed(spec, await registry.temporary_vo(spec.within), keeps_folder=keeps_folder)


def narrowed(spec: JobSpec, vo: TemporaryVo, *, keeps_folder: bool) -> JobSpec:
    """See `entered`. Unless it `keeps_folder`, an isolated job starts in the VO's volume. Pure; a second call changes nothing."""
    where = query.narrowed(query.narrowed(spec.where, TEMPORARY_FACT), vo.where)
    spec = msgspec.structs.replace(spec, within=vo.full_name, where=where)
    if not vo.isolated:
        return spec
    own: filescope.Scope = {vo.name: "rw"}
    volume = volume_at(os.path.normpath(spec.cwd or "/"), spec.user, spec.vo)
    if not keeps_folder and volume != vo.name:
        spec, volume = msgspec.structs.replace(spec, cwd=str(GRID_FILES / spec.vo / vo.name)), vo.name
    wanted = [
        *(spec.volumes or ()),
        volume,
        spec.image.volume if spec.image else "",
        filescope.home_of(spec.user) * spec.own_folder,
    ]
    if foreign := next((name for name in wanted if name not in ("", vo.name)), ""):
        raise UsageError(
            f"temporary VO {vo.name} is isolated, so its jobs cannot use volume {foreign}", "see --files, --cwd and --image"
        )
    return spec if spec.volumes is not None else within_volumes(spec, own)
