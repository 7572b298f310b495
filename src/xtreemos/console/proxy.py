"""Passes requests and WebSockets on: from the front to a worker, and from a console to an app. Bodies are streamed unchanged."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from typing import Final

import aiohttp
from aiohttp import web
from multidict import CIMultiDict, MultiMapping
from yarl import URL

from xtreemos.console import guards, views
from xtreemos.errors import TryLater, Unreachable, UsageError
from xtreemos.foundation.cancelling import until_one_ends

REQUESTS_MAX: Final = 128
MESSAGE_BYTES_MAX: Final = 32 << 20
LOOK_S: Final = 2.0
_OF_ONE_HOP: Final = ("connection", "keep-alive", "te", "trailer", "transfer-encoding", "upgrade", "expect")
Headers = CIMultiDict[str]
Socket = web.WebSocketResponse | aiohttp.ClientWebSocketResponse


def end_to_end(headers: MultiMapping[str]) -> Headers:
    """Return the headers that a proxy passes on (RFC 9110, section 7.6.1), without the console's cookies."""
    kept = Headers()
    for name, value in headers.items():
        if name.lower() == "cookie":
            if others := [one.strip() for one in value.split(";") if not guards.is_own_cookie(one)]:
                kept.add(name, "; ".join(others))
        elif name.lower() not in _OF_ONE_HOP and not name.lower().startswith(("sec-websocket-", "proxy-")):
            kept.add(name, value)
    return kept


class Proxy:
    """The connections to one server. `adapt` changes the headers of answers; `used` is called whenever admitted data passes."""

    def __init__(
        self,
        connector: aiohttp.BaseConnector,
        base: str,
        *,
        silence: Unreachable,
        adapt: Callable[[Headers], Headers] = lambda headers: headers,
        used: Callable[[], None] = lambda: None,
    ) -> None:
        self._base = base
        self._silence = silence
        self._adapt = adapt
        self._used = used
        self._open = 0
        self._client = aiohttp.ClientSession(
            connector=connector,
            cookie_jar=aiohttp.DummyCookieJar(),
            auto_decompress=False,
            timeout=aiohttp.ClientTimeout(),
            skip_auto_headers=("Accept", "Accept-Encoding", "Content-Type", "User-Agent"),
            middlewares=[_without_redirected_sockets],
        )

    async def close(self) -> None:
        """End all connections."""
        await self._client.close()

    async def forward(self, request: web.Request, headers: Headers) -> web.StreamResponse:
        """Send a request on with these headers, and the answer back. Raises UsageError, TryLater."""
        if not request.raw_path.startswith("/"):
            raise UsageError("the request names no path")
        if self._open >= REQUESTS_MAX:
            raise TryLater(f"at most {REQUESTS_MAX} requests and live pages can be open", "close some tabs")
        if self._client.closed:
            return views.refusal(self._silence)
        carry = self._socket if guards.wants_socket(request) else self._plain
        work = asyncio.ensure_future(carry(request, URL(self._base + request.raw_path, encoded=True), headers))
        self._open += 1
        try:
            await until_one_ends(work, _fail_when_gone(request))
            return work.result()
        except aiohttp.WSServerHandshakeError as error:
            return web.Response(status=error.status if error.status >= 400 else 502, text="The WebSocket was refused.")
        except (aiohttp.ClientError, ConnectionError):
            if (
                request.writer.output_size and request.transport and not request.transport.is_closing()
            ):  # half an answer must not look complete
                request.transport.abort()
            return views.refusal(self._silence)
        finally:
            self._open -= 1

    async def _plain(self, request: web.Request, url: URL, headers: Headers) -> web.StreamResponse:
        body = _body_of(request) if request.body_exists else None
        async with self._client.request(request.method, url, headers=headers, data=body, allow_redirects=False) as answer:
            used = self._used if answer.status < 400 else lambda: None
            used()
            response = guards.Relayed(status=answer.status, headers=self._adapt(end_to_end(answer.headers)))
            await response.prepare(request)
            async for chunk in answer.content.iter_any():
                await response.write(chunk)
                used()
            return response

    async def _socket(self, request: web.Request, url: URL, headers: Headers) -> web.StreamResponse:
        headers.popall("Content-Length", None)  # no body is sent, so the server would take the next request for it
        offered = request.headers.get("Sec-WebSocket-Protocol", "").replace(",", " ").split()
        async with self._client.ws_connect(url, headers=headers, protocols=offered, max_msg_size=MESSAGE_BYTES_MAX) as far:
            chosen = [far.protocol] if far.protocol else []
            near = web.WebSocketResponse(
                protocols=chosen, heartbeat=views.HEARTBEAT_S, max_msg_size=MESSAGE_BYTES_MAX, compress=False
            )
            await near.prepare(request)
            endings: list[tuple[int, bytes]] = []
            await until_one_ends(_pump(near, far, endings, self._used), _pump(far, near, endings, lambda: None))
            code, reason = endings[0] if endings else (aiohttp.WSCloseCode.GOING_AWAY, b"")
            await asyncio.gather(near.close(code=code, message=reason), far.close(code=code, message=reason))
            return near


async def _without_redirected_sockets(request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
    """`ws_connect` follows redirects, by which a job could make this process connect to any address outside the sandbox."""
    answer = await send(request)
    if "Upgrade" in request.headers and answer.status != 101:
        answer.close()
        raise aiohttp.WSServerHandshakeError(answer.request_info, (), status=answer.status)
    return answer


async def _body_of(request: web.Request) -> AsyncIterator[bytes]:
    async for chunk in request.content.iter_any():
        yield chunk


async def _fail_when_gone(request: web.Request) -> None:
    """The server of aiohttp does not tell a handler that its browser has left."""
    while request.transport is not None:
        await asyncio.sleep(LOOK_S)
    raise ConnectionResetError


async def _pump(source: Socket, sink: Socket, endings: list[tuple[int, bytes]], used: Callable[[], None]) -> None:
    with contextlib.suppress(ConnectionError):  # the other side has left, and both are closed
        while (message := await source.receive()).type in (aiohttp.WSMsgType.TEXT, aiohttp.WSMsgType.BINARY):
            used()
            await (sink.send_str(message.data) if isinstance(message.data, str) else sink.send_bytes(message.data))
        if message.type is aiohttp.WSMsgType.CLOSE:
            endings.append((message.data or aiohttp.WSCloseCode.OK, (message.extra or "").encode()))
