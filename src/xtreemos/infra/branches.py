"""One program's connection to topics at a site with heads, which has a branch to the core's fabric and one to the site's. Pure.

The *local* topics are those that the VO's rules do not restrict. A message on such a topic goes to both fabrics, with a header
that marks it as sent twice, and a subscription is made at both. Subscribers of the same site take the site's copy and drop the
core's, so their messages take the same path whether or not a core node is up. A queue group must be served once in the whole VO,
so its members do the opposite. A message that goes to one fabric only has no mark, and is always delivered.

No server forwards anything to another fabric. A head therefore sees only what its own site publishes on local topics. Restricted
topics, requests and their replies take only the core's branch, and whatever a head sends of these kinds is dropped.

Each batch of messages to the core is followed by a PING, and kept until its PONG. A new connection to the core repeats the
unconfirmed batches, so a failover loses nothing. Where the door cannot make up for a lost server, it disconnects the program, which
then knows of the gap and repeats its unconfirmed messages.

Source: the client protocol of NATS (docs.nats.io, "Client Protocol").
"""

from __future__ import annotations

import zlib
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Literal, NamedTuple

from xtreemos.infra import wire
from xtreemos.infra.replies import NOT_LOCAL, OPEN, RESTRICTED, UNNAMED_RESTRICTED, Restrictions
from xtreemos.infra.screen import PAYLOAD_BYTES_MAX, SERVERS_HEADERS, BadMessage, Screen

Branch = Literal["core", "site"]
CORE: Final[Branch] = "core"
SITE: Final[Branch] = "site"
SUBSCRIPTIONS_MAX: Final = 1000
BACKLOG_BYTES_MAX: Final = 16 << 20
"""Of the messages that are kept for the core. It exceeds what the buffers of a connection hold."""
KEPT_BATCHES_MAX: Final = 4096
"""Beyond so many unanswered batches, messages that have gone to the core are not kept."""
BATCHES_MAX: Final = 2 * KEPT_BATCHES_MAX
"""Beyond so many, the program is not read."""
SILENT_PINGS_MAX: Final = 6
"""Each server pings every 5 s. A program that sends nothing for so many pings is disconnected."""
RUN_DIGITS_MAX: Final = 5
"""Of the size of a message in a run. So each has room for the mark."""
GAP: Final = b'INFO {"xos_gap":true}\r\n'
_PING, _PONG, _NO_HEADERS = b"PING\r\n", b"PONG\r\n", b"NATS/1.0\r\n\r\n"
_SIZE_COUNTS: Final = {b"PUB": 1, b"HPUB": 2, b"MSG": 1, b"HMSG": 2}
_VIOLATION: Final = b"-ERR 'Permissions Violation"


class Operation(NamedTuple):
    """One line of the protocol, or a run of messages that differ only in their payloads. The `arguments` of a message lack its sizes."""

    name: bytes
    arguments: list[bytes]
    headers: bytes = b""
    payloads: Sequence[bytes] = ()

    def to_bytes(self) -> bytes:
        """Encode the messages; their `name` is PUB or MSG."""
        start, headers, head_bytes = self.start(), self.headers, len(self.headers)
        return b"".join([b"%b%d\r\n%b%b\r\n" % (start, head_bytes + len(one), headers, one) for one in self.payloads])

    def start(self) -> bytes:
        """Return the line of each message up to its size."""
        line = b" ".join([self.name, *self.arguments])
        return b"H%b %d " % (line, len(self.headers)) if self.headers else line + b" "


def _extend_run(first: Operation, payloads: list[bytes], data: bytes, at: int) -> int:
    """Append the payloads of the short messages from `at` on that are otherwise equal to `first`, and return where they end.

    Such messages come by the hundred thousand, and are then judged once.
    """
    start, headers = first.start(), b"\r\n" + first.headers
    while data.startswith(start, at):
        digits = at + len(start)
        line_end = data.find(headers, digits, digits + RUN_DIGITS_MAX + len(headers))
        if line_end < 0 or not (size := data[digits:line_end]).isdigit():
            break
        begin, end = line_end + len(headers), line_end + 2 + int(size)
        if end < begin or not data.startswith(b"\r\n", end):
            break
        payloads.append(data[begin:end])
        at = end + 2
    return at


class Parser:
    """Cuts the bytes of a program or a server into operations."""

    def __init__(self) -> None:
        self._held = b""

    def feed(self, data: bytes) -> Iterator[Operation]:
        """Yield the operations that are complete. Raises BadMessage."""
        data, at = self._held + data, 0
        while end := data.find(b"\n", at) + 1:
            name, *arguments = [one for one in data[at:end].rstrip(b"\r\n").replace(b"\t", b" ").split(b" ") if one] or [b""]
            name = name.upper()
            if not (count := _SIZE_COUNTS.get(name)):
                at = end
                yield Operation(name, arguments)
                continue
            if len(arguments) <= count or not all(one.isdigit() and len(one) < 10 for one in arguments[-count:]):
                raise BadMessage("a line that begins a message cannot be read")
            head_bytes, size = int(arguments[-2]) if count == 2 else 0, int(arguments[-1])
            if not head_bytes <= size <= PAYLOAD_BYTES_MAX:
                raise BadMessage(f"a message is longer than {PAYLOAD_BYTES_MAX} bytes, or shorter than its headers")
            if len(data) < (after := end + size + 2):
                break
            if data[after - 2 : after] != b"\r\n":
                raise BadMessage("a message is longer than its line says")
            payloads = [data[end + head_bytes : end + size]]
            messages = Operation(name[-3:], arguments[:-count], data[end : end + head_bytes], payloads)
            at = _extend_run(messages, payloads, data, after) if size < 10**RUN_DIGITS_MAX else after
            yield messages
        if (end or len(data)) - at > wire.INFO_BYTES_MAX:
            raise BadMessage("a line is too long")
        self._held = data[at:]


class LocalTopics:
    """The topics that a site carries, by the tags of the tokens of both fabrics. Either token can exclude a topic."""

    def __init__(self, tags: list[str]) -> None:
        self._has_none = UNNAMED_RESTRICTED in tags or NOT_LOCAL in tags
        self._excluded = {
            b"_INBOX",
            b"_R_",
            *(tag.partition(":")[2].encode() for tag in tags if tag.startswith((OPEN, RESTRICTED))),
        }

    def __contains__(self, subject: bytes) -> bool:
        """Tell whether a topic is local, or whether a pattern can match local topics."""
        if not subject.decode(errors="replace").isprintable():  # a client may split the line there, and so read another topic
            return False
        return not (self._has_none or subject.startswith(b"$") or subject.partition(b".")[0] in self._excluded)


@dataclass(slots=True)
class _Subscription:
    pattern: bytes
    queue: bytes
    is_at_site: bool = False
    count: int = 0
    count_max: int = 0


@dataclass(slots=True, eq=False)
class _Batch:
    """What was sent before one PING. `needs_core` is the subject of a message in it that the site does not carry."""

    messages: bytearray = field(default_factory=bytearray)
    needs_core: bytes = b""
    answer: bytes = b""
    """For the program, once no branch in `awaited` is left."""
    awaited: set[Branch] = field(default_factory=set)
    is_incomplete: bool = False
    """Whether some of its messages were not kept, so that it cannot be repeated."""


@dataclass(slots=True)
class _Server:
    """The state of a connected branch."""

    restrictions: Restrictions
    screen: Screen
    is_resuming: bool = False
    """Whether subscriptions were repeated on it, and are not confirmed yet."""
    parser: Parser = field(default_factory=Parser)
    unconfirmed: deque[_Batch] = field(default_factory=deque)
    outgoing: bytearray = field(default_factory=bytearray)


class Step(NamedTuple):
    """The bytes to write. With `ends`, the program is disconnected afterwards."""

    to_program: bytes
    to_servers: dict[Branch, bytes]
    ends: bool


class Branches:
    """The state of one program's connection. Events are methods, and `step` returns their effects."""

    def __init__(self, site: str, greeting: Mapping[str, Any], core_tags: list[str]) -> None:
        """`greeting`: the fields of the program's CONNECT. `core_tags`: those of the latest token from a core node, if any."""
        self._site = site.encode()
        self._is_verbose, self._wants_headers = greeting.get("verbose", True) is True, greeting.get("headers") is True
        self._is_ours = greeting.get("lang") == wire.OUR_CLIENT
        self._tags: dict[Branch, list[str]] = {CORE: core_tags, SITE: []}
        self._local = LocalTopics(core_tags)
        self._servers: dict[Branch, _Server] = {}
        self._subscriptions: dict[bytes, _Subscription] = {}
        self._parser = Parser()
        self._batch = _Batch()
        self._batches: deque[_Batch] = deque()
        self._backlog_bytes = 0
        self._expects_core = True
        self._is_site_unflushed = False
        """Whether a message or a subscription has gone to the site since the last PING there."""
        self._silent_pings = 0
        self._to_program = bytearray()
        self._ends = False

    def step(self) -> Step:
        """Return the effects of the events since the last step."""
        while self._batches and not self._batches[0].awaited:
            self._to_program += self._batches.popleft().answer
        to_servers = {branch: bytes(server.outgoing) for branch, server in self._servers.items() if server.outgoing}
        step = Step(bytes(self._to_program), to_servers, self._ends)
        self._to_program.clear()
        for server in self._servers.values():
            server.outgoing.clear()
        return step

    @property
    def is_full(self) -> bool:
        """Whether the program must not be read until a server has answered, or the core has returned or is given up."""
        return len(self._batches) > BATCHES_MAX or (self._backlog_bytes > BACKLOG_BYTES_MAX and CORE not in self._servers)

    # -- branches come and go

    def attach(self, branch: Branch, token: str) -> None:
        """A server has accepted `token`. The core gets the subscriptions again, and the messages that it has not confirmed.

        A head gets no existing subscription yet: a message in flight could be lost or doubled when its path changes.
        """
        self._tags[branch] = wire.tags(token)
        self._local = LocalTopics(self._tags[CORE] + self._tags[SITE])
        restrictions = Restrictions(self._tags[branch])
        screen = Screen(*wire.publish_rights(token), restrictions)
        server = self._servers[branch] = _Server(restrictions, screen)
        if branch == SITE:
            return
        self._expects_core, server.is_resuming = True, bool(self._subscriptions)
        for sid, subscription in self._subscriptions.items():
            self._subscribe_at(branch, sid, subscription)
        if server.is_resuming:
            server.outgoing += _PING
        for batch in self._batches:
            if branch in batch.awaited:
                server.outgoing += server.screen.feed(bytes(batch.messages)) + _PING
                server.unconfirmed.append(batch)

    def detach(self, branch: Branch) -> None:
        """A server is lost. The program is disconnected if the other one cannot stand in, and gets no further PONG."""
        del self._servers[branch]
        if not self._servers or self._depends_on(branch):
            self._ends = True
            self._batches.clear()
        elif branch == CORE:
            moved = {sid: one for sid, one in self._subscriptions.items() if not one.is_at_site and one.pattern in self._local}
            for sid, subscription in moved.items():
                self._subscribe_at(SITE, sid, subscription)
            if moved:
                self._report_gap()

    def _depends_on(self, branch: Branch) -> bool:
        """Tell whether messages may be lost with a server. The core's copy does not replace the site's, because subscribers drop it."""
        batches = [self._batch, *(batch for batch in self._batches if branch in batch.awaited)]
        if branch == CORE:
            return any(batch.is_incomplete for batch in batches)
        is_unconfirmed = self._is_site_unflushed or any(SITE in batch.awaited for batch in batches)
        return is_unconfirmed or any(one.is_at_site for one in self._subscriptions.values())

    def expect_core(self) -> None:
        """A core node is reachable again. Keep messages for it, although its branch has not returned yet."""
        self._expects_core = True

    def give_up_core(self) -> None:
        """No core node is reachable. Drop what was kept for the core, and keep nothing more until it returns."""
        self._expects_core, self._backlog_bytes = False, 0
        for batch in self._batches:
            if CORE in batch.awaited:
                batch.awaited.remove(CORE)
                batch.messages.clear()
                if batch.needs_core:
                    batch.answer = wire.core_needed("Publish", batch.needs_core) + batch.answer

    def _report_gap(self) -> None:
        if self._is_ours and self._subscriptions:
            self._to_program += GAP

    # -- from the program

    def from_program(self, data: bytes) -> None:
        """Take bytes of the program. Raises BadMessage."""
        self._silent_pings = 0
        for operation in self._parser.feed(data):
            name, arguments = operation.name, operation.arguments
            if name == b"PUB" and len(arguments) <= 2:
                self._publish(operation)
            elif name == b"SUB" and len(arguments) in (2, 3):
                self._subscribe(arguments[-1], _Subscription(arguments[0], b"".join(arguments[1:-1])))
            elif name == b"UNSUB" and len(arguments) in (1, 2) and all(one.isdigit() and len(one) < 19 for one in arguments[1:]):
                self._limit(arguments[0], int(b"".join(arguments[1:]) or 0))
            elif name == b"PING":
                self._close_batch(_PONG)
            elif name not in (b"PONG", b""):
                raise BadMessage("a line is not of the NATS protocol")
            if self._is_verbose and name not in (b"PING", b"PONG", b""):
                self._to_program += b"+OK\r\n" * max(1, len(operation.payloads))
        if self._batch.messages and len(self._batches) >= KEPT_BATCHES_MAX and CORE in self._servers:
            self._batch.messages.clear()  # a program that publishes without reading must not block
            self._batch.is_incomplete = True
        elif self._batch.messages:
            self._close_batch(b"")

    def _mark(self, subject: bytes) -> bytes:
        """Return the end of a marked message's headers. It depends on the topic, because a program may copy headers to another one."""
        return b"Xos-Site: %b %08x\r\n\r\n" % (self._site, zlib.crc32(subject))

    def _publish(self, message: Operation) -> None:
        subject, headers = message.arguments[0], message.headers
        is_local = SITE in self._servers and len(message.arguments) == 1 and subject in self._local
        if is_local and headers and (SERVERS_HEADERS.search(headers) or not headers.endswith(b"\r\n\r\n")):
            is_local = False
        if is_local and self._expects_core:
            headers = (headers or _NO_HEADERS)[:-2] + self._mark(subject)
            if not (is_local := len(headers) + len(message.payloads[0]) <= PAYLOAD_BYTES_MAX):
                headers = message.headers
        data = Operation(b"PUB", message.arguments, headers, message.payloads).to_bytes()
        if is_local:
            self._servers[SITE].outgoing += data
            self._is_site_unflushed = True
        if self._expects_core:
            self._batch.messages += data
            if (core := self._servers.get(CORE)) is not None:
                core.outgoing += data if is_local else core.screen.feed(data)
            if not is_local:
                self._batch.needs_core = subject
        elif not is_local:
            self._to_program += wire.core_needed("Publish", subject)

    def _close_batch(self, answer: bytes) -> None:
        batch, self._batch = self._batch, _Batch()
        batch.answer = answer
        if self._expects_core:
            batch.awaited.add(CORE)
        if answer and self._is_site_unflushed:
            batch.awaited.add(SITE)
            self._is_site_unflushed = False
        for branch in batch.awaited & self._servers.keys():
            self._servers[branch].outgoing += _PING
            self._servers[branch].unconfirmed.append(batch)
        self._batches.append(batch)
        self._backlog_bytes += len(batch.messages)
        if self._backlog_bytes > BACKLOG_BYTES_MAX and CORE in self._servers:  # the program does not read, so no PONG is seen
            for sent in self._batches:
                sent.is_incomplete |= bool(sent.messages)
                self._forget_messages(sent)

    def _forget_messages(self, batch: _Batch) -> None:
        self._backlog_bytes -= len(batch.messages)
        batch.messages.clear()

    def _subscribe(self, sid: bytes, subscription: _Subscription) -> None:
        if sid in self._subscriptions:
            return
        if len(self._subscriptions) >= SUBSCRIPTIONS_MAX:
            self._to_program += wire.refusal("maximum subscriptions exceeded")
            return
        self._subscriptions[sid] = subscription
        for branch in self._servers:
            self._subscribe_at(branch, sid, subscription)
        if self._is_ours and not (
            self._expects_core or subscription.is_at_site
        ):  # other clients subscribe to their inbox only once
            self._to_program += wire.core_needed("Subscription", subscription.pattern)

    def _subscribe_at(self, branch: Branch, sid: bytes, subscription: _Subscription) -> None:
        if branch == CORE or subscription.pattern in self._local:
            subscription.is_at_site |= branch == SITE
            self._is_site_unflushed |= branch == SITE
            self._servers[branch].outgoing += (
                b" ".join(filter(None, (b"SUB", subscription.pattern, subscription.queue, sid))) + b"\r\n"
            )

    def _limit(self, sid: bytes, count_max: int) -> None:
        """End a subscription after so many messages. Only the door can count them, because it drops some of each server's."""
        if (subscription := self._subscriptions.get(sid)) is None:
            return
        subscription.count_max = count_max
        if subscription.count >= count_max:
            del self._subscriptions[sid]
            for server in self._servers.values():
                server.outgoing += b"UNSUB %b\r\n" % sid

    # -- from the servers

    def from_server(self, branch: Branch, data: bytes) -> None:
        """Take bytes of a server. Raises BadMessage."""
        server = self._servers[branch]
        for operation in server.parser.feed(data):
            if operation.name == b"MSG" and len(operation.arguments) in (2, 3):
                self._deliver(branch, operation)
            elif operation.name == b"PONG":
                self._confirm(branch)
            elif operation.name == b"PING":
                server.outgoing += _PONG
                self._to_program += _PING
                self._silent_pings += 1
                self._ends |= self._silent_pings > SILENT_PINGS_MAX
            elif operation.name == b"-ERR":
                self._report_error(branch, wire.refusal(b" ".join(operation.arguments).strip(b"'").decode(errors="replace")))

    def _confirm(self, branch: Branch) -> None:
        server = self._servers[branch]
        if server.is_resuming:
            server.is_resuming = False
            self._report_gap()
        elif server.unconfirmed:
            batch = server.unconfirmed.popleft()
            batch.awaited.discard(branch)
            if branch == CORE:
                self._forget_messages(batch)

    def _report_error(self, branch: Branch, line: bytes) -> None:
        """Pass on the core's errors. A server that revokes a token closes its branch, which then returns with a new token."""
        if branch == CORE and b"User Authentication" not in line:
            self._to_program += line
            # The rules have changed. The program subscribes again, and is then told of the refusal where it expects one.
            self._ends |= self._servers[CORE].is_resuming or not line.startswith(_VIOLATION)

    def _deliver(self, branch: Branch, message: Operation) -> None:
        (subject, sid, *reply), headers = message.arguments, message.headers
        if (subscription := self._subscriptions.get(sid)) is None:
            return
        is_local = subscription.is_at_site and not reply and subject in self._local
        if branch == SITE and not (is_local and _matches(subscription.pattern, subject)):
            return
        if is_local and headers and headers.endswith(mark := self._mark(subject)):
            if branch == (SITE if subscription.queue else CORE):
                return
            headers = headers.removesuffix(mark) + b"\r\n"
            headers = b"" if headers == _NO_HEADERS else headers
        restrictions = self._servers[branch].restrictions
        if reply and restrictions and not restrictions.admits(subject, reply[0]):
            reply = []
        payloads = message.payloads[: subscription.count_max - subscription.count] if subscription.count_max else message.payloads
        self._to_program += Operation(b"MSG", [subject, sid, *reply], headers * self._wants_headers, payloads).to_bytes()
        subscription.count += len(payloads)
        if subscription.count_max:
            self._limit(sid, subscription.count_max)


def _matches(pattern: bytes, subject: bytes) -> bool:
    wanted, words = pattern.split(b"."), subject.split(b".")
    if wanted[-1] == b">" and len(words) >= len(wanted):
        wanted[-1:] = words[len(wanted) - 1 :]
    return len(wanted) == len(words) and all(one in (b"*", word) for one, word in zip(wanted, words, strict=True))
