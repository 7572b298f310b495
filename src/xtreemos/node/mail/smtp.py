"""Submits one mail on an open connection (RFC 5321; STARTTLS: RFC 3207; AUTH: RFC 4954).

`smtplib` reads replies of any size and cannot be cancelled. That does not suit a server which a VO's administrator chooses.
"""

from __future__ import annotations

import asyncio
import base64
import re
import ssl
from typing import Final

from xtreemos.errors import XosError
from xtreemos.vo.errors import DeliveryFailed, MessageDeferred, MessageRefused
from xtreemos.vo.person_text import one_line

REPLY_BYTES_MAX: Final = 16 * 1024
_LAST_LINE: Final = re.compile(rb"^(\d{3})(?: [^\n]*|\r)?\n", re.MULTILINE)
_ABOUT_SERVER: Final = (421, 530)
"""The server shuts down, or wants a log-in."""


class Smtp:
    """One session. The caller limits its time and closes the connection. Methods raise OSError and the errors of `Transport`."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer
        self._offers = ""

    async def greet(self, own_name: str, host: str, start_tls: ssl.SSLContext | None) -> None:
        """Begin the session. With `start_tls` nothing else is sent unless the server proves to be `host`."""
        await self._expect("the connection", None, 2)
        self._offers = await self._expect("the greeting", f"EHLO {own_name}", 2)
        if start_tls is not None:
            await self._expect("STARTTLS", "STARTTLS", 2)
            await self._writer.start_tls(start_tls, server_hostname=host)
            self._offers = await self._expect("the greeting", f"EHLO {own_name}", 2)

    async def log_in(self, login: str, password: str) -> None:
        """Authenticate. The error has only the reply's code, since its text may repeat the password."""
        offered = " ".join(re.findall(r"^250.AUTH[ =](.*)", self._offers.upper(), re.MULTILINE)).split()
        if not {"PLAIN", "LOGIN"} & set(offered):
            raise DeliveryFailed("the mail server offers no log-in by password")
        mechanism, answers = ("PLAIN", [f"\0{login}\0{password}"]) if "PLAIN" in offered else ("LOGIN", [login, password])
        code, _ = await self._ask(f"AUTH {mechanism}")
        while code == 334 and answers:
            code, _ = await self._ask(base64.b64encode(answers.pop(0).encode()).decode())
        if code != 235:
            raise DeliveryFailed(f"the mail server refuses the log-in with code {code}", "check the name and the password")

    async def send(self, sender: str, to: str, content: str) -> None:
        """Submit a message in ASCII whose lines end with CRLF."""
        await self._expect("the sender", f"MAIL FROM:<{sender}>", 2)
        await self._expect("the recipient", f"RCPT TO:<{to}>", 2, of_message=True)
        await self._expect("the message", "DATA", 3, of_message=True)
        await self._expect("the message", content.replace("\n.", "\n..") + ".", 2, of_message=True)
        self._writer.write(b"QUIT\r\n")

    async def _expect(self, what: str, line: str | None, first_digit: int, *, of_message: bool = False) -> str:
        code, text = await self._ask(line)
        if code // 100 == first_digit:
            return text
        error: type[XosError] = DeliveryFailed
        if of_message and code not in _ABOUT_SERVER:
            error = MessageRefused if code >= 500 else MessageDeferred
        raise error(f"the mail server refuses {what}: {one_line(text, 200)}")

    async def _ask(self, line: str | None) -> tuple[int, str]:
        """Return the reply to a line. Each read empties the buffer, so no plain text is left over to be taken for a reply within TLS."""
        if line is not None:
            self._writer.write(f"{line}\r\n".encode("ascii"))
        reply = b""
        while (last := _LAST_LINE.search(reply)) is None:
            reply += (more := await self._reader.read(REPLY_BYTES_MAX + 1))
            if not more or len(reply) > REPLY_BYTES_MAX:
                raise DeliveryFailed("the mail server has closed the connection, or does not speak SMTP")
        return int(last[1]), reply.decode(errors="replace")
