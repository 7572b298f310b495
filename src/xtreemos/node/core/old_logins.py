"""Ends every login from before a restore of the registry. Detached jobs and their credentials stay valid.

The restored registry knows neither the logins that began after the backup, nor which logins were revoked since. So one revocation,
`ALL_LOGINS`, voids logins by their time of issue. It is *standing* from the restore until a core node serves the registry again.

A NATS account can revoke by time only the tokens of all its users, and nodes and jobs are among those. So core nodes revoke the
key of each old login that they see connected. A site's heads do the same by `node.vo.account.RevokedClients`.
"""

from __future__ import annotations

import asyncio
import logging
import time
from typing import Final, Never

from xtreemos.errors import XosError
from xtreemos.fabric import jwt, subjects
from xtreemos.fabric.connection import Fabric
from xtreemos.fabric.kv import open_bucket
from xtreemos.fabric.sysaccount import SystemAccount
from xtreemos.node.vo.account import LIST_S
from xtreemos.node.vo.runtime import VoRuntime
from xtreemos.vo.cda.core.context import CdaContext
from xtreemos.vo.cda.core.sessions import Sessions
from xtreemos.vo.model import AWAY_TICKET_S, CREDENTIAL_S_MAX, FOR_EVER, SKEW_S, Issue, Revocation
from xtreemos.vo.pki.credentials import LOGIN_TAG
from xtreemos.vo.pki.revocation import ALL_LOGINS, sid_key
from xtreemos.vo.registry.store import Bucket, write_revocation

log = logging.getLogger(__name__)

WHO: Final = "root"


async def bar(pub: Bucket, now: int) -> None:
    """Void all logins until `admit_new` is called. `pub` is the registry's public bucket."""
    await write_revocation(pub, ALL_LOGINS, Revocation(at=now, until=FOR_EVER, standing=True, who=WHO), now)


async def admit_new(pub: Bucket, now: int) -> None:
    """If logins are barred, let those be valid that begin after `now`."""
    if (entry := await pub.get(ALL_LOGINS)) and Revocation.from_bytes(entry.value).standing:
        until = now + CREDENTIAL_S_MAX + AWAY_TICKET_S + SKEW_S
        await write_revocation(pub, ALL_LOGINS, Revocation(at=now, until=until, who=WHO), now)


async def before_serving(fabric: Fabric) -> None:
    """Admit new logins if the registry is complete. Raises XosError if it is not."""
    await open_bucket(fabric, subjects.VO_BUCKET)
    await admit_new(await open_bucket(fabric, subjects.PUBLIC_BUCKET), int(time.time()))


async def end_known(desk: CdaContext) -> int:
    """End the logins that the registry contains, and return their number. Nodes of earlier releases refuse only these."""
    ended = 0
    for user in await desk.registry.users.all_held():
        for sid in await desk.registry.sessions(user).names():
            await Sessions(desk).end(user, sid, WHO)
            ended += 1
    await desk.registry.void_topics(desk.now())
    await desk.publish_account()
    return ended


async def revoke_token(desk: CdaContext, token: str, ended_at: int) -> None:
    """Revoke the login of a token that a server has admitted, if it was issued at or before `ended_at`. Raises XosError."""
    claims = jwt.admitted(token)
    if LOGIN_TAG in claims.tags and claims.issued_at <= ended_at and (sid := claims.tag("sid")):
        issue = Issue(serial=desk.serial(), nats_key=claims.subject, expires_at=claims.expires_at)  # the token has no serial
        await desk.revoke(sid_key(sid), (issue,), WHO)
        await desk.publish_account()


async def disconnect_for_ever(runtime: VoRuntime, system: SystemAccount) -> Never:
    """After each restore, keep old logins off the fabric for as long as their tokens last."""
    is_restored = asyncio.Event()

    def hear(key: str, _value: bytes | None) -> None:
        if key == ALL_LOGINS:
            is_restored.set()

    runtime.watchers.add(hear)
    try:
        while True:
            is_restored.clear()
            if time.time() >= _ended_at(runtime) + CREDENTIAL_S_MAX + SKEW_S:
                await is_restored.wait()
                continue
            try:
                await _disconnect(runtime, system, is_restored)
            except XosError as error:
                log.info("VO %s: logins from before the restore are not disconnected yet: %s", runtime.vo, error)
                await asyncio.sleep(1.0)
    finally:
        runtime.watchers.discard(hear)


def _ended_at(runtime: VoRuntime) -> int:
    value = runtime.public.get(ALL_LOGINS)
    return Revocation.from_bytes(value).at if value else 0


async def _disconnect(runtime: VoRuntime, system: SystemAccount, has_changed: asyncio.Event) -> None:
    """Do one round of LIST_S."""
    desk, account, end_s = (await runtime.wait_cda()).desk, runtime.issued.trust.document.nats_account, time.monotonic() + LIST_S

    async def judge(token: str) -> None:
        await revoke_token(desk, token, _ended_at(runtime))

    subscription = await system.hear_admitted(account, judge)
    try:
        for token in await system.connected(account):
            await judge(token)
        await asyncio.wait_for(has_changed.wait(), end_s - time.monotonic())
    except TimeoutError:
        return
    finally:
        await subscription.close()
