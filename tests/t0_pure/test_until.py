"""How often a system test checks the condition that it waits for."""

from __future__ import annotations

import pytest

from kits.grid import pause_s


@pytest.mark.parametrize(
    ("waited_s", "check_s", "expected_s"),
    [(30.0, 0.001, 0.05), (0.4, 0.4, 0.05), (3.0, 0.4, 0.3), (20.0, 0.4, 0.8), (60.0, 5.0, 1.0)],
    ids=["cheap check", "first check", "short wait", "long wait", "slow check"],
)
def test_only_an_expensive_check_in_a_long_wait_is_made_less_often(waited_s, check_s, expected_s):
    assert pause_s(waited_s=waited_s, check_s=check_s) == pytest.approx(expected_s)
