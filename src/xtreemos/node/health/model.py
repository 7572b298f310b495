"""The answers of core nodes and heads, and the report that is made of them. Pure."""

from __future__ import annotations

from typing import Annotated, Final, Literal, get_args

import msgspec

Area = Literal["core", "heads", "nodes", "queue", "files", "certificates", "backups", "stores"]
AREAS: Final[tuple[Area, ...]] = get_args(Area)
AREA_PROBLEMS: Final[dict[Area, str]] = {
    "core": "A core node does not answer, is missing from a group of three, or has a trouble.",
    "heads": "A site's head does not answer, is missing from a group of three, or has a trouble.",
    "nodes": "A node has not reported to its job manager for 7 s, or has a trouble. Personal nodes count only in a personal grid.",
    "queue": "A site has no job manager, or its log of submissions is 75% full.",
    "files": "`xos fs health` has a problem, or a metadata server has failed over or lacks a standby.",
    "certificates": (
        "The VO's authority expires within 30 days. Another certificate is in the last quarter of its life and in its last 30 days."
    ),
    "backups": (
        "A volume, a core node's members and jobs, or a head's queue has had no backup for two days. "
        "The only core node has had no backup in a repository for two days. "
        "A nightly backup has failed. The disk of a repository in a folder is 80% full."
    ),
    "stores": "A node's disk or audit log, the list of revoked keys in use, or a stream of topics or objects is filling up.",
}
"""The problems of each area, for the manual."""
Severity = Literal["warn", "unknown", "fail"]
SEVERITIES: Final[tuple[Severity, ...]] = get_args(Severity)
"""The mildest first. `unknown` means that a source gave no answer."""
Count = Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)]


class NightlyBackup(msgspec.Struct, frozen=True, kw_only=True):
    """A schedule of backups of files. Its location and its error text are for root of a core node only."""

    has_failed: bool = False
    disk_percent: Count = 0
    """How full the repository's disk is; 0 if the repository is no folder."""


class SiteState(msgspec.Struct, frozen=True, kw_only=True):
    """A site as the node of its job manager sees it."""

    up: dict[str, list[str] | None]
    """The troubles of each node that reports to the manager; None if its release publishes none."""
    away: list[str] = []
    """The transient nodes that do not report. They are no problem, and no figure counts them."""
    unfinished_jobs: Count = 0
    queued_jobs: Count = 0
    streams: dict[str, tuple[Count, Annotated[int, msgspec.Meta(ge=1)]]] = {}
    """(used bytes, bound) of each stream that has a bound."""
    revocations_percent: Count = 0
    """The VO's account lists the keys that were used after their revocation. This is how full that list is."""
    backups: list[NightlyBackup] = []


class CoreBackup(msgspec.Struct, frozen=True, kw_only=True):
    """The newest backup of the only core node in a repository. If none `exists`, the age is that of the node."""

    exists: bool
    age_s: Count


class HeadReport(msgspec.Struct, frozen=True, kw_only=True):
    """The answer to `health.head`."""

    troubles: list[str] = []
    backup_age_s: Count | None = None
    """The age of this node's newest backup of its fabric, or without one the time since it became a core node or a head."""
    core_backup: CoreBackup | None = None
    """None unless the node is the only core node."""
    site: SiteState | None = None
    """None unless the node runs the job manager and can read the queue."""


class Problem(msgspec.Struct, frozen=True):
    """Something that needs an operator's attention."""

    area: Area
    severity: Severity
    text: str
    remedy: str


class Figure(msgspec.Struct, frozen=True):
    """A sample of `/metrics`."""

    name: str
    labels: dict[str, str]
    value: int


class AreaState(msgspec.Struct, frozen=True):
    """One row of the screen. `state` is the worst severity of the area's problems."""

    state: Literal["ok", "warn", "unknown", "fail"]
    summary: str


class Report(msgspec.Struct, frozen=True, kw_only=True):
    """The health of a VO as seen from `node`. The gravest problems come first."""

    vo: str
    node: str
    areas: dict[str, AreaState]
    problems: list[Problem]
    figures: list[Figure]
