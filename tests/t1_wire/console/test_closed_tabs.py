"""A browser that leaves while its request is being handled."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import aiohttp
import pytest
from aiohttp import test_utils, web

from xtreemos.console import app, views
from xtreemos.console.session import SESSION


def test_a_tab_that_closes_before_its_socket_is_accepted_is_not_logged_as_an_error(caplog):
    session = SimpleNamespace(sockets=set(), check=lambda: asyncio.sleep(0))

    async def late(request):
        request.transport.abort()
        return await views.page(late)(request)

    async def open_tab():
        console = web.Application(middlewares=[app._in_session])
        console[SESSION] = session
        console.router.add_get("/", late)
        async with test_utils.TestClient(test_utils.TestServer(console)) as browser:
            with pytest.raises(aiohttp.ClientError):
                await browser.ws_connect("/")

    asyncio.run(open_tab())
    assert [record for record in caplog.records if record.exc_info] == []
    assert not session.sockets
