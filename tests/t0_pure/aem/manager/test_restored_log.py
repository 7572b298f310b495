"""A manager whose logs come from a backup meets nodes and logins that remember higher counters."""

import pytest

from kits.manager import Bench, answer_of, job_name, orders_of
from xtreemos.aem.detached.model import Answer, Kill, OrdersReply, Said
from xtreemos.aem.manager.events import Answered, Fence, LogEnded
from xtreemos.aem.manager.machine import EPOCHS_PER_S


@pytest.mark.parametrize(
    "tell",
    [
        lambda bench: bench.beat(fence=500),
        lambda bench: bench.beat(ahead=(500, 0.0)),
        lambda bench: bench.on(Answered("n1", OrdersReply(500, valid=False))),
    ],
)
def test_the_epoch_passes_a_nodes_fence_only_with_an_append(tell):
    bench = Bench()
    bench.beat()
    assert Fence() in tell(bench)
    assert orders_of(bench.submit(1))[0].fence == 501


def test_a_lying_node_cannot_exhaust_the_epochs():
    bench = Bench()
    for _ in range(5):
        bench.beat(fence=(1 << 63) - 1)
    assert bench.machine.epoch == 1 + EPOCHS_PER_S


def test_a_question_stops_waiting_only_for_a_log_end_that_was_read_after_it():
    bench = Bench()
    bench.ask("list", after_seq=7)
    assert bench.on(LogEnded(0, bench.now_s - 1)) == []
    assert bench.on(LogEnded(1, bench.now_s)) == []
    assert len(answer_of(bench.submit(1)).result["jobs"]) == 1


def test_only_the_jobs_own_node_can_name_a_later_attempt():
    bench = Bench()
    bench.beat()
    bench.submit(1)
    reply = OrdersReply(1, valid=True, answers=[Answer(job_name(1), 1, Said.REFUSED, later_attempt=9)])
    bench.on(Answered("n2", reply))
    assert bench.row(1).attempt == 1
    assert orders_of(bench.on(Answered("n1", reply)))[0].starts[0].attempt == 9


def test_an_unknown_later_attempt_is_killed_once_the_job_runs_elsewhere():
    bench = Bench()
    bench.beat()
    bench.submit(1)
    assert orders_of(bench.beat("n2", live=[(job_name(1), 9)])) == []
    bench.beat(live=[(job_name(1), 1, 5.0)])
    sent = bench.beat("n2", live=[(job_name(1), 9)])
    assert (Fence() in sent, orders_of(sent)[0].kills) == (True, [Kill(job_name(1), 9)])


def test_the_node_is_told_why_a_job_that_the_log_lacks_is_killed():
    assert orders_of(Bench().beat(live=[(job_name(1), 1)]))[0].kills == [Kill(job_name(1), 1, is_unknown=True)]
