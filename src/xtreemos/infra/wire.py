"""What the door changes in NATS's text protocol while a program is let in: two lines, `INFO` on its way out and `CONNECT` on its way in.

After them the program and the server speak with each other, and the door only screens their bytes (`screen`, `replies`). Pure.
Source: the client protocol of NATS (docs.nats.io, "Client Protocol").
"""

from __future__ import annotations

import base64
import json
from collections.abc import Mapping
from typing import Any, Final

from xtreemos.errors import TryLater, Unreachable, UsageError

LINE_BYTES_MAX: Final = 4096
"""Of a program's first line; a server takes no longer one either."""
INFO_BYTES_MAX: Final = 256 << 10
TOLD: Final = ("server_id", "version", "proto", "headers", "max_payload", "client_id")
"""Fields of INFO that a program sees. Not how to log in, which the door does; and no addresses, or libraries would try the servers themselves."""
CHOSEN: Final = ("verbose", "pedantic", "headers", "no_responders", "echo")
"""Fields of CONNECT that a program decides; what it leaves out the server decides, as it always does."""
QUIET: Final = {"verbose": False, "pedantic": False}
"""For a program that says no CONNECT."""
OUR_CLIENT: Final = "xos"
"""The `lang` in the CONNECT of `xtreemos.topics`."""
AT_A_SITE: Final = {"server_id": "door", "version": "2.15.0", "proto": 1, "headers": True, "max_payload": 1 << 20}
"""The INFO for a program that is connected to two servers (`branches`). All servers that we run offer this much."""


class BadGreeting(UsageError):
    """A program's first line is no `CONNECT {...}` that can be read; it was not let in."""

    code = "bad-greeting"


class Unconfirmed(TryLater):
    """No core node confirms yet that this user has a job or a login on this node; the program was not let in to topics."""

    code = "user-unconfirmed"


class CoreNeeded(Unreachable):
    """No core node is reachable. Without one, a site has only plain publishing and subscribing on unrestricted topics."""

    code = "core-needed"
    definite = True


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


def parse_greeting(greeting: bytes) -> dict[str, Any]:
    """Return the fields of a program's CONNECT, which is b"" if it has sent none. Raises BadGreeting."""
    chosen: Any = QUIET
    if greeting:
        try:
            chosen = json.loads(greeting.strip()[len(b"CONNECT") :] or b"{}")
        except ValueError:
            chosen = None
    if not isinstance(chosen, dict):
        raise BadGreeting("CONNECT is not followed by a JSON object", "send: CONNECT {}")
    return chosen


def is_for_core_services(chosen: Mapping[str, Any]) -> bool:
    """Tell whether a CONNECT is that of logs, durable subscriptions or filters. In every release, only they make our client ask for headers."""
    return chosen.get("lang") == OUR_CLIENT and chosen.get("headers") is True


def connect_line(chosen: Mapping[str, Any], *, token: str, signature: str, name: str) -> bytes:
    """Return the CONNECT line for the server: our proof of who the user is, and those of the `chosen` fields that a program may choose.

    `protocol` is 0: with 1 the server would tell the program of other servers.
    """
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


def core_needed(action: str, subject: bytes) -> bytes:
    """Return the error for one operation that needs a core node. Clients keep their connection only after a permissions violation."""
    return refusal(f'Permissions Violation while no core node is reachable, for {action} to "{subject.decode(errors="replace")}"')


def _dump(value: Mapping[str, Any]) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode()
