"""The manager, a Slurm cluster's login node, and its pilots."""

import pytest

from kits.manager import Bench, answer_of, job_name
from xtreemos.aem.manager import model
from xtreemos.aem.manager.events import AnswerNode
from xtreemos.aem.manager.model import Outcome, State
from xtreemos.foundation import attested, query

LOGIN, PILOT = "hpc_alice", "hpc-slurm1_alice"
FACTS = {"slurm": "Slurm job 4711 is pending", "pilot_time": 3000, "cpus": 2}


def pilot(bench, name=PILOT, left_s=3100, **more):
    bench.beat(name, facts={"pilot_time": 3000, "time_left": left_s}, **more)


@pytest.mark.parametrize(
    ("asked", "reason"),
    [({}, "Slurm job 4711 is pending"), ({"wall_s": 4000}, "at most 0:50:00"), ({"cpus": 3}, "pilots of 2 cores")],
)
def test_a_login_node_runs_nothing_and_hears_only_of_jobs_that_fit_a_pilot(asked, reason):
    bench = Bench()
    bench.beat(LOGIN, facts=FACTS)
    bench.submit(1, node=LOGIN, **asked)
    (reply,) = (one.message for one in bench.beat(LOGIN, facts=FACTS) if isinstance(one, AnswerNode))
    assert bool(reply.wanted) == (not asked)
    assert reason in answer_of(bench.ask("status", jobs=[job_name(1)])).result["jobs"][0]["reason"]


def test_a_pilot_takes_only_jobs_that_fit_its_time_also_from_behind_a_long_one():
    bench = Bench()
    pilot(bench, left_s=100)
    bench.submit(1, node=LOGIN, wall_s=200)
    bench.submit(2, node=LOGIN, wall_s=50)
    bench.wait(1)
    assert (bench.row(1).node, bench.row(2).node) == ("", PILOT)


def test_a_job_outlives_its_pilots_but_not_for_ever():
    bench = Bench()
    bench.submit(1, node=LOGIN)
    for number in range(model.PILOT_RESTARTS_MAX + 1):
        pilot(bench, name := f"hpc-slurm{number}_alice")
        assert bench.row(1).node == name
        bench.removed.add(name)
        bench.wait(1)
    assert bench.row(1).outcome is Outcome.LOST


def test_an_interrupted_job_gets_a_pilot_with_more_time():
    bench = Bench()
    pilot(bench)
    bench.submit(1)
    bench.wait(100)
    pilot(bench, live=[(job_name(1), 1, 1.0)])
    bench.removed.add(PILOT)
    pilot(bench, "hpc-slurm2_alice", 150)
    bench.wait(1)
    assert bench.row(1).state is State.QUEUED
    pilot(bench, "hpc-slurm3_alice", 250)
    assert bench.row(1).node == "hpc-slurm3_alice"


def test_a_job_on_a_silent_pilot_is_not_started_a_second_time():
    bench = Bench()
    pilot(bench)
    bench.submit(1, lost_after_s=60)
    bench.wait(61)
    assert bench.row(1).outcome is Outcome.LOST


@pytest.mark.parametrize("node", [LOGIN, PILOT, "hpc-slurm1", "hpc-slurm1_bob", "box_hpc-slurm1_alice"])
def test_a_clusters_name_stands_only_for_its_members_pilots(node):
    for text, is_ours in [(f"node=={LOGIN}", True), (f"node!={LOGIN}", False)]:
        assert attested.allows(query.parse(text), node, attested.Attested()) == ((node in (LOGIN, PILOT)) == is_ours)
