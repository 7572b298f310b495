"""The owner's options for the shared console, and xosd's bounds on it."""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from xtreemos.cli.common.node_problems import line, troubles
from xtreemos.errors import PermissionRefused, TryLater, UsageError
from xtreemos.foundation.values.console_origin import Origin
from xtreemos.node.console import service, switch
from xtreemos.vo.pki.revocation import RevocationSet


@pytest.mark.parametrize(
    "address",
    [
        "http://example.org",
        "http://localhost.example.org",
        "https://example.org",
        "http://localhost/x",
        "http://localhost:7601",
        "",
    ],
)
def test_the_console_needs_tls_beyond_loopback_and_a_plain_address(address):
    with pytest.raises(UsageError):
        switch.chosen(address, None, None)


@pytest.mark.parametrize("address", [None, "off", "https://example.org"])
def test_a_certificate_that_would_not_be_used_is_refused(address):
    with pytest.raises(UsageError):
        switch.chosen(address, Path(__file__), None)


def test_an_origin_is_written_as_browsers_send_it():
    assert str(Origin.parse("HTTPS://Example.org:443/")) == "https://example.org"


def test_guesses_at_the_console_are_slowed_for_each_network(monkeypatch):
    monkeypatch.setattr(service, "time", SimpleNamespace(monotonic=lambda: 0.0))
    guesses = service.Guesses()
    for number in range(service.FREE_GUESSES):
        with pytest.raises(PermissionRefused), guesses.counted(f"2001:db8::{number}"):
            raise PermissionRefused("wrong")
    with contextlib.ExitStack() as held:
        with pytest.raises(TryLater, match="too many failed"):
            held.enter_context(guesses.counted("2001:db8::ffff"))
        for number in range(service.REQUESTS_MAX):
            held.enter_context(guesses.counted(f"192.0.2.{number}"))
        with pytest.raises(TryLater, match="at once"):
            held.enter_context(guesses.counted("192.0.2.200"))


def test_sign_ins_are_bounded_for_each_member_and_for_the_node():
    present = [("alice", "demo")] * service.SIGN_INS_EACH_MAX
    service.check_room(present, "bob", "demo")
    with pytest.raises(TryLater, match="you are signed in"):
        service.check_room(present, "alice", "demo")
    with pytest.raises(TryLater, match="full"):
        service.check_room(present[:1] * service.SIGN_INS_MAX, "bob", "demo")


def test_a_sign_in_ends_after_twelve_hours():
    issued = SimpleNamespace(credentials=SimpleNamespace(sid="0" * 32, name="alice", issued_at=0))
    sign_in, runtime = service.SignIn(None, issued, outcome=None, began_s=0), SimpleNamespace(is_out=False, revoked=RevocationSet())
    assert [sign_in.is_over(runtime, hours * 3600) for hours in (11.9, 12)] == [False, True]


def test_status_reports_a_console_that_is_switched_on_and_has_no_front(monkeypatch):
    settings = SimpleNamespace(console=None)
    monkeypatch.setattr(service, "usable_settings", lambda _paths: settings)
    consoles = service.Consoles(SimpleNamespace(paths=SimpleNamespace(log="/log")), None, None, None, None)

    async def is_well():
        assert consoles.trouble == ""

    asyncio.run(is_well())
    settings.console = switch.chosen("http://localhost", None, None)
    asyncio.run(consoles._serve(SimpleNamespace(receive=is_well)))
    [row] = troubles({"vos": [], "console": consoles.trouble})
    assert line(row) == "the console at http://localhost has not started; see /log/console.log"


def test_neither_xosd_nor_an_agent_loads_the_web_server():
    script = "import sys, xtreemos.node.xosd, xtreemos.aem.agent.__main__; sys.exit('aiohttp' in sys.modules)"
    subprocess.run([sys.executable, "-c", script], check=True)
