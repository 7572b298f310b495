"""A second agent for alice, changed so that a wide parallel job fits into a small lab."""

from __future__ import annotations

import json
import sys

from kits.grid import LABS, Grid

OWN = "export XOS_AGENT_DIR=/tmp/wide"
"""Makes the commands of a script use that agent."""


def start_agent(grid: Grid, changes: str) -> None:
    """Start the agent on n1. `changes` is Python without single quotes that replaces names in the modules `core` and `search`."""
    imports = "from xtreemos.aem.agent import __main__ as agent; from xtreemos.aem.agent.runs import core"
    imports += "; from xtreemos.aem.agent.runs.parts import parallel, search"
    agent = f"{sys.executable} -c '{imports}\n{changes}\nagent.main()' --grid /var/lib/xtreemos --vo demo --user alice --attached"
    password = json.loads((LABS / grid.name / "users.json").read_text())["alice"]
    grid.out(f"{OWN}; setsid -f {agent} 2>&1 | head -1", stdin=f"{password}\n".encode())
