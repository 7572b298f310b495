"""Whom `xos console` refuses, tried without a browser."""

from __future__ import annotations

import contextlib
import errno
import json
import re

import pytest

from kits.console import WEBSOCKET, connect, running
from kits.grid import until
from xtreemos.console.app import FORM_BYTES_MAX, PAGES
from xtreemos.console.terminals import TERMINALS_MAX
from xtreemos.console.views import SOCKETS_MAX

pytestmark = [pytest.mark.root, pytest.mark.guard]

ROUTES = sorted({(route.method, re.sub(r"\{.*?\}", "jobs", route.path)) for page in PAGES for route in page.routes})


@pytest.fixture(scope="module")
def console(grid):
    with running(grid, "bob") as one:
        yield one
    grid.kill_all("bob")


def test_no_page_of_the_console_opens_without_its_cookie_or_with_a_used_link(console):
    for method, path in [*ROUTES, ("GET", console.link.removeprefix(console.origin)), ("GET", "/enter?key=%C3%A4")]:
        for cookie in (None, console.cookie + "x"):
            assert console.request(method, path, headers={"Cookie": cookie}).status == 401, path
    assert console.get("/").status == 200


def test_a_page_of_another_origin_changes_nothing_and_opens_no_socket(console):
    for origin in (None, "null", f"http://app.{console.host}", console.origin + "0"):
        for method, path in ROUTES:
            headers = {"Origin": origin, **(WEBSOCKET if method == "GET" else {})}
            assert console.request(method, path, headers=headers).status == 403, path
    assert console.get("/", Host=f"127.0.0.1:{console.port}").status == 403
    assert console.get("/", **WEBSOCKET).status == 101


def test_another_account_can_neither_use_a_console_nor_take_its_address(grid, console):
    ask = f"curl -s --noproxy '*' -o /dev/null -w '%{{http_code}}' -H 'Host: {console.host}' -b {console.cookie} 127.0.0.1:{console.port}"
    assert [grid.out(ask, user=user) for user in ("bob", "alice")] == ["200", "403"]
    listen = f"import socket; socket.create_server(('::1', {console.port}), family=socket.AF_INET6)"
    said = grid.sh(f'{grid.python} -c "{listen}"').stderr.decode()
    assert any(f"[Errno {number}]" in said for number in (errno.EADDRINUSE, errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT))


def test_the_console_neither_shows_nor_changes_the_job_of_another_member(grid, console):
    job = grid.out("xos sub -- sleep 600").strip()
    try:
        answers = [console.get(path) for path in (f"/jobs/{job}", f"/jobs/{job}/output", f"/run?like={job}")]
        answers += [console.post(f"/jobs/{job}/{action}") for action in ("stop", "again", "migrate", "checkpoint")]
        assert {answer.status for answer in answers} == {404}, [answer.text for answer in answers]
        assert job not in console.get("/jobs?all=1").text
    finally:
        grid.out(f"xos kill {job}")


def test_a_member_neither_edits_the_portal_nor_submits_a_script_of_another(console):
    assert console.get("/portal").status == console.post("/portal", text="", edition="0").status == 403
    assert console.post("/files/submit?path=home-alice/job.sh").status == 403


def test_commands_and_output_stay_text_in_the_console(console):
    path = console.post("/run", command="echo '<img src=x>'").headers["Location"]
    until(lambda: "<pre>&lt;img src=x&gt;" in console.get(path).text, "the output is shown")
    for answer in map(console.get, (path, "/", "/jobs?q=%22%3E%3Cimg&node=%3Cimg&page=%C2%B2")):
        assert (answer.status, "<img" in answer.text) == (200, False)
        assert "script-src 'self';" in answer.headers["Content-Security-Policy"]
    assert console.get(f"{path}/output").headers["Content-Security-Policy"].startswith("sandbox;")


def test_forms_sockets_and_terminals_are_bounded(grid, console):
    assert "at most" in console.post("/run", command="x" * FORM_BYTES_MAX).text
    terminals = [console.post("/terminal").headers["Location"] for _ in range(TERMINALS_MAX)]
    assert "At most" in console.post("/terminal").text
    for path in terminals:
        console.post(f"{path}/close")
    headers = {"Host": console.host, "Origin": console.origin, "Cookie": console.cookie, **WEBSOCKET}
    request = "\r\n".join(["GET /run HTTP/1.1", *map(": ".join, headers.items()), "", ""]).encode()
    with contextlib.ExitStack() as held:
        for _ in range(SOCKETS_MAX + 1):
            line = held.enter_context(connect(grid, "n1", console.port))
            line.sendall(request)
            answer = line.recv(100)
        assert answer.startswith(b"HTTP/1.1 503")
    until(lambda: console.get("/run", **WEBSOCKET).status == 101, "closed sockets are not counted")


def test_a_console_ends_with_its_revoked_session(grid, console):
    session = json.loads(grid.out("xos whoami --json", user="bob"))["sid"]
    try:
        grid.out(f"xos vo revoke {session}")
        until(lambda: console.get("/jobs").status == 401, "the console refuses")
        assert console.post("/terminal").status == 401
    finally:
        grid.sh("xos logout", user="bob")
