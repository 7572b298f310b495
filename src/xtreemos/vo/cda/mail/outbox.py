"""The VO's durable queue of mail and webhook posts. Any core node delivers from it.

Delivery is at least once: a message is deleted after the server has accepted it, and a repetition has the same id.
"""

from __future__ import annotations

import contextlib
from typing import Final, Protocol

from msgspec.structs import replace

from xtreemos.errors import XosError
from xtreemos.fabric.errors import KeyExists, RevisionMismatch
from xtreemos.vo.cda.core.context import CdaContext
from xtreemos.vo.cda.core.record_encryption import seal, unseal
from xtreemos.vo.cda.mail.model import WEBHOOK, Message, Queued, Reported, Secret, Settings
from xtreemos.vo.cda.members import personal_data
from xtreemos.vo.errors import DeliveryFailed, MessageDeferred, MessageRefused, MessageUnconfirmed
from xtreemos.vo.registry.store import Held

KEPT_S: Final = 30 * 86400
CLAIM_S: Final = 780
"""Longer than an attempt can take."""
PAUSES_S: Final = (15, 60, 300, 900)
"""After the first, second, third and each later failure."""
UNCONFIRMED_MAX: Final = 3
_FOR_VERIFIED: Final = ("invitation", "job")
"""An applicant may have given a stranger's address, which must get neither a token nor a flood."""


class Transport(Protocol):
    """The connections. Both methods raise MessageRefused or MessageDeferred about one message, and another XosError about the server."""

    async def mail(self, settings: Settings, password: Secret, key: str, message: Message) -> None: ...

    async def post(self, url: Secret, key: str, message: Message) -> None: ...


class Outbox:
    """Queues and delivers messages. All state is in the registry."""

    def __init__(self, desk: CdaContext) -> None:
        self._desk = desk
        self.stored_settings = desk.registry.private("mail", Settings)
        self.queued = desk.registry.private("outbox", Queued)
        self.reported = desk.registry.private("reported", Reported)

    async def settings(self) -> Settings:
        held = await self.stored_settings.get("vo")
        return held.record if held else Settings()

    def sealed(self, secret: str) -> str:
        """Return a password or URL as `Settings` holds it."""
        return seal(self._desk, "mail-secret", Secret(text=secret)) if secret else ""

    def _secret(self, sealed: str) -> Secret:
        secret = unseal(self._desk, "mail-secret", sealed, Secret) if sealed else Secret(text="")
        if secret is None:
            raise DeliveryFailed("the VO's keys were replaced", "set the mail server and the webhook again")
        return secret

    async def reaches(self, user: str, kind: str, address: str = "") -> bool:
        """Tell whether the VO can send to WEBHOOK, or to a user at this address or else the stored one."""
        settings = await self.settings()
        if user == WEBHOOK:
            return bool(settings.webhook)
        return bool(settings.server and (address or await self._address_of(user, kind)))

    async def _address_of(self, user: str, kind: str) -> str:
        person = await personal_data.read(self._desk, user)
        return "" if person.is_unverified and kind in _FOR_VERIFIED else person.mail

    async def add(self, user: str, message: Message, *, token: str = "", key: str = "") -> bool:
        """Queue a message for a user or WEBHOOK; return False if the VO has no way to reach that recipient."""
        desk = self._desk
        if not await self.reaches(user, message.kind, message.to):
            return False
        record = Queued(user=user, kind=message.kind, sealed=seal(desk, "message", message), queued_at=desk.now(), token=token)
        with contextlib.suppress(KeyExists):  # a repeated call with the same key
            await self.queued.create(key or desk.rng(12).hex(), record, KEPT_S)
        desk.mail_queued.set()
        return True

    async def retry(self) -> None:
        """Make every message due that has failed."""
        for key, held in (await self.queued.all_held()).items():
            if held.record.trouble:
                with contextlib.suppress(RevisionMismatch):  # it is being sent
                    await self._update(key, held, due_at=0, unconfirmed=0, is_refused=False)
        self._desk.mail_queued.set()

    async def deliver(self, transport: Transport, *, posts: bool) -> None:
        """Try the mails, or else the webhook's `posts`, that are due. After a failure of the server, the rest wait for the next call."""
        waiting = sorted((await self.queued.all_held()).items(), key=lambda one: (one[1].record.due_at, one[1].revision))
        for key, held in waiting:
            is_post = held.record.user == WEBHOOK
            if is_post == posts and not held.record.is_refused and held.record.due_at <= self._desk.now():
                with contextlib.suppress(RevisionMismatch):  # another core node has it, or it was erased
                    if not await self._attempt(transport, key, held):
                        return

    async def _attempt(self, transport: Transport, key: str, held: Held[Queued]) -> bool:
        """Claim and send one message; return whether its server works."""
        attempts = held.record.attempts
        held = await self._update(key, held, due_at=self._desk.now() + CLAIM_S, attempts=attempts + 1, trouble="")
        try:
            await self._send(transport, key, held.record)
        except XosError as error:
            due_at = self._desk.now() + PAUSES_S[min(attempts, len(PAUSES_S) - 1)]
            unconfirmed = held.record.unconfirmed + isinstance(error, MessageUnconfirmed)
            is_refused = isinstance(error, MessageRefused) or unconfirmed >= UNCONFIRMED_MAX
            await self._update(key, held, due_at=due_at, trouble=error.line(), unconfirmed=unconfirmed, is_refused=is_refused)
            return isinstance(error, MessageRefused | MessageDeferred)
        await self.queued.delete(key)
        return True

    async def _send(self, transport: Transport, key: str, record: Queued) -> None:
        desk, settings = self._desk, await self.settings()
        if record.token:
            user, token = await desk.registry.users.get(record.user), await desk.registry.tokens.get(record.token)
            if user is None or user.record.token != record.token:
                return  # the invitation was used, replaced or withdrawn
            if token is None or token.record.expires_at <= desk.now():
                raise MessageRefused(
                    "the invitation has expired, was revoked, or was for another address", f"xos vo invite {record.user} --again"
                )
        if (message := unseal(desk, "message", record.sealed, Message)) is None:
            raise MessageRefused("the message is unreadable, because the VO's keys were replaced")
        if not (settings.webhook if record.user == WEBHOOK else settings.server):
            raise MessageRefused("its server was removed from the settings")
        if record.user == WEBHOOK:
            await transport.post(self._secret(settings.webhook), key, message)
        elif to := message.to or await self._address_of(record.user, record.kind):
            await transport.mail(settings, self._secret(settings.password), key, replace(message, to=to))
        else:
            raise MessageRefused(f"{record.user} has no mail address any more")

    async def _update(self, key: str, held: Held[Queued], **changes: object) -> Held[Queued]:
        record = replace(held.record, **changes)
        return Held(record, await self.queued.replace(key, held, record, max(1, record.queued_at + KEPT_S - self._desk.now())))
