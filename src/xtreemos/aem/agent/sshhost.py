"""`python -m xtreemos.aem.agent.sshhost SSH_AGENT_SOCKET KEY_TYPE KEY`: ssh's KnownHostsCommand, which reports a revoked host certificate.

The agent's refusal to sign would not do, because a host can admit a client without any signature. A list in a file would be stale, because
an idle agent asks for no news. This program runs for each connection, so it imports little.
"""

from __future__ import annotations

import binascii
import socket
import sys

QUESTION = b"\x1b\x00\x00\x00\x19revoked-host@xtreemos.org"
"""An extension request of the ssh-agent protocol. The certificate follows."""
YES = b"\x06"


def is_revoked(agent: str, certificate: bytes) -> bool:
    """Ask the agent. Raises OSError."""
    with socket.socket(socket.AF_UNIX) as sock:
        sock.connect(agent)
        sock.sendall(len(QUESTION + certificate).to_bytes(4, "big") + QUESTION + certificate)
        if not (answer := sock.recv(5, socket.MSG_WAITALL)[4:]):
            raise ConnectionError("the agent has closed the connection")
        return answer == YES


def main(agent: str, kind: str, key: str) -> int:
    """Print a line of known_hosts if the certificate is revoked. ssh ends the connection unless the result is 0."""
    try:
        if "-cert-" in kind and is_revoked(agent, binascii.a2b_base64(key)):
            print(f"@revoked * {kind} {key}")
    except OSError as error:
        print(f"xos: no session can verify this host ({error}); log in: xos login USER@VO", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
