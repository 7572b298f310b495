"""The modules of xosd that only heads need: the core nodes, and the heads of other sites. Importing this one loads them all.

Code that runs on every node imports them inside the functions that only heads call. A head loads them before it serves, so that no
request waits for an import.
"""

from __future__ import annotations

from xtreemos.aem.manager import driver
from xtreemos.fabric.store import deletion, ledger
from xtreemos.node.backup import core_record, schedule
from xtreemos.node.core import guarding, old_logins, recovery, sealing, transient_nodes
from xtreemos.node.pools import service as pools
from xtreemos.node.sites import registry
from xtreemos.node.vo import applications, excerpt_server
from xtreemos.vo.cda import server
from xtreemos.vo.cda.mail import conditions, job_ends, outbox
from xtreemos.vo.cda.members import end_dates, personal_data
from xtreemos.vo.cda.nodes import site_states
from xtreemos.vo.cda.settings import temporary_vos

__all__ = [
    "applications",
    "conditions",
    "core_record",
    "deletion",
    "driver",
    "end_dates",
    "excerpt_server",
    "guarding",
    "job_ends",
    "ledger",
    "old_logins",
    "outbox",
    "personal_data",
    "pools",
    "recovery",
    "registry",
    "schedule",
    "sealing",
    "server",
    "site_states",
    "temporary_vos",
    "transient_nodes",
]
