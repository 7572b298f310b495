"""What a core node does for the applications of a VO: logs of groups, durable subscriptions, filters of topics."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable, Iterable
from pathlib import Path

from xtreemos.fabric.connection import Fabric
from xtreemos.fabric.link import Credentials
from xtreemos.fabric.store import deletion
from xtreemos.foundation import releases
from xtreemos.foundation.util.async_tasks import despite_full_disk
from xtreemos.infra.filter_launcher import FilterLauncher
from xtreemos.infra.kept.service import KeptService
from xtreemos.infra.log.service import LogService
from xtreemos.infra.proxy_launcher import SOCKET, ProxyLauncher
from xtreemos.vo.cda.core.context import CdaContext
from xtreemos.vo.cda.settings.topic_shares import DurableBook
from xtreemos.vo.cda.settings.topic_tokens import for_sieves
from xtreemos.vo.model import PublicNode
from xtreemos.vo.pki.topic_permissions import account_key


def are_others_upgraded(own: str, cores: Iterable[PublicNode]) -> bool:
    """Tell whether all core nodes beside `own` publish accounts with the readers' own subjects. Pure."""
    return all(releases.can(releases.parse(one.release), releases.Feature.READER_SUBJECTS) for one in cores if one.name != own)


async def serve_applications(
    fabric: Fabric,
    desk: CdaContext,
    ca: str,
    folder: Path,
    *,
    server_folder: Path,
    oldest_release: Callable[[], str],
    are_cores_upgraded: Callable[[], bool],
) -> None:
    """Serve for ever. `ca`: of the fabric's servers. `folder`: for the door of the sieves, which nobody but root may enter."""

    async def vouch(_uid: int, _refused: str) -> tuple[str, Credentials]:
        return "sieve", await for_sieves(desk)

    await despite_full_disk(
        lambda: asyncio.to_thread(folder.mkdir, 0o700, parents=True, exist_ok=True), f"the creation of {folder}"
    )
    door = folder / SOCKET
    account = account_key(desk.keys.secrets).public
    deleting = functools.partial(deletion.announced, server_folder, desk.keys.trust.document.nats_account)
    kept = KeptService(fabric, DurableBook(desk), are_cores_upgraded=are_cores_upgraded, deleting=deleting)
    questions = kept.questions | FilterLauncher(door).questions
    logs = LogService(fabric, account, questions, oldest_release, are_cores_upgraded=are_cores_upgraded)
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(logs.run())
        tasks.create_task(ProxyLauncher(door, fabric, ca, vouch, vo=desk.vo, mode=0o600).run())
