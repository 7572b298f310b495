"""Screens what a program sends through the door. Pure.

A server checks the right to publish on a message's subject, but not on its reply subject, where another's answer will appear.

The screen must find the same message boundaries as the server, or a message could hide in another's payload. So a line that begins as
PUB or HPUB and is not plainly one ends the link. Source: nats-server, server/parser.go and `isReservedReply` in server/client.go.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Sequence
from typing import Final

from xtreemos.errors import UsageError
from xtreemos.infra.kept.model import overlap
from xtreemos.infra.replies import SHORT_PAYLOADS, Restrictions
from xtreemos.infra.wire import LINE_BYTES_MAX

PAYLOAD_BYTES_MAX: Final = 1 << 20
SIEVES_TOPICS: Final = "$g.*.fit.>"
"""Only a core node's sieve is limited to these. It is not screened: it passes on the reply subjects of others, which were."""
_SUBJECTS = rb"[ \t]+([^ \t\r\n]+)[ \t]+(?:([^ \t\r\n]+)[ \t]+)?"
_PUB = re.compile(rb"PUB" + _SUBJECTS + rb"()([0-9]{1,9})[ \t]*\r?\n", re.IGNORECASE)
_HPUB = re.compile(rb"HPUB" + _SUBJECTS + rb"([0-9]{1,9})[ \t]+([0-9]{1,9})[ \t]*\r?\n", re.IGNORECASE)
_PLAIN_RUN = re.compile(
    rb"(?:PUB [^$\s]\S* (?:" + SHORT_PAYLOADS + rb")\r\n)*", re.DOTALL
)  # `*+` ends inside a message in Python 3.11.2
"""Short messages with nothing to check, which come by the hundred thousand: one match skips a whole run of them."""
SERVERS_HEADERS = re.compile(rb"nats-trace-dest|nats-request-info", re.IGNORECASE)
"""The first has the server publish on a subject, as a reply does. The second tells core nodes who asks, and is for the server to write."""
# As in fabric.subjects, which would load the cryptography library into every door.
_INBOX, _SERVERS_INBOX = b"_INBOX.", b"_R_."


class BadMessage(UsageError):
    """A program has sent a line that is not of the NATS protocol; its connection was ended."""

    code = "bad-message"


def may_reply_to(reply: str, allowed: Sequence[str], denied: Sequence[str]) -> bool:
    """Tell whether somebody who may publish on `allowed` except `denied` may name a reply subject.

    It must be a topic on which the asker could publish. Of the product's own topics these are only those on which readers hear.
    """
    words = reply.split(".")
    is_reserved = reply.startswith("$") and not (words[0] == "$g" and words[2:3] in (["to"], ["fit"]))
    if is_reserved or {"", "*", ">"} & set(words):
        return False
    return any(overlap(one, reply) for one in allowed) and not any(overlap(one, reply) for one in denied)


def _refused(what: bytes) -> bytes:
    """Return a message for which the server reports a permissions violation: only the server knows where its own messages to the program end."""
    return b"PUB %brefused %brefused.%b 0\r\n\r\n" % (_INBOX, _SERVERS_INBOX, what[:200])


def _after_plain(data: bytes, at: int) -> int:
    found = _PLAIN_RUN.match(data, at)
    return found.end() if found else at


class Screen:
    """The bytes of one program on their way to the server."""

    def __init__(self, allowed: Sequence[str], denied: Sequence[str], restrictions: Restrictions) -> None:
        """`allowed` and `denied` are the patterns on which the program's token lets it publish."""
        self._may_reply_to = functools.lru_cache(64)(lambda reply: may_reply_to(reply.decode(errors="replace"), allowed, denied))
        self._restrictions = restrictions or None
        self._held = b""
        """The beginning of a line, or of a message whose headers are not complete."""
        self._left = 0
        """Bytes of the current message that have not come yet."""
        self._drops = False

    def feed(self, data: bytes) -> bytes:
        """Return what the server gets for these bytes. Raises BadMessage."""
        data, self._held = self._held + data, b""
        at, passed = self._left, []
        begin = at if self._drops else 0  # of the bytes that pass unchanged
        while at < len(data) and (at := _after_plain(data, at)) < len(data):
            found = _PUB.match(data, at) or _HPUB.match(data, at)
            if found is None:
                end = self._other_line(data, at)
            else:
                subject, reply, head, size = found.groups()
                body, head_bytes = found.end(), int(head or 0)
                end = body + int(size) + 2
                if head_bytes > min(int(size), PAYLOAD_BYTES_MAX):
                    raise BadMessage("the headers of a message are longer than it may be")
                if body + head_bytes > len(data):
                    end = 0
                elif (reply or head) and (instead := self._instead(subject, reply, data[body : body + head_bytes])) is not None:
                    passed += [data[begin:at], instead]
                    begin = end
            if not end:
                self._held, data = data[at:], data[:at]
                break
            at = end
        self._left, self._drops = at - len(data), begin > len(data)
        return b"".join([*passed, data[begin:]])

    @staticmethod
    def _other_line(data: bytes, at: int) -> int:
        """Return where a line ends that announces no message, 0 if its end has not come."""
        end = data.find(b"\n", at) + 1
        if (end or len(data)) - at > 2 * LINE_BYTES_MAX:
            raise BadMessage("a line is too long")
        if end and data[at : at + 4].upper().startswith((b"PUB", b"HPUB")):
            raise BadMessage("a line that begins a message cannot be read")
        return end

    def _instead(self, subject: bytes, reply: bytes | None, headers: bytes) -> bytes | None:
        """Return what is sent in place of a message; None if it passes."""
        if reply and not reply.startswith(_INBOX) and not self._may_reply_to(reply):
            return _refused(reply)
        if reply and self._restrictions is not None and not self._restrictions.admits(subject, reply):
            return _refused(reply)
        found = SERVERS_HEADERS.search(headers)
        return _refused(found[0]) if found else None
