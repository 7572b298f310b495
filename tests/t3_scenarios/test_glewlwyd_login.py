"""A CDA as the client of Debian's Glewlwyd, which has a private certificate authority; directly and through Tinyproxy."""

from __future__ import annotations

import asyncio
import socket
import types
from urllib.error import HTTPError
from urllib.parse import urlsplit

import pytest
import uvloop

from kits.provider import glewlwyd
from kits.provider.vo import Vo
from kits.vo import NOBODY, ROOT, World
from xtreemos.cli import login_provider
from xtreemos.node.vo import web
from xtreemos.vo.errors import ProviderFailed, UrlRefused
from xtreemos.vo.model import SESSION_S_MAX
from xtreemos.vo.oidc.model import CHECK_S

pytestmark = pytest.mark.skipif(not glewlwyd.IS_INSTALLED, reason="`make dev` has not unpacked Glewlwyd")


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with glewlwyd.running(tmp_path_factory.mktemp("glewlwyd")) as running:
        yield running


@pytest.fixture
def vo(tmp_path, server):
    world = World(tmp_path)
    world.cda.desk.fetch_by(web.Web(lambda: [server.issuer], ca=lambda: str(server.ca)).fetch)
    yield Vo(world)
    world.passwords.close()
    world.audit.close()


def register(vo, server, secret=glewlwyd.SECRET):
    client = {"issuer": server.issuer, "client_id": "xos", "client_secret": secret, "redirect_port": server.redirect_port}
    return vo.call("add_provider", ROOT, provider="uni", required=["physics"], groups_claim="isMemberOf", **client)


def log_in(vo, server, user):
    assert not register(vo, server)["device_refusal"]
    server.admin.send("POST", "/user/", server.person(user))
    begun = vo.call("begin_login")
    server.confirm(f"{begun['url']}?code={begun['user_code']}", user)
    session = vo.finish(flow=begun["flow"])
    assert (session.name, vo.call("check_identity", ROOT, user=user)["outcome"]) == (user, "confirmed")
    return session


@pytest.mark.parametrize("user", ["deleted", "revoked", "moved"])
def test_a_person_whom_glewlwyd_has_removed_loses_the_session(vo, server, user):
    session = log_in(vo, server, user)
    if user == "deleted":
        server.admin.send("DELETE", f"/user/{user}")
    elif user == "revoked":
        glewlwyd.Browser(server.api, server.ca, user).send("DELETE", "/oidc/token/")
    else:
        server.admin.send("PUT", f"/user/{user}", server.person(user) | {"name": "alumni"})
    vo.pass_time(CHECK_S)
    assert vo.alive(session) == (False, user != "moved")


def test_a_disabled_person_is_confirmed_until_taken_out_of_the_group(vo, server):
    """Glewlwyd 2.7 answers a refresh, userinfo and introspection as before, so no client can notice the change."""
    session = log_in(vo, server, "frida")
    server.admin.send("PUT", "/user/frida", server.person("frida") | {"enabled": False})
    with pytest.raises(HTTPError, match="401") as refusal:
        glewlwyd.Browser(server.api, server.ca, "frida")
    refusal.value.close()
    vo.pass_time(CHECK_S)
    assert vo.call("check_identity", ROOT, user="frida")["outcome"] == "confirmed"
    held = asyncio.run(vo.world.registry.sessions("frida").get(session.sid))
    assert held.record.ends_at == session.issued_at + SESSION_S_MAX, "confirmations do not extend a session"
    server.admin.send("PUT", "/user/frida", server.person("frida") | {"enabled": False, "name": "alumni"})
    vo.pass_time(CHECK_S)
    assert vo.alive(session) == (False, False)


@pytest.mark.log_warnings("could not be checked")
def test_a_wrong_secret_is_refused_at_once_and_a_changed_one_ends_nothing(vo, server):
    with pytest.raises(ProviderFailed, match="refused the VO's client"):
        register(vo, server, "mistyped")
    session = log_in(vo, server, "dora")
    server.admin.send("PUT", "/client/xos", server.client("changed"))
    try:
        vo.pass_time(CHECK_S)
    finally:
        server.admin.send("PUT", "/client/xos", server.client(glewlwyd.SECRET))
    assert vo.alive(session) == (True, True)
    assert vo.call("providers", ROOT)["providers"][0]["failing"][0]["users"] == ["dora"]


def test_a_browser_returns_to_the_fixed_port(vo, server, monkeypatch):
    def browse(url):
        back = urlsplit(server.confirm(url, "emil"))
        with socket.create_connection(("127.0.0.1", server.redirect_port)) as connection:
            connection.sendall(f"GET {back.path}?{back.query} HTTP/1.1\r\n\r\n".encode())

    register(vo, server)
    server.admin.send("POST", "/user/", server.person("emil"))
    monkeypatch.setattr(login_provider, "_open", browse)
    cda = types.SimpleNamespace(call=lambda method, params: vo.world.cda.call(method, NOBODY, params))
    assert asyncio.run(asyncio.wait_for(login_provider._by_browser(cda, {}), 30))["user"] == "emil"


def test_a_proxy_lifts_neither_the_check_of_addresses_nor_that_of_certificates(server, tmp_path, monkeypatch):
    def fetch(proxy, ca=server.ca, listed=()):
        requests = web.Web(lambda: listed, proxy=lambda: proxy, ca=lambda: str(ca))
        return uvloop.run(requests.fetch(f"{server.issuer}/jwks", {}, None))[0]

    port = glewlwyd.free_port()
    good, wrong = (f"http://xos:{password}@127.0.0.1:{port}" for password in ("sesame", "mistyped"))
    (tmp_path / "conf").write_text(f"Listen 127.0.0.1\nPort {port}\nTimeout 60\nBasicAuth xos sesame\n")
    with glewlwyd.serving([glewlwyd.USR / "bin/tinyproxy", "-d", "-c", tmp_path / "conf"], port):
        with pytest.raises(UrlRefused):
            fetch(good)
        assert fetch(wrong, listed=[server.issuer]) == 200, "a private provider is contacted directly"
        monkeypatch.setattr(web, "is_public", lambda _address: True)
        assert fetch(good) == fetch(good, listed=[server.issuer]) == 200
        for proxy, ca, said in [
            (wrong, server.ca, "proxy of the core node refuses"),
            (good.replace("http", "socks5"), server.ca, "provider_proxy"),
            (good, "", "not trusted"),
            (good, tmp_path / "conf", "no readable file"),
        ]:
            with pytest.raises(ProviderFailed, match=said):
                fetch(proxy, ca)
