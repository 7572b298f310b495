"""The values that a login node and its pilots share, and how a pilot divides its time. Pure."""

from __future__ import annotations

from typing import Final, Literal

import msgspec

from xtreemos.errors import XosError
from xtreemos.node.folders.model import Folder

LIMIT_S_MAX: Final = 7 * 86400
"""A pilot ends after this time at the latest, and its token is valid for as long."""


class SlurmError(XosError):
    """Slurm has refused a command or does not answer, or a pilot cannot start; the text has Slurm's own words."""

    fault = "environment"
    code = "slurm"


class Shape(msgspec.Struct, frozen=True, kw_only=True):
    """What Slurm gives one pilot, and the sums over its partition."""

    cpus: int
    memory_bytes: int
    limit_s: int
    partition_cpus: int
    partition_memory_bytes: int
    gpus: int = 0

    @property
    def job_memory_bytes(self) -> int:
        """The memory that jobs can book. The daemons and /tmp count against Slurm's limit, too."""
        return self.memory_bytes - min(self.memory_bytes // 4, (512 << 20) + self.memory_bytes // 32)

    @property
    def closing_s(self) -> float:
        """A pilot stops its jobs so long before its limit, to write back their files and output."""
        return min(60.0, max(10.0, self.limit_s / 12))

    @property
    def job_s(self) -> int:
        """The time that a new pilot has for a job, after an allowance for its own start."""
        return int(self.limit_s - self.closing_s - min(120.0, max(20.0, self.limit_s / 12)))


class Cluster(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of a login node, which its pilots get, too."""

    label: str
    options: list[str]
    programs: str
    """The folder of Slurm's commands."""
    folder: str
    """The path of the `exchange.Exchange`."""
    shape: Shape
    pilots_max: int
    idle_s: float
    sandbox: bool = True
    setup: str = ""
    """The path of a shell file that each pilot reads before it starts Python."""


class Role(msgspec.Struct, frozen=True, kw_only=True):
    """A node's part in a cluster. `pilot` is the key of a pilot, and empty on the login node."""

    cluster: Cluster
    pilot: str = ""
    ends_at: float = 0.0
    cards: dict[str, int] = {}
    """The result of `cards.allotted`."""


class Order(msgspec.Struct, frozen=True, kw_only=True):
    """What a pilot needs to join."""

    cluster: Cluster
    token: str
    folders: tuple[Folder, ...] = ()
    """Those of the login node."""


class Door(msgspec.Struct, frozen=True, kw_only=True):
    """The login node's gateway. Which of `hosts` a compute node reaches is for the pilot to find out."""

    hosts: list[str]
    port: int
    key: bytes


class Report(msgspec.Struct, frozen=True, kw_only=True):
    """A pilot's word to the login node. It says `ended` only when its jobs are dead."""

    phase: Literal["starting", "serving", "ended"]
    has_worked: bool = False
    trouble: str = ""


class Listed(msgspec.Struct, frozen=True):
    """A pilot in Slurm's queue."""

    job: str
    state: str = "PENDING"
    reason: str = ""


def time_left_s(role: Role, now_at: float) -> float:
    """Return the time that a pilot still has for jobs."""
    return max(0.0, role.ends_at - role.cluster.shape.closing_s - now_at)


def why_to_end(role: Role, now_at: float, idle_s: float) -> str:
    """Return why a pilot that has had no job for `idle_s` ends now; "" if it goes on."""
    if not time_left_s(role, now_at):
        return "its time is over"
    return "it is idle" if idle_s >= role.cluster.idle_s else ""
