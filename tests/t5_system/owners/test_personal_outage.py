"""Nodes that cannot freeze jobs, in an outage of a personal grid's core node."""

import json

import pytest

from kits.container import container
from kits.grid import until
from xtreemos.node.supervisor.supervise import SELF

pytestmark = pytest.mark.timeout(600)
WORK = "sh -c 'echo $$ >>$0; until test -e finish; do sleep 0.2; done'"


@pytest.fixture
def me():
    with container() as account_of:
        account_of(0).out("xos personal up")
        yield account_of(0)


def test_an_outage_ends_no_last_attempt_and_uses_no_retry(me):
    folder = json.loads(me.out("xos personal status --json"))["folder"]

    def send(signal, node, daemon):
        rows = json.loads(me.out(f"cat {folder}/{node}/run/pids.json"))
        me.out(f"kill -{signal} {rows[daemon]['pid']}")

    def attempts(name):
        return me.sh(f"cat {name}").stdout.split()

    def runs(name):
        return me.sh(f"kill -0 {attempts(name)[-1]}").returncode == 0

    def begin(suffix):
        me.out(f"(xos run --cpus 0.1 --retry 1 -- {WORK} run{suffix}; echo $? >run{suffix}.code) </dev/null &>run{suffix}.log &")
        job = me.out(f"xos sub --cpus 0.1 --retry 1 -- {WORK} sub{suffix}").strip()
        until(lambda: attempts(f"run{suffix}") and attempts(f"sub{suffix}"), "both jobs run", 120)
        return job

    last = begin("-last")
    send("KILL", "n1", "jobd")
    until(lambda: len(attempts("run-last")) == len(attempts("sub-last")) == 2, "both jobs use their retry", 120)
    first = begin("-first")
    send("TERM", "core", SELF)
    until(lambda: not runs("run-first") and not runs("sub-first"), "the attempts that may be replaced are killed", 120)
    assert (runs("run-last"), runs("sub-last")) == (True, True)

    me.out(f"xos personal up; touch finish; xos wait {first} {last}")
    until(lambda: attempts("run-last.code"), "the foreground job ends", 120)
    assert attempts("run-last.code") == ["0"]
    assert [len(attempts(name)) for name in ("run-last", "sub-last", "sub-first")] == [2, 2, 2]
    (row,) = json.loads(me.out(f"xos ps --json {first}"))
    assert (row["attempt"], row["restarts"]) == (2, 1)
