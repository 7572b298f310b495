"""How a session's agent ends: with the session, whether that was revoked, is over by its time, or goes on by a new log-in beside it.

A session that comes to its time is logged out by its agent just before: its programs are hung up and told why, and what they have written is taken
over. Were it left to run out, they would go on without files.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final

from xtreemos.aem.agent.ghost.ghosts import AlreadyServed, GhostServer
from xtreemos.aem.agent.login.session import Session
from xtreemos.errors import RemoteError, XosError
from xtreemos.fabric import rpc
from xtreemos.foundation.clocks import moment
from xtreemos.vo.errors import Revoked, VoDissolved

log = logging.getLogger(__name__)

REVOKED_S: Final = 60.0
UNANSWERED_S: Final = 15.0  # xosd restarts while it removes a dissolved VO
RELIEVE_S: Final = 5.0
PROLONG_S: Final = 30.0
LOOK_S: Final = 30.0  # sleeps stand still while the machine does, so each is short
LAST_WORDS_S: Final = 30.0  # programs have this long to hear that the session has ended
NOTICES_S: Final = (3600.0, 86400.0)
"""Programs that run are told so long before the session ends."""


class Ending:
    """Watches over the end of one session.

    `is_cut`: whether it is over or has no link to the fabric; `say`: tells its running programs a line; `leave`: logs out; `end`: ends the agent.
    """

    def __init__(
        self,
        session: Session,
        ghosts: GhostServer,
        *,
        is_cut: Callable[[], bool],
        say: Callable[[str], None],
        leave: Callable[[], Awaitable[object]],
        end: Callable[[], None],
    ) -> None:
        self._session = session
        self._ghosts = ghosts
        self._is_cut = is_cut
        self._say = say
        self._leave = leave
        self._end = end
        self.is_dissolved = False

    async def wait_over(self) -> None:
        """Log out when the session's time is over, after notice."""
        stage = self._stage()
        while not self._session.is_over:
            now = self._stage()
            if now != stage and now is not None:
                made = self._session.credentials
                self._say(
                    f"xos: your session ends {moment(self._session.ends_at)}, and this program with it; to continue: xos login {made.name}@{made.vo}"
                )
            stage = now
            await asyncio.sleep(min(LOOK_S, max(0.0, self._session.left_s)))
        log.info("the session's time is over")
        await self._leave()
        await self.let_ghosts_end(LAST_WORDS_S)
        self._end()

    async def let_ghosts_end(self, within_s: float) -> None:
        """Give commands time to hear of a log-out. A ghost that loses its agent first waits for a successor."""
        end = time.monotonic() + within_s
        while self._ghosts.ghosts and time.monotonic() < end:
            await asyncio.sleep(0.1)

    def _stage(self) -> float | None:
        """Return the last notice that is due."""
        return next((notice_s for notice_s in NOTICES_S if self._session.left_s <= notice_s), None)

    async def wait_revoked(self) -> None:
        """End a while after the VO has revoked the session and its programs have heard why: who was removed does not log out.

        The core nodes are asked whenever the fabric is away, for whatever reason. A NATS server searches for 2 s for the deleted
        account of a dissolved VO before it refuses, so that refusal looks like a timeout.
        """
        while True:
            code = await self._refusal() if self._is_cut() and not self._ghosts.ghosts else ""
            if code in (Revoked.code, VoDissolved.code):
                break
            await asyncio.sleep(UNANSWERED_S if code else REVOKED_S)
        self.is_dissolved = code == VoDissolved.code
        log.info("the session was revoked: this agent ends")
        self._end()

    async def _refusal(self) -> str:
        try:
            await self._session.cda.call("whoami")
        except XosError as error:
            return error.code
        return ""


async def _prolong(peer: rpc.Peer, password: str) -> dict[str, Any] | None:
    """An idle agent may learn only by this call that its session is void. It is ended then."""
    try:
        return dict(await peer.call("prolong", {"password": password}, timeout_s=PROLONG_S))
    except RemoteError:
        if not (await peer.call("whoami", timeout_s=RELIEVE_S))["revoked"]:
            raise
    await peer.call("logout", timeout_s=RELIEVE_S)
    return None


async def relieve(path: Path, user: str = "", password: str = "") -> dict[str, Any] | None:
    """See to the agent that listens there when somebody logs in: one whose session is void ends, another one goes on with its session prolonged.

    Returns:
        What the agent says of the prolonged session; None: there is none any more.

    Raises:
        AlreadyServed: its session is another user's, or there is no password. RemoteError: the VO does not prolong it.
    """
    try:
        peer = await rpc.connect_unix(path)
    except (XosError, OSError):
        return None  # there is none
    try:
        try:
            me = await peer.call("whoami", timeout_s=RELIEVE_S)
            if me["revoked"]:
                await peer.call("logout", timeout_s=RELIEVE_S)
        except XosError as error:
            log.warning("the agent of an earlier log-in does not answer: %s", error)
            return None
        if me["revoked"]:
            return None
        if me["user"] == user and password:
            return await _prolong(peer, password)
    finally:
        peer.close()
    raise AlreadyServed(
        f"you are logged in on this machine already, as {me['user']}@{me['vo']}", f"to end that session: xos logout --vo {me['vo']}"
    )
