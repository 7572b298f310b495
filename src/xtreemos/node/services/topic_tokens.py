"""A node uses topics in a member's name only against that member's ticket: the node's side, and that of the core node which checks it."""

from __future__ import annotations

import itertools
import logging
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

import msgspec

from xtreemos.errors import RemoteError, TryLater, XosError
from xtreemos.fabric.rpc import Handler, NoSuchMethod, ServerCall, params_as
from xtreemos.foundation.util.async_tasks import despite_full_disk
from xtreemos.infra.proxy_launcher import ProxyLauncher
from xtreemos.node.component import Component
from xtreemos.node.files.servers import Files
from xtreemos.node.jobs.app_folder import keeper_for
from xtreemos.node.jobs.local import LocalJobs
from xtreemos.node.jobs.service import guarded
from xtreemos.node.services.authority import confirm_placement
from xtreemos.node.services.proving import Prover
from xtreemos.node.vo.runtime import VoRuntime
from xtreemos.node.vo.tickets import holder_of
from xtreemos.vo.cda.settings import topic_tokens

log = logging.getLogger(__name__)

TICKETS_MAX: Final = 4
"""Tickets that a node shows for one token."""


class Asked(msgspec.Struct, frozen=True):
    """Parameters of `topics.token`."""

    key: str
    ticket: bytes
    last: str = ""


class TopicAuthority(Component):
    """Issues tokens for topics to nodes. It answers on core nodes only."""

    def __init__(self, vos: Mapping[str, VoRuntime]) -> None:
        self._vos = vos

    def methods(self) -> dict[str, Handler]:
        """Return the table for the TLS listener."""
        return {"topics.token": guarded(frozenset({"node"}), self._token)}

    async def _token(self, call: ServerCall) -> Any:
        """`topics.token {key, ticket, last?}` of a node: `{token, expires_at}`, by which it uses topics for the ticket's user. `key` is the node's NATS key. While a job manager is silent, the node's `last` token for that user stands in for the placement of a job. Core nodes only."""
        runtime, asked, node = self._vos[call.caller.vo], params_as(call, Asked), call.caller.name
        runtime.require_core()
        desk = (await runtime.served_cda()).desk
        try:
            holder = holder_of(runtime, asked.ticket, node, site=runtime.site_of(node))  # a job may descend from an outage
            try:
                await confirm_placement(runtime, holder, node)
            except XosError as error:
                if not (error.retry and await topic_tokens.was_issued(desk, call.caller, holder.user, asked.last)):
                    raise
            return await topic_tokens.issue_token(desk, call.caller, holder.user, asked.key)
        except XosError as error:
            if not error.retry:
                runtime.admission.refuse(str(call.caller), call.method, error.message, call.caller.address)
            raise


async def serve_topics(runtime: VoRuntime, jobs: LocalJobs, prover: Prover, files: Files) -> None:
    """Keep the door to a VO's topics on this node, for ever."""

    def tickets_of(user: str) -> Iterator[bytes]:
        stored = files.tickets_of_sessions(user, runtime.vo)  # they outlast xosd, and an agent may be away
        tickets = _distinct_valid(runtime, itertools.chain(prover.tickets_of(runtime.vo, user), stored.values()))
        return itertools.islice(tickets, TICKETS_MAX)

    async def at_site(user: str) -> Any:
        refusal: XosError = TryLater(f"node {runtime.node} has no valid ticket of {user}")
        for ticket in tickets_of(user):
            params = {"certificate": runtime.issued.credentials.x509[0], "ticket": ticket}
            try:
                return await runtime.ask_site(runtime.site, "site.topics", params)
            except RemoteError as error:
                refusal = error
        raise refusal

    async def by_ticket(user: str, key: str, last: str) -> dict[str, Any] | None:
        for ticket in tickets_of(user):
            try:
                return dict(await runtime.ask_core("topics.token", {"key": key, "ticket": ticket, "last": last}))
            except RemoteError as error:
                log.info("a ticket of %s gives no token for topics: %s", user, error)
                if error.code == NoSuchMethod.code:
                    break
        return None

    async def prepare() -> ProxyLauncher:
        return keeper_for(jobs.paths, runtime, jobs.accounts, by_ticket, topic_tokens.SiteTokens(at_site))

    await (await despite_full_disk(prepare, "the folder of the jobs' programs")).run()


def _distinct_valid(runtime: VoRuntime, tickets: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the valid tickets, and of those that depend on the same placement only the first."""
    seen: set[object] = set()
    for ticket in filter(None, tickets):
        try:
            claim = holder_of(runtime, ticket, runtime.node).claim
        except XosError as error:
            log.debug("a ticket is not shown for topics: %s", error)
            continue
        if (claim or ticket) not in seen:
            seen.add(claim or ticket)
            yield ticket
