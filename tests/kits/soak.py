"""The `soak` marks, read from the tests' source: collecting all tests would take many times as long."""

from __future__ import annotations

import re

MARK = r"pytest\.mark\.soak\b"


def named_cases(source: str) -> set[str]:
    """Return the cases that a file's marks name. Any argument but `case="NAME"` is returned as it is written."""
    return {re.sub(r'^case="(.*)"$', r"\1", argument) for argument in re.findall(rf"{MARK}\(([^)]*)\)", source)}
