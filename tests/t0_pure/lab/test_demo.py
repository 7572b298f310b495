"""The demo accepts every correct history of its counter, and no wrong one."""

from __future__ import annotations

import pytest

from xtreemos.lab.demo import check_count
from xtreemos.lab.stage import Stage, StepFailed

MOVED = "1 on n2, 2 on n3, 3 on n3, 4 on n2, 5 on n2"
FILE = "1 2 3 4 5 6 7"


def checked(before: str, after: str, file: str) -> tuple[int, int]:
    return check_count(Stage("unused"), before.split(", "), f"{before}, {after}".split(", "), file)


@pytest.mark.parametrize(
    ("after", "around_the_cut"),
    [
        pytest.param("5 on n3", (5, 5), id="plain"),
        pytest.param("5 on n2, 6 on n3", (5, 5), id="host name from before the checkpoint"),
        pytest.param("3 on n3", (5, 3), id="host name from before the last move"),
        pytest.param("6 on n2xos: no contact with node n2, 5 on n3", (6, 5), id="cut in the middle of a line"),
        pytest.param("6 on n3", (5, 6), id="checkpoint just before the cut"),
        pytest.param("7 on n3", (5, 7), id="output lost with the node"),
    ],
)
def test_a_correct_count_passes_and_only_a_real_rollback_is_claimed(capsys, after, around_the_cut):
    last, resumed = checked(MOVED, after, FILE)
    assert (last, resumed) == around_the_cut
    assert ("it went back" in capsys.readouterr().out) == (resumed <= last)


@pytest.mark.parametrize(
    ("before", "after", "file", "claim"),
    [
        ("1 on n2, 3 on n3, 4 on n2", "4 on n3", FILE, "two moves"),
        ("1 on n2, 2 on n3, 2 on n2", "2 on n3", FILE, "two moves"),
        ("1 on n2, 2 on n2, 3 on n2", "3 on n3", FILE, "two moves"),
        (MOVED, "1 on n3", FILE, "from its checkpoint"),
        (MOVED, "4 on n2, 6 on n3", FILE, "from its checkpoint"),
        (MOVED, "5 on n3", "1 2 3 4 5 5", "each number once"),
        (MOVED, "5 on n3", "1 2 3 4", "each number once"),
    ],
)
def test_a_wrong_count_fails(before, after, file, claim):
    with pytest.raises(StepFailed, match=claim):
        checked(before, after, file)
