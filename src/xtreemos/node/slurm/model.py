"""The values that a login node and its pilots exchange, and the rule by which a pilot ends. Pure."""

from __future__ import annotations

from typing import Final

import msgspec

from xtreemos.errors import XosError
from xtreemos.node.folders.model import Folder
from xtreemos.node.rootless_config import Cluster, Role

LIMIT_S_MAX: Final = 7 * 86400
"""A pilot ends after this time at the latest, and its token is valid for as long."""


class SlurmError(XosError):
    """Slurm has refused a command or does not answer, or a pilot cannot start; the text has Slurm's own words."""

    fault = "environment"
    code = "slurm"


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
