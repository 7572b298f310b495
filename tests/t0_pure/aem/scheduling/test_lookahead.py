"""A job that cannot migrate does not start where the owner's hours end before its time limit."""

import calendar
import time

import pytest

from kits.manager import Bench, answer_of, job_name
from xtreemos import names
from xtreemos.aem.course import Course, Parts
from xtreemos.aem.jobspec import JobSpec, Part
from xtreemos.aem.scheduling import family
from xtreemos.aem.scheduling.lookahead import check_hours
from xtreemos.aem.scheduling.model import NOTHING, NodeState, Obstacle, Request
from xtreemos.node.lending.machine import LendingMachine, Terms
from xtreemos.transfer import sealed

HOUR = 3600
PART = Part(names.array_id(bytes(8)), 0, 2)


def outlook(hour, hours="18-8", guests="freeze"):
    """Return a node's facts on a Monday."""
    machine = LendingMachine(Terms(hours=hours, guests=guests), time.gmtime)
    machine.on(now_at=calendar.timegm((2024, 1, 1, hour, 0, 30)), now_s=0, idle_s=0)
    return machine.outlook


def test_a_node_reports_the_rest_of_its_hours_and_their_longest_period():
    assert outlook(6, "Mon-Fri 18-8, Sat-Sun") == {"lent_left": 119 * 60, "lent_longest": 62 * HOUR}
    assert outlook(12) == {"lent_longest": 14 * HOUR}
    assert outlook(6, "") == outlook(6, "always") == {}


@pytest.mark.parametrize(
    ("hours", "fields", "obstacle"),
    [
        (4, {}, None),
        (1, {"gpus": 1}, None),
        (None, {"gpus": 1}, None),
        (4, {"gpus": 1}, Obstacle.CLOSED),
        (4, {"node": "n1"}, Obstacle.CLOSED),
        (4, {"node": "n1", "detached": False}, Obstacle.CLOSED),
        (4, {"count": 2}, Obstacle.CLOSED),
        (4, {"count": 2, "cpus": 1}, None),
        (4, {"gpus": 1, "detached": False}, Obstacle.CLOSED),
        (4, {"display": True, "detached": False}, Obstacle.CLOSED),
        (4, {"node": "n1", "detached": False, "env": {sealed.VARIABLE: "1"}}, None),
        (4, {"node": "n1", "detached": False, "part": PART}, None),
        (4, {"gpus": 1, "detached": False, "part": PART}, Obstacle.CLOSED),
        (4, {"gpus": 1, "service": "web"}, None),
        (14, {"gpus": 1}, Obstacle.UNSUITABLE),
        (15, {"node": "n1"}, Obstacle.UNSUITABLE),
        (15, {"gpus": 1, "defaulted": ("wall_s",)}, None),
    ],
)
def test_which_jobs_start_two_hours_before_the_end(hours, fields, obstacle):
    fields = {"detached": True, "wall_s": hours and hours * HOUR, **fields}
    spec = JobSpec(job=names.array_id(bytes(8)), vo="demo", user="alice", argv=["true"], **fields)
    refusal = check_hours(Request.of(spec), NodeState("n1", 1, NOTHING, facts=outlook(6)))
    assert (refusal and refusal.obstacle) == obstacle


@pytest.mark.parametrize(
    ("hours", "reason"), [(8.9, ""), (9, "for only 539m more"), (24, "for only 539m more"), (200, "for at most 62h at a time")]
)
def test_a_job_starts_only_if_the_rest_of_the_period_is_enough(hours, reason):
    bench = Bench()
    bench.beat(facts=outlook(23, "Mon-Fri 18-8, Sat-Sun"))
    bench.submit(1, node="n1", wall_s=hours * HOUR)
    bench.submit(2, node="n1")
    bench.wait(1)
    assert (bench.row(1).node, bench.row(2).node) == ("" if reason else "n1", "n1")
    assert reason in answer_of(bench.ask("status", jobs=[job_name(1)])).result["jobs"][0].get("reason", "")


def test_a_long_job_says_why_it_waits_lets_a_short_one_pass_and_starts_in_the_evening():
    bench = Bench()
    bench.beat(facts=outlook(6))
    bench.submit(1, node="n1", wall_s=4 * HOUR)
    bench.submit(2, node="n1", wall_s=HOUR)
    bench.wait(1)
    assert (bench.row(1).node, bench.row(2).node) == ("", "n1")
    (view,) = answer_of(bench.ask("status", jobs=[job_name(1)])).result["jobs"]
    assert "node n1 is lent for only 119m more, too short for a job with --time 4h that cannot migrate" in view["reason"]
    bench.beat(facts=outlook(18))
    assert bench.row(1).node == "n1"


def test_a_large_fabric_names_the_hours_as_the_reason():
    bench = Bench()
    for number in range(30):
        bench.beat(f"n{number}", facts=outlook(6) if number > 20 else None, draining=number <= 20)
    bench.submit(1, count=2, wall_s=4 * HOUR)
    (view,) = answer_of(bench.ask("status", jobs=[job_name(1)])).result["jobs"]
    assert "is lent for only 119m more" in view["reason"]


@pytest.mark.parametrize(("guests", "hours", "node"), [("yield", 20, "n1"), ("yield", 4, ""), ("leave", 20, "")])
def test_a_job_that_fits_no_period_starts_where_it_may_run_on(guests, hours, node):
    bench = Bench()
    bench.beat(facts=outlook(6, guests=guests))
    bench.submit(1, node="n1", wall_s=hours * HOUR)
    assert bench.row(1).node == node


@pytest.mark.parametrize("hours", [12, 24])
def test_a_detached_parallel_job_starts_although_the_hours_never_overlap_for_its_time(hours):
    bench = Bench()
    bench.beat("n1", facts=outlook(22))
    bench.beat("n2", facts=outlook(22, hours="22-6"))
    bench.submit(1, wall_s=hours * HOUR, course=Course(parts=Parts(2)))
    bench.wait(1)
    assert bench.row(1).node in ("n1", "n2")


def test_the_parts_of_a_detached_parallel_job_do_not_look_ahead_even_with_gpus():
    common = {"vo": "demo", "user": "alice", "argv": ["true"]}
    driver = JobSpec(job=job_name(1), detached=True, wall_s=HOUR, course=Course(parts=Parts(2, gpus=1)), **common)
    part = family.inherit(JobSpec(job=PART.of, gpus=1, part=PART, **common), family.Parent(driver, 1, 0.0), 1.0)
    assert not Request.of(part).is_pinned
