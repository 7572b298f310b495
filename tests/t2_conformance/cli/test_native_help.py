"""The native `xos` prints the help of every command of the agent on a machine where nobody is logged in."""

from __future__ import annotations

import os
import subprocess

import pytest

from xtreemos.aem.agent.commands import table
from xtreemos.foundation.tools import native


def test_every_help_of_the_table_needs_no_session(tmp_path):
    if (front := native("xos")) is None:
        pytest.skip("the native front is not built")
    env = {"PATH": os.environ["PATH"], "XOS_AGENT_DIR": str(tmp_path)}
    (tmp_path / "xps").symlink_to(front)
    lines = [(name, [front, name]) for name in table.COMMANDS] + [("ps", [tmp_path / "xps"])]
    for name, words in lines:
        done = subprocess.run([*words, "--help"], env=env, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
        assert (done.returncode, done.stderr, done.stdout.split()[:3]) == (0, "", ["Usage:", "xos", name])
