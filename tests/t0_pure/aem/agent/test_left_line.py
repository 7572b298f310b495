"""What a person reads of the processes that a program left in the background."""

from __future__ import annotations

import pytest

from xtreemos.aem.agent.runs.foreground.attachment import left_line


@pytest.mark.parametrize(
    ("event", "line"),
    [
        ({"count": 1, "names": ["sleep"], "ended": True}, "xos: ended 1 process that the program left behind: sleep"),
        ({"count": 3, "names": ["a", "b"], "ended": True}, "xos: ended 3 processes that the program left behind: a, b, ..."),
        (
            {"count": 1, "names": ["sleep"], "ended": False},
            "xos: the program has ended; waiting for what it left behind, which still has its output: sleep (Ctrl-C ends it)",
        ),
    ],
)
def test_a_person_reads_what_was_ended(event, line):
    assert left_line(event) == line
