"""Requests for GPUs: how they are written, what they book, and what they count for."""

from __future__ import annotations

import asyncio
from types import NoneType, SimpleNamespace

import msgspec
import pytest

from kits.definitions import repeated, spec_of
from kits.manager import job_name
from xtreemos.aem import options
from xtreemos.aem.agent.runs.submission import startable
from xtreemos.aem.agent.runs.submission.submitting import notices
from xtreemos.aem.detached.model import Usage
from xtreemos.aem.discovery import nodes as discovery
from xtreemos.aem.jobspec import DRIVER_VARIABLE, RETRY_MAX, Ancestor, BadSpec, JobSpec
from xtreemos.aem.manager.state import placement
from xtreemos.aem.scheduling.cards import check_free_cards, check_has_cards
from xtreemos.aem.scheduling.fairshare import HALF_LIFE_S, Accounts
from xtreemos.aem.scheduling.family import Parent, inherit
from xtreemos.aem.scheduling.fit import fits
from xtreemos.aem.scheduling.model import NodeState, Obstacle, Request, Resources
from xtreemos.aem.scheduling.rank import rank
from xtreemos.errors import UsageError
from xtreemos.foundation import gpus
from xtreemos.foundation.gpus import Card
from xtreemos.node.jobs.ledger import Ledger
from xtreemos.node.jobs.refusals import NodeFull, NotMatching
from xtreemos.node.jobs.running_attempt import RunningAttempt

SMALL = Card("GPU-s", "nvidia", 24564 << 20, "550.54", "NVIDIA GeForce RTX 4090")
LARGE = Card("GPU-l", "nvidia", 81559 << 20, "550.54", "NVIDIA H100-SXM5")


def spec(number=1, **more):
    return JobSpec(job=job_name(number), vo="demo", user="alice", argv=["true"], **more)


def node(*busy, cards=(LARGE, SMALL), used=None):
    facts = {gpus.CARDS: [card.as_fact() for card in cards], gpus.BUSY: [card.uuid for card in busy]}
    booked = Resources(gpus=len(busy) if used is None else used)
    return NodeState("n1", 2, Resources(2, 1 << 30, 8, len(cards)), booked, facts=facts)


@pytest.mark.parametrize(
    ("text", "count", "wanted", "where"),
    [
        ("2", 2, "", "gpus>=2"),
        ("0", None, "", None),
        ("-1", None, "", None),
        ("2:memory>=40G", 2, "memory>=40G", "gpus>=2 and gpu_cards"),
        ("model==a100", 1, "model==a100", "gpus>=1 and gpu_cards"),
    ],
)
def test_the_forms_of_the_option(text, count, wanted, where):
    chosen = options.parse("run", [f"--gpus={text}", "true"])
    assert (chosen.gpus, chosen.gpu_query, spec_of(chosen, "run").where) == (count, wanted, where)


@pytest.mark.parametrize(
    "text", ["", "one", "1.5", "2:", "0:memory>=1G", "memory>=40", "cpus>=2", "a100:2", "1:(", "9" * 30, "1:" + "x" * 400]
)
def test_a_request_that_means_nothing_is_refused(text):
    with pytest.raises(UsageError, match="--gpus"):
        options.parse("sub", [f"--gpus={text}", "true"])


@pytest.mark.parametrize("more", [{"gpus": -1}, {"gpus": 1 << 40}, {"gpu_query": "("}])
def test_a_description_with_a_bad_request_is_refused(more):
    with pytest.raises(BadSpec):
        spec(**more)


@pytest.mark.parametrize(
    ("words", "expected"), [("--gpus 1", (0.0, 0)), ("--gpus 2", (None, RETRY_MAX)), ("--gpus 1 --nodes 2", (None, RETRY_MAX))]
)
def test_checkpoints_of_several_cards_become_retries(words, expected):
    chosen = options.parse("sub", [*words.split(), "--keep", "--", "true"])
    assert (chosen.keep_s, chosen.retry) == expected


@pytest.mark.parametrize(
    ("more", "count"),
    [
        ({"where": "(load<2) and gpus>=2"}, 2),
        ({"where": "gpus"}, 1),
        ({"where": "gpu>1"}, 2),
        ({"where": "gpus==0"}, 0),
        ({"where": "gpus or cpus>1"}, 0),
        ({"where": "gpus>=2", "detached": True, "env": {DRIVER_VARIABLE: "j"}}, 0),
    ],
)
def test_a_job_of_an_earlier_release_books_what_its_query_demands(more, count):
    assert spec(**more).gpu_count == count


def test_a_child_inherits_no_card():
    assert inherit(spec(2, gpus=0), Parent(spec(gpus=2, where="gpus>=2"), 1, 0.0), 0.0).gpu_count == 0


def test_a_repeated_job_keeps_its_cards_unless_others_are_asked_for():
    job = spec(gpus=2, gpu_query="memory>=40G", where="gpus>=2 and gpu_cards")
    moved, fewer = repeated(job, "--on node==n2"), repeated(job, "--gpus 1")
    assert (moved.gpus, moved.gpu_query, moved.where) == (2, "memory>=40G", "(node==n2) and gpus>=2 and gpu_cards")
    assert (fewer.gpus, fewer.gpu_query) == (1, "")


@pytest.mark.parametrize(
    ("earlier", "where"),
    [("(site==s1) and gpus>=2", "(site==s1) and gpus>=1"), ("site==s1", "(site==s1) and gpus>=1"), (None, "gpus>=1")],
)
def test_a_job_that_is_repeated_with_other_cards_stays_on_the_nodes_that_its_user_chose(earlier, where):
    assert repeated(spec(where=earlier), "--gpus 1").where == where


@pytest.mark.parametrize("scorers", [discovery.SCORERS, placement.SCORERS])
def test_a_node_that_books_cards_is_preferred_to_an_idle_one_of_an_earlier_release(scorers):
    earlier, busy = node()._replace(name="a", facts={"gpus": 2}), node()._replace(used=Resources(slots=7))
    assert [rank(Request.of(spec(gpus=count)), [earlier, busy], scorers)[0].node for count in (1, 0)] == ["n1", "a"]


@pytest.mark.parametrize(
    ("above", "more", "error"),
    [(1, {}, NotMatching), (1, {"detached": True}, NodeFull), (3, {}, NodeFull), (1, {"gpus": 1}, NoneType)],
)
def test_only_a_foreground_child_is_refused_for_the_cards_of_its_own_parent(above, more, error):
    holder = RunningAttempt(job_name(1), 1, "alice", "demo", "", "sh", False, False, False, 0.0, gpus=1, cards=(SMALL.uuid,))
    ledger = Ledger("n1", 8, lambda _vo: {**node(SMALL).facts, "cpus": 2, "memory": 1 << 30}, {holder.key: holder})
    ledger.follow_cards(lambda: [SMALL, LARGE])
    child = spec(2, **{"gpus": 2, "ancestors": (Ancestor(job_name(above), 1),), **more})
    assert type(ledger.refusal(child, needs_slot=True)) is error


class Pool:
    async def candidates(self, _where, _node):
        return [discovery.Candidate("n1", "", 0, facts=node().facts), discovery.Candidate("n2", "", 0, facts={"gpus": 1})]


def test_the_user_is_told_of_nodes_that_share_their_cards():
    assert asyncio.run(startable.shared_cards(spec(gpus=1), Pool())).startswith("on n2 all jobs share the GPUs")
    assert not asyncio.run(startable.shared_cards(spec(), Pool()))


def test_a_notification_books_no_card():
    job = spec(gpus=2, where="gpus>=2", volumes={})
    (notice,) = asyncio.run(notices(Pool(), ["https://example.org/hook"], job, [job.job]))
    assert notice.gpu_count == 0


@pytest.mark.parametrize(
    ("wanted", "chosen"),
    [("", SMALL), ("memory>=24G", SMALL), ("memory>=80G", LARGE), ("model==h100", LARGE), ("driver>=550 and uuid==GPU-l", LARGE)],
)
def test_the_smallest_card_that_matches_is_chosen(wanted, chosen):
    assert gpus.choose(gpus.reported(node().facts), (), 1, wanted) == [chosen]


@pytest.mark.parametrize(
    ("state", "count", "wanted", "obstacle"),
    [
        (node(), 2, "", None),
        (node(), 3, "", Obstacle.UNSUITABLE),
        (node(), 2, "memory>=40G", Obstacle.UNSUITABLE),
        (node(SMALL), 1, "memory>=40G", None),
        (node(LARGE), 1, "memory>=40G", Obstacle.FULL),
        (node(LARGE), 1, "", None),
        (node(used=2), 1, "", Obstacle.FULL),  # the manager has placed jobs that the node has not reported yet
        (node(LARGE, used=0), 1, "memory>=40G", None),  # and the reverse
        (node()._replace(facts={"gpus": 1}), 1, "", None),  # an earlier release
        (node()._replace(facts={gpus.CARDS: [7, "x", "u nvidia 1M 1 \x1b[2J"], gpus.BUSY: 3}), 1, "", Obstacle.UNSUITABLE),
    ],
)
def test_a_job_fits_where_enough_matching_cards_are_free(state, count, wanted, obstacle):
    refusal = fits(Request.of(spec(gpus=count, gpu_query=wanted)), state)
    assert (refusal and refusal.obstacle) == obstacle


def test_cards_count_in_the_fair_share_also_for_the_next_manager():
    pool, accounts, successor = Resources(64, 1 << 40, 1000, 2), Accounts(0.0), Accounts(0.0)
    holdings = {"alice": Resources(slots=1, gpus=1), "bob": Resources(cpus=8, slots=8)}
    accounts.set_pool(pool)
    for user, amount in holdings.items():
        accounts.take(user, amount)
    assert accounts.priority("alice") > accounts.priority("bob")
    accounts.advance(HALF_LIFE_S)
    saved = msgspec.msgpack.decode(msgspec.msgpack.encode(Usage(0.0, accounts.snapshot(), accounts.snapshot_of_gpus())), type=Usage)
    successor.set_pool(pool)
    successor.restore(saved.by_user, 0.0, saved.gpus_by_user)
    assert successor.priority("alice") == (0.25, 0.25)


def test_a_job_gets_cards_of_one_vendor_and_those_of_unknown_size_last():
    arc = Card("intel-1", "intel", 0, "xe", "Arc")
    assert gpus.choose([arc, LARGE], (), 1) == [LARGE]
    assert gpus.choose([arc, LARGE, SMALL], (), 3) == [SMALL, LARGE]
    two = SimpleNamespace(resources=Resources(gpus=2), gpu_query="")
    assert "1 GPU of one vendor" in str(check_has_cards(two, node(cards=(arc, LARGE))))
    assert "1 GPU of one vendor free" in str(check_free_cards(two, node(SMALL, cards=(arc, LARGE, SMALL))))
    assert check_free_cards(two, node(arc, cards=(arc, LARGE, SMALL))) is None
