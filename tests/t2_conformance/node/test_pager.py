"""The pager reads this process, and the preload of restores receives its records."""

from __future__ import annotations

import contextlib
import ctypes
import mmap
import os
import socket
import struct
import subprocess
import sys

import pytest

from xtreemos.foundation import tools
from xtreemos.foundation.criu.bundle import PRELOAD
from xtreemos.node.moves.precopy import pager as driver

PAGE, SIZE = 4096, 6 << 20
MAP_NORESERVE = 0x4000
RECORD = struct.Struct("=IIQQ")
WINDOW, DATA, HUGE_DATA, ZEROS, WHOLE, ROUND = range(1, 7)

pytestmark = pytest.mark.root


@pytest.fixture
def memory():
    with mmap.mmap(-1, SIZE, flags=mmap.MAP_PRIVATE) as mapped:
        yield mapped


@contextlib.contextmanager
def pager(memory: mmap.mmap, namespace: int = 0):
    """Yield a function that returns the records of one round over `memory`."""
    argv = [tools.native("pager"), str(namespace or os.stat("/proc/self/ns/pid").st_ino)]
    address = ctypes.addressof(ctypes.c_char.from_buffer(memory))
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:

        def next_round(before: str = "", *, is_frozen: bool = False) -> bytes:
            process.stdin.write(f"{before}area 0 {PAGE} {len(memory)} {os.getpid()} {address} 1\nround 3 {is_frozen:d}\n".encode())
            process.stdin.flush()
            return b"".join(iter(lambda: process.stdout.read(int.from_bytes(process.stdout.read(4), "little")), b""))

        process.stdin.write(f"window {PAGE + len(memory)}\n".encode())
        yield next_round


def apply(window: bytearray, records: bytes) -> int:
    """Return the number of pages with data."""
    at = pages = 0
    while at < len(records):
        kind, _window, offset, size = RECORD.unpack_from(records, at)
        at += RECORD.size
        if kind in (DATA, HUGE_DATA):
            window[offset : offset + size], at, pages = records[at : at + size], at + size, pages + size // PAGE
        elif kind == ZEROS:
            window[offset : offset + size] = bytes(size)
    return pages


def test_a_round_has_exactly_the_changed_pages(memory):
    window = bytearray(PAGE + SIZE)
    memory[PAGE:] = os.urandom(SIZE - PAGE)
    with pager(memory) as next_round:
        assert apply(window, next_round()) == SIZE // PAGE - 1
        assert apply(window, next_round()) == 0
        assert apply(window, next_round(f"clear 0 {8 * PAGE} {3 * PAGE}\n")) == 3
        memory[0], memory[-1], memory[PAGE : 2 * PAGE] = 1, memory[-1] ^ 1, bytes(PAGE)
        memory.madvise(mmap.MADV_DONTNEED, 500 * PAGE, 20 * PAGE)
        assert apply(window, next_round(is_frozen=True)) == 2
    assert window[PAGE:] == memory[:]


def test_the_pager_reads_no_process_outside_the_job(memory):
    memory[:6] = b"secret"
    with pager(memory) as own, pager(memory, namespace=1) as foreign:
        assert b"secret" in own()
        assert b"secret" not in foreign()
        assert foreign(is_frozen=True) == b""


def test_the_hashes_of_scattered_pages_are_bounded(capfd):
    with mmap.mmap(-1, 16 << 30, flags=mmap.MAP_PRIVATE | MAP_NORESERVE) as wide, pager(wide) as next_round:
        wide.madvise(mmap.MADV_NOHUGEPAGE)
        wide[: 8 << 30 : 2 << 20] = b"x" * 4096
        next_round()
        wide.madvise(mmap.MADV_DONTNEED)
        wide[8 << 30 :: 2 << 20] = b"x" * 4096
        next_round()
        assert not capfd.readouterr().err
        wide[: 8 << 30 : 2 << 20] = b"x" * 4096
        next_round()
    assert "too scattered" in capfd.readouterr().err


def test_a_process_with_very_many_mappings_is_left_to_criu():
    program = "import mmap; b = b'x' * (40 << 20); input('.'); m = [mmap.mmap(-1, 1) for _ in range(9000)]; input('.')"
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as process:
        for gains in (True, False):
            process.stdout.read(1)
            assert bool(driver.gain_bytes([process.pid])) == gains
            process.stdin.write(b"\n")


def complaint(records: bytes, rounds: int, size: int = SIZE) -> str:
    """Return what the preload says about records for an image with one area."""
    with contextlib.ExitStack() as stack:
        fds = []
        for data in records, f"0 0 0 {rounds} 1 0 2 0 0 {PAGE} {size}".encode():
            ours, theirs = map(stack.enter_context, socket.socketpair())
            ours.sendall(data)
            ours.shutdown(socket.SHUT_WR)
            fds.append(theirs.fileno())
        env = {"RESTORE_MEMORY": f"{fds[0]} {fds[1]}", "LD_PRELOAD": str(tools.native(PRELOAD))}
        with_child = f"import os; os.fork() and os.execve('/bin/true', ['true'], {env})"
        done = subprocess.run([sys.executable, "-Sc", with_child], pass_fds=fds, capture_output=True, text=True, check=False)
    assert bool(done.returncode) == bool(done.stderr)
    return done.stderr.partition("the job's memory ")[2].strip()


def test_a_restore_fails_unless_all_memory_has_arrived(memory):
    with pager(memory) as next_round:
        first = next_round()
        memory[0] = 1
        second, last = next_round(), next_round(is_frozen=True)
    assert not complaint(first + second + last, 3)
    assert complaint(first + last, 3) == complaint(first + second[-RECORD.size :] + last, 3) == "lacks records"
    assert complaint(first + second[:999], 3) == complaint(first + second + last[: -RECORD.size], 3) == "is cut off"
    assert complaint(first + second, 2) == complaint(first + second + last, 4) == "is incomplete"
    assert complaint(first + second + last, 3, SIZE - PAGE) == "is incomplete"
    assert complaint(first + RECORD.pack(ZEROS, 0, SIZE, 2 * PAGE), 3) == "has a record outside its window"
    assert complaint(first + RECORD.pack(99, 0, 0, 0), 3) == "has an unknown record"
