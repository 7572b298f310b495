"""The errors of file work through a far end."""

from __future__ import annotations

from typing import Any

from xtreemos.errors import EXIT_TRY_LATER, EXIT_UNREACHABLE, Unreachable, XosError


class FarEndLost(Unreachable):
    """The job that does file work in the grid has ended or could not start. Its unanswered requests may have been carried out."""

    code = "far-end-lost"

    def __init__(self, message: str, hint: str = "", *, start_code: int | None = None) -> None:
        """`start_code`: the exit code of the `xos run` that could not start the job."""
        super().__init__(message, hint)
        self.start_code = start_code

    def to_wire(self) -> dict[str, Any]:
        return super().to_wire() | {"lasting": self.start_code not in (None, EXIT_UNREACHABLE, EXIT_TRY_LATER)}


class FarEndMisbehaves(XosError):
    """The job that does file work in the grid has sent a malformed or excessive answer. The rest of the answer was discarded."""

    fault = "peer"
    code = "far-end-misbehaves"


class FarFailed(XosError):
    """A file operation in the grid has failed, for example because the quota is used up."""

    fault = "environment"
    code = "far-failed"

    def __init__(self, message: str, hint: str = "", *, errno_name: str = "") -> None:
        """`errno_name` is a name such as ENOENT, because systems number their errors differently."""
        super().__init__(message, hint)
        self.errno_name = errno_name


class PathRefused(XosError):
    """A path from the grid leads out of the local folder, or has a name that local programs obey. Nothing was written there."""

    fault = "peer"
    code = "path-refused"


class CopyTooLarge(XosError):
    """The files to send with `--cwd copy`, or the results, exceed the limit. Results that were not fetched stay in the grid."""

    fault = "caller"
    code = "copy-too-large"


class ResultsStale(XosError):
    """All files were transferred, but some results were made beside an old version of a file that may be their input."""

    fault = "caller"
    code = "results-stale"


class CopyFailed(XosError):
    """A local file of `--cwd copy` cannot be read or written, or the folder's copy in the grid is gone or cannot be written."""

    fault = "environment"
    code = "copy-failed"
