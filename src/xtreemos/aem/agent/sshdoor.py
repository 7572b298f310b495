"""`python -m xtreemos.aem.agent.sshdoor AGENT_SOCKET NODE`: ssh's ProxyCommand for a node that can only call out.

It has the agent connect by a relay, and hands that connection to ssh (`ProxyUseFdpass`).
"""

from __future__ import annotations

import asyncio
import socket
import sys
from pathlib import Path

from xtreemos.errors import XosError
from xtreemos.fabric import rpc


async def fetch(agent: Path, node: str) -> None:
    """Pass the connection on by standard output."""
    call = (await rpc.connect_unix(agent)).open("ssh", {"node": node})
    await call.result()
    socket.send_fds(socket.socket(fileno=sys.stdout.fileno()), [b"\0"], call.fds)


if __name__ == "__main__":
    try:
        asyncio.run(fetch(Path(sys.argv[1]), sys.argv[2]))
    except XosError as error:
        sys.exit(f"xos: {error.line()}")
