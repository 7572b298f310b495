"""What no file system of its kind can beat on this machine; `make bench` does not run it. Root.

`python bench/floors.py [--rounds 5]` prints two tables of medians:

- small writes and new files through FUSE, answered in C by a file system that does nothing (`peers/nothing.c`), beside the local disk;
- one TLS stream between two Python processes that do nothing else, with the processor time that a MiB costs both.
"""

from __future__ import annotations

import argparse
import os
import random
import resource
import socket
import ssl
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from packages import compile_program, install_packages, self_signed

SOURCE = Path(__file__).parent / "peers" / "nothing.c"
MIB = 1 << 20
FILE_BYTES = 256 * MIB
BLOCK = 4096
WRITES = 4000
FILES = 2000
STREAM_MIB = 1024


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    rounds = parser.parse_args().rounds
    install_packages()
    with tempfile.TemporaryDirectory(dir="/var/tmp", prefix="xos-floors-") as folder:
        place = Path(folder)
        answers(place, rounds)
        stream(place, rounds)


# ------------------------------------------------------------------------------------------------------------------ answers


def answers(place: Path, rounds: int) -> None:
    """Print what it takes to be answered, and what the local disk takes for all of it."""
    mounted, local = place / "nothing", place / "local"
    mounted.mkdir()
    local.mkdir()
    compile_program(SOURCE, place / "server", "fuse3")
    with (local / "data").open("wb") as file:
        for _ in range(FILE_BYTES // MIB):
            file.write(os.urandom(MIB))
        os.fsync(file.fileno())
    server = subprocess.Popen([place / "server", mounted])
    try:
        while not os.path.ismount(mounted):
            if server.poll() is not None:
                raise SystemExit("floors: the file system that does nothing could not be mounted")
            time.sleep(0.01)
        found: dict[str, list[float]] = {}
        for turn in range(rounds):
            for name, folder in (("answered by FUSE", mounted), ("on the local disk", local)):
                found.setdefault(f"random writes of 4 KiB {name}", []).append(each_us(WRITES, writer(folder / "data")))
                found.setdefault(f"new files {name}", []).append(each_us(FILES, maker(folder, turn)))
        for name, taken in found.items():
            print(f"{name}: {statistics.median(taken):.0f} us each")
    finally:
        subprocess.run(["umount", "-l", mounted], check=False)
        server.wait()


def each_us(count: int, action: Callable[[int], object]) -> float:
    """Microseconds that one of `count` actions takes."""
    began = time.perf_counter()
    for number in range(count):
        action(number)
    return (time.perf_counter() - began) / count * 1e6


def writer(path: Path) -> Callable[[int], object]:
    """Return what writes one block at a random place."""
    opened, places, block = os.open(path, os.O_WRONLY), random.Random(1), os.urandom(BLOCK)

    def write(number: int) -> None:
        os.pwrite(opened, block, places.randrange(FILE_BYTES // BLOCK) * BLOCK)
        if number == WRITES - 1:
            os.close(opened)

    return write


def maker(folder: Path, turn: int) -> Callable[[int], object]:
    """Return what makes one new file."""
    return lambda number: os.close(os.open(folder / f"{turn}-{number}", os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o644))


# ------------------------------------------------------------------------------------------------------------------- stream


def stream(place: Path, rounds: int) -> None:
    """Print what one TLS stream carries, and what it costs."""
    key, certificate = place / "key.pem", place / "certificate.pem"
    self_signed(key, certificate)
    rates, costs = [], []
    for _ in range(rounds):
        before, began = processor_s(), time.perf_counter()
        _stream_once(key, certificate)
        rates.append(STREAM_MIB / (time.perf_counter() - began))
        costs.append((processor_s() - before) / STREAM_MIB * 1e3)
    print(f"one TLS stream: {statistics.median(rates):.0f} MiB a second; {statistics.median(costs):.1f} ms of processor time for each MiB, both ends together")


def processor_s() -> float:
    """Seconds that this process and the children that have ended used."""
    used = [resource.getrusage(who) for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN)]
    return sum(one.ru_utime + one.ru_stime for one in used)


def _stream_once(key: Path, certificate: Path) -> None:
    listener = socket.create_server(("127.0.0.1", 0))
    child = os.fork()
    if child == 0:
        ended = 1
        try:
            context = ssl.create_default_context(cafile=certificate)
            context.check_hostname = False
            with context.wrap_socket(socket.create_connection(listener.getsockname())) as sender:
                piece = os.urandom(MIB)
                for _ in range(STREAM_MIB):
                    sender.sendall(piece)
                ended = 0 if sender.recv(1) else 1
        finally:
            os._exit(ended)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    accepted, _address = listener.accept()
    listener.close()
    space, left = bytearray(MIB), STREAM_MIB * MIB
    with context.wrap_socket(accepted, server_side=True) as receiver:
        while left and (count := receiver.recv_into(space)):
            left -= count
        receiver.sendall(b"." if not left else b"")
    if os.waitpid(child, 0)[1] or left:
        raise SystemExit("floors: the stream broke off")


if __name__ == "__main__":
    main()
