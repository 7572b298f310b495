"""Jobs of the user who is logged in here, by the command `xos`: rights, errors and what survives what are those of the commands.

Each call starts a process for some milliseconds; nothing is kept between calls, so a program may come back after a week and look at its jobs.
A failure is an `XosError` whose `code` is one of those in the reference of errors.
"""

from __future__ import annotations

import dataclasses
import json
import logging
import math
import os
import signal
import subprocess
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, NamedTuple, NoReturn

from xtreemos.aem import folders
from xtreemos.aem.definition.keys import words_for
from xtreemos.aem.definition.labels import NUMBERED_KINDS, awaited_name, is_awaited
from xtreemos.aem.definition.wrappers import NUMBER_VARIABLE, STREAMS_VARIABLE
from xtreemos.errors import EXIT_USAGE, JSON_ERRORS, UsageError, XosError
from xtreemos.foundation import gpus
from xtreemos.foundation.demands import BadArgument
from xtreemos.foundation.paths import is_personal_session
from xtreemos.foundation.tools import ToolMissing, xos_path
from xtreemos.jobs import reports
from xtreemos.jobs.model import EVALUATE, LABEL_NOTE, SCRIPT_VARIABLE, Ahead, Cap, Job, State, job_of, pause_at_of, ranges
from xtreemos.jobs.script import Wanted, script, stream_files
from xtreemos.names import ENV_EXCLUDE, array_of, split_name

GRACE_S = 5.0
"""A cancelled program has so long to end by itself."""
TEXT_BYTES_MAX = 120 * 1024
"""A job's script and variables; a submission carries little more."""
LABEL_CHARS_MAX = 160
KEPT = "1d"
"""Listings include the jobs that have ended within this time."""
_SESSION = ("PATH", "HOME", "XDG_RUNTIME_DIR", "XOS_AGENT_DIR", "XOS_GRID", "XOS_CWD")
"""What `xos` itself needs; none but PATH goes with a job."""


class JobFailed(XosError):
    """A job that `Jobs.wait(check=True)` waited for has not ended with exit code 0; the text says which and how."""

    fault = "caller"
    code = "job-failed"


def _ids(jobs: Iterable[str]) -> list[str]:
    """Return a list of ids, of one id too. Raises BadArgument."""
    ids = [jobs] if isinstance(jobs, str) or not isinstance(jobs, Iterable) else list(jobs)
    if wrong := [one for one in ids if not isinstance(one, str)]:
        raise BadArgument(f"a job's id is a string, not {wrong[0]!r:.60}", "submit returns a list of ids")
    return ids


def _check(names: list[str], known: dict[str, Job]) -> None:
    """Raise JobFailed unless all the jobs and arrays of these names are known to have succeeded."""
    jobs = []
    for name in names:
        job, array = split_name(name)
        found = [one for one in known.values() if array_of(one.id) == array] if array else [known[job]] if job in known else []
        if not found:
            raise JobFailed(f"job {name} has ended more than a day ago, and how is not known")
        jobs += found
    if failed := [one for one in jobs if one.state is not State.DONE]:
        first = failed[0]
        how = f"{first.state} with exit code {first.code}" if first.code else first.state
        raise JobFailed(f"{len(failed)} of {len(jobs)} jobs did not succeed; {first.id}: {how}", f"see `xos stat {first.id}`")


def _demands(wanted: Wanted) -> list[str]:
    """Return the options that `xos run` and `xos sub` share."""
    demands = wanted.demands()
    options = {
        "--cwd": wanted.cwd,
        "--cpus": demands.cpus and f"{demands.cpus:g}",
        "--memory": demands.memory_bytes and f"{math.ceil(demands.memory_bytes / 1024)}K",
        "--time": wanted.wall_s and f"{wanted.wall_s:.3f}".rstrip("0").rstrip(".") + "s",
        "--on": demands.on,
        "--gpus": wanted.gpu_query and gpus.request_text(gpus.count_in(demands.on) or 1, wanted.gpu_query),
        "--node": wanted.node,
        "--reservation": wanted.reservation,
        "--within": wanted.within,
        "--image": wanted.image,
        "--nodes": wanted.nodes > 1 and str(wanted.nodes),
    }
    words = [text for name, value in options.items() if value for text in (name, value)]
    words += [word for key, value in wanted.options.items() for word in words_for(key, value)]
    if wanted.kind in NUMBERED_KINDS:
        words += ["--env", f"{NUMBER_VARIABLE}="]
    return words if wanted.files is None else [*words, f"--files={wanted.files}"]


def _extras(wanted: Wanted) -> list[str]:
    """Return the options that a job can do without, and that an agent of an earlier release does not know."""
    notes = {**wanted.notes, **({LABEL_NOTE: " ".join(wanted.label.words())[:LABEL_CHARS_MAX]} if wanted.nodes > 1 else {})}
    program = " ".join(wanted.argv)[:LABEL_CHARS_MAX] if wanted.kind in {"python", "saga"} and wanted.text is None else ""
    options = {"--show-as": wanted.shown_as or program, "--requeue-signal": wanted.requeue_signal}
    return [
        *(f"--note={name}={value}" for name, value in notes.items()),
        *(f"{name}={value}" for name, value in options.items() if value),
    ]


def _is_unknown_option(error: XosError, options: Sequence[str]) -> bool:
    """Tell whether an agent of an earlier release has refused one of these options; it quotes them."""
    return error.exit_code == EXIT_USAGE and any(option.partition("=")[0] + "=" in error.message for option in options)


def _checked(text: str) -> bytes:
    if len(data := text.encode(errors="surrogateescape")) > TEXT_BYTES_MAX:
        raise UsageError(
            f"the job's script and variables are longer than {TEXT_BYTES_MAX >> 10} KiB",
            "keep the script in a file, and submit a short one that runs it",
        )
    return data


def _environment(wanted: Wanted, caller: Mapping[str, str]) -> dict[str, str]:
    of_cards = (*gpus.CHOOSING, gpus.ORDER, gpus.VARIABLE) if caller.keys() & set(gpus.CHOOSING) else ()
    env = {name: value for name, value in caller.items() if wanted.inherit or name in _SESSION or name in of_cards}
    if not wanted.inherit and "PATH" in env:  # the job does not know of the modules, so it could not unload them
        of_modules = set(folders.module_paths(caller)) - set(os.defpath.split(":"))
        env["PATH"] = ":".join(entry for entry in env["PATH"].split(":") if entry not in of_modules)
    if files := stream_files(wanted):
        env[STREAMS_VARIABLE] = "\n".join(files)
    return env


def submission_of(
    wanted: Wanted, caller: Mapping[str, str], *, is_personal: bool = False
) -> tuple[list[str], list[str], bytes, dict[str, str]]:
    """Return the call of `xos sub` for a job: dispensable options, other arguments, standard input and variables."""
    count = sum(map(len, ranges(wanted.tasks))) if wanted.tasks else 1
    options = {
        "--count": (wanted.tasks or not wanted.options.get("name")) and str(count),  # a service is no array
        "--after": ",".join(wanted.after),
        "--retry": wanted.retry and str(wanted.retry),
        "--lost-after": wanted.lost_after_s and f"{wanted.lost_after_s:.0f}s",
        "--at-once": 0 < wanted.at_once < count and str(wanted.at_once),
        "--begin": wanted.begin_at and datetime.fromtimestamp(wanted.begin_at, UTC).isoformat(),
    }
    words = [*(text for name, value in options.items() if value for text in (name, value)), *_demands(wanted)]
    text, env, extras = _checked(script(wanted, is_personal=is_personal)), _environment(wanted, caller), _extras(wanted)
    if wanted.nodes > 1:
        # Only part 0 gets standard input. In a variable, every part has the script, and its node's rules see the program.
        words += ["--env", SCRIPT_VARIABLE, "--", "sh", "-c", EVALUATE, *wanted.label.words()[2:]]
        env[SCRIPT_VARIABLE], text = os.fsdecode(text), b""
    else:
        words += ["--", *wanted.label.words()]
    return extras, words, text, env


def _accepted(wanted: Wanted, printed: bytes) -> list[Job]:
    """Read the output of `xos sub`: a line for each job, with its id and perhaps its short number."""
    rows = [line.split() for line in printed.decode().splitlines()]
    first = int(rows[0][1]) if rows and rows[0][1:] else None
    numbers, label = range(first, first + len(rows)) if first else range(0), wanted.label
    return [Job(row[0], State.WAITING, label, numbers=numbers) for row in rows]


class View(NamedTuple):
    """The jobs that the caller sees, by id."""

    jobs: dict[str, Job]
    hidden: Mapping[str, str]
    """Under `live` and `ended`: why such jobs of the user are missing, if any are."""
    outage: XosError | None
    """Why it has only the running jobs that nodes report."""


def _by_id(rows: Iterable[Mapping[str, Any]]) -> dict[str, Job]:
    jobs = map(job_of, rows)
    return {job.id: job for job in sorted(jobs, key=lambda job: (job.submitted_at or job.started_at or 0.0, job.id))}


def _fields_for(record: type[Ahead | Cap], row: Mapping[str, Any]) -> dict[str, Any]:
    """Leave out the fields that a later release adds."""
    return {field.name: row[field.name] for field in dataclasses.fields(record)}


def _pass_warnings(stderr: bytes, warn: Callable[[str], None]) -> None:
    for line in stderr.decode(errors="replace").splitlines():
        warn(line.removeprefix("xos: "))


class Jobs:
    """The jobs of one user in one VO."""

    def __init__(self, vo: str | None = None) -> None:
        """`vo`: the VO, if you are logged in to several.

        Raises:
            ToolMissing: there is no `xos` here.
        """
        path = xos_path()
        if path is None:
            raise ToolMissing("there is no command xos here", "put it on your PATH")
        self._vo = vo
        self._command = [path, *(["--vo", vo] if vo else [])]

    def submit(self, wanted: Wanted, *, warn: Callable[[str], None] | None = None) -> list[str]:
        """Submit a detached job, and return a list with its id, or with the ids of an array's tasks in order.

        The submission is durable when this returns. `warn` is called with the grid's warnings, for example that no
        present node can take the job. With `warn`, a refusal of only the option `notify`, after the job was accepted,
        is a warning too.

        Raises:
            XosError: the job was refused, or nobody answered. `definite` says whether the job certainly does not run.
        """
        return [job.id for job in self.submit_jobs(wanted, warn=warn)]

    def submit_jobs(self, wanted: Wanted, *, warn: Callable[[str], None] | None = None) -> list[Job]:
        """As `submit`, but return the jobs, of which only the ids, the label and the numbers are known."""
        if not isinstance(wanted, Wanted):
            raise BadArgument(f"submit takes a Wanted, not {wanted!r:.60}", 'write Wanted(["program", "argument"])')
        extras, words, text, env = submission_of(wanted, os.environ, is_personal=is_personal_session(self._vo))
        done = self._call("sub", [*extras, *words], given=text, env=env)
        if done.returncode and extras and _is_unknown_option(reports.last_error(done.returncode, done.stderr), extras):
            done = self._call("sub", words, given=text, env=env)
        if done.returncode and (by_ids := self._with_ids(wanted, reports.last_error(done.returncode, done.stderr))) is not None:
            return self.submit_jobs(by_ids, warn=warn)
        if done.returncode and done.stdout and warn is not None and "notify" in wanted.options:
            for line in done.stderr.decode(errors="replace").splitlines()[:-1]:
                warn(line.removeprefix("xos: "))
            warn(f"the job is submitted, but its notification is not: {reports.last_error(done.returncode, done.stderr).message}")
            return _accepted(wanted, done.stdout)
        if done.returncode:
            raise reports.last_error(done.returncode, done.stderr)
        for line in done.stderr.decode(errors="replace").splitlines():
            if warn is not None:
                warn(line.removeprefix("xos: "))
            elif ENV_EXCLUDE in line:  # this warning comes only once
                logging.getLogger(__name__).warning("%s", line)
        return _accepted(wanted, done.stdout)

    def _with_ids(self, wanted: Wanted, error: XosError) -> Wanted | None:
        """If an agent of an earlier release has refused a dependency by name, return the job with the ids of such jobs instead."""
        names = {word: name for word in wanted.after if (name := awaited_name(word)) is not None}
        if error.exit_code != EXIT_USAGE or not any(word[:20] in error.message for word in names):
            return None
        own, live = " ".join(wanted.label.name.split()), [job for job in self.look().values() if not job.state.is_end]
        named = [f"{job.id}:any" for job in live if is_awaited(job.name, names.values(), own)]
        return dataclasses.replace(wanted, after=[*(word for word in wanted.after if word not in names), *named])

    def become_job(self, wanted: Wanted, *, terminal: bool = False) -> NoReturn:
        """Go on as a foreground job with our streams. `terminal`: the job gets one even if we have none. Raises UsageError."""
        argv, env = self.foreground_command(wanted, terminal=terminal)
        os.execve(argv[0], argv, env)  # noqa: S606  # no shell on purpose

    def foreground_command(self, wanted: Wanted, *, terminal: bool = False) -> tuple[list[str], dict[str, str]]:
        """Return the command line and the variables of the `xos run` that `become_job` executes."""
        if wanted.tasks or wanted.after or wanted.begin_at:
            raise UsageError("a foreground job is no array, and waits neither for other jobs nor for a time")
        text = _checked(script(wanted, foreground=True, is_personal=is_personal_session(self._vo)))
        env = {**_environment(wanted, os.environ), SCRIPT_VARIABLE: os.fsdecode(text)}
        env |= {name: os.environ[name] for name in ("TERM",) if name in os.environ}
        words = [*_demands(wanted), *(["-t"] if terminal else []), "--", "sh", "-c", EVALUATE, *wanted.label.words()[2:]]
        return [*self._command, "run", *words], env

    def run_beside(self, job: str, argv: Sequence[str]) -> str:
        """Run a program among the processes of a running job, and return its output. Raises XosError if it fails."""
        return self._run("run", ["--into", job, "--", *argv])

    def look(self, *, patient: bool = False) -> dict[str, Job]:
        """Return your jobs by id, in the order of their submission, including those that have ended within a day.

        With `patient`, wait for as long as the job manager does not answer.
        """
        while True:
            try:
                return _by_id(self.ask("ps", "--since", KEPT))
            except XosError as error:  # `xos ps` has tried for some seconds
                if not patient or error.code != reports.NO_MANAGER:
                    raise

    def survey(self, warn: Callable[[str], None], *, partial: bool = False) -> tuple[dict[str, Job], XosError | None]:
        """Return the jobs of `look`, and tell `warn` of nodes that do not answer.

        With `partial`, return the running jobs that nodes report, and the error, if the job manager does not answer.
        """
        found = self._view(["--partial"] * partial, warn)
        return found.jobs, found.outage

    def view(self, warn: Callable[[str], None], *, partial: bool = False, since: str = KEPT) -> View:
        """As `survey`, but a job that calls finds itself, too, and the result says whether jobs are hidden from the caller.

        `since` is the value of `xos ps --since`.
        """
        return self._view([*["--partial"] * partial, "--view"], warn, since)

    def _view(self, options: list[str], warn: Callable[[str], None], since: str = KEPT) -> View:
        done, outage = self._call("ps", ["--since", since, "--json", *options]), None
        if done.returncode == EXIT_USAGE and options:  # an agent of an earlier release
            return self._view(options[:-1], warn, since)
        if not done.returncode:
            _pass_warnings(done.stderr, warn)
        elif (outage := reports.last_error(done.returncode, done.stderr)).code != reports.NO_MANAGER or not done.stdout:
            raise outage
        listed = json.loads(done.stdout)
        return (
            View(_by_id(listed["jobs"]), listed["hidden"], outage) if isinstance(listed, dict) else View(_by_id(listed), {}, outage)
        )

    def wait(self, jobs: Iterable[str], timeout_s: float | None = None, *, check: bool = False) -> bool:
        """Wait until the jobs have ended, successfully or not, and return whether they have done so in time.

        Raises:
            XosError: a job is unknown.
            JobFailed: with `check`, a job has not ended with exit code 0.
        """
        ids = _ids(jobs)
        try:
            has_ended = not ids or bool(self._run("wait", ["--json", *ids], timeout_s=timeout_s))
        except subprocess.TimeoutExpired:
            return False
        if check and ids and has_ended:
            _check(ids, self.look(patient=timeout_s is None))
        return has_ended

    def send(self, number: int, jobs: Sequence[str], *, main_only: bool = False) -> None:
        """Send a signal to all processes of these jobs, or only to their main ones. A terminating signal cancels a queued job."""
        if jobs := _ids(jobs):
            self._run("kill", [f"-{number}", *([] if main_only else ["--all"]), *jobs])

    def cancel(self, jobs: Sequence[str], grace_s: float = GRACE_S) -> None:
        """End jobs: by SIGTERM, and those that still run after `grace_s` by SIGKILL. Those that have ended stay as they are."""
        jobs = _ids(jobs)
        self._end(signal.SIGTERM, jobs)
        if not self.wait(jobs, grace_s):
            self._end(signal.SIGKILL, jobs)

    def _end(self, number: int, jobs: Sequence[str]) -> None:
        """As `send`, but a job that has ended by itself is no error. `xos kill` reports one error for each job that it missed."""
        if not jobs or not (done := self._call("kill", [f"-{number}", "--all", *jobs])).returncode:
            return
        errors = reports.errors_of(done.returncode, done.stderr)
        if failures := [error for error in errors if error.code not in (reports.JOB_ENDED, reports.NO_PROCESS)]:
            raise failures[-1]

    def hold(self, jobs: Sequence[str], *, warn: Callable[[str], None] | None = None) -> None:
        """Keep waiting jobs from starting until `release`. `warn` is told of those that have left the queue already."""
        if jobs := _ids(jobs):
            self._run("hold", jobs, warn=warn)

    def release(self, jobs: Sequence[str]) -> None:
        """Let held jobs start. They return to their place in the queue."""
        if jobs := _ids(jobs):
            self._run("release", jobs)

    def change(
        self,
        jobs: Sequence[str],
        *,
        wall_s: float | None = None,
        more_s: float | None = None,
        cpus: float | None = None,
        memory: str | int | None = None,
        priority: int | None = None,
        warn: Callable[[str], None] | None = None,
    ) -> None:
        """Change the limits or the priority of jobs, as `xos change` does. `more_s` adds to the present time limit.

        Raises:
            XosError: with the code `not-changed` if a job keeps its limits, and `change-pending` if its node has not answered yet.
        """
        if wall_s is not None and more_s is not None:
            raise BadArgument("give either wall_s or more_s")
        if (time_s := wall_s if more_s is None else more_s) is not None and not isinstance(time_s, int | float):
            raise BadArgument(f"a time is a number of seconds, not {time_s!r:.60}")
        options = {
            "time": None if time_s is None else f"{'+' * (more_s is not None)}{time_s:.3f}s",
            "cpus": cpus,
            "memory": f"{math.ceil(memory / 1024)}K" if isinstance(memory, int) else memory,
            "priority": priority,
        }
        if jobs := _ids(jobs):
            self._run("change", [*(word for key, value in options.items() for word in words_for(key, value)), *jobs], warn=warn)

    def ahead(self, job: str) -> Ahead | None:
        """Return what runs and waits before a job of yours; None unless it is a detached job in the queue."""
        row = self.ask("why", *_ids([job])).get("ahead")
        return Ahead(**_fields_for(Ahead, row)) if row else None

    def caps(self, holder: str = "") -> list[Cap]:
        """Return the VO's caps: all, those that bind a member, or those of a group. Every member may call this, but no job."""
        if not isinstance(holder, str):
            raise BadArgument(f"a holder is the name of a member or a group, not {holder!r:.60}")
        rows = json.loads(self._run("vo", ["cap", "--json", "--", holder]))["caps"]
        return [Cap(**_fields_for(Cap, row)) for row in rows]

    def set_cap(self, cap: Cap) -> None:
        """Replace all three limits of a holder's cap; a cap without limits is removed. Only administrators may call this."""
        if not (isinstance(cap, Cap) and isinstance(cap.holder, str)):
            raise BadArgument(f"set_cap takes a Cap with a name, not {cap!r:.60}", 'write Cap("students", cores=256)')
        limits = {"cores": cap.cores, "gpus": cap.gpus, "jobs": cap.jobs}
        options = [f"--{name}={'none' if value is None else value}" for name, value in limits.items()]
        self._run("vo", ["cap", *options, *(["--each"] if cap.each else []), "--", cap.holder])

    def half_life_s(self) -> float:
        """Return after which time past use counts half in the order of waiting jobs. Every member may call this, but no job."""
        return float(self.ask("vo", "half-life")["half_life_s"])

    def set_half_life(self, half_life_s: float | None) -> None:
        """Set that time, from an hour to 90 days; None restores the default. Only administrators may call this."""
        if not isinstance(half_life_s, int | float | None):
            raise BadArgument(f"a time is a number of seconds, not {half_life_s!r:.60}")
        self._run("vo", ["half-life", "--", "default" if half_life_s is None else f"{half_life_s:.3f}s"])

    def maintenance(self) -> dict[str, float]:
        """Return, by node, when its announced maintenance begins, in seconds since 1970."""
        return {row["node"]: at for row in self.ask("nodes") if (at := pause_at_of(row))}

    def restart(self, checkpoint: str, *, force: bool = False) -> str:
        """Restore a detached job's checkpoint, and return the id of the new job. `force` is `xos restart --force`."""
        words = ["--force"] * force + [checkpoint]
        try:
            return self._run("restart", ["--detach", *words]).strip()
        except XosError as error:
            if error.exit_code != EXIT_USAGE or "--detach" not in error.message:
                raise
        return self._run("restart", words).strip()  # the agent is of an earlier release, or the job can only run in the foreground

    def nodes(self) -> list[str]:
        """Return the names of the VO's nodes that answer."""
        return [row["node"] for row in json.loads(self._run("nodes", ["--json"])) if not row.get("silent")]

    def ask(self, verb: str, *words: str, warn: Callable[[str], None] | None = None) -> Any:
        """Return what a command of `xos` that lists something prints with `--json`. `warn` is told if the list may be incomplete."""
        return json.loads(self._run(verb, [*words, "--json"], warn=warn))

    def output(self, job: str) -> tuple[bytes, bytes]:
        """Return what a job has written so far to standard output and standard error, if these are no files. NotFound: it has not begun."""
        done = self._call("logs", [job])
        if done.returncode:
            raise reports.last_error(done.returncode, done.stderr)
        return done.stdout, done.stderr

    def become(self, verb: str, words: Sequence[str]) -> NoReturn:
        """Go on as a command of `xos`, such as `run`, with our streams and terminal."""
        os.execv(self._command[0], [*self._command, verb, *words])  # noqa: S606  # no shell on purpose

    def _run(
        self,
        verb: str,
        words: list[str],
        *,
        text: str | None = None,
        env: dict[str, str] | None = None,
        timeout_s: float | None = None,
        warn: Callable[[str], None] | None = None,
    ) -> str:
        """Run a command of `xos`; return what it printed. The exit code of `wait` is that of a job, so its output counts."""
        given = b"" if text is None else text.encode(errors="surrogateescape")
        done = self._call(verb, words, given=given, env=env, timeout_s=timeout_s)
        if done.returncode and not (verb == "wait" and done.stdout):
            raise reports.last_error(done.returncode, done.stderr)
        if warn is not None:
            _pass_warnings(done.stderr, warn)
        return done.stdout.decode()

    def _call(
        self, verb: str, words: list[str], *, given: bytes = b"", env: dict[str, str] | None = None, timeout_s: float | None = None
    ) -> subprocess.CompletedProcess[bytes]:
        """Run a command of `xos` that reports its errors as JSON."""
        env = {**(os.environ if env is None else env), JSON_ERRORS: "1"}
        return subprocess.run(
            [*self._command, verb, *words], input=given, capture_output=True, check=False, env=env, timeout=timeout_s
        )
