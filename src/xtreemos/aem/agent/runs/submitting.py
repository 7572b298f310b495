"""What `xos sub` and `xos flow` submit: a job with its course, perhaps out of a JSDL document, and the jobs that send notices of its end."""

from __future__ import annotations

import asyncio
import dataclasses
import json
import os
import re
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any
from urllib.parse import urlsplit

import msgspec

from xtreemos.aem import jsdl, redirect, spread
from xtreemos.aem.agent.ghost.ports import Hello
from xtreemos.aem.agent.runs.core import AgentCore
from xtreemos.aem.agent.runs.description import describe, gpus_of, within_volumes
from xtreemos.aem.agent.runs.detached import Detached
from xtreemos.aem.agent.runs.named import resolve
from xtreemos.aem.agent.runs.parallel import DRIVER, is_driver
from xtreemos.aem.agent.runs.within import entered
from xtreemos.aem.course import CHECK_S, Condition, Course, Parts, When
from xtreemos.aem.discovery.nodes import NodePool, NoNode
from xtreemos.aem.jobspec import DRIVER_VARIABLE, RETRY_MAX, Input, JobSpec, both, is_everywhere, parallel_fact
from xtreemos.aem.manager.client import SUBMIT_S_MAX
from xtreemos.aem.manager.model import PARTS, NoManager
from xtreemos.aem.options import RunOptions
from xtreemos.aem.scheduling import holds
from xtreemos.errors import NotFound, TryLater, Unreachable, UsageError
from xtreemos.foundation import documents, filescope, gpus, query
from xtreemos.foundation.cancelling import cancel_all
from xtreemos.foundation.words import bytes_of
from xtreemos.names import job_id, task_index

WARN_AFTER_S = SUBMIT_S_MAX + 7  # by then, a submission that was never sent has failed
NOTICES_MAX = 8
NOTICE = ["python3", "-I", "/run/xos/app/xtreemos/aem/flow/notice.py"]
NOTICE_S = 300.0
NOTICE_BYTES = 128 << 20
_ADDRESS = re.compile(r"[\w.+'=-]{1,64}@[A-Za-z0-9][A-Za-z0-9.-]{0,254}", re.ASCII)
_SERVER = re.compile(r"[A-Za-z0-9.-]{1,255}(:[0-9]{1,5})?")
_CONDITIONS: dict[str, Condition] = {"failed": "failed", "started": "started"}
_OF_PARTS = {"--on": "where", "--cpus": "cpus", "--memory": "memory_bytes"}
_FOR_NOTICES = ("http_proxy", "https_proxy", "no_proxy", "HTTPS_PROXY", "NO_PROXY", "SSL_CERT_FILE")


def names_document(chosen: RunOptions) -> bool:
    """Tell whether `job_of` opens a file by a name of the caller's, with the rights and the view of this process."""
    return len(chosen.argv) == 1 and chosen.argv[0].lower().endswith(".jsdl")


async def job_of(chosen: RunOptions, hello: Hello, core: AgentCore, detached: Detached) -> JobSpec:
    """Describe the job of a command line of `xos sub`.

    Raises:
        UsageError: the options or the document are off. NotFound: there is no such job to wait for.
    """
    script, stated_in = None, ("option", "option")
    if names_document(chosen):
        stated_in = "document", "the JSDL document, or an option"
        data = await asyncio.to_thread(documents.read, os.path.join(hello.cwd, bytes_of(chosen.argv[0])), chosen.argv[0])
        chosen, script = _with_document(chosen, jsdl.read(data, chosen.argv[0]))
    chosen = await core.imaging.resolved(chosen, hello, core.own_job)
    parts, is_kept = None, chosen.keep_s is not None
    if is_parallel := bool(chosen.nodes):
        describe(chosen, hello, core.vo, core.user, detached=True)  # refuses the limits that no part could have
        each = Parts(chosen.nodes, chosen.cpus, chosen.memory_bytes, gpus_of(chosen), chosen.gpu_query)
        parts = each if await _queues_parts(detached) else None
        if is_kept and parts is None:
            raise TryLater("--keep with --nodes needs a job manager of this version, and none answers", "see `xos nodes`")
        chosen = _as_driver(chosen)
    if chosen.output is not None:
        argv = redirect.wrapped(
            chosen.argv,
            chosen.output,
            append=chosen.always or (is_kept and chosen.keep_s is None),
            is_driver=chosen.argv[0] == DRIVER,
            in_image=chosen.image_ref is not None,
        )
        chosen = dataclasses.replace(chosen, argv=argv, command=chosen.command or " ".join(chosen.argv))
    if chosen.always and is_kept:
        raise UsageError("--always starts a program anew and --keep goes on where it was", "choose one")
    if chosen.check_s != CHECK_S and not chosen.check:
        raise UsageError("--check-every says how often --check runs", "add --check COMMAND")
    spec = msgspec.structs.replace(describe(chosen, hello, core.vo, core.user, detached=True), stated_in=stated_in)
    spec = await entered(core.registry, spec, keeps_folder=chosen.cwd is not None)
    if is_parallel:
        spec = msgspec.structs.replace(spec, env=spec.env | {DRIVER_VARIABLE: spec.job})
    if chosen.notify:
        await detached.check_manager()  # before the job is submitted, not only before its notice
    if script is not None:
        spec = msgspec.structs.replace(spec, input=Input(data=script.encode()))
    if not (chosen.after or chosen.always or chosen.check or parts):
        return spec
    course = msgspec.structs.replace(
        await _awaited(chosen.after, chosen.count, detached, core.vo),
        begin_at=chosen.begin_at,
        always=chosen.always,
        check=chosen.check,
        check_s=chosen.check_s,
        at_once=chosen.at_once,
        parts=parts,
    )
    if (
        chosen.always
    ):  # with retry its node kills it before it starts elsewhere; with `shown` nothing that it leaves behind stands in for it
        return msgspec.structs.replace(spec, course=course, retry=spec.retry or 1, shown=(1, 2))
    return msgspec.structs.replace(spec, course=course)


async def submit(detached: Detached, spec: JobSpec, warn: Callable[[str], Awaitable[None]]) -> None:
    """Submit a job. If that takes long, name the job, so that a user who gives up can look for it."""

    async def warn_later() -> None:
        await asyncio.sleep(WARN_AFTER_S)
        await warn(f"job {spec.job} is not acknowledged yet; waiting (after Ctrl-C, see `xos ps` before you submit it again)")

    warning = asyncio.create_task(warn_later())
    try:
        await detached.submit(spec)
    finally:
        await cancel_all([warning])


def output_warning(chosen: RunOptions, spec: JobSpec) -> str:
    """Return the warning for a file of `-o` that only the job's node will have; "" for any other."""
    if (
        chosen.output is None
        or chosen.output == "/dev/null"
        or (not chosen.output.startswith("/") and (spec.cwd is None or spec.own_folder))
    ):
        return ""
    path = os.path.normpath(os.path.join(spec.cwd or "/", chosen.output))
    return (
        ""
        if is_everywhere(path, spec.user, spec.vo)
        else f"-o: {path} is not in your home or a volume, so it stays on the job's node"
    )


async def _queues_parts(detached: Detached) -> bool:
    """Tell whether the manager lets a parallel job wait for its nodes. Otherwise the driver waits by itself."""
    try:
        return PARTS in await detached.features()
    except NoManager:
        return False  # the VO's log accepts submissions without a manager


def _driver_words(spec: JobSpec) -> slice | None:
    """Return where `argv` has the command and the options of a parallel job's driver; None for any other job."""
    if DRIVER not in spec.argv or not is_driver(" ".join(spec.argv[(at := spec.argv.index(DRIVER)) :])):
        return None
    return slice(at, spec.argv.index("--", at) if "--" in spec.argv[at:] else len(spec.argv))


def has_keep(spec: JobSpec) -> bool:
    """Tell whether a detached job, parallel or not, was submitted with `--keep`."""
    words = spec.argv[place] if (place := _driver_words(spec)) else ()
    return spec.keep_s is not None or any(word.partition("=")[0] == "--keep" for word in words)


def options_of_driver(spec: JobSpec) -> dict[str, str] | None:
    """Return the options with which a detached parallel job starts its parts; None for any other job."""
    if (place := _driver_words(spec)) is None:
        return None
    return {option: value for option, _sign, value in (word.partition("=") for word in spec.argv[place])}


def with_new_limits(spec: JobSpec, asked: Mapping[str, Any]) -> JobSpec:
    """Return a job with other values of these fields. The cores, memory and query of a parallel job are those of its parts.

    Raises:
        UsageError: a value is out of bounds, or a parallel job is given a node.
    """
    parts = spec.course and spec.course.parts
    count, wanted = (parts.gpus, parts.gpu_query) if parts else (spec.gpu_count, spec.gpu_query)
    if anew := gpus.count_in(asked.get("where")):
        earlier = gpus.nodes_with(count, wanted)
        count, wanted = asked.get("gpus", anew), asked.get("gpu_query", "")
        if "gpus" in asked and asked["where"] == (nodes := gpus.nodes_with(count, wanted)):  # another `--gpus` takes no `--on` away
            others = re.sub(rf"\b{earlier}\b", nodes, spec.where or "")
            asked = {**asked, "where": query.narrowed(others, nodes)}
    elif count and "where" in asked:  # another `--on` takes no card away
        asked = {**asked, "where": both(asked["where"], gpus.nodes_with(count, wanted))}
    if spec.image is not None and "where" in asked:
        asked = {**asked, "where": both(asked["where"], spec.image.query)}
    if spec.spreads and "where" in asked:
        asked = {**asked, "where": both(asked["where"], spread.FACT)}
    changed = msgspec.structs.replace(spec, **asked)
    if (place := _driver_words(spec)) is None:
        return msgspec.structs.replace(changed, gpus=count, gpu_query=wanted) if count else changed
    if "node" in asked:
        raise UsageError("a parallel job takes no --node", "choose its nodes with --on")
    new = {option: asked[name] for option, name in _OF_PARTS.items() if name in asked}
    new |= {"--gpus": gpus.request_text(count, wanted)} if anew else {}
    at, end = place.start, place.stop
    words = [word for word in spec.argv[at:end] if word.partition("=")[0] not in new]
    course = spec.course
    if course is not None and course.parts is not None:
        cpus, memory_bytes = changed.cpus or course.parts.cpus, changed.memory_bytes or course.parts.memory_bytes
        course = msgspec.structs.replace(course, parts=Parts(course.parts.count, cpus, memory_bytes, count, wanted))
    return msgspec.structs.replace(
        changed,
        argv=[*spec.argv[:at], *words, *(f"{option}={value}" for option, value in new.items()), *spec.argv[end:]],
        where=_for_driver(asked["where"], parts.count if parts else 1) if "where" in asked else spec.where,
        cpus=spec.cpus,
        memory_bytes=spec.memory_bytes,
        gpus=0,
        gpu_query="",
        course=course,
    )


def _for_driver(where: str | None, count: int) -> str:
    return both(where, f"trees and {parallel_fact(count)}")


def _as_driver(chosen: RunOptions) -> RunOptions:
    """Return the options of the job that holds a detached parallel job: it runs `xos run --nodes`, so the parts are its children."""
    values = {"--nodes": chosen.nodes, **{option: getattr(chosen, name) for option, name in _OF_PARTS.items()}}
    words = [f"{option}={value}" for option, value in values.items() if value is not None]
    words += [f"--gpus={gpus.request_text(chosen.gpus, chosen.gpu_query)}"] if chosen.gpus else []
    words += [f"--env={row.partition('=')[0]}" for row in chosen.env]
    words += [option for option, is_set in {"--each": chosen.each, "--lose-part": chosen.lose_part}.items() if is_set]
    words += [] if chosen.keep_s is None else [f"--keep={chosen.keep_s}s" if chosen.keep_s else "--keep"]
    words += [f"--retry={chosen.retry}"] if chosen.keep_s is not None and chosen.retry else []
    argv = [DRIVER, "run", *words, "--", *chosen.argv]
    return dataclasses.replace(
        chosen,
        argv=argv,
        command=chosen.command or " ".join(chosen.argv),
        where=_for_driver(chosen.where, chosen.nodes),
        cpus=None,
        memory_bytes=None,
        gpus=0,
        gpu_query="",
        nodes=0,
        keep_s=None,
        retry=chosen.retry or (0 if chosen.keep_s is None else RETRY_MAX),
    )


def _with_document(chosen: RunOptions, job: jsdl.Described) -> tuple[RunOptions, str | None]:
    """Return the options that a document and a command line make together, and what the program reads. The command line has the last word."""
    script = jsdl.script(job) if job.staged or job.stdin or job.stdout or job.stderr else None
    together = dataclasses.replace(
        chosen,
        argv=job.argv if script is None else ["sh", "-s", "jsdl", job.name or chosen.argv[0]],
        command=chosen.command or ("" if script is None else " ".join(job.argv)),
        env=[*(f"{name}={value}" for name, value in job.env.items()), *chosen.env],
        cwd=chosen.cwd or job.cwd,
        cpus=chosen.cpus or job.cpus,
        memory_bytes=chosen.memory_bytes or job.memory_bytes,
        wall_s=chosen.wall_s or job.wall_s,
        where=both(chosen.where, job.where) if job.where and not chosen.node else chosen.where,
    )
    return together, script


async def _awaited(words: Iterable[str], count: int, detached: Detached, vo: str) -> Course:
    """Return the course of `count` tasks that only wait as `--after` says."""
    after: dict[str, When] = {}
    conditions: dict[str, Condition] = {}
    paired: list[str] = []
    for word in (part for one in words for part in one.split(",")):
        name, colon, when = word.rpartition(":")
        if not colon or "/" in when:  # a whole name, xos://VO/jobs/NAME, has a colon of its own
            name, when = word, "ok"
        if when not in ("ok", "any", "failed", "started", "each"):
            raise UsageError(f"--after {word}: a job is awaited as JOB, JOB:ok or JOB:any, or with :failed, :started or :each")
        jobs = (await resolve([name], detached.tasks, vo))[0].jobs
        if when == "each" and (task_index(jobs[0]) or len(jobs) < count):
            raise UsageError(f"--after {word}: {name} is no array of at least {count} tasks")
        paired += jobs[:1] if when == "each" else []
        for job in () if when == "each" else jobs:
            if job in after and conditions.get(job) != _CONDITIONS.get(when):
                raise UsageError(f"--after names job {job} with two conditions that cannot be combined")
            after[job] = "any" if when != "ok" and after.get(job) != "ok" else "ok"
            if when in _CONDITIONS:
                conditions[job] = _CONDITIONS[when]
    for job in sorted({*after, *paired} - {status.job for status in await detached.statuses_of([*after, *paired])}):
        raise NotFound(f"there is no detached job {job} of yours", "see `xos ps -a`")
    return Course(after=after, conditions=conditions, paired=paired)


async def notices(pool: NodePool, targets: Sequence[str], like: JobSpec, jobs: Iterable[str], flow: str = "") -> list[JobSpec]:
    """Describe for each target the job that tells it when `jobs` have ended: a job of the same user, so it reaches only what any of his does.

    It asks for the same kind of node, but not for the same node: that may be what has failed. The target goes by standard input: the URL of a webhook is its secret.
    It has no volumes and gets no ticket, unless none of the nodes that match can run a job without a home.

    Raises:
        UsageError: a target is no URL and no address, or there is no mail server.
    """
    check_targets(targets, like)
    specs = [
        JobSpec(
            job=job_id(os.urandom(8)), vo=like.vo, user=like.user, argv=NOTICE, command="notification of --notify", detached=True, retry=3, where=holds.outside(like).where, submitted_at=time.time(),
            env={name: like.env[name] for name in _FOR_NOTICES if name in like.env}, wall_s=NOTICE_S, memory_bytes=NOTICE_BYTES, gpus=0,
            input=Input(data=json.dumps({**_target(target, like.env.get("XOS_SMTP", "")), "flow": flow}).encode()),
            course=Course(after=dict.fromkeys(jobs, "any"), told=True),
        )
        for target in targets
    ]  # fmt: skip
    if specs and like.volumes is None and await _all_need_a_home(pool, specs[0].where):
        return specs
    return [within_volumes(spec, {}) for spec in specs]


def check_targets(targets: Sequence[str], like: JobSpec) -> None:
    """Raise the UsageError of `notices`, without asking the grid."""
    if len(targets) > NOTICES_MAX:
        raise UsageError(f"--notify may be given {NOTICES_MAX} times")
    for target in targets:
        _target(target, like.env.get("XOS_SMTP", ""))


async def _all_need_a_home(pool: NodePool, where: str | None) -> bool:
    """Tell whether nodes match, and all of them are of an earlier version or have no files of the grid."""

    async def some_match(query: str | None) -> bool:
        try:
            return bool(await pool.candidates(query, None))
        except (NoNode, Unreachable):
            return False

    return not await some_match(both(where, filescope.FACT)) and await some_match(where)


def _target(target: str, server: str) -> dict[str, str]:
    if _ADDRESS.fullmatch(address := target.removeprefix("mailto:")):
        if not _SERVER.fullmatch(server):
            raise UsageError("--notify needs a mail server that jobs reach", "export XOS_SMTP=HOST, or HOST:PORT")
        return {"to": address, "server": server}
    try:
        url = urlsplit(target)
        if url.scheme in ("http", "https") and url.hostname and url.port != 0 and re.fullmatch(r"[!-~]{1,2000}", target):
            return {"url": target}
    except ValueError as error:
        raise UsageError(f"--notify: the URL is not valid: {error}") from error
    raise UsageError("--notify takes a URL that begins with http:// or https://, or a mail address")
