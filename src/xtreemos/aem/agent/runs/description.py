"""What a command line asks for, as a job: the options, and how its caller's process would have run the program locally."""

from __future__ import annotations

import argparse
import os
import time

import msgspec

from xtreemos.aem import spread
from xtreemos.aem.agent.ghost.ports import Hello
from xtreemos.aem.course import Course
from xtreemos.aem.jobspec import RETRY_MAX, JobSpec, Pipes, Winsize, both, carried_env, carried_limits, volume_at
from xtreemos.aem.options import RunOptions, duration_s
from xtreemos.aem.scheduling import holds
from xtreemos.aem.withheld import excluded
from xtreemos.errors import UsageError
from xtreemos.foundation import filescope, gpus
from xtreemos.foundation.words import text_of
from xtreemos.names import LOST_AFTER_VARIABLE, array_id, job_id, unix_name


def describe(chosen: RunOptions, hello: Hello, vo: str, user: str, *, detached: bool = False) -> JobSpec:
    """Describe the job that `chosen` asks for, as `hello`'s process would have run it locally."""
    if chosen.back:
        raise UsageError("--back selects the results of a copied folder", "add --cwd copy")
    wanted = chosen.cwd or hello.environment.get("XOS_CWD", "")
    folder = working_folder(wanted, text_of(hello.cwd))
    env, named = environment(chosen.env, hello.environment)
    if chosen.array and "XOS_INDEX" not in named:
        env["XOS_INDEX"] = "0"  # of more tasks than one each gets its own
    terminal = bool(hello.tty and hello.tty.raw_allowed) if chosen.force_tty is None else chosen.force_tty
    size = Winsize(hello.tty.rows, hello.tty.cols) if hello.tty else Winsize(24, 80)
    where = holds.within(both(chosen.where, chosen.needs) if chosen.needs else chosen.where, user, chosen.reservation)
    if chosen.image_ref is not None:
        where = both(where, chosen.image_ref.query)
    kept = chosen.keep_s is not None
    spec = JobSpec(
        job=chosen.job or (array_id if chosen.array else job_id)(os.urandom(8)),
        vo=vo,
        user=user,
        argv=chosen.argv,
        env=env,
        env_named=named,
        cwd=folder,
        own_folder=wanted == "new",
        umask=hello.umask,
        nice=hello.nice,
        rlimits=carried_limits(hello.rlimits),
        cpus=chosen.cpus,
        memory_bytes=chosen.memory_bytes,
        wall_s=chosen.wall_s,
        where=both(where, "checkpoints") if kept else where,
        node=chosen.node,
        tty=size if terminal and not detached else None,
        merged=hello.merged and not terminal and not detached,
        stderr_apart=terminal and not detached and not hello.isatty[2],
        shown=tuple(number for number in (1, 2) if hello.isatty[number]),
        detached=detached,
        retry=chosen.retry or (RETRY_MAX if kept else 0),
        ignored_signals=list(hello.ignored),
        submitted_at=time.time(),
        count=chosen.count if detached else 1,
        lost_after_s=chosen.lost_after_s if detached or chosen.lost_after_s is not None else _lost_after_s(hello),
        keep_s=chosen.keep_s,
        drop_connections=chosen.drop_connections,
        file_timeouts=chosen.file_timeouts,
        adopts=chosen.adopt,
        reservation=chosen.reservation,
        image=chosen.image_ref,
        gpus=gpus_of(chosen),
        gpu_query=chosen.gpu_query,
        within=chosen.within,
        label=chosen.label,
        command=chosen.command,
        notes=chosen.notes,
        requeue_signal=chosen.requeue_signal,
        pipes=Pipes(*hello.pipes) if any(hello.pipes) and not detached else None,
        course=Course(at_once=chosen.at_once, begin_at=chosen.begin_at) if chosen.at_once or chosen.begin_at else None,
    )
    spec = spread.described(spec, chosen)
    return spec if chosen.files is None else within_volumes(spec, filescope.parse(chosen.files, user))


def _lost_after_s(hello: Hello) -> float | None:
    try:
        return duration_s(text) if (text := hello.environment.get(LOST_AFTER_VARIABLE)) else None
    except argparse.ArgumentTypeError as error:
        raise UsageError(f"{LOST_AFTER_VARIABLE}: {error}") from error


def gpus_of(chosen: RunOptions) -> int:
    """Return how many cards a command line books: those of `--gpus`, or else those that its `--on` demands."""
    return max(gpus.count_in(chosen.where), gpus.count_in(chosen.needs)) if chosen.gpus is None else chosen.gpus


def within_volumes(spec: JobSpec, volumes: filescope.Scope) -> JobSpec:
    """Return a job that gets only these volumes, and only from nodes that enforce that.

    Raises:
        UsageError: it would start in a folder that it cannot see, or make one in a home that it cannot write.
    """
    home = filescope.home_of(spec.user)
    if spec.own_folder and volumes.get(home) != "rw":
        raise UsageError("--cwd new makes a folder in your home", "add home:rw to --files, or name another folder")
    volume = volume_at(spec.cwd or "", spec.user, spec.vo)
    if volume and volume not in volumes and os.path.normpath(spec.cwd or "") != f"/home/{unix_name(spec.user, spec.vo)}":
        raise UsageError(
            f"the program would start in volume {volume}, which --files does not name", "name it, or choose a folder with --cwd"
        )
    return msgspec.structs.replace(spec, volumes=volumes, where=both(spec.where, filescope.FACT))


def working_folder(wanted: str, here: str) -> str | None:
    """Return where a program starts, None: in the home. `wanted`: of --cwd or XOS_CWD, "" if neither is there; `here`: the folder of its caller.

    Raises:
        UsageError: it would start in the caller's folder, and there is none any more.
    """
    if wanted == "home":
        return None
    if wanted == "new":
        return "/tmp"  # noqa: S108  # for older nodes: see JobSpec.own_folder
    if not here and not wanted.startswith("/"):
        raise UsageError("the folder you are in was removed or renamed", "cd to it again")
    return os.path.join(here, wanted) if wanted else here


def environment(wanted: list[str], local: dict[str, str]) -> tuple[dict[str, str], list[str]]:
    """Return a program's variables, and the names of those that hold on every node as they are.

    `wanted`: rows of `--env`, NAME=VALUE, or NAME for the value in `local`, the caller's own variables; one that is not there is not set.
    """
    withheld = excluded(local)  # not in `carried_env`, which nodes apply to the variables of any member
    env = {name: value for name, value in carried_env(local).items() if name not in withheld}
    if "PATH" in local:
        env["PATH"] = local["PATH"]  # the node picks from it what it has, too
    named: dict[str, str] = {}
    for row in wanted:
        name, equals, value = row.partition("=")
        if equals or name in local:
            named[name] = value if equals else local[name]
    return env | named, list(named)
