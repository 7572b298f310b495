"""A VO's authority to issue credentials: signed by the VO's root for some years, and again long before they are over.

Where the root key still lies in the VO's folder that happens by itself. If its owner has taken it away, as `xos vo create` advises, somebody must
bring it: `xos vo renew`; everybody is warned 30 days ahead. The new document goes into the public bucket, where each node hears of it at once;
who is off then, or has an earlier version, gets it with the next credentials.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import logging
import time
from typing import Any, Final

from xtreemos.errors import UsageError, XosError
from xtreemos.foundation.clocks import moment, span
from xtreemos.foundation.paths import NodePaths
from xtreemos.foundation.util.async_tasks import despite_full_disk, despite_outages
from xtreemos.node.vo.runtime import VoRuntime
from xtreemos.vo.model import SignedDocument
from xtreemos.vo.pki.authority_keys import (
    IssuingKeys,
    RootKey,
    VoSecrets,
    has_root,
    load_grid,
    load_root,
    prolong_issuing,
    read_root,
    rotate_issuing,
)
from xtreemos.vo.records.document import Trust, open_document

log = logging.getLogger(__name__)

LOOK_S: Final = 3600.0
RENEW_AT: Final = 0.5
"""Part of the authority's life after which it is signed anew."""
WARN_S: Final = 30 * 86400
RENEWED_S: Final = 15.0
"""A core node has credentials by the new authority by then."""


def is_due(trust: Trust, now: float) -> bool:
    """Tell whether the authority is to be signed anew. Pure."""
    begin, end = trust.life
    return now >= begin + (end - begin) * RENEW_AT


def warning(trust: Trust, now: float, *, root_here: bool) -> str:
    """Say what ends soon, or has ended, and what to do; "" if nothing does.

    Where the root key is (`root_here`) it comes to that only if the machine was off, and not for long. Pure.
    """
    _begin, end = trust.life
    if now < end - WARN_S:
        return ""
    day = moment(end).partition(" ")[0]
    what = f"ended on {day}: nobody can log in" if now >= end else f"ends on {day}: then nobody can log in any more"
    do = f"start the core node that has the VO's root key, or say on one: xos vo renew {trust.vo} --root-key FILE"
    return (
        f"its authority to issue credentials {what}; {'it is signed anew as soon as most core nodes are on' if root_here else do}"
    )


def trouble(runtime: VoRuntime, transient_s: int) -> str:
    """Say what of a VO ends soon, or has ended for this machine; "" if nothing does. For `transient_s` see `Node`."""
    if runtime.is_out and runtime.member:
        return "this node was taken out of the VO; `xos leave --user`, then join with a new token"
    if runtime.is_out and transient_s:
        return (
            f"this transient node was taken out of the VO, which happens after a silence of {span(transient_s)}; "
            f"run `xos join` again with its token or a new one, or: xos leave {runtime.vo}"
        )
    if runtime.is_out:
        return f"this machine was taken out of the VO; join again with a new token, or: xos leave {runtime.vo}"
    return warning(runtime.issued.trust, time.time(), root_here=has_root(runtime.folder))


async def prolong(runtime: VoRuntime, root: RootKey) -> None:
    """Sign the VO's authority anew; nothing that was issued is touched."""
    await runtime.wait_cda()
    assert runtime.secrets is not None
    fabric_ca = load_grid(NodePaths(runtime.folder.parents[2]).private).fabric_ca_pem
    await _go_by(runtime, prolong_issuing(runtime.secrets, root, int(time.time()), fabric_ca=fabric_ca))


async def replace_keys(runtime: VoRuntime, root: RootKey) -> None:
    """Give the VO other issuing keys, because the present ones are stolen: whatever was issued by them is void, here at once.

    Sessions and their programs end; nodes hear of it and are readmitted by their owners' keys, which the thief of issuing keys has not.
    """
    cda = await runtime.wait_cda()
    assert runtime.secrets is not None
    await _go_by(runtime, rotate_issuing(runtime.secrets, root, int(time.time())))
    while True:
        try:
            await cda.desk.registry.void_topics(cda.desk.now())  # the key that signs those tokens stays
            await cda.desk.publish_account()
            break
        except XosError as error:  # the servers drop this node's own connection, too: it comes back with the new keys
            log.info("VO %s: the new keys are not known to all servers yet: %s; again", runtime.vo, error)
            await asyncio.sleep(1.0)
    runtime.fabric.renew()


async def _go_by(runtime: VoRuntime, secrets: VoSecrets) -> None:
    runtime.take_secrets(secrets)  # written first: if this is cut short, the next start goes on from here
    runtime.take_trust(IssuingKeys(secrets).trust)
    await publish(runtime)
    log.info("VO %s: its authority was signed anew, until %s", runtime.vo, moment(runtime.issued.trust.life[1]))


def root_key(runtime: VoRuntime, given: bytes | None) -> RootKey:
    """Return a VO's root key: the one in the file `given`, or the one that is still in its place.

    Raises:
        BadKeyFile: it is no root key. UsageError: it is not given, or another VO's.
    """
    if given is None and not has_root(runtime.folder):
        raise UsageError(f"the root key of VO {runtime.vo} is not on this machine", "say where it is: --root-key FILE")
    root = load_root(runtime.folder) if given is None else read_root(given)
    if hashlib.sha256(root.certificate).digest() != runtime.issued.trust.root_sha256:
        raise UsageError(f"this is not the root key of VO {runtime.vo}", "it was written by `xos vo create`")
    return root


async def renew(runtime: VoRuntime, given: bytes | None, *, new_keys: bool) -> dict[str, Any]:
    """Carry out `xos vo renew`: `given` is the file with the root key, if it is not in its place any more. Answers `{vo, until}`."""
    await (replace_keys if new_keys else prolong)(runtime, root_key(runtime, given))
    with contextlib.suppress(TimeoutError):  # then somebody can log in here when the command has ended
        async with asyncio.timeout(RENEWED_S):
            while runtime.issued.is_void(time.time()):
                await asyncio.sleep(0.1)
    return {"vo": runtime.vo, "until": int(runtime.issued.trust.life[1])}


async def publish(runtime: VoRuntime) -> None:
    """Let every node hear of this core node's VO document, unless a newer one is there."""
    mine = runtime.issued.trust

    def newer(old: SignedDocument | None) -> SignedDocument:
        if old is not None and open_document(old.document, root_sha256=mine.root_sha256).document.version >= mine.document.version:
            return old
        return SignedDocument(document=mine.signed)

    await (await runtime.wait_cda()).desk.registry.trust.change("vo", newer)


async def renew_for_ever(runtime: VoRuntime) -> None:
    """On a core node: publish the document that it has, and see to the authority's life if the root key is here."""
    await despite_outages(lambda: _publish_and_renew(runtime), f"the authority of VO {runtime.vo}")


async def _publish_and_renew(runtime: VoRuntime) -> None:
    await publish(runtime)  # also a renewal that an outage has interrupted, which is not due again
    while True:
        if is_due(runtime.issued.trust, time.time()) and has_root(runtime.folder):
            await despite_full_disk(lambda: prolong(runtime, load_root(runtime.folder)), f"the authority of VO {runtime.vo}")
        await asyncio.sleep(LOOK_S)
