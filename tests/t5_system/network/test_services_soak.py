"""Every service for applications at work on four machines, which lose their power, freeze and are cut off, while programs are killed; then what each was told is checked."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import random
import subprocess
import time

import pytest

from kits.grid import ROOT, Grid, until

SECONDS = int(os.environ.get("XOS_SOAK_S", "40"))
SETTLE_S = 180
CORES, USER_NODE = ("n1", "n2", "n3"), "n4"
KINDS = ("active", "passive", "restart")
FAULTS = (("kill", "start"), ("freeze", "thaw"), ("cut", "heal"))
PROGRAMS = (ROOT / "tests/kits/service_users.py").read_text()

pytestmark = [
    pytest.mark.timeout(SECONDS + 900),
    pytest.mark.soak(case="services"),
]


class Users:
    """The programs, by (node, role...); `keep` starts those that do not run."""

    def __init__(self, grid, folder):
        self.grid, self.folder, self.running = grid, folder, {}
        self.wanted = [(node, "member", kind) for node in CORES for kind in KINDS]
        self.wanted += [(node, role) for node in (*CORES, USER_NODE) for role in ("share", "part")]
        self.wanted += [(USER_NODE, "read"), (USER_NODE, "listen")]
        self.once = [(USER_NODE, "publish"), *((USER_NODE, "call", kind) for kind in KINDS)]

    def start(self, who):
        words = self.grid.inside(who[0], self.grid.python, "-c", PROGRAMS, *who[1:], user="alice")
        with (self.folder / "-".join(who)).open("a") as out, (self.folder / f"{'-'.join(who)}.err").open("a") as err:
            self.running[who] = subprocess.Popen(words, env=self.grid.env, stdin=subprocess.PIPE, stdout=out, stderr=err)

    def keep(self):
        for who in self.wanted:
            if who not in self.running or self.running[who].poll() is not None:
                self.end(who)
                self.start(who)

    def end(self, who):
        if (one := self.running.pop(who, None)) is not None:
            with one:
                one.terminate()  # passes into the node, and nothing there catches it

    def told(self, *who):
        return [json.loads(line) for line in (self.folder / "-".join(who)).read_text().split("\n")[:-1]]

    def latest(self, *who):
        """The last line of a program; [None] if it has just been started and has printed nothing yet."""
        return (self.told(*who) or [[None]])[-1]

    def progress(self):
        return [len(self.told(*who)) for who in (*self.once, (USER_NODE, "read"), (USER_NODE, "listen"), (USER_NODE, "share"))]

    def wait_progress(self):
        before = self.progress()
        until(
            lambda: self.keep() or all(now > then + 5 for now, then in zip(self.progress(), before, strict=True)),
            f"all go on after {before}",
            SETTLE_S,
        )


@pytest.fixture
def users(tmp_path):
    one = Users(Grid(f"t5-{os.getpid()}-soak"), tmp_path)
    try:
        one.grid.lab("up", "--nodes", "4", "--files", "local", timeout_s=400)
        yield one
    finally:
        one.grid.lab("down")
        for who in list(one.running):
            one.end(who)


def test_nothing_that_was_confirmed_is_lost_or_done_twice(users):
    seed = int(os.environ.get("XOS_SIM_FIRST", "0"))
    rng = random.Random(seed)
    users.grid.out("xos topic soak.kept --durable soak -n 0", node=USER_NODE)
    users.keep()
    for who in users.once:
        users.start(who)
    users.wait_progress()
    end = time.monotonic() + SECONDS
    for fault, mend in itertools.takewhile(lambda _fault: time.monotonic() < end, itertools.cycle(FAULTS)):
        node = rng.choice(CORES if fault == "kill" else (*CORES, USER_NODE))
        print(f"XOS_SIM_FIRST={seed}: {fault} {node} at {users.progress()}", flush=True)
        for who in ((USER_NODE, "read"), rng.choice(users.wanted)):
            users.end(who)
        users.keep()
        users.grid.lab(fault, node)
        time.sleep(rng.uniform(2, 14))  # how long the fault lasts: on both sides of the times after which others take over
        users.grid.lab(mend, node, timeout_s=SETTLE_S)
        users.wait_progress()
    for who in (*users.once, *(one for one in users.wanted if one[1] == "share")):
        with contextlib.suppress(BrokenPipeError):
            users.running[who].stdin.close()
    assert [users.running[who].wait(SETTLE_S) for who in users.once] == [0] * len(users.once)
    for check in (check_calls, check_topics, check_objects, check_ring):
        check(users)


def check_calls(users):
    for kind in KINDS:
        *answers, marks = users.told(USER_NODE, "call", kind)
        assert answers == [list(one) for one in enumerate(marks)], (
            f"{kind}: the object has what was answered, in that order, and nothing else"
        )
        assert [int(mark.split()[0]) for mark in marks] == list(range(len(marks))), f"{kind}: each call once"
    steps = [int(mark.split()[1]) for mark in marks]
    assert steps == sorted(steps), "no step that a caller has seen was lost"


def check_topics(users):
    last = users.told(USER_NODE, "publish")[-1]
    for role in ("read", "listen"):
        until(lambda role=role: last in users.told(USER_NODE, role), f"{role} has the last message", SETTLE_S)
    reached, before = -1, None
    for value in users.told(USER_NODE, "read"):
        if value != "begin":
            assert value <= reached + 1 if before is None else value == before + 1, (
                "in order and without a gap; again only after a start"
            )
            reached = max(reached, value)
        before = None if value == "begin" else value
    live = users.told(USER_NODE, "listen")
    assert live == sorted(live), "plain messages may be missing, but keep their order"


def check_objects(users):
    nodes = (*CORES, USER_NODE)

    def agreed():
        last = [users.latest(node, "share") for node in nodes]
        return all(one == last[0] for one in last) and last[0][0] == "sees" and last[0][-1] == len(nodes) and last[0]

    _sees, _last, locked, atomic, _ended = until(agreed, "all copies are the same", SETTLE_S)
    for name, final in (("locked", locked), ("atomic", atomic)):
        counts = [row[1] for node in nodes for row in users.told(node, "share") if row[0] == name]
        assert len(set(counts)) == len(counts), f"{name}: no two wrote the same count"
        assert 0 < max(counts) <= final, f"{name}: none was lost"


def check_ring(users):
    ring = [[place, sorted([(place - 1) % 4, (place + 1) % 4])] for place in range(4)]
    until(
        lambda: sorted((users.latest(node, "part") for node in (*CORES, USER_NODE)), key=str) == ring,
        "the ring is whole",
        SETTLE_S,
    )
