"""The registry's record of a pool, key `pool.NAME` in bucket `vo`."""

from __future__ import annotations

import msgspec

from xtreemos.aem.manager.scheduling.pool_demand import Shape
from xtreemos.errors import NotFound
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
    is_restored: bool = False
    """The record is from a backup, and may lack machines."""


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
        await table.replace(pool, held, msgspec.structs.replace(held.record, is_restored=True))


def with_unknown_machines(pool: str, machines_max: int, record: PoolRecord | None) -> PoolRecord:
    """Return a restored record in which each free name is a start that has timed out. Raises NotFound."""
    if record is None:
        raise NotFound(f"pool {pool} was removed")
    unknown = dict.fromkeys(machine_names(pool, max(machines_max, record.machines_max)), Started())
    return msgspec.structs.replace(record, machines=unknown | record.machines, machines_max=machines_max, is_restored=False)
