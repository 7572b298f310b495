"""What an agent and a node agree on for ssh sessions and `ssh CLUSTER`; see node/cluster/README.md. Pure."""

from __future__ import annotations

import hashlib
from typing import Final

from xtreemos.names import job_id

CLUSTER: Final = "XOS_CLUSTER"
"""The variable by which ssh says which cluster it means."""
SEED: Final = "XOS_LOGIN_SEED"


def job_of(sid: str, node: str, seed: str) -> str:
    """Return the id of a session's job. The node chooses only the seed, so it cannot have an agent vouch for another job."""
    return job_id(hashlib.sha256(f"xos-cluster-login|{sid}|{node}|{seed}".encode()).digest()[:8])
