"""HTTP requests of a core node to the identity providers and webhooks of its VOs, and the addresses of their mail servers.

A VO's administrator chooses the URLs, and the machine's owner may not know that administrator. A request therefore goes only over
HTTPS to a public address, unless the owner has listed its origin in the setting `private_providers`. The host name is resolved once,
and the connection goes to an address that was checked. Redirects are not followed, and time and size are bounded.

The owner's proxy is given the checked address, too, since it might resolve the name to a private one. Only a listed origin goes by name.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import functools
import io
import ipaddress
import os
import re
import socket
import ssl
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Final
from urllib.parse import unquote, urlencode, urlsplit

from xtreemos.vo.errors import Busy, ProviderFailed, UrlRefused

REQUEST_S: Final = 8.0
CONNECT_S: Final = 3.0
ANSWER_BYTES_MAX: Final = 256 * 1024
PENDING_MAX: Final = 160
"""Requests of one VO at a time. The periodic checks take at most 128."""
_GLOBAL_UNICAST: Final = ipaddress.ip_network("2000::/3")
_NOT_PUBLIC: Final = (ipaddress.ip_network("192.0.0.0/24"), ipaddress.ip_network("168.63.129.16/32"))
"""`is_global` of some Pythons accepts these, but clouds serve a machine's own data there."""
_BY_NAME: Final = 'the proxy gets the name if the owner of each core node adds the origin to "private_providers" in node.json'
Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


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
    is_listed = any(origin == origin_of(one) or str(origin) == one for one in listed)
    protocol = "SMTP with TLS" if origin.scheme.startswith("smtp") else "HTTPS"
    if not is_listed and (origin.scheme not in ("https", "smtp", "smtps") or not all(map(is_public, addresses))):
        raise UrlRefused(
            f"this core node does not contact {origin}: only {protocol} to public addresses is allowed",
            f'the owner of each core node can add "{origin}" to "private_providers" in node.json',
        )


class Web:
    """The requests of one VO. The arguments return the owner's current settings."""

    def __init__(self, listed: Callable[[], Iterable[str]], *, proxy: Callable[[], str] = str, ca: Callable[[], str] = str) -> None:
        self._listed, self._proxy, self._ca = listed, proxy, ca
        self._pending = 0
        self._threads = ThreadPoolExecutor(2, thread_name_prefix="provider")  # a slow name server must not occupy xosd's threads

    async def fetch(
        self, url: str, headers: Mapping[str, str], form: Mapping[str, str] | str | None, *, sent: asyncio.Event | None = None
    ) -> tuple[int, bytes]:
        """GET a URL, or POST a form or a JSON text to it; return the status and the body. Raises UrlRefused, ProviderFailed, Busy.

        `sent` is set once the server may have the request.
        """
        origin = origin_of(url)
        if origin is None:
            raise UrlRefused("the provider's address is no usable URL", "")
        try:
            with self.counted():
                async with asyncio.timeout(REQUEST_S):
                    return _parsed(origin, await self._exchange(origin, _request(url, headers, form), sent))
        except TimeoutError as error:
            raise ProviderFailed(f"{origin} did not answer in time") from error
        except ssl.SSLCertVerificationError as error:
            hint = 'for a private authority, the owner of each core node sets "provider_ca" in node.json'
            raise ProviderFailed(f"the certificate of {origin} is not trusted: {error.verify_message}", hint) from error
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

    async def _exchange(self, origin: Origin, request: bytes, sent: asyncio.Event | None) -> bytes:
        reader, writer = await self.connect(origin)
        try:
            writer.write(request)
            if sent is not None:
                sent.set()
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

    async def _route(self, origin: Origin) -> tuple[str, list[str]]:
        """Return the proxy to use, or "", and the hosts to try. Private addresses are contacted directly."""
        proxy = self._proxy() if origin.scheme == "https" else ""
        is_listed = origin in map(origin_of, self._listed())
        try:
            addresses = await self.allowed_addresses(origin)
        except socket.gaierror as error:
            if not (proxy and is_listed):
                raise ProviderFailed(f"the name of {origin} cannot be resolved", _BY_NAME if proxy else "") from error
            addresses = []
        if not (proxy and all(map(is_public, addresses))):
            return "", addresses
        return proxy, [origin.host] if is_listed else addresses

    async def tls(self) -> ssl.SSLContext:
        """Return a context that trusts the system's authorities and the owner's."""
        return await asyncio.get_running_loop().run_in_executor(self._threads, _tls_context, self._ca())

    async def connect(self, origin: Origin) -> Streams:
        """Connect to an origin. Raises UrlRefused, ProviderFailed, OSError."""
        proxy, hosts = await self._route(origin)
        tls = await self.tls() if origin.scheme == "https" else None

        async def connect(host: str) -> Streams:
            if proxy and tls:
                return await _tunnel(proxy, host, origin, tls)
            return await asyncio.open_connection(host, origin.port, ssl=tls, server_hostname=origin.host if tls else None)

        for host in hosts[:-1]:
            try:
                return await asyncio.wait_for(connect(host), CONNECT_S)
            except (OSError, ProviderFailed):  # the last address reports its error
                continue
        return await connect(hosts[-1])


async def _tunnel(proxy: str, host: str, origin: Origin, tls: ssl.SSLContext) -> Streams:
    """Open a TLS connection to `origin` at `host` through a proxy. Strangers read the errors, so these do not quote the setting."""
    account, _at, place = proxy.removeprefix("http://").rpartition("@")
    if not proxy.startswith("http://") or (server := origin_of(f"http://{place}")) is None:
        raise ProviderFailed('"provider_proxy" of the core node is not http://[USER:PASSWORD@]HOST:PORT', "")
    target = f"{f'[{host}]' if ':' in host else host}:{origin.port}"
    proof = f"Proxy-Authorization: Basic {base64.b64encode(unquote(account).encode()).decode()}\r\n" if account else ""
    with contextlib.ExitStack() as on_failure:
        try:
            reader, writer = await asyncio.open_connection(server.host, server.port)
            on_failure.callback(writer.transport.abort)
            writer.write(f"CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n{proof}\r\n".encode())
            status = int((await reader.readuntil(b"\r\n\r\n"))[9:12])
        except (OSError, EOFError, ValueError, asyncio.LimitOverrunError) as error:
            raise ProviderFailed("the proxy of the core node does not answer") from error
        if status != 200:
            hint = _BY_NAME if status == 403 and host != origin.host else ""
            raise ProviderFailed(f"the proxy of the core node refuses {origin} with HTTP status {status}", hint)
        await writer.start_tls(tls, server_hostname=origin.host)
        on_failure.pop_all()
    return reader, writer


def _tls_context(ca: str) -> ssl.SSLContext:
    try:
        return _trusting(ca, os.stat(ca).st_mtime_ns if ca else 0)
    except OSError as error:
        raise ProviderFailed('"provider_ca" of the core node names no readable file of PEM certificates', "") from error


@functools.lru_cache(1)
def _trusting(ca: str, _changed_ns: int) -> ssl.SSLContext:
    from xtreemos.aem.flow.notice import client_tls  # only here: most nodes never need its imports

    context = client_tls()
    if ca:
        context.load_verify_locations(ca)
    return context


def _request(url: str, headers: Mapping[str, str], form: Mapping[str, str] | str | None) -> bytes:
    parts, body = urlsplit(url), form if isinstance(form, str) else urlencode(form or {})
    fields = {"Host": parts.netloc, "Accept": "application/json", "User-Agent": "xtreemos", "Connection": "close", **headers}
    if form is not None:
        kind = "json" if isinstance(form, str) else "x-www-form-urlencoded"
        fields |= {"Content-Type": f"application/{kind}", "Content-Length": str(len(body))}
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
