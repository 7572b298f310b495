"""Turns a definition into the `JobSpec` that nodes and managers of every release understand. `legacy` is the inverse."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final

import msgspec

from xtreemos.aem import redirect
from xtreemos.aem.definition import conflicts, table, wrappers
from xtreemos.aem.definition.constraints import implied
from xtreemos.aem.definition.model import JobDefinition
from xtreemos.aem.detached_options import DetachedOptions, Parts
from xtreemos.aem.jobspec import RETRY_MAX, JobSpec, both, volume_at
from xtreemos.errors import TryLater, UsageError
from xtreemos.foundation import filescope
from xtreemos.names import unix_name

_TO_PARTS: Final = sorted((one for one in table.OPTIONS if one.to_parts), key=lambda one: one.flag != "--nodes")
"""`--nodes` comes first, because listings recognise a driver by the beginning of its command."""


def compiled(job: JobDefinition, context: Mapping[str, Any], *, queues_parts: bool = True) -> JobSpec:
    """Return the specification of a new job.

    Args:
        job: its definition, with the image and the cluster resolved.
        context: the fields of `JobSpec` that come from the caller's session and process.
        queues_parts: the job manager can let a parallel job wait for its nodes. Otherwise the driver waits by itself.

    Raises:
        UsageError: the options do not go together, or a value is out of bounds. TryLater: the manager is too old.
    """
    if job.image_ref or job.node:  # the parser has judged everything else
        job = conflicts.settled(job, detached=context["detached"], is_resolved=True)
    if job.nodes and job.keep_s is not None and not queues_parts:
        raise TryLater("--checkpoint-every with --nodes needs a newer job manager", "have the core nodes upgraded")
    return _spec(job, context, queues_parts=queues_parts)


def recompiled(spec: JobSpec, job: JobDefinition, /, **context: Any) -> JobSpec:
    """Return `spec` with another definition. Its id, variables, folder, input and dependencies stay, unless `context` has others."""
    queues_parts = job.keep_s is not None or bool(spec.course and spec.course.parts)
    return _spec(job, msgspec.structs.asdict(spec) | context, queues_parts=queues_parts)


def _spec(job: JobDefinition, context: Mapping[str, Any], *, queues_parts: bool) -> JobSpec:
    is_driver = bool(job.nodes and context["detached"])
    argv, where = _argv(job, is_driver=is_driver), job.where
    for constraint in implied(job, context["user"], is_driver=is_driver):
        where = both(where, constraint.query)
    fields = {
        **context,
        **{option.spec: getattr(job, option.field) for option in table.CARRIED},
        "argv": argv,
        "command": job.command or ("" if argv is job.argv else " ".join(job.argv)),
        "where": where,
        "gpus": job.gpu_count,
        "gpu_query": job.gpu_query,
        "image": job.image_ref,
        "resume": job.resume,
        "defaulted": job.defaulted,
        "volumes": None if job.files is None else filescope.parse(job.files, context["user"]),
        "retry": _retry(job),
    }
    if context["detached"]:
        fields["course"] = _course(job, context.get("course"), has_parts=is_driver and queues_parts)
    if job.always:
        fields["shown"] = (1, 2)  # no process that the program leaves behind keeps the attempt alive
    spec = JobSpec(**fields)
    if spec.volumes is not None and spec.volumes != context.get("volumes"):
        _check_folder(spec, spec.volumes)
    if not is_driver:
        return spec
    # The limits are checked by now. They belong to the parts; a driver has only those that it has inherited.
    inherited = {name: context.get(name) for name in ("cpus", "memory_bytes")}
    return msgspec.structs.replace(spec, gpus=0, gpu_query="", keep_s=None, warning=None, **inherited)


def _retry(job: JobDefinition) -> int:
    """With retries, a node fences a job before it restarts. RETRY_MAX is kept for those that only checkpoints imply."""
    if job.keep_s is not None and job.retry == RETRY_MAX:
        return RETRY_MAX - 1
    return job.retry or (1 if job.always else RETRY_MAX * (job.keep_s is not None))


def _argv(job: JobDefinition, *, is_driver: bool) -> list[str]:
    argv, is_kept = job.argv, job.keep_s is not None
    if job.link:
        argv = [*wrappers.LINK, *job.link, *argv]
    if is_driver:  # the driver has the values of the variables; without checkpoints, the manager does the retries
        parts = replace(job, env=[row.partition("=")[0] for row in job.env], retry=job.retry if is_kept else 0)
        argv = [wrappers.DRIVER, "run", *table.words_of(parts, _TO_PARTS), "--", *argv]
    if job.output is not None:
        append = job.always or (is_driver and (is_kept or bool(job.resume)))
        argv = redirect.wrapped(argv, job.output, append=append, is_driver=is_driver, in_image=job.image_ref is not None)
    return argv


def _course(job: JobDefinition, earlier: DetachedOptions | None, *, has_parts: bool) -> DetachedOptions | None:
    if not (earlier or has_parts or job.at_once or job.begin_at or job.always or job.check or job.hold or job.priority):
        return None
    return msgspec.structs.replace(
        earlier or DetachedOptions(),
        at_once=job.at_once,
        begin_at=job.begin_at,
        is_held=job.hold,
        priority=job.priority,
        always=job.always,
        check=job.check,
        check_s=job.check_s,
        parts=Parts(job.nodes, job.cpus, job.memory_bytes, job.gpu_count, job.gpu_query) if has_parts else None,
    )


def within_volumes(spec: JobSpec, volumes: filescope.Scope) -> JobSpec:
    """Return a job that gets only these volumes, and only from nodes that enforce that.

    Raises:
        UsageError: it would start in a folder that it cannot see, or make one in a home that it cannot write.
    """
    _check_folder(spec, volumes)
    return msgspec.structs.replace(spec, volumes=volumes, where=both(spec.where, filescope.FACT))


def _check_folder(spec: JobSpec, volumes: filescope.Scope) -> None:
    home = filescope.home_of(spec.user)
    if spec.own_folder and volumes.get(home) != "rw":
        raise UsageError("--cwd new makes a folder in your home", "add home:rw to --files, or name another folder")
    volume = volume_at(spec.cwd or "", spec.user, spec.vo)
    if volume and volume not in volumes and os.path.normpath(spec.cwd or "") != f"/home/{unix_name(spec.user, spec.vo)}":
        raise UsageError(
            f"the program would start in volume {volume}, which --files does not name", "name it, or choose a folder with --cwd"
        )
