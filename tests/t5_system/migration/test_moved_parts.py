"""Parts of parallel jobs move between the two nodes of the shared grid, with their connections to each other."""

from __future__ import annotations

import pytest

from kits.grid import until
from kits.parts import with_parts

pytestmark = pytest.mark.integrity


@pytest.fixture(autouse=True)
def _nothing_left(grid):
    yield
    grid.kill_all()
    until(lambda: len(grid.out("xos ps").splitlines()) == 1, "no part is left")


@pytest.mark.story
def test_parts_move_one_by_one_and_at_once_and_no_byte_between_them_is_lost_or_repeated(grid):
    script = """
        ring 2; listed "p0 on n1, p1 on n2"
        xos migrate --part 1 $job n1 >&2; listed "p0 on n1, p1 on n1"
        xos migrate $job n2 >&2; listed "p0 on n2, p1 on n1"
        xos migrate $job n1 >&2 & one=$!
        xos migrate --part 1 $job n2 >&2; wait $one; listed "p0 on n1, p1 on n2"
        finish
    """
    assert with_parts(grid, script) == ["p0:whole p1:whole"]


@pytest.mark.soak
def test_after_a_restore_that_fails_the_parts_talk_on(grid):
    for node, text in (("n2", "long enough"), ("n1", "other")):
        grid.out(f"echo {text} >/var/cache/parts-differs", user=None, node=node)
    script = """
        ring 2 'exec 3</var/cache/parts-differs;'
        xos migrate --part 1 $job n1 2>&1 | grep -o 'runs on where it is\\|differs on node n1'
        xos migrate --part 2 $job 2>&1 | grep -o 'has a part p2'; listed "p0 on n1, p1 on n2"; finish
    """
    assert with_parts(grid, script) == ["runs on where it is", "differs on node n1", "has a part p2", "p0:whole p1:whole"]
