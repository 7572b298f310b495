"""Debian's Glewlwyd on loopback with HTTPS, its administrator, and a person's browser. `make dev` unpacks it into build/images."""

from __future__ import annotations

import contextlib
import json
import socket
import sqlite3
import ssl
import subprocess
import urllib.request
from collections.abc import Iterator
from pathlib import Path

from joserfc.jwk import ECKey

from kits.grid import until
from kits.provider import HERE

USR = HERE.parents[2] / "build/images/usr"
IS_INSTALLED = (USR / "bin/glewlwyd").exists()
SECRET = "the-client-secret"
PASSWORD = "password"
"""Also that of the administrator in the package's initial database."""


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


@contextlib.contextmanager
def serving(words: list, port: int) -> Iterator[None]:
    """Run a server, and wait until it listens on this port of the loopback address."""

    def listens() -> bool:
        assert process.poll() is None
        with socket.socket() as probe:
            return not probe.connect_ex(("127.0.0.1", port))

    with subprocess.Popen(words) as process:
        try:
            until(listens, "the server listens")
            yield
        finally:
            process.kill()


class _NoRedirects(urllib.request.HTTPRedirectHandler):
    def http_error_302(self, req, fp, code, msg, headers):
        return fp


class Browser:
    """A person who is logged in at Glewlwyd."""

    def __init__(self, api: str, ca: Path, user: str) -> None:
        https = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=ca))
        handlers = urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor(), _NoRedirects(), https
        self._api, self._opener = api, urllib.request.build_opener(*handlers)
        self.send("POST", "/auth/", {"username": user, "password": PASSWORD})

    def send(self, method: str, path: str, body: dict | None = None) -> str:
        """Return the address to which the answer redirects, if any."""
        data, headers = body and json.dumps(body).encode(), {"Content-Type": "application/json"}
        with self._opener.open(urllib.request.Request(self._api + path, data, headers, method=method), timeout=60) as answer:
            return answer.headers.get("Location", "")


class Glewlwyd:
    """A provider with the client `xos`. A person's group is in the claim `isMemberOf`."""

    def __init__(self, origin: str, ca: Path) -> None:
        self.ca, self.api, self.issuer, self.redirect_port = ca, f"{origin}/api", f"{origin}/api/oidc", free_port()
        self.admin = Browser(self.api, ca, "admin")
        key = ECKey.generate_key("P-256", {"kid": "k", "alg": "ES256"})
        claims = {"preferred_username": "username", "isMemberOf": "name"}
        settings = {
            "iss": self.issuer,
            "jwks-private": json.dumps({"keys": [key.as_dict(private=True)]}),
            "default-kid": "k",
            "access-token-duration": 10**9,  # the tests' core nodes have clocks of their own
            "refresh-token-duration": 3600,
            "refresh-token-one-use": "always",
            "code-duration": 600,
            "allowed-scope": ["openid"],
            "claims": [{"name": name, "user-property": of, "type": "string", "mandatory": True} for name, of in claims.items()],
            **dict.fromkeys(("jwks-show", "pkce-allowed", "allow-non-oidc"), True),
            **{f"auth-type-{kind}-enabled": True for kind in ("code", "device", "refresh", "id-token")},
            **{f"auth-type-{kind}-enabled": False for kind in ("token", "none", "password", "client")},
        }
        self.admin.send("POST", "/mod/plugin/", {"module": "oidc", "name": "oidc", "display_name": "OIDC", "parameters": settings})
        self.admin.send("POST", "/client/", self.client(SECRET))

    def client(self, secret: str) -> dict:
        return {
            "client_id": "xos",
            "confidential": True,
            "client_secret": secret,
            "token_endpoint_auth_method": ["client_secret_basic"],
            "authorization_type": ["code", "device_authorization", "refresh_token"],
            "redirect_uri": [f"http://127.0.0.1:{self.redirect_port}/callback"],
            "scope": [],
        }

    def person(self, user: str) -> dict:
        return {"username": user, "name": "physics", "password": PASSWORD, "scope": ["openid", "g_profile"]}

    def confirm(self, url: str, user: str) -> str:
        """Log in, consent, and open a flow's address. Return the address to which the browser is sent on."""
        browser = Browser(self.api, self.ca, user)
        browser.send("PUT", "/auth/grant/xos", {"scope": "openid"})
        return browser.send("GET", f"{url.removeprefix(self.api)}&g_continue")


@contextlib.contextmanager
def running(folder: Path) -> Iterator[Glewlwyd]:
    ca, key, port = folder / "ca.pem", folder / "key.pem", free_port()
    make = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test -addext subjectAltName=IP:127.0.0.1"
    subprocess.run([*make.split(), "-keyout", key, "-out", ca], check=True, capture_output=True)
    with contextlib.closing(sqlite3.connect(folder / "db")) as database:
        database.executescript(
            "PRAGMA synchronous=OFF;" + (USR / "share/dbconfig-common/data/glewlwyd/install/sqlite3").read_text()
        )
    modules, origin = USR / "lib/glewlwyd", f"https://127.0.0.1:{port}"
    (folder / "empty").mkdir()
    (folder / "conf").write_text(f"""
        port={port}; bind_address="127.0.0.1"; external_url="{origin}"; api_prefix="api"; login_url="login.html";
        log_mode="console"; log_level="WARNING"; admin_scope="g_admin"; profile_scope="g_profile"; hash_algorithm="SHA256";
        user_module_path="{modules}/user"; client_module_path="{modules}/client"; plugin_module_path="{modules}/plugin";
        user_auth_scheme_module_path="{folder}/empty"; user_middleware_module_path="{folder}/empty";
        use_secure_connection=true; secure_connection_key_file="{key}"; secure_connection_pem_file="{ca}";
        database={{type="sqlite3"; path="{folder}/db";}};
    """)
    with serving([USR / "bin/glewlwyd", f"--config-file={folder}/conf"], port):
        yield Glewlwyd(origin, ca)
