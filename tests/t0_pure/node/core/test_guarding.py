"""When the reply guard of a VO is switched."""

import pytest

from xtreemos.node.core.guarding import wanted


@pytest.mark.parametrize(
    ("others", "is_on"), [([], True), ([True, True], True), ([True, None], None), ([True, False], False), ([None, False], False)]
)
def test_the_guard_needs_all_core_nodes_and_silence_changes_nothing(others, is_on):
    assert wanted(others) is is_on


def test_no_answer_switches_the_guard_off_once_old_releases_are_out():
    assert (wanted([True, False], "0.4"), wanted([True, False], "")) == (True, False)
