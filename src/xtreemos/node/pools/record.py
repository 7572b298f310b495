"""The registry's record of a pool, key `pool.NAME` in bucket `vo`."""

from __future__ import annotations

import msgspec

from xtreemos.aem.manager.scheduling.pool_demand import Shape
from xtreemos.vo.model import Record
from xtreemos.vo.registry.store import RecordTable, Registry


class Started(msgspec.Struct, frozen=True):
    """A machine that may be running. `token` is the id of its join token, and `at` is in seconds since 1970."""

    token: str = ""
    at: int = 0


class PoolRecord(Record, frozen=True, kw_only=True):
    """`host` is the core node that runs the pool's programs."""

    host: str
    machines_max: int = 0
    shape: Shape | None = None
    machines: dict[str, Started] = msgspec.field(default_factory=dict)


def pools_in(registry: Registry) -> RecordTable[PoolRecord]:
    """Return the records of a VO's pools."""
    return registry.private("pool", PoolRecord)


def machine_names(pool: str, machines_max: int) -> list[str]:
    """Return the names of a pool's machines, in the order of their use."""
    return [f"{pool}-{number}" for number in range(1, machines_max + 1)]


async def note_restore(registry: Registry) -> None:
    """Have each pool stop the machines that it may have started after the restored backup. Raises XosError."""
    table = pools_in(registry)
    for pool, held in (await table.all_held()).items():
        unknown = {name: Started() for name in machine_names(pool, held.record.machines_max)}
        await table.replace(pool, held, msgspec.structs.replace(held.record, machines=unknown | held.record.machines))
