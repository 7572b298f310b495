"""`xos open`: open a service in the browser."""

from __future__ import annotations

import asyncio
import contextlib
import html
import shutil
import subprocess
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import quote

from xtreemos.aem import options
from xtreemos.aem.agent.commands import forward
from xtreemos.foundation.paths import agent_dir

if TYPE_CHECKING:
    from argparse import Namespace

    from xtreemos.aem.agent.api import JobsApi, Warn
    from xtreemos.aem.agent.commands.invocation import Invocation


def parser() -> options.Parser:
    """Declare the options."""
    made = options.command_parser(
        "open", "Forward a port of this machine to a service, as `xos forward` does, and open it in your browser.", json=False
    )
    made.add_argument("name", metavar="NAME", help="a service, as `xos services` lists it")
    made.add_argument("port", metavar="PORT", type=int, nargs="?", default=0, help="the local port (default: any free port)")
    return made


async def run(api: JobsApi, args: Namespace, call: Invocation) -> int:
    """Open the service."""
    return await show(api, args.name, call, port=args.port)


async def show(api: JobsApi, name: str, call: Invocation, *, port: int = 0, token: str = "") -> int:
    """Open a service in the browser, which presents `token` to it, and forward its port until the command is interrupted."""
    async with forward.forwarding(api, name, port, call) as local_port:
        with _entrance(f"http://127.0.0.1:{local_port}/", token) as url:
            if token:
                await call.write(f"its address with the token is in {url}\n")
            await browse(url, call.hello.environment, call.warn)
            return await forward.until_interrupted()


@contextlib.contextmanager
def _entrance(url: str, token: str) -> Iterator[str]:
    """Yield the address for a browser. Other users see a browser's arguments, so a token goes into a private page that redirects to `url`."""
    if not token:
        yield url
        return
    target = html.escape(f"{url}?token={quote(token)}")
    with tempfile.NamedTemporaryFile("w", dir=agent_dir(), prefix="open-", suffix=".html") as page:
        page.write(f'<!DOCTYPE html>\n<meta http-equiv="refresh" content="0;url={target}">\n<a href="{target}">Open</a>\n')
        page.flush()
        yield Path(page.name).absolute().as_uri()


async def browse(url: str, env: Mapping[str, str], warn: Warn) -> None:
    """Start the browser of a user with these variables."""
    null = subprocess.DEVNULL
    opener = next((name for name in ("xdg-open", "wslview", "open") if shutil.which(name, path=env.get("PATH"))), "xdg-open")
    try:
        browser = await asyncio.create_subprocess_exec(
            env.get("BROWSER") or opener, url, env=env, stdin=null, stdout=null, stderr=null, start_new_session=True
        )
        has_failed = await browser.wait() != 0
    except OSError:
        has_failed = True
    if has_failed:
        await warn(f"no browser could be started; open {url} yourself")
