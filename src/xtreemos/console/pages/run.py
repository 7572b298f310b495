"""Run: a form for `xos sub`, which says beforehand how many machines would take the job."""

from __future__ import annotations

import re
import shlex
from typing import Final

import msgspec
from aiohttp import web

from xtreemos.aem import options
from xtreemos.aem.agent.commands.scripts import DIRECTIVE
from xtreemos.aem.agent.runs.submission.submitting import names_document
from xtreemos.aem.jobspec import JobSpec
from xtreemos.aem.scheduling.explanation import Explanation
from xtreemos.console.session import SESSION, Session
from xtreemos.console.views import Form, View, done, form_of, page
from xtreemos.errors import UsageError
from xtreemos.foundation import filescope
from xtreemos.images.sources import source_of
from xtreemos.names import array_of

routes = web.RouteTableDef()
SIZES: Final = ("cpus", "memory", "time", "gpus")
PLACING: Final = (*SIZES, "on", "node", "image", "files", "within")
"""The fields that are options of both `xos run` and `xos sub`."""
SHOWN_CHARS_MAX: Final = 200
RECOVERY: Final = {"": [], "retry": ["--retry"], "keep": ["--keep"]}
_QUOTED: Final = re.compile(r"'[^']*'|" + r'"[^"$`\\]*([$`\\])?[^"]*"')
"""A quoted word. The group is the first character that a shell interprets within double quotes."""
_NEEDS_SHELL: Final = re.compile(r"[|&;<>()$`*?~#{\[\n\\]|^\w+=|^(cd|source|\.|exit|export|time|exec)\s")


def argv_of(command: str) -> list[str]:
    """Return a plain command as its words, so that placement and rules see the program, and any other as a script of bash."""
    command = command.replace("\r\n", "\n").strip()
    if not command:
        raise UsageError("enter a command")
    if directive := DIRECTIVE.search(command.encode()):
        raise UsageError(f"this form does not obey #{directive[1].decode()} lines", "use the fields below instead, or `xos batch`")
    try:
        return ["bash", "-c", command] if _NEEDS_SHELL.search(_QUOTED.sub(r"'\1'", command)) else shlex.split(command)
    except ValueError as error:
        raise UsageError("the command has a quotation mark that is not closed") from error


def options_of(form: Form, fields: tuple[str, ...]) -> list[str]:
    """Return the filled ones of these fields as options."""
    if any("\0" in value for value in form.values()):
        raise UsageError("the form contains a NUL character")
    if form["time"].strip().isdecimal():  # `xos` would read seconds, and Slurm minutes
        raise UsageError("the time limit needs a unit", "write 90s, 30m, 2h or 7d")
    return [f"--{name}={form[name].strip()}" for name in fields if form[name].strip()]


def words_of(form: Form, fields: tuple[str, ...] = (*PLACING, "count", "label")) -> list[str]:
    """Return the arguments of `xos sub`. They make the agent, which runs outside the sandbox, open no file and no address."""
    if form["recovery"] not in RECOVERY:
        raise UsageError("the form has a value that the console does not offer")
    if form["image"].strip() and source_of(form["image"].strip(), "/") is not None:
        raise UsageError("the console uses only images that are stored under a name", "first: xos image add REF NAME")
    folder = re.sub(r"^~(/+|$)", "", form["cwd"].strip())
    given = options_of(form, fields)
    cwd = "home" if not folder else f"./{folder}" if folder in ("home", "new") else folder
    words = [*RECOVERY[form["recovery"]], *given, f"--cwd={cwd}", "--", *argv_of(form["command"])]
    if names_document(options.parse("sub", words)):
        raise UsageError("the console submits no JSDL documents", "use `xos sub`")
    return words


def _own_query(spec: JobSpec) -> str:
    """Return a job's `--on` without the conditions that its other options have added."""
    where = spec.where or ""
    for added in ("serves", filescope.FACT, "checkpoints", *([spec.image.query] if spec.image else [])):
        if where == added or (where.startswith("(") and where.endswith(f") and {added}")):
            where = "" if where == added else where[1:].removesuffix(f") and {added}")
    return where


def form_like(spec: JobSpec) -> Form:
    """Return the form for a job like an earlier one."""
    is_script = len(spec.argv) == 3 and spec.argv[:2] == ["bash", "-c"]
    values = {
        "command": spec.argv[2] if is_script else shlex.join(spec.argv),
        "cwd": spec.cwd,
        "cpus": spec.cpus and f"{spec.cpus:g}",
        "memory": spec.memory_bytes and f"{-(-spec.memory_bytes >> 20)}M",
        "time": spec.wall_s and f"{spec.wall_s:.0f}s",
        "gpus": f"{spec.gpus}:{spec.gpu_query}" if spec.gpu_query else spec.gpus,
        "on": _own_query(spec),
        "node": spec.node,
        "image": spec.image and spec.image.name,
        "files": None if spec.volumes is None else ",".join(f"{name}:{mode}" for name, mode in spec.volumes.items()) or "none",
        "within": spec.within,
        "count": spec.count > 1 and spec.count,
        "label": spec.label,
        "recovery": "keep" if spec.keep_s is not None else spec.retry and "retry",
    }
    return Form({name: str(value) for name, value in values.items() if value})


@routes.get("/run")
@page
async def _form(request: web.Request, session: Session) -> View:
    if like := request.query.get("like"):
        return View(
            "run.html", form=form_like(msgspec.convert(await session.agent.call("jobs.submission", {"name": like}), JobSpec))
        )
    return View("run.html", form=Form(cwd=request.query.get("cwd", "")))


@routes.post("/run/preview")
@page
async def _preview(request: web.Request, session: Session) -> View:
    form = await form_of(request)
    line = shlex.join(["xos", "sub", *words_of(form)])
    answer = await session.agent.call("jobs.would", {"words": words_of(form, PLACING), "caller": session.caller()})
    why = msgspec.convert(answer, Explanation)
    count = len(why.nodes) + sum(len(group.nodes) for group in why.others if group.kind == "fits")
    return View("run_preview.html", why=why, count=count, line=line)


@routes.post("/run")
async def _submit(request: web.Request) -> web.Response:
    session, form = request.app[SESSION], await form_of(request)
    shown = "; ".join(filter(None, map(str.strip, form["command"].splitlines())))[:SHOWN_CHARS_MAX]
    asked = {"words": [f"--show-as={shown}", *words_of(form)], "caller": session.caller()}
    answer = await session.agent.call("jobs.submit", asked, timeout_s=None)  # a first capture takes minutes
    first, *more = answer["jobs"]
    return done(request, f"/arrays/{array_of(first)}" if more else f"/jobs/{first}", warnings=answer["warnings"])
