"""The I/O of one term of a manager with other sites: its calls, and the checking and storing of its guests' submissions."""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections.abc import Awaitable, Callable
from typing import Final

import msgspec

from xtreemos.aem.jobspec import JobSpec
from xtreemos.aem.manager.events import Event, FindSites, SendSync, SiteAnswered, SiteAsked, SitesFound, Submitted, TellSite
from xtreemos.aem.manager.model import SYSTEM, Query, QueryReply, decode, encode
from xtreemos.aem.manager.ports import Incoming, Port
from xtreemos.aem.manager.signed import reason_of
from xtreemos.aem.manager.sites import wire
from xtreemos.aem.manager.sites.ports import Peers
from xtreemos.errors import XosError
from xtreemos.fabric import subjects

log = logging.getLogger(__name__)

SUBJECT: Final = subjects.question(SYSTEM, "site")
"""Where a head passes an `Envelope` to its site's manager."""
ORIGINS: Final = "origins"
"""A user's question for `Peers.origins`."""
STORED_S: Final = 600.0
"""The slices of an array that arrive within this time of each other share one copy of their submission."""


class Calls:
    """Carries out the effects that concern other sites."""

    def __init__(
        self,
        port: Port,
        peers: Peers,
        *,
        verify: Callable[[bytes], JobSpec],
        push: Callable[[Event], None],
        answer: Callable[[Incoming, bytes], Awaitable[None]],
        clock_s: Callable[[], float],
    ) -> None:
        self._port, self._peers = port, peers
        self._verify, self._push, self._answer, self._clock_s = verify, push, answer, clock_s
        self._stored: dict[bytes, tuple[int, float]] = {}
        """By digest: a submission's place in our log, and when it was last offered; the oldest first."""

    def oldest_needed_seq(self, otherwise: int) -> int:
        """Return the first submission that must stay in the log because a guest's row may soon refer to it."""
        self._stored = {digest: one for digest, one in self._stored.items() if self._clock_s() - one[1] < STORED_S}
        return min([otherwise, *(seq for seq, _used_s in self._stored.values())])

    @staticmethod
    def takes(incoming: Incoming) -> bool:
        """Tell whether a question is for `serve`."""
        return incoming.subject == SUBJECT or subjects.part(incoming.subject, 3) == ORIGINS

    async def serve(self, incoming: Incoming) -> None:
        """Pass another site's message to the machine, or tell a user where else to ask."""
        try:
            if incoming.subject == SUBJECT:
                await self._receive(decode(incoming.data, wire.Envelope), incoming)
                return
            user = SYSTEM if decode(incoming.data, Query).params.get("all") else subjects.part(incoming.subject, 2)
            reply = QueryReply({"sites": await self._peers.origins(user)})
        except XosError as error:
            reply = QueryReply(error=error.to_wire())
        await self._answer(incoming, encode(reply))

    async def _receive(self, envelope: wire.Envelope, incoming: Incoming) -> None:
        message, records = envelope.message, []
        if isinstance(message, wire.Expect):
            records.append(self._checked(message.record))
        for record in message.records if isinstance(message, wire.Sync) else ():
            records.append(await self._kept(self._checked(record), envelope.site))
            await asyncio.sleep(0)  # checking a thousand signatures must not cost the manager its lease
        self._push(SiteAsked(envelope.site, message, records, incoming))

    def _checked(self, record: bytes) -> Submitted:
        try:
            spec = self._verify(record)
        except XosError as error:
            return Submitted(0, "", "", b"", None, reason_of(error))
        return Submitted(0, spec.user, spec.job, record, spec)

    async def _kept(self, one: Submitted, site: str) -> Submitted:
        """Append a guest's submission to our log, where our successor finds it. Under the name SYSTEM it makes no job."""
        if one.spec is None or one.spec.origin != wire.name_of(site):
            return one
        digest = hashlib.sha256(one.record).digest()
        known = self._stored.get(digest)
        seq = known[0] if known else await self._port.append(subjects.submit(SYSTEM, one.job), one.record)
        self._stored[digest] = seq, self._clock_s()
        return Submitted(seq, one.user, one.job, one.record, one.spec)

    async def carry_out(self, effect: FindSites | SendSync | TellSite) -> None:
        """Call, and feed the outcome back."""
        match effect:
            case FindSites():
                self._push(SitesFound(effect.line, await self._find(effect)))
            case SendSync():
                self._push(SiteAnswered(effect.site, await self._sync(effect)))
            case TellSite():
                reply = QueryReply(effect.result or {})
                try:
                    await self._peers.call(effect.site, effect.message)
                except XosError as error:
                    reply = QueryReply(error=error.to_wire())
                if effect.reply is not None:
                    await self._answer(effect.reply, encode(reply))

    async def _find(self, effect: FindSites) -> list[wire.Found]:
        try:
            return await self._peers.find(effect.where, effect.count)
        except XosError as error:
            log.info("the search for other sites has failed: %s", error)
            return []

    async def _sync(self, effect: SendSync) -> wire.SyncReply | None:
        try:
            return msgspec.convert(await self._peers.call(effect.site, effect.message), wire.SyncReply)
        except (XosError, msgspec.ValidationError) as error:
            level = logging.DEBUG if effect.message.token is None else logging.INFO  # only the first failure in a row
            log.log(level, "the job manager of site %s does not answer: %s", wire.name_of(effect.site), error)
            return None
