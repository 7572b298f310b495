"""`python -m instruments.movable [--usual] [NAME...]`, in a log-in of a grid with two nodes or more: prints a table; exit code 1 if a program does not do as expected."""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from instruments.movable.programs import PROGRAMS, Program

WAIT_S = 180.0
LOOK_S = 0.15
IDLE_CPU_S = 0.004  # between two looks: servers tick


class Failed(Exception):
    """What went otherwise than on one machine."""


def xos(*words: str) -> str:
    """Return what a command prints."""
    done = subprocess.run(["xos", *words], capture_output=True, text=True, check=False, timeout=WAIT_S)
    if done.returncode:
        raise Failed(done.stderr.strip().rpartition("\n")[2].rpartition("where it is: ")[2])
    return done.stdout


def wait_idle(folder: Path, run: subprocess.Popen[bytes]) -> str:
    """Wait until the program waits for input, as far as can be seen; return its job."""
    end_s, used = time.monotonic() + WAIT_S, [-2.0, -1.0]
    while time.monotonic() < end_s and run.poll() is None:
        job = (folder / "job").read_text().strip()
        used += [row["cpu_s"] for row in (json.loads(xos("ps", "--json", job)) if job else ())]
        if len(used) > 2 and 0 <= used[-1] - used[-3] < IDLE_CPU_S:
            return job
        time.sleep(LOOK_S)
    raise Failed(f"it has ended early, or never rests: {(folder / 'said').read_text(errors='replace')[-300:]!r}")


@contextlib.contextmanager
def started(program: Program) -> Iterator[tuple[Path, subprocess.Popen[bytes]]]:
    """Run a program in a folder of its own. `--retry`: never with our own descriptors."""
    folder = Path(tempfile.mkdtemp(dir=Path.home(), prefix="movable-"))
    (folder / "job").touch()
    words = ["xos", "run", "--retry", "1", "-t" if program.terminal else "-T", "--", "bash", "-c", f"echo $XOS_JOB >job; {program.script}"]
    with (folder / "said").open("wb") as said:
        run = subprocess.Popen(words, cwd=folder, env=os.environ | {"TERM": "vt100"}, stdin=subprocess.PIPE, stdout=said, stderr=said, bufsize=0)
    with run:
        try:
            yield folder, run
        finally:
            run.kill()


def result(program: Program, *, moves: bool) -> bytes:
    """Return what a program leaves."""
    with started(program) as (folder, run):
        assert run.stdin is not None
        for place, part in enumerate(program.parts):
            if program.terminal or (moves and place):
                job = wait_idle(folder, run)
            if moves and place:
                xos("migrate", job)
            run.stdin.write(part.encode())
        if not program.terminal:
            run.stdin.close()
        if run.wait(WAIT_S) or not (folder / "result").stat().st_size:
            raise Failed(f"exit code {run.returncode}: {(folder / 'said').read_text(errors='replace')[-300:]!r}")
        return (folder / "result").read_bytes()


def judge(program: Program) -> tuple[bool, str]:
    """Return whether it did as expected, and what it did."""
    try:
        if not program.stays and result(program, moves=False) == result(program, moves=True):
            return True, "moves"
        return False, "moves, but should stay" if program.stays and result(program, moves=True) else "gives another result"
    except (Failed, OSError, subprocess.TimeoutExpired) as error:
        return bool(program.stays) and program.stays in str(error), f"stays: {error}"


def main() -> int:
    """Entry point."""
    parser = argparse.ArgumentParser(prog="instruments.movable", description=__doc__)
    parser.add_argument("--usual", action="store_true", help="only the dozen that needs no further package")
    parser.add_argument("names", nargs="*", metavar="NAME", help="only those whose names begin so")
    chosen = parser.parse_args()
    programs = [one for one in PROGRAMS if (one.usual or not chosen.usual) and one.name.startswith(tuple(chosen.names or [""]))]
    wrong = 0
    with ThreadPoolExecutor(3) as pool:
        for program, (is_right, what) in zip(programs, pool.map(judge, programs), strict=True):
            wrong += not is_right
            print(f"| {program.name} | {what}{'' if is_right else ' (WRONG)'} |", flush=True)
    return int(wrong > 0)


if __name__ == "__main__":
    sys.exit(main())
