"""CDA methods of clusters: machines of one owner that users address by one name.

Membership is the attested attribute `cluster`, so everybody checks it as they check a site. A machine gets the attribute by founding
the cluster, or by a token from one of its machines. Nodes and clusters share one space of names. The name of an empty cluster stays
taken, because jobs and scripts that trust the name outlive its machines.
"""

from __future__ import annotations

import hmac
from typing import Annotated, Any, Final

import msgspec
from msgspec.structs import replace

from xtreemos.errors import TryLater
from xtreemos.fabric.caller import Caller
from xtreemos.names import check_full_node
from xtreemos.vo.cda.core.context import CdaContext, Method, kinds
from xtreemos.vo.cda.nodes.membership import Machines, NodeParams
from xtreemos.vo.errors import AlreadyThere, BadToken, NoSuchMember, NotAllowed, Revoked
from xtreemos.vo.model import SEALED_BYTES_MAX, Cluster, ClusterNames, Node
from xtreemos.vo.pki.tokens import secret_hash

TOKEN_S: Final = 86400
NAMES_EACH_MAX: Final = 4
"""One machine founds at most so many clusters."""

_Secret = Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
_Sealed = Annotated[bytes, msgspec.Meta(max_length=SEALED_BYTES_MAX)]


class NameParams(msgspec.Struct, forbid_unknown_fields=True):
    """A cluster by name."""

    cluster: str


class FoundParams(NameParams, forbid_unknown_fields=True):
    """`sealed`: version 1 of the settings."""

    sealed: _Sealed


class TokenParams(NameParams, forbid_unknown_fields=True):
    """`secret` is derived from a token, whose key the CDA never sees."""

    secret: _Secret


class SettingsParams(NameParams, forbid_unknown_fields=True):
    """The next `version` of the settings."""

    version: int
    sealed: _Sealed


class Clusters:
    """The handlers; state is in the registry."""

    def __init__(self, desk: CdaContext) -> None:
        self._desk = desk
        self._registry = desk.registry
        self._machines = Machines(desk, None)

    async def found(self, caller: Caller, params: FoundParams) -> dict[str, Any]:
        """Make the calling node the first machine of a cluster; answers `{}`. Only its founder can found an empty cluster again."""
        name = check_full_node(params.cluster)
        node = await self._free_node(caller, name)
        if node.transient_s:  # the cluster's name would stay taken for ever
            raise NotAllowed("a transient node cannot found a cluster", "found it on another machine, and join it with a token")
        founder = node.owner
        if await self._registry.has_had_node(name):
            raise AlreadyThere(f"{name} is the name of a present or recent node", "choose another name for the cluster")
        if sum(one.founder == founder and one.name != name for one in await self._registry.clusters.all()) >= NAMES_EACH_MAX:
            hint = "an administrator frees a name with: xos cluster dissolve NAME"
            raise NotAllowed(f"this machine has founded {NAMES_EACH_MAX} clusters, which is the most", hint)
        others = set(await self._members(name)) - {caller.name}

        def decide(old: Cluster | None) -> Cluster:
            if others or (old is not None and old.founder != founder):
                hint = f"if it is yours: xos cluster join {name} TOKEN, with a token of `xos cluster invite` on one of its machines"
                raise AlreadyThere(f"VO {self._desk.vo} has a cluster {name}", hint)
            return Cluster(name=name, founder=founder, sealed=params.sealed)

        await self._registry.clusters.change(name, decide)
        if await self._registry.nodes.get(name):  # `join_node` looks for clusters after its own write, too
            await self._registry.clusters.delete(name)
            raise AlreadyThere(f"a machine has joined as {name} just now", "choose another name for the cluster")
        await self._list(name, exists=True)
        await self._attest(caller.name, "", name)
        return {}

    async def invite(self, caller: Caller, params: TokenParams) -> dict[str, Any]:
        """Replace the token of the calling node's cluster; answers `{expires_at}`."""
        await self._check_member(caller, params.cluster)
        expires_at = self._desk.now() + TOKEN_S
        await self._registry.clusters.change(
            params.cluster,
            lambda old: replace(_existing(old), token_sha256=secret_hash(params.secret), token_expires_at=expires_at),
        )
        return {"expires_at": expires_at}

    async def join(self, caller: Caller, params: TokenParams) -> dict[str, Any]:
        """Add the calling node to a cluster whose token it has; answers `{}`."""
        name = check_full_node(params.cluster)
        await self._free_node(caller, name)
        held = await self._registry.clusters.get(name)
        is_right = held is not None and hmac.compare_digest(held.record.token_sha256, secret_hash(params.secret))
        if held is None or not is_right or held.record.token_expires_at <= self._desk.now():
            raise BadToken(f"this token is not valid for cluster {name}", "run `xos cluster invite` on one of its machines")
        await self._attest(caller.name, "", name)
        return {}

    async def settings(self, caller: Caller, params: SettingsParams) -> dict[str, Any]:
        """Store the next version of the sealed settings of the calling node's cluster; answers `{}`."""
        await self._check_member(caller, params.cluster)

        def decide(old: Cluster | None) -> Cluster:
            if params.version != _existing(old).version + 1:
                raise TryLater("another machine has just changed the cluster's settings")
            return replace(_existing(old), version=params.version, sealed=params.sealed)

        await self._registry.clusters.change(params.cluster, decide)
        return {}

    async def remove(self, caller: Caller, params: NodeParams) -> dict[str, Any]:
        """Take a machine out of the calling node's cluster; answers `{cluster}`.

        If it is another machine, the token becomes void, and a founder loses its right to the name.
        """
        own, held = await self._node(caller), await self._registry.nodes.get(check_full_node(params.node))
        if not (name := own.attested.cluster) or held is None or held.record.attested.cluster != name:
            raise NoSuchMember(f"node {params.node} is not in a cluster with this machine", "see `xos cluster show`")
        removed = held.record.owner

        def decide(old: Cluster | None) -> Cluster:
            old = _existing(old)
            return replace(old, token_expires_at=0, founder=own.owner if old.founder == removed else old.founder)

        if params.node != caller.name:
            await self._registry.clusters.change(name, decide)
        await self._attest(params.node, name, "")
        return {"cluster": name}

    async def dissolve(self, _caller: Caller, params: NameParams) -> dict[str, Any]:
        """Take all machines out of a cluster, and free its name; answers `{nodes}`."""
        name = check_full_node(params.cluster)
        await self._registry.clusters.change(name, lambda old: replace(_existing(old), token_expires_at=0))
        for node in (members := await self._members(name)):
            await self._attest(node, name, "")
        await self._list(name, exists=False)
        await self._registry.clusters.delete(name)
        return {"nodes": members}

    async def _node(self, caller: Caller) -> Node:
        if (held := await self._registry.nodes.get(caller.name)) is None:
            raise Revoked("this node is no longer in the VO", hint="join again with a new token")
        return held.record

    async def _free_node(self, caller: Caller, name: str) -> Node:
        node = await self._node(caller)
        if node.attested.cluster not in ("", name):
            raise AlreadyThere(f"this machine is in cluster {node.attested.cluster}", "first: xos cluster leave")
        return node

    async def _check_member(self, caller: Caller, name: str) -> None:
        if (await self._node(caller)).attested.cluster != check_full_node(name):
            raise NotAllowed(f"{caller} is no machine of cluster {name}", "see `xos cluster show`")

    async def _members(self, name: str) -> list[str]:
        return [node.name for node in await self._registry.nodes.all() if node.attested.cluster == name]

    async def _list(self, name: str, *, exists: bool) -> None:
        def decide(old: ClusterNames | None) -> ClusterNames:
            known = set(old.names if old else ())
            return ClusterNames(names=tuple(sorted(known | {name} if exists else known - {name})))

        await self._registry.cluster_names.change("vo", decide)

    async def _attest(self, name: str, before: str, after: str) -> None:
        def decide(node: Node | None) -> Node:
            if node is None or node.attested.cluster not in (before, after):
                raise TryLater(f"node {name} has changed meanwhile", "try again")
            return replace(node, attested=replace(node.attested, cluster=after))

        await self._registry.nodes.change(name, decide)
        await self._machines.publish(name)


def _existing(cluster: Cluster | None) -> Cluster:
    if cluster is None:
        raise NoSuchMember("the VO has no such cluster", "see `xos cluster show`")
    return cluster


def table(desk: CdaContext) -> dict[str, Method]:
    """Rows of the CDA's table."""
    clusters, node = Clusters(desk), kinds("node")
    return {
        "cluster_found": Method(node, FoundParams, clusters.found),
        "cluster_invite": Method(node, TokenParams, clusters.invite),
        "cluster_join": Method(node, TokenParams, clusters.join),
        "cluster_settings": Method(node, SettingsParams, clusters.settings),
        "cluster_remove": Method(node, NodeParams, clusters.remove),
        "cluster_dissolve": Method(kinds("user", "local"), NameParams, clusters.dissolve, admin=True),
    }
