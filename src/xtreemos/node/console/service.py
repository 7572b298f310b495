"""xosd's answers to the front of the shared console, on RUN/console.sock.

Only root can connect. The front does so before it gives up root, and is trusted no more than a stranger, except for the browser's
address: a process starts only after the VO has accepted a proof and the owner's rule `login` has admitted the member.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Annotated, Any, Final

import msgspec

from xtreemos.errors import NotFound, PermissionRefused, TryLater, XosError
from xtreemos.fabric import rpc
from xtreemos.fabric.rpc import Handler, ServerCall, params_as
from xtreemos.foundation.clocks import boot_clock_s
from xtreemos.foundation.identity.accounts import Account
from xtreemos.foundation.util.async_tasks import Tasks
from xtreemos.foundation.values.console_origin import Origin, source_of
from xtreemos.names import check_user
from xtreemos.node.component import Component
from xtreemos.node.config import SharedConsole, usable_settings
from xtreemos.node.console import switch, workers
from xtreemos.node.context import Node
from xtreemos.node.daemons import CONSOLE_SERVICE
from xtreemos.node.people.seats import SYNC_S, Seats
from xtreemos.node.vo.runtime import VoRuntime
from xtreemos.vo.audit.audit_log import AuditRecord
from xtreemos.vo.cda.core.passwords import Attempts
from xtreemos.vo.client.cda_client import CdaClient, Issued
from xtreemos.vo.errors import CodeNeeded, FactorNeeded
from xtreemos.vo.pki.admission import ADDRESS_MAX

log = logging.getLogger(__name__)

SIGN_INS_MAX: Final = 64
SIGN_INS_EACH_MAX: Final = 8
REQUESTS_MAX: Final = 32
"""Requests of strangers that wait for a core node."""
FREE_GUESSES: Final = 20
LIFE_S: Final = 12 * 3600.0
LOOK_S: Final = 0.5
PUBLIC: Final = frozenset({"provider_names", "begin_login", "finish_login", "first_totp", "accept", "read_form", "apply"})


class Request(msgspec.Struct, forbid_unknown_fields=True):
    """What a browser at `address` wants of a VO. `root` is the fingerprint in its token."""

    vo: str
    address: Annotated[str, msgspec.Meta(max_length=ADDRESS_MAX)]
    user: str = ""
    password: str = ""
    method: str = ""
    params: dict[str, Any] = {}
    root: bytes | None = None


@dataclass(eq=False, slots=True)
class SignIn:
    """One browser's session. `outcome` becomes what the front is told, or why there is no worker."""

    request: Request
    issued: Issued
    outcome: asyncio.Future[dict[str, str] | XosError] = field(default_factory=asyncio.Future)
    left: asyncio.Event = field(default_factory=asyncio.Event)
    began_s: float = field(default_factory=boot_clock_s)

    def is_over(self, runtime: VoRuntime, now_s: float) -> bool:
        """Tell whether the worker must end."""
        return self.left.is_set() or now_s - self.began_s >= LIFE_S or self.is_withdrawn(runtime)

    def is_withdrawn(self, runtime: VoRuntime) -> bool:
        """Tell whether the VO has withdrawn the session, its member or this node."""
        made = self.issued.credentials
        return runtime.is_out or runtime.revoked.is_revoked(made.sid, made.name, made.issued_at)


def check_room(present: list[tuple[str, str]], user: str, vo: str) -> None:
    """Raise TryLater unless a member may sign in beside the `present` rows of (user, VO)."""
    if len(present) >= SIGN_INS_MAX:
        raise TryLater(f"this console is full: it serves {SIGN_INS_MAX} sign-ins at a time", "try again later")
    if present.count((user, vo)) >= SIGN_INS_EACH_MAX:
        raise TryLater(f"you are signed in here {SIGN_INS_EACH_MAX} times", "sign out in another browser, or wait 30 minutes")


class Guesses:
    """Slows down an address whose requests fail, and bounds the requests of all addresses together."""

    def __init__(self) -> None:
        self._attempts = Attempts(free=FREE_GUESSES)
        self._waiting = 0

    @contextlib.contextmanager
    def counted(self, address: str, *, is_free: bool = False, stays: bool = False) -> Iterator[None]:
        """Count the block if it fails, or if it `stays` counted until `forgive`. Raises TryLater."""
        if self._waiting >= REQUESTS_MAX:
            raise TryLater("too many people are signing in at once", "try again")
        if not is_free:
            self._attempts.begin(source_of(address), time.monotonic())
        self._waiting += 1
        try:
            yield
        except XosError as error:
            stays = not (error.retry or error.code in (CodeNeeded.code, FactorNeeded.code))
            raise
        finally:
            self._waiting -= 1
            if not (stays or is_free):
                self.forgive(address)

    def forgive(self, address: str) -> None:
        """Take one attempt back."""
        self._attempts.succeeded(source_of(address), clear=False)


class Consoles(Component):
    """The sign-ins of this node. `gids(user, vo)` are the numbers of a member's groups. For `hosting()` see `workers.running`."""

    def __init__(
        self,
        node: Node,
        seats: Seats,
        uid_for: Callable[[str, str], int],
        gids: Callable[[str, str], tuple[int, ...]],
        hosting: Callable[[], workers.Hosting | None],
    ) -> None:
        self._node = node
        self._seats = seats
        self._uid_for = uid_for
        self._gids = gids
        self._hosting = hosting
        self._origin = ""
        self._has_wildcard = False
        self._guesses = Guesses()
        self._sign_ins: set[SignIn] = set()
        self._tasks = Tasks()

    async def run(self) -> None:
        for folder in self._node.paths.sign_ins.glob("*"):  # the workers of the last xosd may still be ending
            workers.remove_place(folder)
        methods: dict[str, Handler] = {
            "console.status": self._status,
            "console.certificate": self._certificate,
            "console.serve": self._serve,
            "console.ask": self._ask,
            "console.sign_in": self._sign_in,
        }
        self._node.add_server(await rpc.serve_unix(self._node.paths.console_socket, methods, allowed_uid=0))

    def facts(self, vo: str) -> dict[str, Any]:  # noqa: ARG002  # the interface
        return {"console": self._origin} if self._origin else {}

    @property
    def trouble(self) -> str:
        """A line for `xos status` while the console is switched on and no front listens."""
        paths = self._node.paths
        if self._origin or (setting := usable_settings(paths).console) is None:
            return ""
        return f"the console at {setting.origin} has not started; see {paths.log}/{CONSOLE_SERVICE}.log"

    async def end_all_of(self, account: Account) -> None:
        """Sign a member out of every browser, and wait until the workers have ended."""
        ending = {one for one in self._sign_ins if (one.request.user, one.request.vo) == (account.user, account.vo)}
        for one in ending:
            one.left.set()
        while ending & self._sign_ins:
            await asyncio.sleep(LOOK_S)

    def _setting(self) -> SharedConsole:
        if (setting := usable_settings(self._node.paths).console) is None:
            raise NotFound("the console of this machine is switched off")
        return setting

    async def _status(self, _call: ServerCall) -> Any:
        """Answer `{origin, vos}`. The origin is empty while no front listens."""
        return {"origin": self._origin, "vos": sorted(self._node.vos)}

    async def _certificate(self, _call: ServerCall) -> Any:
        """Answer the console's chain and key as their files have them now."""
        pem, self._has_wildcard = await asyncio.to_thread(switch.read_certificate, self._setting())
        return pem

    async def _serve(self, call: ServerCall) -> None:
        """The front keeps this call open while it listens."""
        self._origin = str(Origin.parse(self._setting().origin))
        try:
            await call.receive()
        finally:
            self._origin = ""

    def _read(self, call: ServerCall) -> tuple[Request, VoRuntime]:
        self._setting()
        request = params_as(call, Request)
        runtime = self._node.vos.get(request.vo)
        if runtime is None or runtime.is_out or request.root not in (None, runtime.entry.root_sha256):
            raise NotFound("this console does not serve that VO", "ask the VO's administrators for the address of theirs")
        return request, runtime

    async def _ask(self, call: ServerCall) -> Any:
        """Make one of the PUBLIC calls of a VO's CDA, without this node's credentials."""
        request, runtime = self._read(call)
        if request.method not in PUBLIC:
            raise PermissionRefused("the console does not pass this request on")
        is_poll, stays = request.method == "finish_login", request.method in ("begin_login", "apply")
        with self._guesses.counted(request.address, is_free=is_poll or request.method == "provider_names", stays=stays):
            answer = await _cda(runtime).call(request.method, request.params)
        if is_poll and "ticket" in answer:
            self._guesses.forgive(request.address)
        return answer

    async def _sign_in(self, call: ServerCall) -> None:
        """Send the EVENT `{tag, socket}` when a worker serves the member. The call and the sign-in end together."""
        request, runtime = self._read(call)
        check_user(request.user)
        try:
            with self._guesses.counted(request.address):
                issued = await _cda(runtime).login(request.user, request.password)
        except XosError as error:
            runtime.admission.refuse("anonymous", "console.sign_in", f"{request.user}: {error.message}", request.address)
            raise
        sign_in = SignIn(msgspec.structs.replace(request, password=""), issued)
        self._tasks.start(self._keep(sign_in, runtime), "sign-in")  # it cleans up after this call is cancelled
        try:
            if isinstance(outcome := await asyncio.shield(sign_in.outcome), XosError):
                raise outcome
            call.send_event(outcome)
            await sign_in.left.wait()
        finally:
            sign_in.left.set()

    async def _keep(self, sign_in: SignIn, runtime: VoRuntime) -> None:
        user, vo = sign_in.request.user, runtime.vo
        failure: XosError = TryLater("your console could not be started", "the machine's owner finds the reason in xosd.log")
        try:
            account = Account(user, vo, self._uid_for(user, vo))
            await _wait_heard(lambda: user in runtime.users and runtime.users[user].state == "active")  # a newcomer
            await self._seats.check_member(account, sign_in.request.address)
            check_room([(one.request.user, one.request.vo) for one in self._sign_ins], user, vo)
            self._sign_ins.add(sign_in)
            await self._work(sign_in, runtime, Account(user, vo, self._uid_for(user, vo)))  # a mapping may have changed the uid
        except XosError as error:
            log.info("the sign-in of %s@%s: %s", user, vo, error.line())
            failure = error
        finally:
            self._sign_ins.discard(sign_in)
            sign_in.left.set()
            if not sign_in.outcome.done():
                sign_in.outcome.set_result(failure)
        await _wait_heard(lambda: sign_in.is_withdrawn(runtime))
        if not sign_in.is_withdrawn(runtime):  # its agent never ran, or was killed
            await _log_out(runtime, sign_in.issued)

    async def _work(self, sign_in: SignIn, runtime: VoRuntime, account: Account) -> None:
        paths, origin, tag = self._node.paths, Origin.parse(self._setting().origin), secrets.token_hex(8)
        apps = origin.of_apps(tag) if self._has_wildcard or not origin.has_tls else ""
        gids = self._gids(account.user, account.vo)
        await _audit(runtime, sign_in, "console.sign_in")
        async with workers.running(
            paths, tag, account, gids=gids, issued=sign_in.issued, origin=str(origin), apps=apps, hosting=self._hosting()
        ) as worker:
            sign_in.outcome.set_result({"tag": tag, "socket": str(paths.sign_ins / tag / workers.SOCKET)})
            while not (worker.is_lost or sign_in.is_over(runtime, boot_clock_s())):
                await asyncio.sleep(LOOK_S)
            sign_in.left.set()
        await _audit(runtime, sign_in, "console.sign_out")


def _cda(runtime: VoRuntime, issued: Issued | None = None) -> CdaClient:
    return CdaClient(runtime.issued.trust, runtime.entry.endpoints, lambda: issued.identity if issued else None)


async def _wait_heard(has_heard: Callable[[], bool]) -> None:
    """Give this node time to hear of a change in the VO."""
    end_s = time.monotonic() + SYNC_S
    while not has_heard() and time.monotonic() < end_s:
        await asyncio.sleep(LOOK_S)


async def _log_out(runtime: VoRuntime, issued: Issued) -> None:
    try:
        await _cda(runtime, issued).call("logout")
    except XosError as error:
        log.warning("an unused session stays listed until it expires: %s", error.line())


async def _audit(runtime: VoRuntime, sign_in: SignIn, what: str) -> None:
    detail: dict[str, str | int | bool] = {"address": sign_in.request.address, "sid": sign_in.issued.credentials.sid}
    who = f"user {sign_in.request.user}@{runtime.vo}"
    await runtime.audit.write(AuditRecord(at=int(time.time()), vo=runtime.vo, who=who, what=what, allowed=True, detail=detail))
