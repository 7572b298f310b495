"""A node is cut off for longer than its jobs' lease: the replaced attempt changes no file any more, and the others continue."""

import contextlib
import json

import pytest

from instruments.fsgrid import ask
from kits.grid import until

BACK_S = 150.0
WRITER = r"""
exec 3>>$1; n=0; end=; trap end=yes USR1
until [ "$end" ]; do n=$((n + 1)); echo $n >&3 || exit 1; sleep 0.1; done
"""
"""Its only file operation is a write, so that is the call which waits when its node is cut off."""


def lines(grid, name):
    return grid.out(f"cat freezing/{name} 2>/dev/null || true").split()


def log_of(grid, service):
    return "".join(path.read_text() for path in grid.file("n2", "/var/log/xtreemos").rglob(f"*{service}*.log"))


@contextlib.contextmanager
def between(grid, node, before, after):
    grid.out(before, user=None, node=node)
    try:
        yield
    finally:
        grid.out(after, user=None, node=node)


def start_on_n2(grid):
    """Return a job that can be restored on n1, and a job and an array that can run only on n2."""
    grid.out("mkdir freezing; cat >freezing/writer", stdin=WRITER.encode())
    script = """
        cd freezing; writer=$(cat writer)
        xos sub -n --keep 15s -- sh -c "$writer" sh kept
        xos sub -n --retry --lost-after 30s --node n2 -- flock -F lock sh -c "$writer" sh pinned
        xos sub -n --retry --node n2 --count 2 -- sh -c 'set task$XOS_INDEX'"$writer"
    """
    with between(grid, "n1", "xos pause", "xos pause --end"):
        kept, *others = grid.out(script).split()
        until(lambda: all(lines(grid, name) for name in ("kept", "pinned", "task0", "task1")), "all write", BACK_S)
    until(lambda: kept in grid.out("xos checkpoint"), "a checkpoint", BACK_S)  # the next one comes after the write waits
    assert grid.row(kept)["node"] == "n2"
    return kept, others


@pytest.mark.timeout(600)
def test_the_waiting_write_of_a_superseded_attempt_never_reaches_the_restored_file(grid):
    kept, others = start_on_n2(grid)
    xosd, seen = grid.pid("n2", "xosd"), len(log_of(grid, "mount"))
    grid.lab("cut", "n2")
    try:
        until(lambda: [grid.row(kept)[name] for name in ("node", "state")] == ["n1", "running"], "the restore", BACK_S)
        until(lambda: grid.row(others[0])["state"] == "queued", "the manager gives the pinned job up", BACK_S)
        assert f"{kept}.1 is frozen" in log_of(grid, "xosd")
        assert f"{kept}.1" in ask(grid.file("n2", "/run/xtreemos/fs/demo/mount.sock"), "fs.waiting")["jobs"]
        with between(grid, "n2", f"kill -STOP {xosd}", f"kill -CONT {xosd}"):  # so the mount is back before the verdict
            grid.lab("heal", "n2")
            words = ("waits for the verdict", "MRC on n1 answers again")
            until(lambda: any(one in log_of(grid, "mount")[seen:] for one in words), "the mount reaches the MRC", BACK_S)
            count = len(lines(grid, "kept"))
            until(lambda: len(lines(grid, "kept")) > count + 50, "the old write has had its chance", BACK_S)
        before = {name: len(lines(grid, name)) for name in ("kept", "pinned", "task0", "task1")}
        until(lambda: all(len(lines(grid, name)) > had + 20 for name, had in before.items()), "all continue", BACK_S)
        jobs = " ".join([kept, *others])
        grid.out(f"xos kill -USR1 {jobs} && xos wait {jobs}", timeout_s=BACK_S)
    finally:
        grid.lab("heal", "n2")
        grid.kill_all()
    for name in before:
        written = lines(grid, name)
        assert written == [str(number + 1) for number in range(len(written))], name
    assert {row["attempt"] for row in json.loads(grid.out(f"xos ps --json {' '.join(others)}"))} == {1}
    assert grid.sh("pgrep -f 'sh [k]ept$'", user=None, node="n2").returncode == 1
