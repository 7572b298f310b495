"""The typed end of an attempt. No other module of the supervision reads the reason of an exit record."""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import Any, Final

from xtreemos.aem.detached import migration, model
from xtreemos.aem.recovery.failures import BY_CODE, Failure
from xtreemos.aem.status import NOT_RESTORED, has_lost_data
from xtreemos.errors import EXIT_TRY_LATER, EXIT_UNREACHABLE, RemoteError, XosError
from xtreemos.foundation.jobd.reasons import HUNG_UP, REASON_FENCED, REASON_JOBD, REASON_ORPHANED
from xtreemos.foundation.values import outage_errnos

UNFREEZABLE: Final = "it cannot freeze jobs"
GRID_STOPPED: Final = "its grid was stopped"
DEPARTED: Final = "in a planned departure"
PREEMPTED_WARNED: Final = "preempted it after its warning signal"


class End(enum.Enum):
    """How an attempt has ended."""

    EXITED = enum.auto()
    KILLED = enum.auto()
    LOST = enum.auto()
    """The program may have run, and has no result."""
    MOVED = enum.auto()
    PREEMPTED = enum.auto()
    REFUSED = enum.auto()
    """The program has certainly not run."""


class Break(enum.Enum):
    """The meaning of an error on the call by which an agent follows an attempt."""

    UNKNOWN = enum.auto()
    """The attempt may still run, so the agent attaches again."""
    JOBD_DOWN = enum.auto()
    """The same, but the node itself has answered that it cannot reach jobd."""
    GONE = enum.auto()
    """The node does not have the attempt."""
    TAKEN_OVER = enum.auto()
    DENIED = enum.auto()

    @property
    def may_pass(self) -> bool:
        """Whether the node is to be asked again."""
        return self in (Break.UNKNOWN, Break.JOBD_DOWN)


def of_record(record: dict[str, Any], *, is_part: bool) -> End:
    """Return the end of a foreground attempt. A part that its node has ended as an orphan is lost."""
    if migration.moved_to(record) is not None:
        return End.MOVED
    if is_start_in_outage(record):
        return End.LOST if is_part else End.REFUSED  # other parts may have run
    reason = str(record.get("reason"))
    is_orphaned = is_part and reason.startswith((HUNG_UP, REASON_ORPHANED))
    return End.LOST if is_orphaned or reason in (REASON_JOBD, REASON_FENCED) or has_lost_data(record) else End.EXITED


def of_report(end: model.Ended, *, lacks_parts_end: bool) -> End:
    """Return the end of a detached attempt. `lacks_parts_end`: it is a driver that has not reported how its parts ended."""
    if end.cause is not model.Cause.EXITED:
        return End[end.cause.name]
    if migration.moved_to(end.exit) is not None:
        return End.PREEMPTED if migration.is_preempted(end.exit) else End.MOVED
    if is_start_in_outage(end.exit or {}):
        return End.REFUSED
    return End.LOST if lacks_parts_end and may_be_of_grid(end.exit or {}) else End.EXITED


def is_start_in_outage(record: Mapping[str, Any]) -> bool:
    """Tell whether an outage or an overload has kept init from entering the working folder, so that the program has not run."""
    return record.get("errno") in outage_errnos.AT_START


def is_interruption(reason: str) -> bool:
    """Tell whether a node has killed a sound attempt only because it could not keep it through an outage or a stop of the grid."""
    return reason.endswith((UNFREEZABLE, GRID_STOPPED))


def is_planned(reason: str) -> bool:
    """Tell whether a node has ended a sound attempt on purpose: in its departure, or in a preemption with a warning."""
    return reason.endswith((DEPARTED, PREEMPTED_WARNED))


def may_be_of_grid(record: Mapping[str, Any]) -> bool:
    """Tell whether `xos run` has this exit record after a failure of the grid, too."""
    return record.get("code") in (EXIT_UNREACHABLE, EXIT_TRY_LATER) and not record.get("reason")


def is_unrestorable(end: model.PartsEnd) -> bool:
    """Tell whether a driver has found that no node can restore its parts."""
    return end.reason.startswith(NOT_RESTORED)


def of_error(error: XosError) -> Break:
    """Return what an error means for an attempt that has started."""
    if error.code == "job-not-here":
        return Break.GONE
    if error.code == "taken-over":
        return Break.TAKEN_OVER
    if isinstance(error, RemoteError) and error.code in ("connection-lost", "no-connection"):
        return Break.JOBD_DOWN
    return Break.UNKNOWN if error.retry or BY_CODE.get(error.code) is Failure.BROKEN else Break.DENIED
