"""What POSIX shared memory costs in a job with `--spread`, between two nodes and beside `--local-shm`: `python bench/shared_memory.py`."""

from __future__ import annotations

import json
import os
import subprocess

import report
from peers.ours import XOS
from stats import three, time_text
from xtreemos.lab import lab

PROGRAM = r"""
import _posixshmem, json, mmap, os, statistics, subprocess, sys, time
SIZE, TURNS = 64 << 20, 50

def mapped(name, size):
    descriptor = _posixshmem.shm_open(name, os.O_RDWR | os.O_CREAT, 0o600)
    if not os.fstat(descriptor).st_size:
        os.ftruncate(descriptor, size)
    return mmap.mmap(descriptor, size)

def timed(work):
    began = time.perf_counter()
    work()
    return time.perf_counter() - began

def wait_for(value):
    while flag[0] != value:
        time.sleep(0.0001)

def read():
    assert table.find(b"\0", 0) < 0

def turn(at):
    flag[0] = 2 * at + 1
    wait_for(2 * at + 2)

table, flag = mapped("/table", SIZE), mapped("/flag", 4096)
if sys.argv[1:] == ["other"]:
    print(timed(read), timed(read), flush=True)
    for at in range(TURNS):
        wait_for(2 * at + 1)
        flag[0] = 2 * at + 2
else:
    data = b"x" * SIZE
    fill = timed(lambda: table.write(data))
    with subprocess.Popen([*sys.argv[1:], "python3", sys.argv[0], "other"], stdout=subprocess.PIPE) as other:
        reads = [float(word) for word in other.stdout.readline().split()]
        print(json.dumps([fill, *reads, statistics.median(timed(lambda: turn(at)) for at in range(TURNS)) / 2]))
"""
ROWS = "fill 64 MiB", "another process reads them", "it reads them again", "a write to one page reaches the other process"


def measure(name: str, options: str, starter: str) -> list[float]:
    """Return the seconds of each row."""
    job = f"xos sub --spread {options} -o shm.out -- sh -c 'exec python3 shm.py {starter}'"
    words = [XOS, "lab", "exec", "n1", "--name", name, "--user", "alice", "--", "sh", "-c"]
    output = subprocess.check_output(
        [*words, f"cat >shm.py; xos wait $({job}); cat shm.out"], input=PROGRAM, text=True, timeout=100
    )
    return list(json.loads(output.splitlines()[-1]))


def main() -> None:
    """Entry point."""
    name = f"shm{os.getpid()}"
    try:
        lab.up(name, nodes=2, sites=1, core=1, say=lambda _line: None)
        local, spread = measure(name, "--local-shm", "near"), measure(name, "", "far --on node!=$XOS_NODE")
    finally:
        lab.down(name)
    rows = [[row, time_text(far), time_text(near), three(far / near)] for row, far, near in zip(ROWS, spread, local, strict=True)]
    print(f"load average {os.getloadavg()[0]:.1f}\n")
    print(report.table(["", "two nodes", "--local-shm", "ratio"], rows))


if __name__ == "__main__":
    main()
