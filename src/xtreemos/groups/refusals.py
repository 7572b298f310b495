"""How callers learn that a group's members could not start. Standard library alone.

A member that cannot store its object ends, and so cannot answer. It first appends a note with the reason to the group's log, and a
member that works withdraws such a note. A caller that gets no answer looks for it. A note is a JSON object, which readers of every
version skip as a message without records.
"""

from __future__ import annotations

import json
import threading
import time

from xtreemos.groups.log import GroupLog, LogGap
from xtreemos.infra.log import names

REASON_CHARS_MAX = 500
LOOK_AGAIN_S = 2.0
_START = b'{"refused": '


class Unstorable(TypeError, ValueError):  # named after what happened
    """The state of a replicated object cannot be stored, or cannot be loaded again."""


def reason_in(data: bytes) -> str | None:
    """Return the reason in a note; "" if the note withdraws earlier ones, None if the message is no note."""
    if not data.startswith(_START):
        return None
    try:
        return str(json.loads(data)["refused"])[:REASON_CHARS_MAX]
    except (ValueError, RecursionError):
        return None


def leave_note(log: GroupLog, reason: str) -> None:
    """Append a note, and wait until it is stored. Raises ConnectionError, PermissionError."""
    log.append(names.RECORD, _note(reason[:REASON_CHARS_MAX]))


def withdraw_note(log: GroupLog) -> None:
    """Withdraw the notes in the log, without waiting."""
    reader = log.bus.listen(log.word, lambda _heard: None)  # the log guard needs a reply subject
    log.bus.send(names.log_topic(log.group), _note(""), names.answer_topic(log.word, reader))
    log.bus.leave(reader)


def _note(reason: str) -> bytes:
    return json.dumps({"refused": reason}).encode()


class Lookout:
    """Looks for the newest note on behalf of a caller. A thread of its own reads the log, so that no call overruns its timeout."""

    def __init__(self, log: GroupLog) -> None:
        self._log = log
        self._lock = threading.Lock()
        self._thread: threading.Thread | None = None
        self._started_s = float("-inf")
        self._found = (float("-inf"), "")
        """When the last complete search began, and its result."""

    def reason(self, since_s: float) -> str:
        """Return the reason that a search since that monotonic time has found, else ""; and start the next search."""
        with self._lock:
            if time.monotonic() > self._started_s + LOOK_AGAIN_S and not (self._thread and self._thread.is_alive()):
                self._started_s = time.monotonic()
                self._thread = threading.Thread(target=self._search, args=(self._started_s,), name="refusals", daemon=True)
                self._thread.start()
        began_s, reason = self._found
        return reason if began_s >= since_s else ""

    def _search(self, began_s: float) -> None:
        reason = ""
        try:
            for entry in self._log.follow(self._log.snapshot_seq()):
                if entry is None:
                    break
                reason = found if (found := reason_in(entry.data)) is not None else reason
        except (OSError, LookupError, LogGap):  # the call itself reports a fabric that is out of reach
            reason = ""
        self._found = (began_s, reason)
