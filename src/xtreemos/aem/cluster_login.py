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


def proof_of(sid: str, seed: str) -> bytes:
    """Return the `JobSpec.proof` of a session's job. No agent signs it: the id itself depends on the node."""
    return f"ssh {sid} {seed}".encode()


def proves(proof: bytes, job: str, node: str) -> bool:
    """Tell whether `proof` shows that `job` is a session on `node`."""
    words = proof.decode(errors="replace").split(" ")
    return len(words) == 3 and words[0] == "ssh" and job_of(words[1], node, words[2]) == job
