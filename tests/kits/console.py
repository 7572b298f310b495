"""The web console in a lab, used by Chromium and by plain HTTP. Both run in the network of the console's node."""

from __future__ import annotations

import contextlib
import ctypes
import http.client
import os
import select
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlencode, urlsplit

import pytest
from axe_playwright_python.base import AXE_SCRIPT
from playwright.sync_api import Browser, Locator, Page, expect, sync_playwright

from kits.grid import WAIT_S, Grid

WEBSOCKET = {"Upgrade": "websocket", "Connection": "Upgrade", "Sec-WebSocket-Version": "13", "Sec-WebSocket-Key": "A" * 22 + "=="}
DESKTOP, PHONE = (1280, 800), (390, 844)
QUIET = [
    "--disable-quic",
    "--no-proxy-server",
    "--host-resolver-rules=MAP *.localhost 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
]


class Answer(NamedTuple):
    status: int
    headers: http.client.HTTPMessage
    body: bytes

    @property
    def text(self) -> str:
        return self.body.decode()


def connect(grid: Grid, node: str, port: int) -> socket.socket:
    """Connect to a port on a node's loopback, as root."""

    def inside() -> socket.socket:
        with open(f"/proc/{grid.init_pid(node)}/ns/net") as network:
            assert ctypes.CDLL(None).setns(network.fileno(), 0) == 0
        return socket.create_connection(("127.0.0.1", port), WAIT_S)

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(inside).result()


class Console:
    """A running `xos console`, whose first link has been used."""

    def __init__(self, grid: Grid, node: str, link: str) -> None:
        parts = urlsplit(link)
        self.grid, self.node, self.link, self.host, self.port = grid, node, link, parts.netloc, parts.port or 0
        self.origin, self.cookie = f"http://{parts.netloc}", ""
        self.cookie = self.get(link.removeprefix(self.origin)).headers["Set-Cookie"].partition(";")[0]

    def connect(self) -> socket.socket:
        return connect(self.grid, self.node, self.port)

    def request(self, method: str, path: str, body: bytes | None = None, headers: dict | None = None) -> Answer:
        """Send what a page of the console would. A header with the value None is left out."""
        sent = {"Host": self.host, "Origin": self.origin, "Cookie": self.cookie, **(headers or {})}
        with contextlib.closing(http.client.HTTPConnection(self.host)) as line:
            line.sock = self.connect()
            line.request(method, path, body, {name: value for name, value in sent.items() if value is not None})
            with line.getresponse() as answer:
                return Answer(answer.status, answer.headers, answer.read())

    def get(self, path: str, /, **headers: str | None) -> Answer:
        return self.request("GET", path, headers=headers)

    def post(self, path: str, /, **fields: str) -> Answer:
        return self.request("POST", path, urlencode(fields).encode(), {"Content-Type": "application/x-www-form-urlencoded"})

    def lend_cookie(self, page: Page) -> None:
        name, _, value = self.cookie.partition("=")
        page.context.add_cookies([{"name": name, "value": value, "url": self.origin}])

    @contextlib.contextmanager
    def opened(self, browser: Browser, path: str = "/") -> Iterator[Page]:
        """Yield a signed-in page."""
        with new_page(browser, self.origin) as page:
            self.lend_cookie(page)
            page.goto(path)
            yield page


@contextlib.contextmanager
def running(grid: Grid, user: str | None = "alice", node: str = "n1", *variables: str) -> Iterator[Console]:
    """Run `xos console`. It must log no exception."""
    argv = grid.inside(node, "env", *variables, "xos", "console", "--no-open", user=user)
    with tempfile.TemporaryFile("w+") as log:
        with subprocess.Popen(
            argv, env=grid.env, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=log, text=True
        ) as process:
            try:
                assert select.select([process.stdout.fileno()], [], [], WAIT_S)[0]
                yield Console(grid, node, process.stdout.readline().strip())
            finally:
                process.terminate()
                process.wait(WAIT_S)
                log.seek(0)
                print(said := log.read())
        assert "Traceback" not in said


def _wrapper(grid: Grid, node: str, folder: str) -> Path:
    """Only Chromium's utility processes, one of which opens all connections, enter the node's network.

    The main process watches the interfaces of its own. A node adds and removes some for its jobs at any time, and each change
    would end the requests that wait for a connection with ERR_NETWORK_CHANGED.
    """
    program = shutil.which("chromium") or pytest.skip("chromium is not installed: `make browser` installs it on Debian")
    wrapper = Path(folder, "chromium")
    enter = f"nsenter --net=/proc/{grid.init_pid(node)}/ns/net"
    wrapper.write_text(f'#!/bin/sh\nexec unshare --net {program} --utility-cmd-prefix="{enter}" "$@"\n')
    wrapper.chmod(0o755)
    return wrapper


@contextlib.contextmanager
def chromium(grid: Grid, node: str = "n1") -> Iterator[Browser]:
    """Yield the distribution's Chromium. Playwright occupies this thread's event loop, so never keep it beyond one module."""
    expect.set_options(timeout=WAIT_S * 1000)
    with tempfile.TemporaryDirectory() as folder, sync_playwright() as playwright:
        wrapper = _wrapper(grid, node, folder)
        with contextlib.closing(playwright.chromium.launch(executable_path=wrapper, args=QUIET)) as browser:
            yield browser


@contextlib.contextmanager
def new_page(browser: Browser, origin: str, **options) -> Iterator[Page]:
    """Yield a page without cookies. Its scripts must neither fail nor break the security policy."""
    faults: list[object] = []
    context = browser.new_context(base_url=origin, viewport={"width": DESKTOP[0], "height": DESKTOP[1]}, **options)
    with contextlib.closing(context):
        context.set_default_timeout(WAIT_S * 1000)
        page = context.new_page()
        page.on("pageerror", lambda error: faults.append(error))  # noqa: PLW0108  # Playwright sets attributes on a handler
        page.on("console", lambda line: faults.append(line.text) if "Content Security Policy" in line.text else None)
        yield page
        page.wait_for_load_state()  # Chromium may never finish closing a context whose page is still navigating
    assert not faults


def press(page: Page | Locator, name: str, role="button") -> None:
    (control := page.get_by_role(role, name=name, exact=True)).wait_for()
    control.page.wait_for_load_state()  # the scripts of the page that has the control
    control.click()


def install_obstacles(browser: Browser, console: Console) -> list[str]:
    """Return Chromium's reasons not to install the console as an app. It judges only a profile that is not incognito."""
    with tempfile.TemporaryDirectory() as folder:
        how: dict = {"executable_path": _wrapper(console.grid, console.node, folder), "args": QUIET}
        with contextlib.closing(browser.browser_type.launch_persistent_context(Path(folder, "profile"), **how)) as context:
            console.lend_cookie(page := context.new_page())
            page.goto(console.origin)
            found = context.new_cdp_session(page).send("Page.getInstallabilityErrors")
    return [one["errorId"] for one in found["installabilityErrors"]]


def inspect(page: Page, name: str) -> None:
    """Check a page with axe, and that it is no wider than the screen. With XOS_SCREENSHOTS=FOLDER, save four pictures."""
    folder = os.environ.get("XOS_SCREENSHOTS")
    page.wait_for_load_state()
    page.evaluate(AXE_SCRIPT)
    looks: list[tuple] = [(PHONE, "light"), (DESKTOP, "dark")] if folder else []
    for (width, height), scheme in [*looks, (PHONE, "dark"), (DESKTOP, "light")]:
        page.set_viewport_size({"width": width, "height": height})
        page.emulate_media(color_scheme=scheme)
        found = page.evaluate("axe.run({preload: false, resultTypes: ['violations']}).then(all => all.violations)")
        if folder:
            page.screenshot(path=f"{folder}/{name}-{width}-{scheme}.png", caret="initial")
        assert not found, [
            (name, width, scheme, one["id"], one["nodes"][0]["html"], one["nodes"][0]["failureSummary"]) for one in found
        ]
        assert page.evaluate("document.documentElement.scrollWidth") <= width, (name, width)
