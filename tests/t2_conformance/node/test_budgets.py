"""Budgets from the administrator's call, through the reports of nodes and the core node's levels, to a node's refusal."""

from __future__ import annotations

import asyncio
import calendar
import os
from types import SimpleNamespace

import pytest

from kits.vo import ROOT, World
from xtreemos.aem.jobspec import JobSpec
from xtreemos.aem.usage.archive import Archive
from xtreemos.aem.usage.model import DAY_S, Report, Row, Size, Totals, day_of
from xtreemos.errors import TryLater, UsageError
from xtreemos.names import job_id
from xtreemos.node.jobs.hooks import HookChain
from xtreemos.node.jobs.local import LocalJobs
from xtreemos.node.jobs.refusals import OwnerRefuses
from xtreemos.node.usage import spending
from xtreemos.node.usage.budgets import Bookkeeper, BudgetService, listing, visible
from xtreemos.vo.errors import NoSuchMember
from xtreemos.vo.model import PublicUser

NOW = calendar.timegm((2027, 1, 20, 12, 0, 0))
TODAY = day_of(NOW)
GROUPS = {"bob": ("students",), "eve": ("students", "ml"), "ada": ()}
USE = [("bob", 0, 10, 4), ("bob", -10, 1, 20), ("bob", -25, 100, 0), ("eve", -1, 51, 0), ("ada", 0, 7, 0)]
"""User, day from today, CPU hours, booked hours. The GPU hours are a tenth of the booked ones."""


@pytest.fixture
def world(tmp_path, monkeypatch):
    made = World(tmp_path)
    made.clock.now = NOW
    monkeypatch.setattr(spending.time, "time", made.clock)

    async def fill():
        for user, groups in GROUPS.items():
            await made.member(user)
            await made.cda.call("set_groups", ROOT, {"user": user, "groups": list(groups)})
        rows = tuple(
            Row(TODAY + day, user, Totals(cpu * 3600, booked * 3600, gpu_s=booked * 360)) for user, day, cpu, booked in USE
        )
        await Archive(made.vo_bucket).take(
            "n2", Report("0" * 16, 0, Size(cores=64, gpus=1, slots=1), 0, 1, rows), joined_at=0, now_at=NOW
        )

    asyncio.run(fill())
    return made


def settle(world, *budgets):
    """Set these budgets, and return (used, level) of all by holder."""

    async def work():
        for holder, hours, *first in budgets:
            await world.cda.call("set_budget", ROOT, {"holder": holder, "core_hours": hours, "first_day": sum(first)})
        return await Bookkeeper().settle(world.registry.budgets, Archive(world.vo_bucket), GROUPS, world.clock())

    return {one.holder: (used, one.level) for one, used, _has_risen in asyncio.run(work())}


class NoWalking(dict):
    def __iter__(self):
        raise AssertionError("a start must not walk members or budgets")

    items = values = keys = __iter__


def node_of(world):
    users = NoWalking({name: PublicUser(name=name, state="active", groups=groups) for name, groups in GROUPS.items()})
    public = NoWalking({key: entry.value for key, entry in world.pub.items.items()})
    return spending.Spending({"demo": SimpleNamespace(users=users, public=public)}, None)


def test_a_budget_counts_the_larger_of_cpu_and_booked_hours_of_its_members_in_its_period(world):
    found = settle(world, ("students", 100), ("ml", 52), ("bob", 130, TODAY - 25), ("ada", 100))
    assert found == {"ada": (7, 0), "bob": (130, 100), "ml": (51, 95), "students": (81, 80)}
    revision = world.pub.revision
    settle(world)
    assert world.pub.revision == revision, "nodes hear only of a new level"


def test_any_spent_budget_stops_its_members_until_it_is_raised_or_the_month_ends(world):
    settle(world, ("students", 1000), ("ml", 50))
    node = node_of(world)
    assert node.refusal("demo", "eve") == "the budget of group ml (50 core hours) is spent, so no new job starts until 2027-02-01"
    assert node.refusal("demo", "bob") == ""
    settle(world, ("ml", 60))
    assert node_of(world).refusal("demo", "eve") == ""
    world.clock.now = NOW + 12 * DAY_S
    assert node.refusal("demo", "eve") == "", "also without a word of the core nodes"


def test_a_spent_budget_lets_a_running_job_migrate(world):
    settle(world, ("bob", 0))
    jobs = SimpleNamespace(hooks=HookChain([node_of(world)]), _admit=lambda *_args, **_how: None)
    spec = JobSpec(job=job_id(os.urandom(16)), vo="demo", user="bob", argv=["x"])
    assert isinstance(LocalJobs.refusal(jobs, spec), OwnerRefuses)
    assert LocalJobs.refusal(jobs, spec, is_arriving=True) is None


def test_a_log_in_warns_of_the_members_own_budgets_only(world):
    settle(world, ("students", 100), ("ada", 1))

    async def reminders():
        return await world.cda.call("reminders", world.caller(await world.login("bob")), {})

    told = asyncio.run(reminders())
    assert [line[:40] for line in told["budgets"]] == ["over 80% of the budget of group students"]
    assert told["low_budgets"] == 0


@pytest.mark.parametrize(
    ("budget", "error"),
    [
        (("studnets", 1), NoSuchMember),
        (("bob", -1), UsageError),
        (("a.b", 1), UsageError),
        (("bob", 1, TODAY + 1), UsageError),
        (("bob", 1, 5), UsageError),
    ],
)
def test_a_budget_that_cannot_be_meant_is_refused(world, budget, error):
    with pytest.raises(error):
        settle(world, budget)
    assert settle(world) == {}


def test_a_core_node_with_a_wrong_clock_settles_no_budget():
    with pytest.raises(TryLater, match="clock"):
        asyncio.run(BudgetService({}, None)._settle(SimpleNamespace(node="n1", clock_off_s=40 * DAY_S)))


def set_kind(world, holder, hours, **kind):
    asyncio.run(world.cda.call("set_budget", ROOT, {"holder": holder, "core_hours": hours, **kind}))
    return asyncio.run(Bookkeeper().settle(world.registry.budgets, Archive(world.vo_bucket), GROUPS, world.clock()))


def test_a_budget_for_each_member_stops_only_who_has_spent_it_and_yields_to_an_own_budget(world):
    found = set_kind(world, "students", 50, each=True)
    assert [one.member for one, _used, has_risen in found if has_risen] == ["eve"]
    assert "user eve in group students (50 core hours) is spent" in node_of(world).refusal("demo", "eve")
    assert node_of(world).refusal("demo", "bob") == ""
    keys = [key for key in world.pub.items if key.startswith("budget.")]
    assert [key.count(".") for key in keys] == [2], "release 0.3 applies and resets what matches `budget.*`"
    assert [one["user"] for one in listing(found, GROUPS, NOW)["budgets"][0]["members"]] == ["eve", "bob"]
    (his,) = listing(visible(found, "bob", {"bob", "students"}), GROUPS, NOW)["budgets"]
    assert (his["used_core_hours"], his["level"], his["members"]) == (30, 0, [])
    set_kind(world, "eve", 100)
    assert node_of(world).refusal("demo", "eve") == ""
    with pytest.raises(UsageError, match="needs a group"):
        set_kind(world, "eve", 1, each=True)


@pytest.mark.parametrize("each", [False, True])
def test_spent_gpu_hours_stop_only_jobs_with_gpus(world, each):
    answer = listing(set_kind(world, "students", 2, gpu=True, each=each), GROUPS, NOW)
    assert (answer["budgets"], answer["gpu_budgets"][0]["used_gpu_hours"]) == ([], pytest.approx(2.4))
    node = node_of(world)
    with pytest.raises(OwnerRefuses, match="2 GPU hours"):
        node.admit_start(JobSpec(job=job_id(os.urandom(16)), vo="demo", user="bob", argv=["x"], gpus=1))
    assert node.refusal("demo", "bob") == ""
    assert bool(node.refusal("demo", "eve", 1)) != each
