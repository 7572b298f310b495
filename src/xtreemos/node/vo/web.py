"""HTTP requests of a core node to the identity providers of its VOs.

A VO's administrator chooses the URLs, and the machine's owner may not know that administrator. A request therefore goes only over
HTTPS to a public address, unless the owner has listed its origin in the setting `private_providers`. The host name is resolved once,
and the connection goes to an address that was checked. Redirects are not followed, and time and size are bounded.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import io
import ipaddress
import re
import socket
import ssl
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any, Final
from urllib.parse import urlencode, urlsplit

from xtreemos.vo.errors import Busy, ProviderFailed, UrlRefused

REQUEST_S: Final = 8.0
CONNECT_S: Final = 3.0
ANSWER_BYTES_MAX: Final = 256 * 1024
PENDING_MAX: Final = 160
"""Requests of one VO at a time. The periodic checks take at most 128."""
_GLOBAL_UNICAST: Final = ipaddress.ip_network("2000::/3")
_NOT_PUBLIC: Final = (ipaddress.ip_network("192.0.0.0/24"), ipaddress.ip_network("168.63.129.16/32"))
"""`is_global` of some Pythons accepts these, but clouds serve a machine's own data there."""


@dataclass(frozen=True, slots=True)
class Origin:
    """The server that a URL names."""

    scheme: str
    host: str
    port: int

    def __str__(self) -> str:
        return f"{self.scheme}://{f'[{self.host}]' if ':' in self.host else self.host}:{self.port}"


def origin_of(url: str) -> Origin | None:
    """Return the origin of an HTTP or HTTPS URL of printable ASCII without a user name; None for any other text. Pure."""
    try:
        parts = urlsplit(url)
        if re.fullmatch(r"https?://[!-~]+", url) and parts.hostname and "@" not in parts.netloc:
            return Origin(parts.scheme, parts.hostname, parts.port or (443 if parts.scheme == "https" else 80))
    except ValueError:  # a bad port or IPv6 address
        return None
    return None


def is_public(text: str) -> bool:
    """Tell whether an address is a unicast address of the internet, and embeds no other address. Pure."""
    address = ipaddress.ip_address(text)
    if isinstance(address, ipaddress.IPv6Address) and (address not in _GLOBAL_UNICAST or address.sixtofour or address.teredo):
        return False
    return address.is_global and not address.is_multicast and not any(address in network for network in _NOT_PUBLIC)


def check_target(origin: Origin, addresses: Iterable[str], listed: Iterable[str]) -> None:
    """Raise UrlRefused unless a request may go to `origin` at these addresses. `listed` is the owner's setting. Pure."""
    if origin not in map(origin_of, listed) and (origin.scheme != "https" or not all(map(is_public, addresses))):
        raise UrlRefused(
            f"this core node does not contact {origin}: only HTTPS to public addresses is allowed",
            f'the owner of each core node can add "{origin}" to "private_providers" in node.json',
        )


class Web:
    """The requests of one VO. `listed` returns the owner's current setting."""

    def __init__(self, listed: Callable[[], Iterable[str]]) -> None:
        self._listed = listed
        self._pending = 0
        self._threads = ThreadPoolExecutor(2, thread_name_prefix="provider")  # a slow name server must not occupy xosd's threads

    async def fetch(self, url: str, headers: Mapping[str, str], form: Mapping[str, str] | None) -> tuple[int, bytes]:
        """GET a URL, or POST a form to it; return the status and the body. Raises UrlRefused, ProviderFailed, Busy."""
        origin = origin_of(url)
        if origin is None:
            raise UrlRefused("the provider's address is no usable URL", "")
        try:
            with self.counted():
                async with asyncio.timeout(REQUEST_S):
                    return _parsed(origin, await self._exchange(origin, _request(url, headers, form)))
        except TimeoutError as error:
            raise ProviderFailed(f"{origin} did not answer in time") from error
        except ssl.SSLCertVerificationError as error:
            raise ProviderFailed(f"the certificate of {origin} is not trusted: {error.verify_message}", "") from error
        except (OSError, UnicodeError) as error:
            raise ProviderFailed(f"{origin} cannot be reached") from error

    @contextlib.contextmanager
    def counted(self) -> Iterator[None]:
        """Count a request while it is pending. Raises Busy."""
        if self._pending >= PENDING_MAX:
            raise Busy("too many requests to identity providers at this moment", "try again in a few seconds")
        self._pending += 1
        try:
            yield
        finally:
            self._pending -= 1

    async def _exchange(self, origin: Origin, request: bytes) -> bytes:
        reader, writer = await self._connect(origin)
        try:
            writer.write(request)
            answer = bytearray()
            while piece := await reader.read(65536):
                answer += piece
                if len(answer) > ANSWER_BYTES_MAX:
                    raise ProviderFailed(f"the answer of {origin} is longer than {ANSWER_BYTES_MAX} bytes")
            return bytes(answer)
        finally:
            writer.transport.abort()

    async def allowed_addresses(self, origin: Origin) -> list[str]:
        """Resolve an origin's host. Raises UrlRefused, OSError."""
        loop, listed = asyncio.get_running_loop(), list(self._listed())
        check_target(origin, (), listed)
        found = await loop.run_in_executor(self._threads, socket.getaddrinfo, origin.host, origin.port, 0, socket.SOCK_STREAM)
        addresses = [str(row[4][0]) for row in found]
        check_target(origin, addresses, listed)
        return addresses

    async def _connect(self, origin: Origin) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        loop, addresses = asyncio.get_running_loop(), await self.allowed_addresses(origin)
        tls: dict[str, Any] = {}
        if origin.scheme == "https":
            tls = {"ssl": await loop.run_in_executor(self._threads, _tls_context), "server_hostname": origin.host}
        for address in addresses[:-1]:
            try:
                return await asyncio.wait_for(asyncio.open_connection(address, origin.port, **tls), CONNECT_S)
            except OSError:  # the last address reports its error
                continue
        return await asyncio.open_connection(addresses[-1], origin.port, **tls)


@functools.cache
def _tls_context() -> ssl.SSLContext:
    return ssl.create_default_context()


def _request(url: str, headers: Mapping[str, str], form: Mapping[str, str] | None) -> bytes:
    parts, body = urlsplit(url), urlencode(form or {})
    fields = {"Host": parts.netloc, "Accept": "application/json", "User-Agent": "xtreemos", "Connection": "close", **headers}
    if form is not None:
        fields |= {"Content-Type": "application/x-www-form-urlencoded", "Content-Length": str(len(body))}
    target = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
    lines = [f"{'GET' if form is None else 'POST'} {target} HTTP/1.1", *(f"{name}: {value}" for name, value in fields.items())]
    return "\r\n".join([*lines, "", body]).encode("ascii")


@dataclass(frozen=True, slots=True)
class _Received:
    """Lets `http.client` parse an answer that has been read already."""

    data: bytes

    def makefile(self, _mode: str) -> io.BytesIO:
        return io.BytesIO(self.data)


def _parsed(origin: Origin, answer: bytes) -> tuple[int, bytes]:
    import http.client  # not needed to start a node

    response = http.client.HTTPResponse(_Received(answer))  # type: ignore[arg-type]  # it calls only `makefile`
    try:
        response.begin()
        return response.status, response.read()
    except (http.client.HTTPException, ValueError, OverflowError) as error:
        raise ProviderFailed(f"the answer of {origin} is not valid HTTP") from error
