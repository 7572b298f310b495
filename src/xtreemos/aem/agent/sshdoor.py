"""`python -m xtreemos.aem.agent.sshdoor AGENT_SOCKET NAME [cluster]`: ssh's ProxyCommand for a node that can only call out, or a cluster.

It has the agent connect, and hands that connection to ssh (`ProxyUseFdpass`).
"""

from __future__ import annotations

import asyncio
import os
import socket
import sys
from pathlib import Path

from xtreemos.errors import XosError
from xtreemos.fabric import rpc


async def fetch(agent: Path, params: dict[str, object]) -> None:
    """Pass the connection on by standard output."""
    call = (await rpc.connect_unix(agent)).open("ssh", params)
    await call.result()
    socket.send_fds(socket.socket(fileno=sys.stdout.fileno()), [b"\0"], call.fds)


if __name__ == "__main__":
    try:
        asyncio.run(
            fetch(Path(sys.argv[1]), {"cluster": sys.argv[2], "pid": os.getppid()} if sys.argv[3:] else {"node": sys.argv[2]})
        )
    except XosError as error:
        sys.exit(f"xos: {error.line()}")
