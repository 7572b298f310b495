"""A lab whose machines differ: n2 has another release's C library and Python, and neither make, gcc nor libmpc. n1 has the host's software.

The fixture `unlike` is registered in `t5_system/conftest.py`, so a test only names it. All files of a worker share the lab and leave it whole.
In a job `python3` is the node's own. In a shell of the lab it is the interpreter of xos, and the node's own is `SYSTEM_PYTHON`.
"""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

from kits.grid import Grid, own_lab

SYSTEM_PYTHON = "/usr/bin/python3"
LIBRARY_OF_N1 = "libmpc.so.3"


@pytest.fixture(scope="session")
def unlike() -> Iterator[Grid]:
    """Two nodes with different software, n1 the core, alice and bob in VO demo."""
    options = ("--nodes", "2", "--core", "1", "--with", "other-software")
    with own_lab(f"t5-{os.getpid()}-unlike", *options, timeout_s=400) as one:  # a machine's first such lab fetches packages
        yield one
