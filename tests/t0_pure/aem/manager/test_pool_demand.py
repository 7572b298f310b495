"""The manager's survey for a pool of machines."""

import msgspec
import pytest

from kits.manager import Bench
from xtreemos.aem.detached.model import Capacity
from xtreemos.aem.detached_options import DetachedOptions, Parts
from xtreemos.aem.manager.events import AnswerNode
from xtreemos.aem.manager.node_directory import DOWN_S
from xtreemos.aem.manager.scheduling.pool_demand import ASKED_S, IGNORED_S, REFUSED_S, Question, Shape, Survey, Use
from xtreemos.aem.scheduling.model import OVERBOOKING
from xtreemos.foundation import gpus
from xtreemos.foundation.values.attested_attributes import Attested

SHAPE = Shape(Capacity(16, 4 * OVERBOOKING, 8 << 30), {"arch": "x86_64", gpus.CARDS: []})


@pytest.fixture
def bench():
    made = Bench(matches=lambda _where, _facts: True)
    assert made.machine.survey_pool(Question(pool="p")) is None, "the nodes have not reported yet"
    made.wait(DOWN_S)
    return made


def survey(bench, *machines, shape=SHAPE, **more):
    asked = msgspec.convert(msgspec.to_builtins(Question(pool="p", machines=list(machines), shape=shape, **more)), Question)
    return msgspec.convert(msgspec.to_builtins(bench.machine.survey_pool(asked)), Survey)


@pytest.mark.parametrize(
    ("count", "asked", "wanted"),
    [
        (1, {}, 1),
        (17, {}, 2),
        (3, {"memory_bytes": 5 << 30}, 3),
        (4, {"memory_bytes": 2 << 30}, 1),
        (1, {"cpus": 5}, 0),
        (1, {"gpus": 1}, 0),
        (1, {"node": "n7"}, 0),
        (1, {"where": "arch==aarch64"}, 0),
        (1, {"where": "labels==spot"}, 1),
        (1, {"where": "owner==uni"}, 0),
        (2, {"course": DetachedOptions(parts=Parts(3))}, 3),
    ],
)
def test_machines_are_wanted_for_the_waiting_jobs_that_fit_them(bench, count, asked, wanted):
    for number in range(count):
        bench.submit(number + 1, **asked)
    assert survey(bench, attested=Attested(labels=("spot",))).wanted == wanted


def test_a_machine_shows_its_shape_which_a_busy_one_does_not_replace(bench):
    assert survey(bench, shape=None) == Survey(0, {})
    bench.submit(1, memory_bytes=8 << 30)
    bench.beat("p-1")
    assert survey(bench, "p-1").shape is None
    shape = survey(bench, "p-1", shape=None).shape
    bench.submit(2, memory_bytes=8 << 30)
    bench.submit(3, memory_bytes=9 << 30)
    assert survey(bench, "p-1", shape=shape).wanted == 1


def test_a_job_that_an_idle_machine_does_not_take_counts_only_once_an_hour(bench):
    def after(seconds, **more):
        bench.wait(seconds)
        bench.beat("p-1")
        return survey(bench, "p-1", **more).wanted

    bench.excluded.add(("p-1", "arch==x86_64"))
    bench.submit(1, where="arch==x86_64")
    assert (survey(bench).wanted, after(0), after(REFUSED_S)) == (1, 0, 0)
    assert survey(bench).wanted == 0, "the idle machine was stopped"
    assert (after(IGNORED_S / 2), after(IGNORED_S / 2)) == (0, 1)


def test_a_parallel_job_wants_the_machines_that_it_lacks_while_the_pool_has_some_left(bench):
    bench.beat("p-1")
    bench.submit(1, course=DetachedOptions(parts=Parts(3)))
    assert [survey(bench, "p-1", machines_max=most).wanted for most in (5, 1)] == [2, 0]


def test_a_machine_that_takes_no_jobs_is_told_apart_and_shows_no_shape(bench):
    bench.beat("p-1", draining=True)
    assert survey(bench, "p-1", shape=None) == Survey(0, {"p-1": Use(0, is_idle=True, is_closed=True)})


@pytest.mark.parametrize(
    ("jobs", "asked", "busy_cores", "is_dispensable"),
    [(4, {}, 4, True), (5, {}, 0, False), (2, {}, 7, False), (1, {"node": "p-1"}, 0, False), (1, {"cpus": 5}, 0, False)],
)
def test_a_nearly_idle_machine_is_dispensable_if_other_nodes_have_unused_cores_for_its_jobs(
    bench, jobs, asked, busy_cores, is_dispensable
):
    bench.beat("p-1", slots=16)
    for number in range(jobs):
        bench.submit(number + 1, **asked)
    bench.beat("n1", slots=16)
    for number in range(busy_cores):
        bench.submit(number + 100, node="n1")
    use = survey(bench, "p-1").uses["p-1"]
    assert (use.jobs, use.is_idle, use.is_dispensable) == (jobs, False, is_dispensable)
    assert not survey(bench, "p-1", empties=False).uses["p-1"].is_dispensable


def test_two_machines_are_not_emptied_into_each_other_or_into_an_idle_one(bench):
    for number, name in enumerate(("p-1", "p-2", "p-3")):
        bench.beat(name, slots=int(name != "p-3"))
        bench.submit(number + 1) if name != "p-3" else None
    for name in ("p-1", "p-2", "p-3"):
        bench.beat(name)

    def dispensable(**more):
        return [name for name, use in survey(bench, "p-1", "p-2", "p-3", **more).uses.items() if use.is_dispensable]

    assert (dispensable(), dispensable(leaving=["p-1"])) == (["p-1"], [])


def test_a_request_to_leave_is_passed_on_while_the_pool_repeats_it(bench):
    def is_asked(name):
        return next(one.message.leave for one in bench.beat(name) if isinstance(one, AnswerNode))

    survey(bench, leaving=["p-1"])
    assert (is_asked("p-1"), is_asked("p-2")) == (True, False)
    bench.wait(ASKED_S)
    assert not is_asked("p-1")
    survey(bench, leaving=["p-1"])
    survey(bench)
    assert not is_asked("p-1")
