"""Turns the standard error of a failed `xos` into errors with codes. Pure, and needs no other package.

With XOS_JSON_ERRORS set, `xos` writes each error as a line of JSON. An agent or a manager of an earlier release may still be
running, and reports some conditions only in words. `_EARLIER_RELEASES` is the one place that knows those words; they can never
change, because those releases do not.
"""

from __future__ import annotations

import json
import re
from typing import Any, Final

from xtreemos.errors import EXIT_TRY_LATER, EXIT_UNREACHABLE, NotLoggedIn, RemoteError, TryLater, XosError

NO_SUCH_JOB: Final = "no-such-job"
NO_MANAGER: Final = "no-job-manager"
JOB_ENDED: Final = "job-ended"
NO_PROCESS: Final = "no-process"
_EARLIER_RELEASES: Final = {
    NO_SUCH_JOB: r"there is no job .*",
    JOB_ENDED: r"job \S+ has already ended",
    NO_PROCESS: r"the signal found no process of the job; .*",
    NotLoggedIn.code: r"you are not logged in .*",
}


def errors_of(exit_code: int, stderr: bytes) -> list[XosError]:
    """Return the errors of a command that has failed, in order; at least one. Beside JSON reports, plain lines are only warnings."""
    lines = _lines(exit_code, stderr)
    reports = [report for line in lines if (report := _decoded(line)) is not None]
    return [_error(wire) for wire in reports or [_plain(line, exit_code) for line in lines]]


def last_error(exit_code: int, stderr: bytes) -> XosError:
    """Return the error on the last line. The lines before it may be a job's own output, which is never taken for a report."""
    line = _lines(exit_code, stderr)[-1]
    return _error(_decoded(line) or _plain(line, exit_code))


def _lines(exit_code: int, stderr: bytes) -> list[str]:
    return stderr.decode(errors="replace").strip().splitlines() or [f"xos ended with {exit_code}"]


def _decoded(line: str) -> dict[str, Any] | None:
    try:
        value = json.loads(line)
    except ValueError:
        return None
    report = value.get("error") if isinstance(value, dict) else None
    return report if isinstance(report, dict) else None


def _plain(line: str, exit_code: int) -> dict[str, Any]:
    """Describe an error of which only the text and the exit code are known."""
    retry, definite = exit_code in (EXIT_UNREACHABLE, EXIT_TRY_LATER), exit_code != EXIT_UNREACHABLE
    return {"message": line.removeprefix("xos: "), "exit_code": exit_code, "retry": retry, "definite": definite}


def _error(wire: dict[str, Any]) -> XosError:
    """The hint stays part of the message, so that `str(error)` is the whole line that a user of `xos` would read."""
    reported = RemoteError(wire)
    line, code = reported.line(), reported.code
    if code in (XosError.code, TryLater.code):
        code = next((known for known, words in _EARLIER_RELEASES.items() if re.fullmatch(words, line)), code)
    return RemoteError(wire | {"code": code, "message": line, "hint": ""})
