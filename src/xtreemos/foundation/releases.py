"""The numbers of the releases, and the table of what each can do. Pure.

A node reports its own release, so the number is only a hint: a node can claim any release, and must gain no right by doing so.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Mapping
from typing import Final, NamedTuple

from xtreemos import __version__
from xtreemos.errors import UsageError


class Release(NamedTuple):
    """The first two numbers of a version. A later release compares as greater."""

    major: int
    minor: int

    def __str__(self) -> str:
        return f"{self.major}.{self.minor}"


class Feature(enum.Enum):
    """An ability that the first release lacks. Each member has the release that introduced it, and a description."""

    CHECKPOINTS = Release(0, 2), "checkpoints and migrates jobs"
    DEPENDENCIES = Release(0, 2), "starts a job after other jobs"
    FLOWS = Release(0, 2), "runs workflows"
    PARALLEL = Release(0, 2), "runs a job on several nodes"
    REPLICATION = Release(0, 2), "keeps several replicas of a file"
    SERVICES = Release(0, 2), "runs named services"
    SNAPSHOTS = Release(0, 2), "takes snapshots of volumes"

    ANNOUNCED_MOVES = Release(0, 3), "reports the target of a migration to the job manager beforehand"
    ARRAY_LIMITS = Release(0, 3), "limits how many tasks of an array run at once"
    ATTESTATION = Release(0, 3), "has a site, an owner and labels that the VO attests"
    FILE_SCOPES = Release(0, 3), "limits a job to some volumes"
    IMAGES = Release(0, 3), "runs jobs in software images"
    ISOLATION = Release(0, 3), "enforces temporary and isolated VOs"
    JOB_LABELS = Release(0, 3), "stores the label of a job"
    NODE_GUARDS = Release(0, 3), "protects tickets, placement and restored programs from hostile nodes"
    ORIGINALS = Release(0, 3), "restores a job with the builds of its programs that it brings along"
    PACKS = Release(0, 3), "stores small files in packs"
    PERSONAL_NODES = Release(0, 3), "accepts the personal nodes of members"
    REPLY_GUARD = Release(0, 3), "restricts the reply subjects on the core's fabric"
    SITES = Release(0, 3), "uses the heads of a site"
    USAGE = Release(0, 3), "counts the resources that jobs use"
    WIDE_PARALLEL = Release(0, 3), "runs parallel jobs of more than 254 parts"

    ENCRYPTION = Release(0, 4), "reads and writes encrypted volumes, and serves their metadata"
    EXACT_TMP = Release(0, 4), "restores a job with a private /tmp, exact times and extended attributes"
    KEPT_SERVICES = Release(0, 4), "runs a job with both --always and --checkpoint-every"
    JOBS_RESTORE_PARTS = Release(0, 4), "lets a job restore parts from checkpoints other than a driver's periodic ones"
    LAYERS = Release(0, 4), "reads incremental checkpoints"
    LEADING_PARTS = Release(0, 4), "saves and restores a parallel job whose part 0 has finished"
    LOG_REPLIES = Release(0, 4), "names a reply subject in every append to a group's log"
    MAIL = Release(0, 4), "hands the mail of --notify me to a core node"
    OLDEST_RELEASE = Release(0, 4), "states its release to the core nodes, and obeys the oldest release that a VO admits"
    PATIENT_PARTS = Release(0, 4), "keeps parts, children and jobs with retries while their agent is unreachable"
    PLACEMENT_PROOFS = Release(0, 4), "proves that an agent has sent a foreground job to its node"
    PREEMPTION = Release(0, 4), "restores a preempted job, and never starts it anew"
    PROVIDER_OPTIONS = Release(0, 4), "knows the options for identity providers that differ from the usual behaviour"
    PROXIES = Release(0, 4), "accepts the certificate that a head gives to a job while no core node answers"
    REPORTED_HOURS = Release(0, 4), "reports the hours in which its owner lends it"
    SPANNING_JOBS = Release(0, 4), "passes the lease of a detached parallel job on to its parts at other sites"
    SCOPED_MEMORY = Release(0, 4), "shares memory between the programs of a job with both --spread and --files"
    SEALED_SECRETS = Release(0, 4), "reads sealed client secrets and keys of second factors"
    SHARED_RESERVATIONS = Release(0, 4), "shares reservations with groups, charges them, and shows them to administrators"
    SHELL_LESS_IMAGES = Release(0, 4), "carries out -o and --check in an image without a shell"
    TOKEN_LIMITS = Release(0, 4), "enforces the volumes and actions to which a robot's token is limited"
    TOPIC_TICKETS = Release(0, 4), "shows a member's ticket to use topics in that member's name"
    VOLUME_MOVES = Release(0, 4), "follows a volume that moves to another site"

    AMENDMENTS = Release(0, 5), "runs a job whose limits were changed, and gives a running job more time"
    CAPS = Release(0, 5), "obeys the caps of members and groups, and the VO's half-life of past use"
    INDEPENDENT_JOBS = Release(0, 5), "lets a job submit jobs with limits of their own, and ends their chain in time"
    NO_SMT = Release(0, 5), "puts the cores of a job with --no-smt on separate physical cores"
    PARALLEL_BASELINE = Release(0, 5), "rolls the files of a parallel job back to its start"
    READER_SUBJECTS = Release(0, 5), "as a core node, delivers durable messages with their topic beside wildcard listeners"
    SITE_TOPICS = Release(0, 5), "as a head, applies revocations to the topics of its site"

    DEFAULT_FOR_PARTS = Release(0, 6), "lets a parallel job with default checkpoints be requeued, and start without their volume"
    DEPARTURES = Release(0, 6), "empties itself by a deadline, and sends a job its warning signal"
    KEPT_ADDRESSES = Release(0, 6), "restores a job with the addresses and host names that it has had"
    REQUIRED_FACTOR = Release(0, 6), "as a core node, refuses a password without the second factor that the VO requires"
    START_ANEW = Release(0, 6), "starts a job anew in place of a checkpoint that cannot be restored"
    TRANSIENT_NODES = Release(0, 6), "as a core node or head, gives transient nodes no replicas, and removes the silent ones"

    def __init__(self, since: Release, description: str) -> None:
        self.since = since
        self.description = description


CURRENT: Final = Release(*map(int, __version__.split(".")[:2]))
FACT: Final = "release"
UNNUMBERED: Final = "0.3 or older"
"""The release of a daemon that reports no number."""
_MARKS: Final = (("file_scopes", Release(0, 3)), ("trees", Release(0, 2)), ("users", Release(0, 1)))
"""For each release without FACT, an attribute that all its nodes report, whatever their settings, and no earlier node does."""


def can(release: Release | None, feature: Feature) -> bool:
    """Tell whether a release has a feature. An unknown release has none."""
    return release is not None and release >= feature.since


def admits(oldest: str, release: Release | None) -> bool:
    """Tell whether a VO with this setting `oldest_release` admits a release. An unknown release passes only without a setting."""
    least = parse(oldest)
    return not oldest or (least is not None and release is not None and release >= least)


def is_assured(oldest: str, feature: Feature) -> bool:
    """Tell whether every release that a VO admits has a feature. The weaker path for those that lack it is then closed."""
    return can(parse(oldest), feature)


def require_assured(oldest: str, feature: Feature, subject: str) -> None:
    """Raise UsageError unless the feature `is_assured`. `subject` names, in the plural, the things that need it."""
    if not is_assured(oldest, feature):
        why = f"{subject} need release {feature.since} on all nodes, and the VO still admits earlier ones"
        raise UsageError(why, f"an administrator must first run: xos vo oldest-release {feature.since}")


def query_for(feature: Feature) -> str:
    """Return the query for the nodes that have a feature of release 0.4 or later. Earlier nodes report no number."""
    return f"{FACT}>={feature.since}"


def parse(text: object) -> Release | None:
    """Read a number such as `0.4` from untrusted input; return None for anything else."""
    found = re.fullmatch(r"([0-9]{1,3})\.([0-9]{1,3})", text) if isinstance(text, str) else None
    return Release(int(found[1]), int(found[2])) if found else None


def of_node(facts: Mapping[str, object]) -> Release | None:
    """Return the release that a node's attributes show; None if they are missing or the number is malformed."""
    if FACT in facts:
        return parse(facts[FACT])
    return next((release for mark, release in _MARKS if mark in facts), None)
