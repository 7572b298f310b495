"""The component for sites: it follows the node's site in each VO, and serves the methods of heads."""

from __future__ import annotations

import time
from typing import Any

import msgspec
from cryptography import x509

from xtreemos.errors import TryLater, XosError
from xtreemos.fabric import subjects
from xtreemos.fabric.kv import Bucket
from xtreemos.fabric.rpc import Handler, ServerCall, params_as
from xtreemos.foundation import releases
from xtreemos.node.component import Component
from xtreemos.node.context import Node
from xtreemos.node.files.placed import is_placed_at_site
from xtreemos.node.jobs.service import NotForYou, guarded
from xtreemos.node.sites.following import Follower
from xtreemos.node.sites.head import Head
from xtreemos.node.vo.runtime import VoRuntime
from xtreemos.node.vo.tickets import holder_of
from xtreemos.vo.cda.settings.topic_tokens import check_local
from xtreemos.vo.client.site_access import SiteToken, TokenRequest, TopicsRequest
from xtreemos.vo.model import CREDENTIAL_S_MAX
from xtreemos.vo.records.sites import CORE_SITE, TROUBLE_CHARS_MAX, HeadState


def _require_upgraded(runtime: VoRuntime, head: Head) -> None:
    """Raise TryLater if another head would not push the account for topics. A revocation could miss its server."""
    feature = releases.Feature.SITE_TOPICS
    for name in sorted(head.site.heads.keys() - {runtime.node}):
        if name not in runtime.nodes or not releases.can(releases.parse(runtime.nodes[name].release), feature):
            raise TryLater(f"topics within a site need release {feature.since} on all its heads", f"upgrade head {name}")


class Sites(Component):
    """Has a `Follower` for each VO of which this machine is no core node."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._followers: dict[str, Follower] = {}

    async def serve_vo(self, runtime: VoRuntime) -> None:
        if runtime.secrets is None:
            follower = self._followers[runtime.vo] = Follower(self._node, runtime)
            runtime.watchers.add(follower.hear)
            self._node.spawn(follower.run(), f"site in {runtime.vo}")

    def methods(self) -> dict[str, Handler]:
        return {
            "site.token": guarded(frozenset({"user", "node"}), self._token),
            "site.topics": guarded(frozenset({"user", "node"}), self._topics),
            "site.registry": guarded(frozenset({"user"}), self._registry),
            "site.state": guarded(frozenset({"node"}), self._state),
            "site.keys": guarded(frozenset({"node"}), self._keys),
        }

    def status(self, runtime: VoRuntime) -> dict[str, Any]:
        """Return what `xos status` shows of the node's site in a VO."""
        follower, trouble = self._followers.get(runtime.vo), ""
        if follower is not None and follower.wanted is not None:
            name, head = follower.wanted.name, follower.head
            refusal = follower.refusal(name) if runtime.node in follower.wanted.heads else ""
            why = refusal or follower.trouble or (head.trouble if head else "")
            trouble = why and f"site {name}: {why}"
        is_head = follower is not None and runtime.is_head
        cut_s = round(runtime.core_fabric.cut_s(), 1) if is_head else 0.0
        return {"site": runtime.site, "head": is_head, "site_trouble": trouble, "core_cut_s": cut_s}

    async def before_backup(self, runtime: VoRuntime) -> None:
        """Raise XosError if a backup of the site's streams could lack messages now."""
        head = self._followers[runtime.vo].head
        if head is None:
            raise TryLater(f"head {runtime.node} does not serve its site now", "see `xos status`")
        await head.before_backup()

    def _head(self, call: ServerCall) -> Head | None:
        follower = self._followers.get(call.caller.vo)
        return follower.head if follower else None

    def _serving(self, call: ServerCall) -> Head:
        head = self._head(call)
        if head is None or not head.serves:
            raise TryLater(f"node {self._node.config.name} does not serve as the head of a site now", "see `xos site show`")
        return head

    def _refusal(self, call: ServerCall, why: str) -> NotForYou:
        self._node.vos[call.caller.vo].admission.refuse(str(call.caller), call.method, why, call.caller.address)
        return NotForYou(f"{call.caller} may not call {call.method}: {why}")

    async def _token(self, call: ServerCall) -> Any:
        """`site.token {id, certificate, inbox_secret, has_left?}` of a member, a job, or a node that is or was in this site: `{token, seed, ca, keys_at}` for the site's fabric. The token ends with the caller's certificate."""
        head, runtime, asked = self._serving(call), self._node.vos[call.caller.vo], params_as(call, TokenRequest)
        if asked.id != head.site.id:
            raise TryLater(f"node {runtime.node} is a head of another fabric now", "")
        if call.caller.kind == "node":
            await self._admit_node(call, runtime, has_left=asked.has_left)
        assert head.record is not None
        life, keys = self._own_certificate(call, asked.certificate), head.record.keys
        made = keys.for_client(
            call.caller,
            runtime.issued.trust.document.nats_roles,
            inbox_secret=asked.inbox_secret,
            now=int(life.not_valid_before_utc.timestamp()),
            expires_at=int(life.not_valid_after_utc.timestamp()),
        )
        return msgspec.to_builtins(SiteToken(made.token, made.key.seed, keys.grid.fabric_ca_pem, keys.keys_at))

    def _own_certificate(self, call: ServerCall, certificate: bytes) -> x509.Certificate:
        if self._node.vos[call.caller.vo].admission.x509([certificate], call.caller.address).serial != call.caller.serial:
            raise self._refusal(call, "the certificate is not that of the connection")
        return x509.load_der_x509_certificate(certificate)

    async def _topics(self, call: ServerCall) -> Any:
        """`site.topics {certificate, ticket?}` of a login, or of a node of this site with a member's ticket: `{token, seed}` for that member's unrestricted topics at the site's fabric. The token lasts 12 h at most, and ends with the caller's certificate. All heads of the site must run release 0.5 or later."""
        head, runtime, asked = self._serving(call), self._node.vos[call.caller.vo], params_as(call, TopicsRequest)
        if call.caller.job:
            raise self._refusal(call, "a job uses topics through its node")
        life = self._own_certificate(call, asked.certificate)
        user = await self._holder(call, runtime, asked.ticket) if call.caller.kind == "node" else call.caller.name
        _require_upgraded(runtime, head)
        assert head.record is not None
        assert head.topic_terms is not None, "a head serves after it has pushed its accounts"
        now = int(time.time())
        check_local(runtime.rules, runtime.vo, runtime.users.get(user), now)
        expires_at = min(int(life.not_valid_after_utc.timestamp()), now + CREDENTIAL_S_MAX)
        issued_at = int(life.not_valid_before_utc.timestamp())
        made = head.record.keys.for_topics(call.caller, user, head.topic_terms, now=issued_at, expires_at=expires_at)
        return {"token": made.token, "seed": made.key.seed}

    async def _holder(self, call: ServerCall, runtime: VoRuntime, ticket: bytes) -> str:
        """Return the member for whom a node of this site may act by a ticket."""
        if runtime.site_of(call.caller.name) != runtime.site:
            raise self._refusal(call, f"it is no node of site {runtime.site}")
        try:
            holder = holder_of(runtime, ticket, call.caller.name)
        except XosError as error:
            raise self._refusal(call, f"its ticket is not valid: {error.message}") from error
        if holder.claim is not None and not await is_placed_at_site(runtime, holder.claim):
            raise self._refusal(call, f"no job of {holder.user} is placed there")
        return holder.user

    async def _admit_node(self, call: ServerCall, runtime: VoRuntime, *, has_left: bool) -> None:
        bucket, key = Bucket(runtime.fabric, subjects.VO_BUCKET), f"admitted.{call.caller.name}"
        was_admitted = await bucket.get(key) is not None
        if runtime.site_of(call.caller.name) != runtime.site and not (has_left and was_admitted):
            raise self._refusal(call, f"it is no node of site {runtime.site}")
        if not was_admitted:
            await bucket.put(key, b"1")

    async def _registry(self, call: ServerCall) -> Any:
        """`site.registry {method}` of a user: what the CDA answers to `standing_on`, `node_list`, `images`, `rules`, `settings`, `site` or `site_list`, by the site's copy of the registry. Jobs may ask the first three."""
        from xtreemos.node.sites import registry
        from xtreemos.vo.cda.nodes import site_states

        self._serving(call)
        method = str(call.params.get("method"))
        if method == "site" and not call.caller.job:
            runtime = self._node.vos[call.caller.vo]
            return await site_states.shown(runtime.ask_node, str(call.params.get("site")), runtime.nodes, runtime.sites)
        if method not in (registry.FOR_JOBS if call.caller.job else registry.ANSWERS):
            raise NotForYou(f"a head does not answer {method[:40]!r} to {call.caller}")
        if method == "node_list" and isinstance(names := call.params.get("nodes"), list):
            return registry.named_nodes(self._node.vos[call.caller.vo], names)
        return registry.ANSWERS[method](self._node.vos[call.caller.vo], call.caller.name)

    async def _state(self, call: ServerCall) -> Any:
        """`site.state {site, id}` of a core node or a head: `{agrees, serves, jobs, keys_at, trouble}` of this machine as a head of that site."""
        await self._node.vos[call.caller.vo].look_up([call.caller.name])
        if not call.caller.has_role("core") and self._node.vos[call.caller.vo].headed_by(call.caller) is None:
            raise self._refusal(call, "it is no core node and no head")
        follower, head, manager = self._followers.get(call.caller.vo), self._head(call), self._node.vos[call.caller.vo].manager
        jobs = manager.statistics().get("live") if manager else None
        if follower is None and call.params.get("site") == CORE_SITE:
            return msgspec.to_builtins(
                HeadState(serves=self._node.vos[call.caller.vo].fabric.state.connected, jobs=jobs, keys_at=0)
            )
        refusal = follower.refusal(str(call.params.get("site"))) if follower else "it is a core node"
        if refusal or head is None or head.site.id != call.params.get("id"):
            return msgspec.to_builtins(HeadState(agrees=not refusal, keys_at=0, trouble=refusal or "it is starting"))
        state = HeadState(
            agrees=True, serves=head.serves, jobs=jobs, keys_at=head.keys_at, trouble=head.trouble[:TROUBLE_CHARS_MAX]
        )
        return msgspec.to_builtins(state)

    async def _keys(self, call: ServerCall) -> Any:
        """`site.keys {id, has_server?}` of another head of the same site: the keys of the site's fabric, nil if this head has none yet. Unless the caller has a server, the lost one whose place it takes is struck off."""
        head = self._head(call)
        if head is None or call.caller.name not in head.site.heads or head.site.id != call.params.get("id"):
            raise self._refusal(call, "the two are not heads of one site")
        if head.record is None:
            return None
        if head.keys_at and call.caller.name not in (await head.confirmed()).heads:
            raise self._refusal(call, "the core nodes do not name it as a head")
        if not call.params.get("has_server"):
            await head.make_room(call.caller.name)
        return msgspec.to_builtins(head.record.keys)
