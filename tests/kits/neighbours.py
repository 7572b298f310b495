"""Bounded greedy loads, and the work of a bystander: `python neighbours.py NAME`. Jobs get this file's text, so it imports nothing of ours.

A load takes what it can get up to its bound, prints `holds`, and keeps that until it is killed, for LIFE_S at most.
"""

import contextlib
import fcntl
import os
import resource
import sqlite3
import subprocess
import sys
import threading
import time

MIB = 1 << 20
LIFE_S = 100
MEMORY_MIB = 400
TASKS = 1500


def children(count, work):
    """Fork up to `count` processes that call `work` and stay."""
    for number in range(count):
        if not os.fork():
            with contextlib.suppress(OSError):
                _kept = work(number)
            time.sleep(LIFE_S)
            os._exit(0)


def repeat(step):
    end_s = time.monotonic() + LIFE_S
    while time.monotonic() < end_s:
        step()


def fill(folder):
    for number in range(MEMORY_MIB // 10):
        subprocess.run(["sh", "-c", f"head -c 10M /dev/zero >{folder}/{number}"], check=False)


def small_processes():
    for _ in range(MEMORY_MIB // 20):
        children(1, lambda _number: b"x" * (20 * MIB))
        time.sleep(0.05)


def output():
    for _ in range(700):
        os.write(1, b"y" * (MIB - 1) + b"\n")


def threads():
    threading.stack_size(64 << 10)
    with contextlib.suppress(RuntimeError):
        for _ in range(TASKS):
            threading.Thread(target=time.sleep, args=(LIFE_S,), daemon=True).start()


def forks():
    for _ in range(TASKS):
        os.posix_spawn("/bin/sleep", ["sleep", str(LIFE_S)], {})


def opened(name):
    return os.open(name, os.O_RDWR | os.O_CREAT)


def locks():
    fd = opened("locked")
    for number in range(17_000):
        fcntl.lockf(fd, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, 2 * number)


def lock_waits():
    fcntl.flock(opened("awaited"), fcntl.LOCK_EX)

    def wait():
        with contextlib.suppress(OSError):
            fcntl.flock(opened("awaited"), fcntl.LOCK_EX)

    threading.stack_size(64 << 10)
    with contextlib.suppress(RuntimeError):
        for _ in range(TASKS):
            threading.Thread(target=wait, daemon=True).start()


def open_files(process_count, file_count):
    """Open 19,000 descriptors in each of some processes, and return when all have done so or were refused."""
    for number in range(file_count):
        os.close(opened(f"held-{number}"))
    done, running = os.pipe()

    def hold(_number):
        try:
            for number in range(19_000):
                os.open(f"held-{number % file_count}", os.O_RDONLY)
        finally:
            os.close(running)

    children(process_count, hold)
    os.close(running)
    os.read(done, 1)


def small_file(name):
    with open(name, "w") as file:
        file.write("x" * 1000)
    with open(name) as file:
        assert len(file.read()) == 1000
    os.unlink(name)


LOADS = {
    "shm": lambda: fill("/dev/shm"),
    "tmp": lambda: fill("/tmp"),
    "small-processes": small_processes,
    "output": output,
    "lines": lambda: children(4, lambda _number: repeat(lambda: os.write(1, b"y\n"))),
    "forks": forks,
    "threads": threads,
    "processors": lambda: children(4, lambda _number: repeat(int)),
    "locks": locks,
    "lock-waits": lock_waits,
    "open-files": lambda: open_files(7, 500),
    "one-file": lambda: open_files(2, 1),
    "small-files": lambda: children(16, lambda number: repeat(lambda: small_file(f"busy-{number}"))),
}


def bystander():
    """Use a little of everything in the working folder, and print the seconds that this took."""
    began_s = time.monotonic()
    memory = b"x" * (20 * MIB)
    for child in [subprocess.Popen(["sleep", "0.1"]) for _ in range(10)]:
        assert child.wait() == 0
    for number in range(20):
        small_file(f"small-{number}")
    fcntl.flock(first := opened("lock"), fcntl.LOCK_EX)
    threading.Timer(0.1, os.close, (first,)).start()
    fcntl.flock(second := opened("lock"), fcntl.LOCK_EX)
    os.close(second)
    with contextlib.closing(sqlite3.connect("data.sqlite")) as database, database:
        database.execute("CREATE TABLE IF NOT EXISTS t (x)")
        database.execute("INSERT INTO t VALUES (1)")
    assert sum(range(20_000_000)) + len(memory)
    print("z" * 100_000)
    print("took", time.monotonic() - began_s, flush=True)


def main(name):
    if name == "bystander":
        booked = b"x" * (int(sys.argv[2]) * MIB)
        bystander()
        return len(booked) % MIB
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    try:
        LOADS[name]()
    except OSError as error:
        print("refused:", error, file=sys.stderr)
    print("holds", file=sys.stderr, flush=True)
    time.sleep(LIFE_S)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
