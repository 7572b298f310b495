"""What the door changes in NATS's text protocol while a program is let in: two lines, `INFO` on its way out and `CONNECT` on its way in.

After them the program and the server speak with each other, and the door only screens their bytes (`screen`, `replies`). Pure.
Source: the client protocol of NATS (docs.nats.io, "Client Protocol").
"""

from __future__ import annotations

import base64
import json
from collections.abc import Mapping
from typing import Any, Final

from xtreemos.errors import TryLater, UsageError

LINE_BYTES_MAX: Final = 4096
"""Of a program's first line; a server takes no longer one either."""
INFO_BYTES_MAX: Final = 256 << 10
TOLD: Final = ("server_id", "version", "proto", "headers", "max_payload", "client_id")
"""Fields of INFO that a program sees. Not how to log in, which the door does; and no addresses, or libraries would try the servers themselves."""
CHOSEN: Final = ("verbose", "pedantic", "headers", "no_responders", "echo")
"""Fields of CONNECT that a program decides; what it leaves out the server decides, as it always does."""
QUIET: Final = {"verbose": False, "pedantic": False}
"""For a program that says no CONNECT."""


class BadGreeting(UsageError):
    """A program's first line is no `CONNECT {...}` that can be read; it was not let in."""

    code = "bad-greeting"


class Unconfirmed(TryLater):
    """No core node confirms yet that this user has a job or a login on this node; the program was not let in to topics."""

    code = "user-unconfirmed"


def parse_info(line: bytes) -> dict[str, Any]:
    """Read a server's INFO line; raises ValueError if it is none."""
    word, _, rest = line.strip().partition(b" ")
    if word.upper() != b"INFO" or not rest.startswith(b"{"):
        raise ValueError("no INFO")
    found: dict[str, Any] = json.loads(rest)
    return found


def info_line(info: Mapping[str, Any], vo: str) -> bytes:
    """Return the INFO line for a program."""
    return b"INFO " + _dump({"server_name": "door", "xos_vo": vo} | {name: info[name] for name in TOLD if name in info}) + b"\r\n"


def is_greeting(line: bytes) -> bool:
    """Tell whether a line is a CONNECT. A program may leave it out, as somebody with `nc` does."""
    return line[:8].upper().startswith(b"CONNECT ") or line.strip().upper() == b"CONNECT"


def connect_line(greeting: bytes, *, token: str, signature: str, name: str) -> bytes:
    """Return the CONNECT line for the server: our proof of who the user is, and of the program's `greeting` (its own CONNECT, or b"") what it may choose.

    `protocol` is 0: with 1 the server would tell the program of other servers.
    """
    chosen: Any = QUIET
    if greeting:
        try:
            chosen = json.loads(greeting.strip()[len(b"CONNECT") :] or b"{}")
        except ValueError:
            chosen = None
    if not isinstance(chosen, dict):
        raise BadGreeting("CONNECT is not followed by a JSON object", "send: CONNECT {}")
    said = {field: chosen[field] for field in CHOSEN if isinstance(chosen.get(field), bool)}
    return b"CONNECT " + _dump({**said, "protocol": 0, "lang": "xos", "version": "1", "name": name, "jwt": token, "sig": signature}) + b"\r\n"


def publish_rights(token: str) -> tuple[list[str], list[str]]:
    """Return the patterns on which a user's token allows and denies publishing. The server has checked the token."""
    rights = _claims(token).get("pub") or {}
    return rights.get("allow") or [">"], rights.get("deny") or []


def tags(token: str) -> list[str]:
    """Return the tags of a user's token."""
    return _claims(token).get("tags") or []


def _claims(token: str) -> Any:
    return json.loads(base64.urlsafe_b64decode(token.split(".")[1] + "=="))["nats"]


def refusal(text: str) -> bytes:
    """Return the line by which a program hears why it is not let in."""
    plain = "".join(char if char.isprintable() and char != "'" else " " for char in text)
    return f"-ERR '{plain}'\r\n".encode()


def _dump(value: Mapping[str, Any]) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode()
