"""A job's program: `file_work.py KIND STEPS PAUSE_S` does one kind of file work in its folder, then prints the data that it reads back.

It pauses after each step, and does not take the last one, until it gets SIGUSR1. Every error ends it.
"""

import fcntl
import mmap
import os
import signal
import sqlite3
import sys
import time
from pathlib import Path

PROCESS_NAME = "paced-work"


def paced(count, pause_s):
    hurried = []
    signal.signal(signal.SIGUSR1, lambda *_: hurried.append(True))
    Path("/proc/self/comm").write_text(PROCESS_NAME)
    for number in range(count):
        while pause_s and not hurried:
            time.sleep(pause_s)
            if number < count - 1:
                break
        yield b"%07d\n" % number


def idle(lines):
    return b"".join(lines)


def prints(lines):
    for line in lines:
        os.write(1, line)
    return b""


def append(lines, *, first=lambda _fd: None, each=lambda _fd: None):
    fd = os.open("data", os.O_CREAT | os.O_TRUNC | os.O_RDWR | os.O_APPEND, 0o644)
    first(fd)
    for line in lines:
        os.write(fd, line)
        each(fd)
    return os.pread(fd, 1 << 20, 0)


def mapped(lines):
    with Path("data").open("w+b") as file:
        file.truncate(1 << 16)
        with mmap.mmap(file.fileno(), 0) as pages:
            for line in lines:
                pages.write(line)
            pages.flush()
        return file.read().rstrip(b"\0")


def database(lines, mode):
    connection = sqlite3.connect("data.sqlite", isolation_level=None)
    connection.execute(f"pragma journal_mode={mode}")
    connection.execute("create table lines(line)")
    for line in lines:
        connection.execute("insert into lines values(?)", (line,))
    rows = connection.execute("select line from lines").fetchall()
    connection.close()
    return b"".join(line for (line,) in rows)


def create(lines):
    for line in lines:
        Path(line.strip().decode()).write_bytes(line)
    return b"".join(path.read_bytes() for path in sorted(Path().glob("0*")))


def rename(lines):
    for name in ("0", "1"):
        Path(name).mkdir()
    path = Path("first")
    path.write_bytes(b"renamed\n")
    for line in lines:
        path = path.rename(f"{int(line) % 2}/{int(line)}")
    return path.read_bytes()


FILE_WORK = {
    "append": append,
    "fsync": lambda lines: append(lines, each=os.fsync),
    "flock": lambda lines: append(lines, first=lambda fd: fcntl.flock(fd, fcntl.LOCK_EX)),
    "unlinked": lambda lines: append(lines, first=lambda _fd: Path("data").unlink()),
    "sqlite": lambda lines: database(lines, "delete"),
    "wal": lambda lines: database(lines, "wal"),
    "mmap": mapped,
    "create": create,
    "rename": rename,
}

if __name__ == "__main__":
    work = (FILE_WORK | {"idle": idle, "prints": prints})[sys.argv[1]]
    sys.stdout.buffer.write(work(paced(int(sys.argv[2]), float(sys.argv[3]))))
