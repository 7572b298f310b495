"""Keeps a program from answering a request onto a restricted topic on which the requester may not publish. Pure.

The servers check only the subject of a request. Its sender may therefore publish on all topics that the VO's rules cannot tell from that
subject, and nothing else is known of the sender. A reply subject on any other restricted topic is refused by the requester's proxy
(`screen`). A requester can bypass its own proxy, so the responder's proxy removes such a reply subject, too.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Iterable
from typing import Final

RESTRICTED: Final = "restricted:"
OPEN: Final = "open:"
UNNAMED_RESTRICTED: Final = "unnamed:restricted"
"""The tags of a token: two prefixes for the first words that the rules name, and one tag for all other words."""
NOT_LOCAL: Final = "unnamed:private"
"""The tag that keeps all other words from the fabrics of sites, because some members may not listen to them (`branches`)."""
SHORT_PAYLOADS: Final = b"|".join(rb"%d\r\n.{%d}" % (size, size) for size in range(128))
"""Matches a size below 128, the end of its line, and that many bytes."""
_NOT_TOPICS: Final = ("_INBOX", "$JS", "$vo")
"""No rule applies to these words, so a message below them shows no right."""
_UNNAMED: Final = ""
_REPLY_FIELD: Final = 3
_FIELDS_WITH_REPLY: Final = {b"MSG": 5, b"HMSG": 6}


class Restrictions:
    """The first words on which some members may not publish, by the tags of a token. False if there are none."""

    def __init__(self, tags: Iterable[str]) -> None:
        self._is_restricted = dict.fromkeys((_UNNAMED, *_NOT_TOPICS), False)
        for tag in tags:
            if tag == UNNAMED_RESTRICTED:
                self._is_restricted[_UNNAMED] = True
            elif tag.startswith((RESTRICTED, OPEN)):
                self._is_restricted[tag.partition(":")[2]] = tag.startswith(RESTRICTED)

    def __bool__(self) -> bool:
        return any(self._is_restricted.values())

    def admits(self, subject: bytes, reply: bytes) -> bool:
        """Tell whether a request on `subject` may have this reply subject."""
        text = reply.decode(errors="surrogateescape")
        if not text.isprintable():  # a client may split the line at such a character, and so read another first word
            return False
        word = self._word(text)
        return not self._is_restricted[word] or word == self._word(subject.decode(errors="replace"))

    def _word(self, topic: str) -> str:
        word = topic.removeprefix("$g.").partition(".")[0]
        return word if word in self._is_restricted else _UNNAMED


@functools.cache
def _plain_run() -> re.Pattern[bytes]:
    """One match skips a whole run of short messages without a reply subject."""
    return re.compile(rb"(?:MSG [^ \n]+ [^ \n]+ (?:" + SHORT_PAYLOADS + rb")\r\n)*", re.DOTALL)


class Deliveries:
    """The bytes of a server on their way to one program."""

    def __init__(self, restrictions: Restrictions) -> None:
        self._admits = functools.lru_cache(64)(restrictions.admits)
        self._skip = _plain_run().match
        self._held = b""
        """The beginning of a line."""
        self._left = 0
        """Bytes of the current message that have not come yet."""

    def feed(self, data: bytes) -> bytes:
        """Return what the program gets for these bytes."""
        data, self._held = self._held + data, b""
        at, begin, passed = self._left, 0, []
        while at < len(data) and (run := self._skip(data, at)) and (at := run.end()) < len(data):
            end = data.find(b"\r\n", at) + 2
            if end < 2:
                self._held, data = data[at:], data[:at]
                break
            fields = [one for one in data[at : end - 2].split(b" ") if one] or [b""]
            count = _FIELDS_WITH_REPLY.get(fields[0])
            if len(fields) == count and not self._admits(fields[1], fields[_REPLY_FIELD]):
                del fields[_REPLY_FIELD]
                passed += [data[begin:at], b" ".join(fields), b"\r\n"]
                begin = end
            at = end + int(fields[-1]) + 2 if count else end
        self._left = at - len(data)
        return b"".join([*passed, data[begin:]])
