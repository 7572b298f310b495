"""The grid shell beside plain bash, `xos run` and distcc: `python bench/shell.py`. All take turns in one run.

The build is that of Brotli's C library and command, on four machines of which each is limited to the same part of the processors.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import shlex
import statistics
import subprocess
import sys
import time
from pathlib import Path

import pexpect

from packages import TOOLS, install_packages
from xtreemos.lab import groups, lab

NODES = ("n1", "n2", "n3", "n4")
PROJECT = "brotli-1.1.0"
MAKEFILE = "brotli: $(patsubst %.c,%.o,$(wildcard c/*/*.c))\n\t$(CC) -o $@ $^ -lm\nCFLAGS = -O2 -Ic/include\n"
PROMPT = "bench> "
PERIOD_US = 20_000
BUILDS = {
    "one machine": "make -sj8",
    "grid shell, four": "xos shell -c 'make -sj8'",
    "distcc, four": "DISTCC_DIR=/tmp DISTCC_FALLBACK=0 DISTCC_HOSTS='localhost/2 n2/2 n3/2 n4/2' make -sj8 CC='distcc cc'",
}


def inside(name: str, node: str, script: str, *, user: bool = True) -> list[str]:
    """Return the command that runs a script in a node."""
    return [sys.executable, "-m", "xtreemos.lab.enter", "--name", name, node, *(["--user", "alice"] if user else []), "--", "bash", "-ec", script]


def sources() -> Path:
    """Return the project's archive, fetched once."""
    folder = TOOLS.parent / "build" / "bench"
    if not (found := list(folder.glob(f"[Bb]{PROJECT[1:]}.tar.gz"))):
        fetch = ["download", "--quiet", "--no-deps", "--no-binary", "brotli", "--dest", str(folder), PROJECT.replace("-", "==")]
        subprocess.run([sys.executable, "-m", "pip", *fetch], check=True, timeout=300)
        return sources()
    return found[0]


def limit(name: str, node: str, cores: float) -> None:
    """Give a whole machine of the lab so much processor time."""
    for tree in groups.trees():
        group = groups.lab_group(tree, name) / node
        if (group / "cpu.max").exists():
            (group / "cpu.max").write_text(f"{int(cores * PERIOD_US)} {PERIOD_US}")
        elif (group / "cpu.cfs_quota_us").exists():
            (group / "cpu.cfs_period_us").write_text(str(PERIOD_US))
            (group / "cpu.cfs_quota_us").write_text(str(int(cores * PERIOD_US)))


def typed(name: str, rounds: int) -> None:
    """Print how long lines take from Enter to the next prompt, in a plain shell and in the grid's."""
    bash = f"env PS1={shlex.quote(PROMPT)} {{}} bash --norc --noediting"
    shells = [pexpect.spawn(words[0], words[1:]) for words in (inside(name, "n1", bash.format(how)) for how in ("", "xos shell"))]
    for shell in shells:
        shell.delaybeforesend = shell.delayafterread = None
        shell.expect_exact(PROMPT)
    print("| Typed | bash | grid shell | Ratio |\n|---|---|---|---|")
    for what, lines in {"nothing": ("", ""), "a near program": ("/bin/true",) * 2, "a far program": ("xos run -- hostname", "hostname")}.items():
        times: tuple[list[float], list[float]] = ([], [])
        for _ in range(rounds):
            for shell, line, taken in zip(shells, lines, times, strict=True):
                began = time.perf_counter()
                shell.sendline(line)
                shell.expect_exact(PROMPT)
                taken.append(time.perf_counter() - began)
        plain, ours = map(statistics.median, times)
        print(f"| {what} | {plain * 1e3:.2f} ms | {ours * 1e3:.2f} ms | {ours / plain:.2f} |", flush=True)
    for shell in shells:
        shell.close(force=True)


def builds(name: str, rounds: int, cores: float) -> None:
    """Print how long the project takes to build in each way; all must give the same bytes."""
    with sources().open("rb") as archive:
        unpack = f"mkdir project; cd project; tar -xz --strip-components 1 --wildcards '*/c/*'; printf %s {shlex.quote(MAKEFILE)} >Makefile"
        subprocess.run(inside(name, "n1", unpack), stdin=archive, check=True)
    for node in NODES:
        subprocess.run(inside(name, node, "distccd --daemon --user nobody --allow-private --enable-tcp-insecure", user=False), check=True)
        limit(name, node, cores)
    times: dict[str, list[float]] = {way: [] for way in BUILDS}
    results = set()
    for _ in range(rounds):
        for way, command in BUILDS.items():
            script = f"cd project; rm -f brotli c/*/*.o; a=$EPOCHREALTIME; {command}; echo $a $EPOCHREALTIME $(md5sum <brotli)"
            began, ended, digest, _name = subprocess.run(inside(name, "n1", script), stdout=subprocess.PIPE, text=True, check=True).stdout.split()
            times[way].append(float(ended) - float(began))
            results.add(digest)
    if len(results) != 1:
        raise RuntimeError("the builds differ")
    print(f"\n| `make -j8`, {cores:g} cores a machine | Time | Times as fast |\n|---|---|---|")
    for way, taken in times.items():
        print(f"| {way} | {statistics.median(taken):.1f} s | {statistics.median(times['one machine']) / statistics.median(taken):.2f} |")


def main() -> None:
    """Entry point."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--cores", type=float, default=0.5, help="of each machine")
    chosen, name = parser.parse_args(), f"shell{os.getpid()}"
    install_packages()
    with contextlib.ExitStack() as stack:
        stack.callback(lab.down, name)
        lab.up(name, nodes=len(NODES), sites=1, core=1, say=lambda _line: None)
        subprocess.run(inside(name, "n1", "mkdir -p .config/xtreemos; echo far hostname >.config/xtreemos/catalogue"), check=True)
        typed(name, 50 * chosen.rounds)
        builds(name, chosen.rounds, chosen.cores)


if __name__ == "__main__":
    main()
