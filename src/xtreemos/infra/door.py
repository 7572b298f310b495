"""`python -m xtreemos.infra.door LISTENER KEEPER`: the door by which programs of any language reach their VO's topics.

A program connects to a Unix socket and speaks NATS's own text protocol. The kernel says whose program it is; the door logs in to the fabric as that
user, on a link for this program alone, and copies bytes from then on, those of the program through a `Screen`. It holds no keys. `keeper` started it, proves for it who
the users are, and tells it which server answers: programs on any other one are cut, so that they connect again, instead of waiting for a frozen server.

Both arguments are descriptors. The door ends when it was idle for a while, or its keeper is gone; the next program has a new one started.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
import ssl
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final, cast

from xtreemos.errors import EXIT_PERMISSION, PermissionRefused, TryLater, XosError
from xtreemos.fabric import rpc
from xtreemos.fabric.rpc import ServerCall
from xtreemos.fabric.rpcsockets import reached_by, secured
from xtreemos.foundation.daemon import run_daemon, take_descriptors
from xtreemos.foundation.guestsockets import GuestSocket, start_interrupting, stop_interrupting
from xtreemos.foundation.listener import accept_each
from xtreemos.foundation.peers import peer_ids
from xtreemos.infra import wire
from xtreemos.infra.replies import Deliveries, Restrictions
from xtreemos.infra.screen import SIEVES_TOPICS, BadMessage, Screen

log = logging.getLogger("xtreemos.infra.door")

IDLE_S: Final = 600.0
ORPHAN_S: Final = 10.0
"""Without a keeper programs go on for so long: their next door is there by then."""
LINKS_EACH_MAX: Final = 256
"""Programs of one user that are connected at a time."""
BYTES_EACH_S_MAX: Final = 64 << 20
"""What all programs of one user may publish in a second; beyond it they are read more slowly."""
WRITE_HIGH_BYTES: Final = 256 << 10
LET_IN_S: Final = 10.0
DIAL_S: Final = 3.0
AGAIN_S: Final = 0.1
FAREWELL_S: Final = 5.0
"""Who does not read what was sent before a link ended is cut."""


class DoorFull(TryLater):
    """A user has as many programs connected to topics on this machine as one may have; this one was not let in. End some."""

    code = "door-full"


@dataclass
class User:
    """What the programs of one uid take together."""

    links: set[asyncio.Task[None]] = field(default_factory=set)
    paid_until_s: float = 0.0
    """What was published so far is within the limit once the loop's clock shows this."""

    def spend(self, count: int, now_s: float) -> float:
        """Count bytes; return how long to read nothing now. A second's worth may come at once."""
        self.paid_until_s = max(self.paid_until_s, now_s) + count / BYTES_EACH_S_MAX
        return self.paid_until_s - now_s - 1.0


class _Turn:
    """The event loop reads and closes programs' sockets by itself, where no `GuestSocket` can keep it from lingering."""

    def __init__(self) -> None:
        self._is_protected = False

    def protect(self) -> None:
        """Interrupt every such wait until the loop's next turn. One timer serves all connections."""
        if not self._is_protected:
            self._is_protected = True
            asyncio.get_running_loop().call_soon(self._end, start_interrupting())

    def _end(self, timer: Any) -> None:
        self._is_protected = False
        stop_interrupting(timer)


_TURN: Final = _Turn()
_READ: Final = memoryview(bytearray(256 << 10))
"""All connections read into this buffer, and copy from it at once."""


class Side(asyncio.BufferedProtocol):
    """One of the two connections of a link: read by lines first, and copied to the other side once they are joined."""

    def __init__(self, user: User | None = None) -> None:
        """`user`: whose bytes are counted that come from here."""
        self._user = user
        self._transport: asyncio.Transport | None = None
        self._held = bytearray()
        self._news = asyncio.Event()
        self._other: Side | None = None
        self._screen: Screen | Deliveries | None = None
        self._why_still: set[str] = set()
        self.ended = asyncio.Event()

    # -- what asyncio calls

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)  # uvloop's is one in all but its ancestry
        self._transport.set_write_buffer_limits(high=WRITE_HIGH_BYTES)

    def get_buffer(self, _sizehint: int) -> memoryview:
        if self._user is not None:
            _TURN.protect()
        return _READ

    def buffer_updated(self, count: int) -> None:
        data = bytes(_READ[:count])
        if self._user is not None:
            loop = asyncio.get_running_loop()
            if (rest_s := self._user.spend(len(data), loop.time())) > 0:
                self.hold("limit")
                loop.call_later(rest_s, self.let_go, "limit")
        if self._other is not None:
            self._pass(self._other, data)
            return
        self._held += data
        if len(self._held) > wire.INFO_BYTES_MAX:
            self.hold("lines")
        self._news.set()

    def pause_writing(self) -> None:
        if self._other is not None:
            self._other.hold("other side")

    def resume_writing(self) -> None:
        if self._other is not None:
            self._other.let_go("other side")

    def connection_lost(self, _error: Exception | None) -> None:
        if self._user is not None:
            _TURN.protect()
        self.ended.set()
        self._news.set()

    # -- what the door does

    def hold(self, why: str) -> None:
        """Read nothing more until `let_go` was called for every reason."""
        if not self._why_still and self._transport is not None and not self._transport.is_closing():
            self._transport.pause_reading()
        self._why_still.add(why)

    def let_go(self, why: str) -> None:
        """One reason to read nothing is over."""
        self._why_still.discard(why)
        if not self._why_still and self._transport is not None and not self._transport.is_closing():
            self._transport.resume_reading()

    def write(self, data: bytes | bytearray) -> None:
        """Send, unless this side has ended."""
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(data)

    async def line(self, bytes_max: int) -> bytes:
        """Return the next line, with its end. ConnectionError: there is none, or it is longer."""
        while (end := self._held.find(b"\n")) < 0:
            if self.ended.is_set() or len(self._held) > bytes_max:
                raise ConnectionError("no line came")
            self._news.clear()
            await self._news.wait()
        found = bytes(self._held[: end + 1])
        del self._held[: end + 1]
        return found

    def join(self, other: Side, screen: Screen | Deliveries | None = None, first: bytes = b"") -> None:
        """Copy everything to `other` from now on, beginning with the line `first` that was read already."""
        self._other, self._screen = other, screen
        self._pass(other, first + self._held)
        self._held.clear()
        self.let_go("lines")

    def _pass(self, other: Side, data: bytes) -> None:
        try:
            other.write(self._screen.feed(data) if self._screen else data)
        except BadMessage as error:
            self.hold("bad message")
            other.abort()
            self.write(wire.refusal(error.line()))

    def close(self) -> None:
        """End it when what was written has gone out, or soon anyway."""
        if self._transport is not None:
            self._transport.close()
            asyncio.get_running_loop().call_later(FAREWELL_S, self.abort)

    def abort(self) -> None:
        """End it now."""
        if self._transport is not None:
            self._transport.abort()


@dataclass(frozen=True)
class Place:
    """The server that programs are connected to."""

    server: str
    tls: ssl.SSLContext
    tls_name: str


class Door:
    """The process."""

    def __init__(self, listener: socket.socket, line: socket.socket) -> None:
        self._users: dict[int, User] = {}
        self._place: Place | None = None
        self._void = False
        self._vo = ""
        self._moved = asyncio.Condition()
        self._servers: dict[Side, str] = {}
        self._keeper = rpc.over_unix(line, {"at": self._at}, ours_odd=True, label="the keeper of the door")
        self._stop_taking: Callable[[], None] = accept_each(listener, self._taken)
        self._changed = asyncio.Event()
        """Set when the last program has left or the keeper is gone."""
        self._keeper.lost.add_done_callback(lambda _lost: self._changed.set())

    async def main(self) -> None:
        """Serve until nobody has come for a while, or the keeper is gone."""
        while not self._keeper.is_lost:
            self._changed.clear()
            try:
                async with asyncio.timeout(None if self._users else IDLE_S):
                    await self._changed.wait()
            except TimeoutError:
                if not self._users:
                    break
        self._stop_taking()  # whoever comes now has the keeper start the next door
        tasks = [task for user in self._users.values() for task in user.links]
        if tasks:
            await asyncio.wait(tasks, timeout=ORPHAN_S)

    async def _at(self, call: ServerCall) -> Any:
        """The keeper says which server answers now ("": none), and if none does because the keeper's own credentials are `void`."""
        server = str(call.params["server"])
        if server:
            tls = ssl.create_default_context(cadata=str(call.params["ca"]))
            tls.minimum_version = ssl.TLSVersion.TLSv1_3
            self._vo = str(call.params.get("vo", ""))
            self._place = Place(server, tls, str(call.params["tls_name"]))
        else:
            self._place = None
        self._void = call.params.get("void") is True
        async with self._moved:
            self._moved.notify_all()
        for side, used in list(self._servers.items()):
            if used != server:
                side.abort()
        return {}

    # -- programs

    def _taken(self, sock: socket.socket, _address: object) -> None:
        _pid, uid = peer_ids(sock)
        user = self._users.setdefault(uid, User())
        task = asyncio.get_running_loop().create_task(self._link(sock, uid, user), name=f"program of {uid}")
        user.links.add(task)

        def left(task: asyncio.Task[None]) -> None:
            user.links.discard(task)
            if not user.links and self._users.get(uid) is user:
                del self._users[uid]
            if not self._users:
                self._changed.set()
            if not task.cancelled() and task.exception() is not None:
                log.error("a link failed", exc_info=task.exception())

        task.add_done_callback(left)

    async def _link(self, sock: socket.socket, uid: int, user: User) -> None:
        """One program, from its coming to its end."""
        _transport, program = await asyncio.get_running_loop().connect_accepted_socket(lambda: Side(user), sock)
        server: Side | None = None
        try:
            if len(user.links) > LINKS_EACH_MAX:
                raise DoorFull(f"{LINKS_EACH_MAX} of your programs are connected to topics here, which is the most", "end some")
            async with asyncio.timeout(LET_IN_S):
                server = await self._let_in(program, uid)
            ends = [asyncio.ensure_future(side.ended.wait()) for side in (program, server)]
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
            for end in ends:
                end.cancel()
        except XosError as error:
            refused = "Authorization Violation: " if error.exit_code == EXIT_PERMISSION else ""  # libraries know these two words
            pending = "Authorization Pending: " if error.code == wire.Unconfirmed.code else ""  # `topics` waits for that
            program.write(wire.refusal(refused + pending + error.line()))
        except TimeoutError:
            program.write(wire.refusal("the fabric cannot be reached; try again"))
        except ConnectionError:
            log.debug("a program of uid %d left before it was let in", uid)
        finally:
            if server is not None:
                self._servers.pop(server, None)
                server.close()
            program.close()

    async def _let_in(self, program: Side, uid: int) -> Side:
        """Log a program in; returns its server's side. It has seen nothing but INFO until then, so another server or token can be tried unseen."""
        first, refused = b"", ""
        while True:
            server, info = await self._dial()
            try:
                if not first:
                    program.write(wire.info_line(info, self._vo))
                    first = await program.line(wire.LINE_BYTES_MAX)
                greeting = first if wire.is_greeting(first) else b""
                proof = await self._keeper.call("prove", {"uid": uid, "nonce": info["nonce"], "refused": refused})
                server.write(wire.connect_line(greeting, token=proof["token"], signature=proof["signature"], name=f"topics of {proof['user']}"))
                if await self._is_taken(server, program):
                    restrictions = Restrictions(wire.tags(proof["token"]))
                    server.join(program, Deliveries(restrictions) if restrictions else None)
                    allowed, denied = wire.publish_rights(proof["token"])
                    screen = None if allowed == [SIEVES_TOPICS] else Screen(allowed, denied, restrictions)
                    program.join(server, screen, b"" if greeting else first)
                    return server
                refused = proof["token"]
            except BaseException:
                self._drop(server)
                raise
            self._drop(server)

    async def _is_taken(self, server: Side, program: Side) -> bool:
        """Tell whether the server has let us in. What it says to the program's CONNECT is passed on."""
        server.write(b"PING\r\n")
        try:
            while not (answer := await server.line(wire.LINE_BYTES_MAX)).startswith(b"PONG"):
                if answer.startswith(b"-ERR"):
                    log.info("the fabric refused a program: %s", answer.decode(errors="replace").strip())
                    return False
                program.write(answer)
        except ConnectionError:
            return False
        return True

    async def _dial(self) -> tuple[Side, dict[str, Any]]:
        """Connect to the server that the keeper names, waiting for its word if there is none; again until one answers."""
        while True:
            async with self._moved:
                await self._moved.wait_for(lambda: self._place is not None or self._void)
                place = self._place
            if place is None:
                raise PermissionRefused("the VO takes the session by which you are here no more", "log in again: xos login USER@VO")
            host, _, port = place.server.rpartition(":")
            side = Side()
            self._servers[side] = place.server
            try:
                async with asyncio.timeout(DIAL_S):
                    sock = await reached_by(None, host, int(port), DIAL_S)
                    await secured(sock, side, context=place.tls, name=place.tls_name, farewell_s=FAREWELL_S)
                    return side, wire.parse_info(await side.line(wire.INFO_BYTES_MAX))
            except (OSError, ValueError) as error:  # TimeoutError is an OSError
                self._drop(side)
                log.info("%s does not answer: %s", place.server, str(error) or type(error).__name__)
                await asyncio.sleep(AGAIN_S)
            except BaseException:
                self._drop(side)
                raise

    def _drop(self, server: Side) -> None:
        self._servers.pop(server, None)
        server.abort()


def main() -> int:
    """Entry point of the process."""
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s: %(message)s", stream=sys.stderr)
    take_descriptors()
    listener, line = GuestSocket(fileno=int(sys.argv[1])), socket.socket(fileno=int(sys.argv[2]))

    async def serve() -> None:
        await Door(listener, line).main()

    with contextlib.suppress(KeyboardInterrupt):
        run_daemon(serve())
    return 0


if __name__ == "__main__":
    sys.exit(main())
