"""The errors of SAGA (GFD.90, section 3.1), the most specific first. Each is also what Python programs catch for the same thing. Pure."""

from __future__ import annotations

from xtreemos.errors import (
    EXIT_PERMISSION,
    EXIT_TRY_LATER,
    EXIT_UNREACHABLE,
    NotFound,
    NotLoggedIn,
    PermissionRefused,
    UsageError,
    XosError,
)
from xtreemos.jobs.reports import NO_SUCH_JOB


class SagaException(XosError):
    """What any call of SAGA raises; `except saga.SagaException` catches all of them."""

    code = "saga"

    def __str__(self) -> str:
        return self.line()


class NotThere(SagaException, NotImplementedError):
    """The standard has it and this system does not; the text says what to use. Programs call it `saga.NotImplemented`."""

    fault = "caller"
    code = "saga-not-implemented"


class IncorrectURL(SagaException, ValueError):
    """The URL means nothing here: another scheme, or no VO of yours."""

    fault = "caller"
    code = "saga-incorrect-url"


class BadParameter(SagaException, ValueError):
    """A value is wrong; the text names it."""

    fault = "caller"
    code = "saga-bad-parameter"


class AlreadyExists(SagaException, FileExistsError):
    """There is something of that name; `saga.OVERWRITE` replaces files."""

    fault = "caller"
    code = "saga-already-exists"


class DoesNotExist(SagaException, KeyError, FileNotFoundError):
    """There is no such file, job or attribute."""

    fault = "caller"
    code = "saga-does-not-exist"


class IncorrectState(SagaException, RuntimeError):
    """Not now: the job has not begun, has ended already, or the file is closed."""

    fault = "caller"
    code = "saga-incorrect-state"


class PermissionDenied(SagaException, PermissionError):
    """You may not do that; the text says who refuses it."""

    fault = "caller"
    code = "saga-permission-denied"


class AuthenticationFailed(SagaException, RuntimeError):
    """You are not logged in; `xos login` helps."""

    fault = "caller"
    code = "saga-authentication-failed"


class Timeout(SagaException, TimeoutError):
    """It did not happen in the time that was given, and may happen later."""

    fault = "environment"
    definite = False
    retry = True
    code = "saga-timeout"


class NoSuccess(SagaException, RuntimeError):
    """It failed for a reason that the standard has no name for; the text says it."""

    fault = "environment"
    definite = False
    code = "saga-no-success"


def of_grid(error: XosError) -> SagaException:
    """Return what SAGA calls an error of the grid."""
    kinds: dict[int, type[SagaException]] = {
        EXIT_PERMISSION: PermissionDenied,
        EXIT_TRY_LATER: NoSuccess,
        EXIT_UNREACHABLE: NoSuccess,
    }
    if isinstance(error, SagaException):
        return error
    if error.code == NotLoggedIn.code:
        kind: type[SagaException] = AuthenticationFailed
    elif isinstance(error, NotFound) or error.code == NO_SUCH_JOB:
        kind = DoesNotExist
    elif isinstance(error, UsageError) or error.exit_code == UsageError.exit_code:
        kind = BadParameter
    else:
        kind = PermissionDenied if isinstance(error, PermissionRefused) else kinds.get(error.exit_code, NoSuccess)
    return kind(error.message, error.hint)


def is_outage(error: BaseException | None) -> bool:
    """Tell whether an error of `of_grid` only means that the grid does not answer at present."""
    return (
        error is not None
        and isinstance(cause := error.__cause__, XosError)
        and cause.exit_code in {EXIT_TRY_LATER, EXIT_UNREACHABLE}
    )


def of_files(error: OSError) -> SagaException:
    """Return what SAGA calls an error of the file system."""
    kinds: dict[type[OSError], type[SagaException]] = {
        FileNotFoundError: DoesNotExist,
        FileExistsError: AlreadyExists,
        PermissionError: PermissionDenied,
        IsADirectoryError: BadParameter,
        NotADirectoryError: BadParameter,
        TimeoutError: Timeout,
    }
    where = f"{error.filename}: " if error.filename else ""
    return kinds.get(type(error), NoSuccess)(f"{where}{error.strerror or error}")
