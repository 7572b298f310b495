"""Keys, tables, words and limits of the overlay between sites."""

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from xtreemos.errors import TryLater, UsageError
from xtreemos.foundation.query import parse
from xtreemos.rss import attributes, keys, wire, words
from xtreemos.rss.allowance import Allowance
from xtreemos.rss.attributes import Change, changed, facts_of
from xtreemos.rss.model import Entry
from xtreemos.rss.table import Table

TESTS = [
    f"{name}{op}{value}"
    for name, values in {
        "cpus": ("3", "3.5", "4", "-1", "x"),
        "gpus": ("0", "1"),
        "memory": ("16G",),
        "arch": ("arm64", "sparc"),
        "tag": ("a", "1"),
        "attr.al.x": ("a", "0", "1.0", "1K"),
    }.items()
    for op in ("<", "<=", "==", "!=", ">=", ">")
    for value in values
] + ["gpus", "tags", "attr.al.x", "arch"]
NODES = [
    {},
    {"cpus": 3, "gpus": 0, "memory": (16 << 30) - 1, "arch": "aarch64", "tags": [], "attr.al.x": 0},
    {"cpus": 4, "gpus": 1, "memory": 16 << 30, "arch": "sparc", "tags": ["a"], "attr.al.x": "a"},
    {"cpus": 999, "gpus": 99, "memory": 1 << 50, "arch": "x86_64", "tags": ["1"], "attr.al.x": 1024},
    {"cpus": 1, "attr.al.x": 1},
]
FORMS = st.sampled_from(["({}) and ({})", "({}) or ({})", "not ({}) and ({})"])


def check_routing(text):
    asked = parse(text)
    for facts in filter(asked.matches, NODES):
        assert keys.region_of(asked) >> keys.kind_of(facts) & 1, (text, facts)
        assert words.word_for(asked) in (None, *words.words_of(facts)), (text, facts)
    assert keys.region_of(asked) >> keys.MIXED


def test_no_comparison_is_routed_past_a_node_that_matches():
    for text in TESTS:
        check_routing(text)


@given(st.recursive(st.sampled_from(TESTS), lambda part: st.builds(str.format, FORMS, part, part), max_leaves=4))
def test_no_query_is_routed_past_a_node_that_matches(text):
    check_routing(text)


def test_a_site_with_too_many_kinds_is_still_found_for_each():
    kinds = keys.kinds_of({"cpus": 1 << size, "gpus": gpus} for size in range(8) for gpus in range(4))
    assert (len(kinds), kinds[-1]) == (keys.KINDS_MAX, keys.MIXED)


@pytest.mark.parametrize(
    ("text", "named"),
    [("cpus>1 and (node==a or node==b)", {"a", "b"}), ("node==a or cpus>1", None), ("not node==a", None), ("", None)],
)
def test_a_query_is_bound_to_names_only_if_every_alternative_is(text, named):
    assert words.named_values(parse(text), "node") == named


def test_a_site_has_one_entry_and_only_a_newer_genuine_one_replaces_it():
    table = Table("rss", Entry("us", (0,), 0))
    table.merge([Entry("a", (1, 2), 5), Entry("a", (9,), 6), Entry("a", (3,), 4), Entry("us", (7,), 9)], bool)
    table.merge([Entry("a", (4,), 7), Entry("b", (4,), 7)], lambda _entry: False)
    table.renew(Entry("us", (8,), 1))
    assert table.links() == [("us", (8,)), ("a", (9,))]


def test_a_silent_site_returns_by_a_later_entry_or_its_own_call():
    table = Table("ads", Entry("us", (0,), 0))
    for site in "abc":
        table.note_silent(site, 10)
    table.note_alive("c")
    table.merge([Entry("a", (0,), 9), Entry("b", (0,), 11), Entry("c", (0,), 9)], bool)
    assert [site in table for site in "abc"] == [False, True, True]


def test_a_site_fills_only_its_share_of_a_store_and_words_expire():
    store = words.WordStore()
    assert sum(store.put(word, ("a", (0,)), 0) for word in range(words.WORDS_EACH_MAX + 9)) == words.WORDS_EACH_MAX
    assert store.put(1, ("b", (0,)), 1)
    assert store.put(2, ("a", (0,)), 1)
    assert [store.holders(word, words.LIFE_S) for word in (1, 2, 3)] == [[("b", (0,))], [("a", (0,))], []]
    assert store.put(-1, ("a", (0,)), words.LIFE_S)


def test_words_are_repeated_in_time_and_a_flapping_one_costs_nothing():
    due = words.Announcements()
    assert [due.take(now, at_s, 9) for at_s, now in enumerate([["a"], [], ["a", "b"]])] == [["a"], [], ["b"]]
    due.note_failure("b", 2)
    assert due.take(["a", "b"], 2 + words.RETRY_S, 9) == ["b"]
    assert due.take(["a", "b", "c"], words.REPEAT_S, 9) == ["c", "a"]


def test_one_caller_uses_up_only_its_own_allowance():
    allowance = Allowance(2)
    for _ in range(10):
        allowance.spend("a", 0)
    with pytest.raises(TryLater):
        allowance.spend("a", 0)
    allowance.spend("b", 0)
    allowance.spend("a", 1)


def test_nodes_that_do_not_fit_into_a_message_are_reported_as_absent():
    found = wire.Found([{"node": name, "facts": bytes(2 << 20)} for name in "ab"], ["c"]).fitted()
    assert (len(found.candidates), found.absent) == (1, ["c", "b"])


@given(st.lists(st.tuples(st.sampled_from(["", "us", *"abcdef"]), st.lists(st.integers(-1, 1 << 15), max_size=18), st.integers())))
def test_fuzz_an_entry_is_refused_or_leaves_the_table_sound(entries):
    table = Table("rss", Entry("us", (0, 77), 0))
    for entry in entries:
        with contextlib.suppress(UsageError):
            table.merge(wire.read({"space": "rss", "entries": [entry]}, wire.Exchange).entries, bool)
    for site, kinds in table.links():
        assert 1 <= len(kinds) <= keys.KINDS_MAX
        table.note_silent(site, 0)
    assert (len(table), table.partner(0)) == (0, None)


def test_a_member_changes_only_their_own_attributes_and_these_expire():
    held = changed([], "al", Change({"n": "12", "version": "1.10"}, 10), 0)
    held = changed(held, "bo", Change({"n": None, "version": "2.5"}, 20), 0)
    of_bo = {"attr.bo": ["version"], "attr.bo.version": 2.5}
    assert facts_of(held, 9) == {"attr.al": ["n", "version"], "attr.al.n": 12, "attr.al.version": "1.10", **of_bo}
    assert facts_of(held, 10) == of_bo


@pytest.mark.parametrize(
    "change",
    [
        Change({"bo.x": "1"}),
        Change({"x": ""}),
        Change({"x": "a\n"}),
        Change({"x": "1"}, float("nan")),
        Change({"x": "1"}, attributes.LIFE_S_MAX + 1),
        Change({f"x{number}": "1" for number in range(attributes.EACH_MAX + 1)}),
    ],
)
def test_a_bad_change_of_attributes_is_refused(change):
    with pytest.raises(UsageError):
        changed([], "al", change, 0)


@given(st.text("0129.-+eKa' \n", max_size=8))
def test_fuzz_a_value_is_refused_or_kept_as_written_and_found(value):
    try:
        facts = facts_of(changed([], "al", Change({"x": value}), 0), 0)
    except UsageError:
        return
    assert str(facts["attr.al.x"]) == value
    assert parse(f"attr.al.x=='{value}'").matches(facts)


def test_members_attributes_leave_room_for_the_words_of_jobs():
    due, many = words.Announcements(), {f"attr.bob.x=v{at}" for at in range(words.WORDS_EACH_MAX)}
    due.take(many, 0, len(many))
    assert due.take(many | {"queued=alice"}, 1, 9) == ["queued=alice"]
