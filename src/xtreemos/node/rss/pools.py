"""A node's own `NodePool`s, and how they reach the nodes of other sites."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from xtreemos.aem.discovery.nodes import Gather, NodePool
from xtreemos.aem.discovery.sites import AskHead, gather_across
from xtreemos.node.vo.runtime import VoRuntime


def own_heads(runtime: VoRuntime) -> AskHead:
    """Return the way to call a head of this node's site. In a VO without sites that is a core node."""

    async def ask(method: str, params: Mapping[str, Any]) -> Any:
        return await (runtime.ask_site(runtime.site, method, params) if runtime.sites else runtime.ask_core(method, params))

    return ask


def gather_for(runtime: VoRuntime) -> Gather:
    """Return this node's way to ask the nodes of a VO."""
    return gather_across(runtime.fabric, own_heads(runtime))


def pool_for(runtime: VoRuntime, **options: Any) -> NodePool:
    """Return a new pool, with `options` of `NodePool`, that neither makes nor keeps a connection to a removed node."""
    pool = NodePool(runtime.issued.trust, lambda: runtime.issued.identity, gather_for(runtime), revoked=runtime.revoked, **options)
    runtime.pools.add(pool)
    return pool
