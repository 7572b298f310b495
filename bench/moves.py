"""How long a program stands still when it moves, beside plain `crun checkpoint`, a copy over a cable and `crun restore`: `python bench/moves.py`.

Both take turns in one run. The program itself measures the longest gap between two of its ticks.
A further table has the cost of a repeated checkpoint with `--keep`.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import progress
from box import Box
from peers.crun import Crun
from results import Results, recording
from xtreemos.foundation import tools
from xtreemos.foundation.jobd.container import PRELOAD
from xtreemos.lab import lab

PROGRAMS = ("0:0", "100:0", "1000:0", "1000:2", "1000:100", "4295:0", "4295:2")
"""The program's megabytes, and the percentage of its pages that it keeps rewriting. The first is the idle job; 4,295 MB are 4 GiB."""
COPIES_MAX = 3.5
"""Of the program in memory: the baseline's, two of ours, and a margin."""
TICKER = """
import itertools, os, signal, sys, time
ballast, percent = bytearray(os.urandom(int(sys.argv[1]) * 10**6)), int(sys.argv[2])
pages = itertools.cycle(range(0, len(ballast), 4096 * 100 // percent) if percent else ())
asked = []
signal.signal(signal.SIGUSR1, lambda *_: asked.append(1))
while True:
    longest, last = 0, time.time()
    print("ready", flush=True)
    while True:
        is_last = bool(asked) and asked.pop()
        for at in itertools.islice(pages, min(500 * percent, 5000)):
            ballast[at] = (ballast[at] + 1) % 256
        time.sleep(0.005)
        now = time.time()
        longest, last = max(longest, now - last), now
        if is_last:
            break
    print(longest, flush=True)
"""
DAEMONS_MB = "cat /proc/[0-9]*/status | awk '/^Uid/ {own = $2 < 1000} /^RssAnon/ && own {kib += $2} END {print kib * 1024 / 1e6}'"
COPY = """
import socket, subprocess, sys
with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as out, server.accept()[0] as line:
    taker = subprocess.Popen(["tar", "-xC", sys.argv[2]], stdin=line)
    subprocess.run(["tar", "-cC", sys.argv[1], "."], stdout=out, check=True)
    out.shutdown(socket.SHUT_WR)
    sys.exit(taker.wait())
"""
PLAIN = r"""
set -e; cd {work}
flags="--manage-cgroups-mode=ignore --network-lock skip"
crun() {{ {crun} --root {work}/state "$@"; }}
crun run -d -b plain bench-move </dev/null 2>&1; read go
for round in $(seq {rounds}); do
    mkdir here there
    LD_PRELOAD={preload} crun checkpoint --image-path $PWD/here $flags bench-move; {python} copy.py here there
    LD_PRELOAD={preload} crun restore -d -b plain --image-path $PWD/there $flags bench-move </dev/null 2>&1
    crun kill bench-move USR1; rm -r here there; read go
done
crun delete -f bench-move
"""


def pauses(program: subprocess.Popen[str]) -> Iterator[float]:
    """Yield the gaps that a ticker tells, each after a line on the standard input of its mover."""
    assert program.stdin
    assert program.stdout
    said = program.stdout.readline()
    while said == "ready\n":
        print(file=program.stdin, flush=True)
        gap_s, said = float(program.stdout.readline()), program.stdout.readline()
        yield gap_s
    raise RuntimeError(f"the program has said {said!r}")


@contextlib.contextmanager
def mover(words: list[str], rounds: int) -> Iterator[Iterator[float]]:
    """Run a script that starts a ticker and moves it so many times."""
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as program:
        yield (pause for _round, pause in zip(range(rounds), pauses(program), strict=False))
        assert program.stdin
        print(file=program.stdin, flush=True)


def plain(box: Box, work: Path, size_mb: int, rounds: int, percent: int) -> list[str]:
    """Return the command that moves a ticker with crun alone."""
    config = json.loads((work / "plain/config.json").read_text())
    config["process"]["args"] = ["/usr/bin/python3", "-c", TICKER, str(size_mb), str(percent)]
    config["linux"]["namespaces"] = [one for one in config["linux"]["namespaces"] if one["type"] not in ("network", "cgroup")]
    config["mounts"] = [one for one in config["mounts"] if one["type"] != "cgroup"]
    config["root"]["readonly"] = False  # CRIU makes a folder in it
    (work / "plain/config.json").write_text(json.dumps(config))
    (work / "copy.py").write_text(COPY)
    script = PLAIN.format(work=work, crun=tools.crun_path(), preload=tools.native(PRELOAD), python=f"{sys.executable} -I", rounds=rounds)
    return box.inside(["env", f"PATH={Path(tools.criu_path()).parent}:{os.environ['PATH']}", "bash", "-c", script])


def ours(name: str, size_mb: int, rounds: int, python: str = sys.executable, percent: int = 0) -> list[str]:
    """Return the command that moves a ticker between the nodes of a lab."""
    script = f"""
        xos run --node n2 -- python3 -c '{TICKER}' {size_mb} {percent} </dev/null & read go
        job=$(xos ps | awk 'NR==2 {{print $1}}')
        for n in $(seq {rounds}); do xos migrate $job >/dev/null; kill -USR1 $!; read go; done
        kill $!; wait"""
    return [python, "-m", "xtreemos.lab.enter", "--name", name, "n1", "--user", "alice", "--", "bash", "-c", script]


def repeated_checkpoints(name: str, size_mb: int, percent: int, rounds: int, results: Results) -> None:
    """Measure a job with `--keep`. Beside it are its pager, and the growth of its node's daemons."""

    def shell(script: str, *where: str) -> str:
        words = [sys.executable, "-m", "xtreemos.lab.enter", "--name", name, *(where or ("n1", "--user", "alice"))]
        return subprocess.run([*words, "--", "bash", "-c", script], capture_output=True, text=True, check=True).stdout

    idle_mb, beside_mb = float(shell(DAEMONS_MB, "n2")), 0.0
    job = shell(f"xos sub --keep 3s --node n2 -- python3 -c '{TICKER}' {size_mb} {percent} </dev/null").strip()
    sizes: dict[float, int] = {}
    activity = progress.Activity()
    while len(sizes) < rounds + 2:  # the first checkpoint may come before all memory is filled
        activity.check(f"the checkpoints of job {job}", progress.STEP_IDLE_S)
        time.sleep(0.5)
        sizes |= {row["made_at"]: row["bytes"] for row in json.loads(shell("xos checkpoint --json")) if row["id"] == job}
        beside_mb = max(beside_mb, float(shell(DAEMONS_MB, "n2")) - idle_mb)
    place = f"/xos/demo/checkpoints-alice/{job}"
    image_bytes = int(shell(f"test -d {place}.layers && stat -c %s {place}.image && xos kill {job} >/dev/null"))
    added = [new - old + image_bytes if new > old else new for old, new in itertools.pairwise(sizes.values())]
    program = f"{size_mb} MB, {percent} % rewritten"
    results.add("checkpoints", "a repeated checkpoint stores", program, "MB", *(size / 1e6 for size in added[1:]))
    results.add("checkpoints", "peak memory beside the job", program, "MB", beside_mb)


def main() -> None:
    """Entry point."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--programs", nargs="+", default=PROGRAMS, metavar="MB:PERCENT")
    parser.add_argument("--only", choices=("checkpoints", "pauses"))
    args = parser.parse_args()
    rounds, name, peer = args.rounds, f"moves{os.getpid()}", Crun()
    with recording(args) as results, contextlib.ExitStack() as stack:
        work = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/var/tmp")))
        stack.callback(peer.close)
        peer.open(work, None)  # type: ignore[arg-type]  # only its box and its bundle are used
        assert peer.box
        stack.callback(lab.down, name)
        lab.up(name, nodes=2, sites=1, say=lambda _line: None)
        if args.only != "pauses":
            repeated_checkpoints(name, 1000, 2, rounds, results)
        for program in args.programs if args.only != "checkpoints" else ():
            size_mb, percent = map(int, program.split(":"))
            row = f"{size_mb:,} MB, {percent} % rewritten" if size_mb else "idle program"
            if COPIES_MAX * size_mb * 10**6 > os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"):
                print(f"{row}: this machine has too little memory")
                continue
            our_words, their_words = ours(name, size_mb, rounds, percent=percent), plain(peer.box, work, size_mb, rounds, percent)
            with mover(our_words, rounds) as one, mover(their_words, rounds) as other:
                for our_s, their_s in zip(one, other, strict=True):
                    results.add("migration", row, "xos migrate", "s", our_s)
                    results.add("migration", row, "crun and tar", "s", their_s)


if __name__ == "__main__":
    main()
