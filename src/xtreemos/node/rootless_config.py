"""The entry `rootless` of `node.json`: the settings of a node without root, and of its part in a Slurm cluster. Pure."""

from __future__ import annotations

from typing import Literal

import msgspec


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
    """The path of the `Exchange` (`node/slurm/exchange.py`)."""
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
    """The result of `allotted` in `node/slurm/cards.py`."""


class Rootless(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of a node without root."""

    sandbox: bool = True
    """Jobs get a sandbox if the machine allows one."""
    takes_limits: bool = False
    """It takes jobs with `--cpus` or `--memory`, which it books but cannot enforce."""
    ends_at: int = 0
    """When its certificate and its record in the VO end; 0: never."""
    attributes: dict[str, bool | int | float | str | list[str]] = {}
    """Further attributes, which also replace those that the node finds itself."""
    level: Literal["namespace", "plain"] = "plain"
    """The result of the trial at its last start."""
    slurm: Role | None = None
    """Its part in a Slurm cluster."""
    personal_grid: Literal["", "core", "first", "further"] = ""
    """Its part in a personal grid: the core node, the first node for jobs, or another one."""
    hides_gpus: bool = False
    """Another node of its personal grid lends the cards of this machine."""
    port: int = 0
    """The TLS port of such a core node on loopback. Its NATS server has the next one."""
