"""npm's certified `oidc-provider` on loopback, and a person who fills in its forms. `make dev` installs it into build/provider."""

from __future__ import annotations

import contextlib
import http.cookiejar
import re
import shutil
import subprocess
import urllib.request
from collections.abc import Iterator, Sequence
from pathlib import Path
from urllib.parse import urlencode, urljoin, urlsplit

HERE = Path(__file__).parent
NODE = shutil.which("node") or ""
IS_INSTALLED = bool(NODE) and (HERE.parents[2] / "build/provider/node_modules/oidc-provider").is_dir()
NOT_INSTALLED = "set-up installs oidc-provider only where Node.js and npm are installed"
SECRET = "the client secret"


@contextlib.contextmanager
def running(people: Path | str, before: Sequence[str] = (), **how) -> Iterator[str]:
    """Run a provider and yield its issuer. `before` is a command that runs it elsewhere, such as in a lab's node."""
    words = [*before, NODE, str(HERE / "provider.cjs"), str(people)]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, **how) as process:
        yield next(line.split()[1] for line in process.stdout if line.startswith("issuer "))


class _Redirects(urllib.request.HTTPRedirectHandler):
    def __init__(self, come_back: bool) -> None:
        self.come_back, self.callback = come_back, ""

    def http_error_303(self, req, fp, code, msg, headers):
        if urlsplit(headers["location"]).path == "/callback":
            self.callback = headers["location"]
            if not self.come_back:
                return fp
        return super().http_error_303(req, fp, code, msg, headers)


def confirm(url: str, subject: str, user_code: str = "", *, come_back: bool = False) -> str:
    """Log in at the provider and consent. Return the address that a code flow redirects to; only with `come_back` is it visited."""
    redirects, cookies = _Redirects(come_back), urllib.request.HTTPCookieProcessor(http.cookiejar.CookieJar())
    browser = urllib.request.build_opener(urllib.request.ProxyHandler({}), cookies, redirects)
    data = None
    for _page in range(8):
        with browser.open(url, data, timeout=60) as answer:
            page, url = answer.read().decode(), answer.url
        form = re.search(r'<form[^>]* action="([^"]+)"', page)
        if form is None:
            return redirects.callback
        fields = dict(re.findall(r'<input type="hidden" name="([^"]+)" value="([^"]*)"', page))
        typed = {"user_code": user_code, "login": subject, "password": "any"}
        fields = {name: value for name, value in typed.items() if f'name="{name}"' in page} | fields
        url, data = urljoin(url, form[1]), urlencode(fields).encode()
    raise AssertionError(f"the provider keeps showing forms: {page}")
