"""The one-line message about a job's end: what happened, where, and whose fault it is. Pure."""

from __future__ import annotations

import re
import signal

from xtreemos.aem.status import JobStatus, has_lost_data, is_success
from xtreemos.errors import EXIT_TRY_LATER, EXIT_UNREACHABLE
from xtreemos.foundation.jobd import reasons
from xtreemos.foundation.signals import signal_name

TAIL_CHARS_MAX = 200
_ESCAPE = re.compile(r"\x1b(?:\[[0-?]*[ -/]*[@-~]|\(B)")
"""Colours and cursor movements."""

CHAIN_ENDED = "its chain of jobs has reached the VO's limit (`xos vo chain-lifetime`)"
_PROGRAM, _NODE, _ASKED = "the program's fault", "the node's fault", "not the program's fault"
_REASONS = {
    reasons.REASON_TIME: ("it reached its time limit", "your limit: --time"),
    reasons.REASON_MEMORY: ("it ran out of memory", "your limit: --memory"),
    reasons.REASON_NODE_MEMORY: ("the node ran out of memory and killed one of its processes", "book memory with --memory"),
    reasons.REASON_NOT_FOUND: ("its program was not found", "your command, or the node or the job's image lacks it"),
    reasons.REASON_NOT_EXECUTABLE: ("its program is not executable", "your command"),
    reasons.REASON_NO_FOLDER: ("its working folder was out of reach", "your path, or the grid's files"),
    reasons.REASON_NO_INPUT: ("the file for its input was out of reach", "your path, or the grid's files"),
    reasons.REASON_SLOW_START: (reasons.REASON_SLOW_START, _NODE),
    reasons.REASON_UNWELL: ("its health check failed", _PROGRAM),
    reasons.REASON_JOBD: ("the node lost it", _NODE),
    reasons.REASON_UNSAVED: (reasons.REASON_UNSAVED, _NODE),
    reasons.REASON_SITE: (reasons.REASON_SITE, _ASKED),
    reasons.REASON_UNKNOWN: (reasons.REASON_UNKNOWN, _ASKED),
    reasons.REASON_UNMAPPED: (reasons.REASON_UNMAPPED, _ASKED),
    CHAIN_ENDED: (CHAIN_ENDED, _ASKED),
    reasons.REASON_FENCED: ("it was killed, as its agent was out of reach", "the network's fault"),
}
SENT = frozenset({signal.SIGHUP, signal.SIGINT, signal.SIGKILL, signal.SIGTERM})
_OUTCOMES = {"lost": _NODE, "killed": _ASKED, "rejected": "it never started"}


def judge(job: JobStatus) -> tuple[str, str]:
    """Return what happened to a job that has ended, and whose fault that is; "" if it ended well."""
    reason = job.exit_reason or job.reason
    if reason == reasons.REASON_MEMORY and job.code == 0:
        return "one of its processes ran out of memory and was killed", "your limit: --memory"
    if reason == reasons.REASON_TIME and (job.exit or {}).get("reservation"):
        return "its reservation ended", "your limit: --reservation"
    if has_lost_data(job.exit or {}):
        return reason, "write large output to a file with -o" if reason.endswith(reasons.OVER_SHARE) else _NODE
    if reason.startswith(reasons.REASON_UNWRITABLE):
        return reason, _ASKED
    if reason in _REASONS:
        return _REASONS[reason]
    more = f", {reason}" if reason else ""
    if job.code is not None and (job.exit or {}).get("cancelled"):
        return f"it was cancelled{more}", _ASKED
    if job.code is not None and job.outcome != "rejected":
        return f"exit code {job.code}{more}", _PROGRAM if job.code else ""
    if number := job.signal:
        name = signal_name(number)
        return (f"killed by {name}{more}", "somebody sent that") if number in SENT else (f"it died of {name}{more}", _PROGRAM)
    if job.was_not_restored:
        return reason, "it was not restored"
    if job.outcome == "rejected" and job.before:
        return reason, "it could not start again"
    return reason or "nobody saw its end", _OUTCOMES.get(str(job.outcome), _NODE)


def line(job: JobStatus, called: str = "", stderr: str = "") -> str:
    """Say how a job ended. `called`: what it is to its user, as `step fit`; `stderr`: the end of what it wrote there."""
    what, fault = judge(job)
    who, where = called or f"job {job.job}", f" on {job.node}" if job.node and not job.parts else ""
    if is_success(job.exit or {}):
        though = what if fault else plain(job.exit_reason)  # a program may exit with 0 when an administrator ends it
        return f"{who} ended well{where}" + (f", though {though}" if though else "")
    last = next((one for one in map(str.strip, reversed(_ESCAPE.sub("", stderr).splitlines())) if any(map(str.isalnum, one))), "")
    if fault == _PROGRAM and job.code in (EXIT_UNREACHABLE, EXIT_TRY_LATER) and last.startswith("xos: "):
        fault = "an xos command in it failed"
    return plain(f"{who} failed{where}: {what} ({fault})" + (f": {last[-TAIL_CHARS_MAX:]}" if last else ""))


def plain(text: str) -> str:
    """Return text that is one line, and does nothing to a terminal."""
    return "".join(one if one.isprintable() else " " if one == "\t" else "?" for one in text)
