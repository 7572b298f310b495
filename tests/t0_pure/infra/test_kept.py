"""What is stored for durable subscriptions, and which are made."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from xtreemos.fabric.subjects import matches
from xtreemos.infra.kept import model
from xtreemos.infra.kept.service import SUBSCRIPTIONS_MAX, WORDS_MAX, SubscriptionRefused, with_one

PATTERNS = st.builds(
    lambda first, words, rest: ".".join([first, *words, *rest]),
    st.sampled_from("ab"),
    st.lists(st.sampled_from("ab*"), max_size=2),
    st.sampled_from(["", ">"]),
)
TOPICS = st.lists(st.sampled_from("ab"), min_size=1, max_size=4).map(".".join)


@given(st.lists(PATTERNS, max_size=6), TOPICS)
def test_each_topic_of_a_subscription_is_stored_once(patterns, topic):
    cover = [model.check_pattern(one) for one in model.cover(patterns)]
    stored = sum(matches(one, topic) for one in cover)
    assert stored == 1 if any(matches(one, topic) for one in patterns) else stored <= 1


@given(PATTERNS, TOPICS)
def test_a_topic_overlaps_the_patterns_that_it_fits(pattern, topic):
    assert model.overlap(pattern, topic) == matches(pattern, topic)


@pytest.mark.parametrize(
    "pattern", ["", ">", "*.a", "_INBOX.>", "$g.sim.>", "a.$1", "a.{{x}}", "a.>.b", "a..b", "a.b\n", "a." + "b" * 200, None]
)
def test_patterns_that_would_reach_others_or_break_the_account_are_refused(pattern):
    with pytest.raises(ValueError, match="cannot be kept"):
        model.check_pattern(pattern)


def test_a_vo_has_so_many_subscriptions_and_no_more():
    full = {f"a.s{number}": "a.>" for number in range(SUBSCRIPTIONS_MAX)}
    assert with_one(full, "a.s0", "a.>") == full
    for held in (full, {f"w{number}.s": f"w{number}.>" for number in range(WORDS_MAX)}):
        with pytest.raises(SubscriptionRefused, match="at most"):
            with_one(held, "a.more", "a.>")
