"""Keeps a member's processes outside sandboxes, which are ssh connections and agents, apart from the node's daemons.

Under systemd each gets a *scope*, which is a control group of its own. logind does not see these processes: the node's sshd does
not use PAM, and an agent outlives the login that asked for it.
"""

from __future__ import annotations

from xtreemos.foundation.jobd.sandbox import OOM_SCORE
from xtreemos.node.supervisor import unit

SLICE = "user-xtreemos.slice"
"""By this name systemd gives all members together the limits of one local user (`user-.slice.d`)."""


KILLED_FIRST = ("choom", "--adjust", str(OOM_SCORE), "--")
"""Goes before a command that the kernel is to kill before the daemons when memory runs out."""


def member_scope(description: str, *properties: str) -> list[str]:
    """Return the arguments that root puts before a member's command; the command keeps the process id.

    When memory runs out, the kernel kills such a process before the daemons, as it does with jobs. Under systemd the command also gets
    a scope of its own.
    """
    if not unit.is_booted():
        return [*KILLED_FIRST]
    return [*unit.NEW_SCOPE, *properties, f"--slice={SLICE}", f"--description=XtreemOS: {description}", "--", *KILLED_FIRST]


def job_agent_scope(description: str) -> list[str]:
    """As `member_scope`, for the agent of a member's jobs. Those need it until they have departed, so it ends after the node's unit.

    While that unit stops, systemd refuses or delays such a scope. The agent then stays in the group of the daemons. Blocks.
    """
    if unit.is_stopping():
        return [*KILLED_FIRST]
    return member_scope(description, f"--property=Before={unit.UNIT}")
