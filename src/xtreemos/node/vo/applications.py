"""What a core node does for the applications of a VO: logs of groups, durable subscriptions, filters of topics."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

from xtreemos.fabric.connection import Fabric
from xtreemos.fabric.link import Credentials
from xtreemos.infra.keeper import SOCKET, Keeper
from xtreemos.infra.kept.service import KeptService
from xtreemos.infra.log.service import LogService
from xtreemos.infra.sieves import Sieves
from xtreemos.vo.desk import Desk
from xtreemos.vo.topicrights import account_key
from xtreemos.vo.topics import for_sieves
from xtreemos.vo.topicshares import DurableBook


async def serve_applications(fabric: Fabric, desk: Desk, ca: str, folder: Path, oldest_release: Callable[[], str]) -> None:
    """Serve for ever. `ca`: of the fabric's servers. `folder`: for the door of the sieves, which nobody but root may enter."""

    async def vouch(_uid: int, _refused: str) -> tuple[str, Credentials]:
        return "sieve", await for_sieves(desk)

    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    door = folder / SOCKET
    account = account_key(desk.keys.secrets).public
    logs = LogService(fabric, account, KeptService(fabric, DurableBook(desk)).questions | Sieves(door).questions, oldest_release)
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(logs.run())
        tasks.create_task(Keeper(door, fabric, ca, vouch, vo=desk.vo, mode=0o600).run())
