"""A guest that sends sockets whose last close waits. It needs only the standard library, so that a job can run it as a script.

python lingering.py PATH...   sends them to each of these Unix sockets, prints "sent", and ends with its standard input.
"""

import contextlib
import signal
import socket
import struct
import sys

LINGER_S = 600
HELD: list[socket.socket] = []
"""The far ends, which never read."""


def lingering() -> socket.socket:
    """Return a TCP socket on loopback with unsent bytes and SO_LINGER."""
    with socket.socket() as server:
        server.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1)
        server.bind(("127.0.0.1", 0))
        server.listen()
        one = socket.create_connection(server.getsockname())
        HELD.append(server.accept()[0])
    one.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 16)
    one.setblocking(False)
    with contextlib.suppress(BlockingIOError):
        while True:
            one.send(bytes(1 << 16))
    one.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, LINGER_S))
    return one


def wrapped() -> socket.socket:
    """Return a Unix socket that holds the only descriptor of a lingering one in an unread message."""
    ours, theirs = socket.socketpair()
    with ours, lingering() as inner:
        socket.send_fds(ours, [b"x"], [inner.fileno()])
    return theirs


def send(line: socket.socket, make=lingering) -> None:
    """Send a message with a socket. The last close is the receiver's, unless that reads before this returns."""
    with make() as sent:
        socket.send_fds(line, [b"x"], [sent.fileno()])


def release() -> None:
    """End all waits."""
    while HELD:
        HELD.pop().close()


def main() -> None:
    signal.signal(signal.SIGALRM, lambda *_: None)
    signal.setitimer(signal.ITIMER_REAL, 0.1, 0.1)  # a fast daemon leaves the last close to us
    for path in sys.argv[1:]:
        for make in (lingering, wrapped):
            for kind in (socket.SOCK_STREAM, socket.SOCK_SEQPACKET):
                with socket.socket(socket.AF_UNIX, kind) as line:
                    if not line.connect_ex(path):
                        print(path)
                        with contextlib.suppress(ConnectionError):
                            for _ in range(2):  # a daemon reads the first message, and may close the connection over the second
                                send(line, make)
    print("sent", flush=True)
    sys.stdin.read()


if __name__ == "__main__":
    main()
