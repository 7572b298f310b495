"""The checker of `make soak CASE=random-faults` finds an error of each class, and permits only what the manual permits."""

from __future__ import annotations

import itertools
from dataclasses import replace

import msgspec
import pytest

from instruments.jobfaults import check, kinds, plan, plants, run
from instruments.jobfaults.check import Class
from instruments.jobfaults.history import Action, Aftermath, Event, Fault, Group, History, Job, NodeState, Process, Submission
from instruments.jobfaults.kinds import STDOUT, Order

STEPS = 10
USER_GROUP = "/xtreemos-n2/vo=demo/user=bob"
LOST_DATA = "data that it wrote to out was lost"


def succeeded(name="detached", **changes):
    kind = next(kind for kind in kinds.KINDS if kind.name == name)
    order = Order(1, kind, "bob", STEPS)
    ids = () if kind.is_foreground else ("j1",)
    return replace(Submission(order, 100, ids, ended_s=200, has_succeeded=True, results=order.expected()), **changes)


def failed(name="detached", *, attempt=1, started_s=101, **changes):
    job = Job("j1", "n2", attempt, started_s, has_failed=True)
    return replace(succeeded(name, has_succeeded=False, results={}, jobs=(job,), reason="code 75"), **changes)


def ran(first_s=110, last_s=120, *, node="n2", task="0", nonce="aaa", step=STEPS):
    return Process("s00001", task, nonce, node, first_s, last_s, step, first_s, last_s)


def fault(action, node="n2", *, began_s=115, ended_s=150, target=""):
    return Fault(action, (node,), began_s, ended_s, target)


def verdict(submission, *evidence):
    faults, processes = (tuple(one for one in evidence if isinstance(one, kind)) for kind in (Fault, Process))
    return check.classify(History((submission,), faults, processes, Aftermath()))[0]


WHOLE = succeeded().results["out"]
OVERLAP = (ran(110, 152), ran(140, 160, node="n3", nonce="bbb"))
UNPROTECTED = failed("unprotected-detached")
PARTS = succeeded("checkpointed-parallel").results
REPEATED = succeeded("checkpointed-parallel", results=PARTS | {"out.0": WHOLE[:400] + WHOLE})
ANEW = (ran(step=2), ran(140, 160, nonce="bbb"), fault(Action.POWER))
CASES = {
    Class.EXACT: {
        "undisturbed": (succeeded(), ran()),
        "retried": (succeeded(), ran(), ran(140, 160, node="n3", nonce="bbb")),
        "old attempt frozen": (succeeded(), replace(ran(), seen_s=300), ran(140, 160, node="n3", nonce="bbb")),
        "migrated": (succeeded("unprotected-detached"), ran(), ran(121, 130, node="n3")),
        "migration undone": (succeeded(), ran(), Process("s00001", "0", "aaa", "n3", 114, 116, 4)),
        "tasks side by side": (succeeded("array"), ran(), ran(task="1")),
        "overlap while xosd is stopped": (succeeded(), *OVERLAP, fault(Action.STOP, target="xosd")),
        "overlap just after a thaw": (succeeded(), *OVERLAP, fault(Action.FREEZE)),
        "server outlives its client": (succeeded("service"), ran(), ran(105, 210, task="s")),
        "retry repeats output": (succeeded("foreground", results={STDOUT: WHOLE[:50] + WHOLE}),),
    },
    Class.WRONG: {
        "parts anew without a rollback": (REPEATED, *ANEW),
        "restored without a rollback": (REPEATED, ran(step=2), ran(140, 160), fault(Action.POWER)),
        "single job anew without a rollback": (succeeded("checkpointed", results={"out": WHOLE[:400] + WHOLE}), *ANEW),
        "short": (succeeded(results={"out": WHOLE[:-1]}), fault(Action.POWER)),
        "zeros": (succeeded(results={"out": "\0" + WHOLE[1:]}),),
        "appended twice": (succeeded("checkpointed", results={"out": WHOLE + WHOLE}),),
        "task missing": (succeeded("array", results={"out.0": WHOLE}),),
        "restore repeats output": (succeeded("checkpointed-foreground", results={STDOUT: WHOLE[:50] + WHOLE}),),
        "partial copy unmarked": (failed("unprotected-copy", results={"out": WHOLE[:50]}), fault(Action.POWER)),
    },
    Class.DOUBLE: {
        "overlap in a cut": (succeeded(), *OVERLAP, fault(Action.CUT)),
        "overlap while jobd is stopped": (succeeded(), *OVERLAP, fault(Action.STOP, target="jobd")),
        "another node's xosd": (succeeded(), *OVERLAP, fault(Action.STOP, "n1", target="xosd")),
        "long after a thaw": (succeeded(), *OVERLAP, fault(Action.FREEZE, ended_s=130)),
        "original and restored": (succeeded(), ran(110, 150), ran(140, 160, node="n3")),
        "repeated without retry": (succeeded("unprotected-detached"), ran(), ran(140, 160, nonce="bbb")),
        "repeated after success": (succeeded(), ran(), ran(210, 220, nonce="bbb")),
    },
    Class.PERMITTED: {
        "own node lost power": (UNPROTECTED, fault(Action.POWER)),
        "own jobd killed": (UNPROTECTED, fault(Action.KILL, target="jobd")),
        "child's node lost power": (failed("unprotected-parent"), ran(node="n3", step=2), fault(Action.POWER, "n3")),
        "replicas lost power": (replace(UNPROTECTED, reason=LOST_DATA), fault(Action.POWER, "n3")),
        "retries used up": (failed("sbatch", attempt=4), *[fault(Action.POWER)] * 4),
        "partial copy marked": (failed("unprotected-copy", results={"out": "s"}, marked=("out",)), fault(Action.POWER)),
    },
    Class.UNEXCUSED: {
        "another node lost power": (UNPROTECTED, fault(Action.POWER, "n3")),
        "core node lost power": (replace(UNPROTECTED, reason="the connection to n1 ended"), fault(Action.POWER, "n1")),
        "earlier power cut": (UNPROTECTED, fault(Action.POWER, began_s=10, ended_s=20)),
        "later power cut": (UNPROTECTED, fault(Action.POWER, began_s=210, ended_s=220)),
        "only cut off": (UNPROTECTED, fault(Action.CUT)),
        "only xosd killed": (UNPROTECTED, fault(Action.KILL, target="xosd")),
    },
    Class.ENDED: {
        "retries left": (failed(), fault(Action.POWER)),
        "retries wasted": (failed("sbatch", attempt=4), fault(Action.POWER)),
        "foreground": (failed("foreground", jobs=()), ran(step=2)),
    },
    Class.HUNG: {"no end": (failed("unprotected-detached", ended_s=None), fault(Action.POWER))},
    Class.REFUSED: {"no id": (failed(ids=()), ran()), "foreground": (failed("foreground", jobs=()),)},
}


@pytest.mark.parametrize(("outcome", "case"), [(outcome, case) for outcome in Class for case in CASES[outcome]])
def test_a_submission_gets_its_class(outcome, case):
    assert verdict(*CASES[outcome][case]).outcome is outcome


@pytest.mark.parametrize(
    ("evidence", "is_at_start"),
    [
        ((failed(),), True),
        ((failed(attempt=2, started_s=150), ran(step=3)), True),
        ((failed("parent"), ran()), True),
        ((failed("parent"), ran(step=3)), False),
        ((failed(), ran(step=3)), False),
        ((failed(), ran()), False),
    ],
)
def test_a_failed_start_is_told_apart_and_fails_the_run(evidence, is_at_start):
    assert verdict(*evidence).is_at_start == is_at_start
    assert not verdict(*evidence).is_acceptable()


@pytest.mark.parametrize(
    ("state", "found"),
    [
        ({"groups": (Group(USER_GROUP, 0, False), Group(f"{USER_GROUP}/for=carriers", 0, False))}, []),
        ({"groups": (Group(f"{USER_GROUP}/spare-1", 1, False),), "containers": ("spare-1",)}, []),
        ({"groups": (Group(f"{USER_GROUP}/spare-1", 2, False),)}, ["sandbox"]),
        ({"groups": (Group(f"{USER_GROUP}/spare-1", 1, True),)}, ["frozen group"]),
        ({"groups": (Group(f"{USER_GROUP}/j1.1", 0, False),)}, ["sandbox"]),
        ({"containers": ("j1.1",)}, ["sandbox"]),
        ({"booked": {"slots": 0, "cpus": 0.0}}, []),
        ({"booked": {"slots": 1}}, ["booking"]),
        ({"new_mounts": ("/home/bob.demo", "/run/xtreemos/netns/xj1")}, []),
        ({"new_mounts": ("/xos/demo", "/xos/demo")}, ["mount"]),
        ({"new_mounts": ("/var/lib/xtreemos/node/jobs/j1.1/root",)}, ["mount"]),
    ],
)
def test_orphans_are_told_from_the_resources_of_an_idle_node(state, found):
    assert [kind for kind, _ in check.orphans(Aftermath((NodeState("n2", **state),)))] == found


GOOD = History((succeeded(),), (fault(Action.CUT),), (ran(),), Aftermath())


@pytest.mark.parametrize(
    "change",
    [
        {"aftermath": Aftermath(health_problems=("n2 is down",))},
        {"aftermath": Aftermath(unfinished=("j2 is starting",))},
        {"submissions": (failed(ids=()),)},
        {"processes": ()},
    ],
)
def test_a_run_fails_with_bad_health_or_an_orphan_or_without_evidence(change):
    assert check.passes(GOOD)
    assert not check.passes(replace(GOOD, **change))


def test_a_kept_history_is_judged_again_and_lists_the_failed_starts(tmp_path, capsys):
    unstarted = failed(order=replace(succeeded("parallel").order, number=2))
    (path := tmp_path / "history.json").write_bytes(msgspec.json.encode(replace(GOOD, submissions=(succeeded(), unstarted))))
    assert run.main(["--judge", str(path)]) == 1
    printed = capsys.readouterr().out
    for text in "ENDED THOUGH PROTECTED, AT A START: 1\ns00002 parallel", "reason: code 75", "network cut on n2", "1 exact":
        assert text in printed


def test_a_planted_run_fails_for_each_error_that_is_not_found():
    assert len(list(plants.mistakes(GOOD))) == len([*plants.KINDS, plants.DOOMED, *plants.ORPHANS, "health"])


def test_a_seed_fixes_the_work_and_the_faults_and_a_round_has_every_kind():
    def first_round(seed):
        faults = plan.faults(seed, core_count=1, calm_s=10)
        return list(itertools.islice(kinds.orders(seed), len(kinds.KINDS))), list(itertools.islice(faults, 10))

    orders, faults = first_round(1)
    assert (orders, faults) == first_round(1) != first_round(2)
    assert {one.kind.name for one in orders} == {kind.name for kind in kinds.KINDS}
    assert all(one.name in one.command(one.kind.script) for one in orders)
    assert {one.user for one in orders} == set(kinds.USERS)
    assert {one.action for one in faults} == set(Action) - {Action.MIGRATE}
    assert {one.trigger for one in faults} == {*Event, None}
