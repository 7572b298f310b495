"""The CDA's methods for node membership: invite, join, renew, leave and list; also to fetch the VO document and issuing keys.

A join needs two approvals: the VO's (a token) and the owner's (a consent signed by a key that stays on the machine). One use of
the token is consumed by compare-and-set before anything is issued. A machine that rejoins under a name needs the same owner's key.
"""

from __future__ import annotations

import contextlib
import functools
import ipaddress
import math
from collections.abc import Awaitable, Callable, Mapping
from typing import Annotated, Any, Final

import msgspec

from xtreemos import names
from xtreemos.errors import UsageError
from xtreemos.fabric.caller import Caller
from xtreemos.fabric.errors import KeyExists, RevisionMismatch
from xtreemos.foundation import releases
from xtreemos.foundation.clocks import span
from xtreemos.foundation.values.attested_attributes import Attested, checked
from xtreemos.names import check_node
from xtreemos.vo.cda.core import personal_grants, token_makers
from xtreemos.vo.cda.core.context import CdaContext, Method, add_node_issue, kinds
from xtreemos.vo.cda.core.sessions import NoParams, RenewParams
from xtreemos.vo.cda.members.members import check_token_id
from xtreemos.vo.cda.settings import oldest_release
from xtreemos.vo.errors import AlreadyThere, BadCredential, BadToken, NoSuchMember, NotAllowed, Replayed, Revoked
from xtreemos.vo.model import (
    JOIN_S,
    NODE_CREDENTIAL_S,
    TRANSIENT_COUNT_MAX,
    Consent,
    Issue,
    Node,
    NodeListParams,
    Proofs,
    PublicKeys,
    PublicNode,
    TokenRecord,
)
from xtreemos.vo.pki import proof_of_possession
from xtreemos.vo.pki.credentials import check_proofs
from xtreemos.vo.pki.revocation import subject_key
from xtreemos.vo.pki.tokens import holds, make_token, open_consent, secret_hash
from xtreemos.vo.records import checkpoint_signers, sites
from xtreemos.vo.records.grid_file import CORES
from xtreemos.vo.registry.store import Held

NodeExtra = Callable[[str, Mapping[str, Any]], Awaitable[Mapping[str, Any]]]
StatedRelease = Annotated[str, msgspec.Meta(pattern=r"\A([0-9]{1,3}\.[0-9]{1,3})?\Z")]
CONSENT_S_MAX: Final = 3600
ADDRESSES_MAX: Final = 8
TOKEN_COUNT_MAX: Final = 1000
TRANSIENT_TOKEN_S_MAX: Final = 365 * 86400
SILENCE_S_MIN: Final = 30
"""The attempts on a silent node are frozen before that."""
SILENCE_S_MAX: Final = 7 * 86400
_BAD_TOKEN = "this token is not valid (any more)"  # noqa: S105  # a message, not a secret


class ResourceInviteParams(msgspec.Struct, forbid_unknown_fields=True):
    """`core` nodes carry the fabric and a CDA: give such a token to a machine that may hold the VO's issuing keys."""

    core: bool = False
    life_s: int = JOIN_S
    attested: Attested = Attested()
    count: int = 1
    transient_s: int | None = None


class JoinParams(msgspec.Struct, forbid_unknown_fields=True):
    """`id`, `secret` out of the token; `consent` from `tokens.sign_consent`; `extra` goes to the fabric's own hook."""

    id: str
    secret: bytes
    node: str
    addresses: list[str]
    challenge: str
    keys: PublicKeys
    proofs: Proofs
    consent: bytes
    extra: dict[str, Any] = {}
    release: StatedRelease = ""


class ReadmitParams(msgspec.Struct, forbid_unknown_fields=True):
    """`consent` from `tokens.sign_consent`, by the key with which the machine's owner agreed to its joining."""

    node: str
    challenge: str
    keys: PublicKeys
    proofs: Proofs
    consent: bytes
    release: StatedRelease = ""


class ReleaseParams(msgspec.Struct, forbid_unknown_fields=True):
    """The release that the calling node runs."""

    release: StatedRelease


class NodeParams(msgspec.Struct, forbid_unknown_fields=True):
    """A node by name."""

    node: str


class RemoveParams(NodeParams, forbid_unknown_fields=True):
    """`force`: also a core node that the grid needs. `compromised`: its checkpoints become void, even if it has left already."""

    force: bool = False
    compromised: bool = False


class AttestParams(NodeParams, forbid_unknown_fields=True):
    """The attributes that change; the others stay. An empty value takes the attribute away."""

    site: str | msgspec.UnsetType = msgspec.UNSET
    owner: str | msgspec.UnsetType = msgspec.UNSET
    labels: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET


class MoveParams(msgspec.Struct, forbid_unknown_fields=True):
    """Where others reach the node that asks, from now on."""

    addresses: list[str]


def check_token_count(count: int, *, core: bool) -> int:
    """Return `count` if so many machines may share a token; raise UsageError otherwise."""
    if not 1 <= count <= TOKEN_COUNT_MAX:
        raise UsageError(f"a token admits 1 to {TOKEN_COUNT_MAX} machines")
    if core and count > 1:
        raise UsageError("a token for a core node works only once", "make one for each core node")
    return count


def check_transient_token(params: ResourceInviteParams, silence_s: int) -> None:
    """Raise UsageError unless a token for transient nodes may have these parameters."""
    if params.core:
        raise UsageError("a core node cannot be transient", "leave out --core or --transient")
    if not SILENCE_S_MIN <= silence_s <= SILENCE_S_MAX:
        raise UsageError(f"a transient node is removed after a silence of {span(SILENCE_S_MIN)} to {span(SILENCE_S_MAX)}")
    if not 60 <= params.life_s <= TRANSIENT_TOKEN_S_MAX:
        raise UsageError(f"a token for transient nodes is valid for 60 s to {span(TRANSIENT_TOKEN_S_MAX)}")
    if not 1 <= params.count <= TRANSIENT_COUNT_MAX:
        raise UsageError(f"a token for transient nodes admits 1 to {TRANSIENT_COUNT_MAX:,} machines")


def check_rejoin(vo: str, node: Node, owner: str, token: TokenRecord) -> None:
    """Raise AlreadyThere or NotAllowed unless the machine with the key `owner` may take a node's place with a token."""
    name = node.name
    if node.owner != owner:
        remedy = f"if that machine is lost: xos vo node remove {name}"
        if node.transient_s:
            remedy = f"try again when that machine has been silent for {span(node.transient_s)}"
        raise AlreadyThere(f"VO {vo} has another machine named {name}", f"join under another name: --name; or {remedy}")
    if node.core and not token.core:
        raise NotAllowed(
            f"{name} is a core node of VO {vo}: this token would make it a plain one",
            "use one of `xos vo node invite --core`, with --core",
        )
    if token.transient_s and not node.transient_s:
        raise NotAllowed(
            f"{name} may store replicas of VO {vo}: this token would make it a transient node, which stores none",
            f"first: xos fs drain, and: xos leave {vo}",
        )


class Machines:
    """The handlers; state is in the registry."""

    def __init__(self, desk: CdaContext, node_extra: NodeExtra | None) -> None:
        self.desk = desk
        self.node_extra = node_extra

    async def resource_invite(self, caller: Caller, params: ResourceInviteParams) -> dict[str, Any]:
        """Make a token for `count` machines, which get the `attested` site, owner and labels; answers `{token, expires_at, core}`."""
        desk, now = self.desk, self.desk.now()
        token = make_token("join", vo=desk.vo, endpoints=desk.endpoints, ca=desk.keys.secrets.root_sha256, rng=desk.rng)
        if params.transient_s is None:
            life_s, count = max(60, min(params.life_s, JOIN_S)), check_token_count(params.count, core=params.core)
        else:
            check_transient_token(params, params.transient_s)
            releases.require_assured(await desk.registry.oldest_release(), releases.Feature.TRANSIENT_NODES, "transient nodes")
            life_s, count = params.life_s, params.count
        record = TokenRecord(
            kind="join",
            secret_sha256=secret_hash(token.secret),
            expires_at=now + life_s,
            made_by=str(caller),
            core=params.core,
            attested=checked(params.attested),
            uses_left=count,
            count=count,
            transient_s=params.transient_s or 0,
        )
        await desk.registry.tokens.create(token.id, record, ttl_s=life_s)
        return {"token": token.text(), "expires_at": record.expires_at, "core": params.core}

    async def revoke_join_tokens(self, _caller: Caller, _params: NoParams) -> dict[str, Any]:
        """Revoke all open tokens of `resource_invite`; answers `{revoked}`, their number. Machines that have joined stay."""
        shelf, now = self.desk.registry.tokens, self.desk.now()
        tokens = await shelf.all_held()
        revoked = [name for name, held in tokens.items() if held.record.kind == "join" and now < held.record.expires_at]
        for name in revoked:
            await shelf.delete(name)
        return {"revoked": len(revoked)}

    async def join_node(self, _caller: Caller, params: JoinParams) -> dict[str, Any]:
        """Make a machine a node; answers `{credentials, document, core, extra, transient_s?}`."""
        desk, now = self.desk, self.desk.now()
        name, addresses = names.check_full_node(params.node), check_addresses(params.addresses)
        token = await self._valid_token(params)
        challenge = proof_of_possession.open_challenge(
            params.challenge, desk.keys.secrets.challenge_key, purpose="join", vo=desk.vo, subject=name, now=now
        )
        check_proofs(params.keys, params.proofs, vo=desk.vo, sid=challenge.sid, challenge=params.challenge)
        owner = check_consent(desk.vo, params, core=token.record.core, now=now)
        await oldest_release.check_node(desk, name, params.release)
        held = await desk.registry.nodes.get(name)
        if held and held.record.sid == challenge.sid:
            raise Replayed(f"{name} has joined by this request already", "run `xos join` again")
        if await desk.registry.clusters.get(name):
            raise AlreadyThere(f"VO {desk.vo} has a cluster named {name}", "join under another name: --name")
        if held:
            check_rejoin(desk.vo, held.record, owner, token.record)
        if token.record.core:
            await self._check_place(name)
        if held and (token.record.core or token.record.attested):
            await self._check_stays_head(name, "" if token.record.core else token.record.attested.site)
        extra = await self._extra(name, addresses, params, core=token.record.core)  # may refuse, so before anything is changed
        await self._spend(params, token)
        serial, now = desk.serial(), await desk.registry.first_valid("node", name, now)
        issue = Issue(serial=serial, nats_key=params.keys.nats, expires_at=now + NODE_CREDENTIAL_S)
        before = held.record.attested if held else Attested()
        node = Node(
            name=name,
            sid=challenge.sid,
            addresses=addresses,
            core=token.record.core,
            owner=owner,
            consent=params.consent,
            joined_at=now,
            expires_at=issue.expires_at,
            issues=(issue,),
            attested=msgspec.structs.replace(token.record.attested or before, cluster=before.cluster),
            release=params.release,
            transient_s=token.record.transient_s,
            token=params.id if token.record.transient_s else "",
        )
        if held:
            await self.note_leaving(held.record)
        await self._enter(node, held)
        if not held and await desk.registry.audit_heads.get(name):  # a removed machine has written it in its last moment
            await desk.registry.audit_heads.delete(name)
        credentials = desk.issuer.issue_node(node, params.keys, serial=serial, now=now)
        await self.publish(node.name, params.keys.ssh)
        answer = {"credentials": credentials.to_bytes(), "document": desk.keys.secrets.document, "core": node.core, "extra": extra}
        return answer | _transience(node)

    async def _valid_token(self, params: JoinParams) -> Held[TokenRecord]:
        token = await self.desk.registry.tokens.get(check_token_id(params.id))
        is_right = token is not None and holds(token.record, kind="join", secret=params.secret, now=self.desk.now())
        if token is None or not is_right or not await token_makers.is_backed(self.desk, token.record):
            raise BadToken(_BAD_TOKEN, "ask an administrator of the VO for a new one: xos vo node invite")
        return token

    async def _spend(self, params: JoinParams, token: Held[TokenRecord]) -> None:
        """Take one use of a token. Each lost race means that another machine has taken one, which bounds the attempts."""
        shelf = self.desk.registry.tokens
        for _ in range(token.record.uses_left):
            joined = () if token.record.transient_s else (*token.record.joined, params.node)
            rest = msgspec.structs.replace(token.record, uses_left=token.record.uses_left - 1, joined=joined)
            try:
                if rest.uses_left:
                    await shelf.replace(params.id, token, rest, ttl_s=rest.expires_at - self.desk.now())
                else:
                    await shelf.delete(params.id, token)
            except RevisionMismatch:
                token = await self._valid_token(params)
            else:
                return
        raise BadToken(_BAD_TOKEN, "ask an administrator of the VO for a new one: xos vo node invite")

    async def _settle_tokens(self, name: str, node: Node | None, *, is_compromised: bool) -> dict[str, Any]:
        """Revoke the open tokens that a compromised machine knows, and name those of any other; return the answer's field."""
        desk = self.desk
        tokens, own = await token_makers.unexpired(desk), node.token if node else ""
        if not is_compromised:
            used = sorted(key for key, one in tokens.items() if name in one.joined or key == own)
            return {"open_tokens": used} if used else {}
        former = await desk.registry.former_nodes.get(name)
        transient = {own, *(period.token for period in (former.record.periods if former else ()))}
        known = [key for key, one in tokens.items() if one.may_be_known_to(name) or key in transient]
        for key in known:
            await desk.registry.tokens.delete(key)
        return {"revoked_tokens": len(known)} if known else {}

    async def _end_cluster_token(self, cluster: str) -> None:
        """Any machine of a cluster may have made its token, or have joined with it."""
        shelf = self.desk.registry.clusters
        while (held := await shelf.get(cluster)) and held.record.token_expires_at:
            with contextlib.suppress(RevisionMismatch):
                await shelf.replace(cluster, held, msgspec.structs.replace(held.record, token_expires_at=0))

    async def note_leaving(self, node: Node) -> None:
        """Keep the checkpoints of a membership that ends valid."""
        after = functools.partial(checkpoint_signers.after_leaving, node, self.desk.now())
        await self.desk.registry.former_nodes.change(node.name, after, checkpoint_signers.FormerNode.life_s)

    async def _note_compromised(self, name: str, joined_at: int = 0) -> None:
        void = checkpoint_signers.FormerNode(compromised_at=max(self.desk.now(), joined_at))
        await self.desk.registry.former_nodes.change(name, lambda _before: void)

    async def _extra(self, name: str, addresses: tuple[str, ...], params: JoinParams, *, core: bool) -> dict[str, Any]:
        """Let the fabric add what a (core) node needs of it, and make room there."""
        facts = {"core": core, "addresses": list(addresses), "extra": params.extra}
        return dict(await self.node_extra(name, facts)) if self.node_extra else {}

    async def _check_place(self, name: str) -> None:
        """A fourth core node would carry nothing, and others would ask it in vain."""
        cores = [node.name for node in await self.desk.registry.public_nodes.all() if node.core and node.name != name]
        if len(cores) >= CORES:
            raise NotAllowed(
                f"VO {self.desk.vo} has its three core nodes: {', '.join(cores)}",
                "join with an ordinary token, without --core; or if one of them is lost, first: xos vo node remove NODE",
            )

    async def _enter(self, node: Node, held: Held[Node] | None) -> None:
        shelf = self.desk.registry.nodes
        try:
            await (shelf.replace(node.name, held, node) if held else shelf.create(node.name, node))
        except (KeyExists, RevisionMismatch) as error:
            raise AlreadyThere(f"another machine joined as {node.name} just now", "join under another name: --name") from error
        if not held and await self.desk.registry.clusters.get(node.name):
            await shelf.delete(node.name)
            raise AlreadyThere(f"a cluster {node.name} was founded just now", "join under another name: --name")
        if held:
            await self.desk.revoke(f"revoked.sid.{held.record.sid}", held.record.issues, f"node {node.name} joined again")
            await self.desk.publish_account()

    async def publish(self, name: str, ssh_host_key: str | None = None) -> None:
        """Make a node's public record agree with its private one; without `ssh_host_key` the published key stays.

        The private record is read again after each write, so that a slow renewal cannot bring back values that were changed meanwhile.
        """
        registry, told = self.desk.registry, None

        def public(node: Node, shown: PublicNode | None) -> PublicNode:
            return PublicNode(
                name=node.name,
                addresses=node.addresses,
                core=node.core,
                joined_at=node.joined_at,
                ssh_host_key=ssh_host_key or (shown.ssh_host_key if shown else ""),
                attested=node.attested,
                owner_key=node.owner,
                release=node.release,
                transient_s=node.transient_s,
            )

        while (held := await registry.nodes.get(name)) != told:
            if held is None:
                await registry.public_nodes.delete(name)
            else:
                await registry.public_nodes.change(name, functools.partial(public, held.record))
            told = held

    async def attest_node(self, _caller: Caller, params: AttestParams) -> dict[str, Any]:
        """Change a node's site, owner or labels; answers `{node, site, owner, labels}`. The node then renews its certificate by itself.

        Nothing is revoked, so its jobs go on. Whoever relies on the values checks the registry, which voids those in the old certificate.
        """
        name = names.check_node(params.node)
        changes = {key: value for key in ("site", "owner", "labels") if (value := getattr(params, key)) is not msgspec.UNSET}
        if isinstance(params.site, str):
            await self._check_stays_head(name, params.site)

        def decide(node: Node | None) -> Node:
            if node is None:
                raise NoSuchMember(f"VO {self.desk.vo} has no node {name}", "see `xos vo resource list`")
            return msgspec.structs.replace(node, attested=checked(msgspec.structs.replace(node.attested, **changes)))

        node = await self.desk.registry.nodes.change(name, decide)
        await self.publish(name)
        return {"node": name, **node.attested.row()}

    async def renew_node(self, caller: Caller, params: RenewParams) -> dict[str, Any]:
        """Give a node new credentials on new keys; answers `{credentials, document, core}`."""
        desk, now = self.desk, self.desk.now()
        key = desk.keys.secrets.challenge_key
        challenge = proof_of_possession.open_challenge(
            params.challenge, key, purpose="renew-node", vo=desk.vo, subject=caller.name, now=now
        )
        check_proofs(params.keys, params.proofs, vo=desk.vo, sid=challenge.sid, challenge=params.challenge)
        held = await desk.registry.nodes.get(caller.name)
        if held is None or held.record.sid != challenge.sid:
            raise Revoked("this node is no longer in the VO", hint="join again with a new token")
        if held.record.generation != challenge.generation:
            raise Replayed("challenge was used before", hint="try again")
        await oldest_release.check_node(desk, caller.name, held.record.release)
        now = max(now, held.record.joined_at)  # the join may be dated ahead, to follow a removal (`first_valid`)
        serial = desk.serial()
        issue = Issue(serial=serial, nats_key=params.keys.nats, expires_at=now + NODE_CREDENTIAL_S)
        node = msgspec.structs.replace(
            held.record,
            generation=held.record.generation + 1,
            expires_at=issue.expires_at,
            issues=add_node_issue(held.record.issues, issue, now),
        )
        try:
            await desk.registry.nodes.replace(node.name, held, node)
        except RevisionMismatch as error:
            raise Replayed("the node's record changed meanwhile", hint="try again") from error
        await self.publish(node.name, params.keys.ssh)
        credentials = desk.issuer.issue_node(node, params.keys, serial=serial, now=now)
        return {"credentials": credentials.to_bytes(), "document": desk.keys.secrets.document, "core": node.core}

    async def move_node(self, caller: Caller, params: MoveParams) -> dict[str, Any]:
        """Write down that the node that asks has another address; answers `{}`."""
        registry, addresses = self.desk.registry, check_addresses(params.addresses)
        held, shown = await registry.nodes.get(caller.name), await registry.public_nodes.get(caller.name)
        if held is None or shown is None:
            raise Revoked("this node is no longer in the VO", hint="join again with a new token")
        try:
            await registry.nodes.replace(caller.name, held, msgspec.structs.replace(held.record, addresses=addresses))
        except RevisionMismatch as error:
            raise Replayed("the node's record changed meanwhile", hint="try again") from error
        await self.publish(caller.name)
        return {}

    async def state_release(self, caller: Caller, params: ReleaseParams) -> dict[str, Any]:
        """Note the release of the calling node; answers `{}`."""
        await oldest_release.note_stated(self.desk, params.release)
        await self.note_release(caller.name, params.release)
        return {}

    async def note_release(self, name: str, release: str) -> None:
        """Write a node's release into its records. Raises Revoked."""

        def decide(node: Node | None) -> Node:
            if node is None:
                raise Revoked("this node is no longer in the VO", hint="join again with a new token")
            return msgspec.structs.replace(node, release=release)

        await self.desk.registry.nodes.change(name, decide)
        await self.publish(name)

    async def readmit_node(self, _caller: Caller, params: ReadmitParams) -> dict[str, Any]:
        """Give new credentials to a node that was off until its own had ended; answers as `renew_node`.

        It proves itself by its owner's key, which the VO knows from its joining and which never leaves the machine. A node that was removed has no record.
        """
        desk, now = self.desk, self.desk.now()
        name, key = names.check_full_node(params.node), desk.keys.secrets.challenge_key
        challenge = proof_of_possession.open_challenge(params.challenge, key, purpose="readmit", vo=desk.vo, subject=name, now=now)
        check_proofs(params.keys, params.proofs, vo=desk.vo, sid=challenge.sid, challenge=params.challenge)
        held = await desk.registry.nodes.get(name)
        if held is None or check_consent(desk.vo, params, core=held.record.core, now=now) != held.record.owner:
            raise Revoked("this machine is no node of the VO (any more)", hint="join again with a new token")
        if held.record.sid == challenge.sid:
            raise Replayed("challenge was used before", hint="try again")
        await oldest_release.check_node(desk, name, params.release)
        serial, now = desk.serial(), await desk.registry.first_valid("node", name, now)
        issue = Issue(serial=serial, nats_key=params.keys.nats, expires_at=now + NODE_CREDENTIAL_S)
        node = msgspec.structs.replace(
            held.record, sid=challenge.sid, consent=params.consent, generation=0, expires_at=issue.expires_at, issues=(issue,)
        )
        await self._enter(msgspec.structs.replace(node, release=params.release), held)
        await self.publish(node.name, params.keys.ssh)
        credentials = desk.issuer.issue_node(node, params.keys, serial=serial, now=now)
        return {"credentials": credentials.to_bytes(), "document": desk.keys.secrets.document, "core": node.core}

    async def remove_node(self, caller: Caller, params: RemoveParams) -> dict[str, Any]:
        """Take a node out of the VO: by an administrator, or the node itself (`xos leave`). Answers `{node, core, volumes, attested?, open_tokens?, revoked_tokens?, ended_cluster_token?}`: the volumes that were kept there, and the values that are forgotten."""
        desk, name = self.desk, names.check_node(params.node)
        if caller.kind == "node" and caller.name != name:
            raise NotAllowed(f"{caller} may only leave by itself")
        held = await desk.registry.nodes.get(name)
        if held is None and params.compromised and await desk.registry.former_nodes.get(name):
            tokens = await self._settle_tokens(name, None, is_compromised=True)
            await self._note_compromised(name)
            return {"node": name, "core": False, "volumes": [], **tokens}
        if held is None:
            hint = f"for a personal node: xos vo personal remove {name}" if names.member_of(name) else "see `xos nodes`"
            raise NoSuchMember(f"VO {desk.vo} has no node {name}", hint)
        core, forgotten = held.record.core, held.record.attested
        if core and not params.force:
            await self._check_spared(name)
        await self._strike_head(name, may_end_site=params.force or caller.kind == "node")
        tokens = await self._settle_tokens(name, held.record, is_compromised=params.compromised)
        await (self._note_compromised(name, held.record.joined_at) if params.compromised else self.note_leaving(held.record))
        cluster = await desk.registry.clusters.get(forgotten.cluster) if forgotten.cluster and caller.kind != "node" else None
        if cluster and desk.now() < cluster.record.token_expires_at:
            tokens["ended_cluster_token"] = forgotten.cluster
        await self.expel(name, str(caller), ends_cluster_token=caller.kind != "node")
        volumes = await desk.registry.forget_metadata_server(name)
        await desk.publish_account()
        return {"node": name, "core": core, "volumes": volumes, **tokens} | ({"attested": forgotten.row()} if forgotten else {})

    async def expel(self, name: str, who: str, *, joined_until: float = math.inf, ends_cluster_token: bool = False) -> None:
        """Revoke a node and delete its records. The caller publishes the account.

        Repeating an interrupted call completes it. A machine that has joined under the name after `joined_until` stays.
        """
        registry = self.desk.registry
        while held := await registry.nodes.get(name):
            if held.record.joined_at > joined_until:
                return
            await self.desk.revoke(subject_key("node", name), held.record.issues, who)
            if held.record.attested.cluster and ends_cluster_token:
                await self._end_cluster_token(held.record.attested.cluster)
            with contextlib.suppress(RevisionMismatch):
                await registry.nodes.delete(name, held)
                break
        while shown := await registry.public_nodes.get(name):
            if shown.record.joined_at > joined_until:
                return
            with contextlib.suppress(RevisionMismatch):
                await registry.public_nodes.delete(name, shown)
                break
        await registry.audit_heads.delete(name)  # a machine that joins under the name again begins its own audit
        await registry.forget_object_server(name)  # after the node itself: who is no node is not let write them anew

    async def _headed(self, name: str) -> Held[sites.Site] | None:
        """Return the site of which a node is a head."""
        node = await self.desk.registry.nodes.get(name)
        site = node.record.attested.site if node else ""
        held = await self.desk.registry.sites.get(site) if sites.is_name(site) else None
        return held if held and name in held.record.heads else None

    async def _check_stays_head(self, name: str, site: str) -> None:
        if (held := await self._headed(name)) and (own := held.record.name) != site:
            raise NotAllowed(
                f"{name} is a head of site {own}", f"first: xos site replace {own} {name} NEW, or: xos site remove {own}"
            )

    async def _strike_head(self, name: str, *, may_end_site: bool) -> None:
        """A later machine of this name must not be a head. A site ends with its last head."""
        shelf = self.desk.registry.sites
        while held := await self._headed(name):
            rest = sites.without_head(held.record, name)
            if not rest.heads and not may_end_site:
                hint = f"first: xos site replace {rest.name} {name} NEW; or give up the site and its jobs: --force"
                raise NotAllowed(f"{name} is the only head of site {rest.name}", hint)
            with contextlib.suppress(RevisionMismatch):
                await (shelf.replace(rest.name, held, rest) if rest.heads else shelf.delete(rest.name, held))

    async def _check_spared(self, name: str) -> None:
        """Who takes the wrong core node out, while another one is dead, would leave the grid with one."""
        if not any(node.core and node.name != name for node in await self.desk.registry.public_nodes.all()):
            raise NotAllowed(f"{name} is the only core node, and the VO would stop without it", "see `xos vo dissolve --help`")
        silent = await self.desk.account.silent_beside(name) if self.desk.account else []
        if silent:
            raise NotAllowed(
                f"core node {silent[0]} does not answer, so the grid needs {name}",
                f"start {silent[0]}, or give its place to another machine first; to take {name} out all the same: --force",
            )

    async def node_list(self, caller: Caller, params: NodeListParams) -> dict[str, Any]:
        """Answer `{nodes: [{node, addresses, core, joined_at, ssh_host_key, site, owner, labels, transient_s?}]}`, sorted by name.

        If personal nodes are named, `personal` lists those of them that are the caller's.
        """
        shelf = self.desk.registry.public_nodes
        if params.nodes is None:
            found = await shelf.all()
        else:
            found = [held.record for name in sorted(set(params.nodes)) if (held := await shelf.get(check_node(name)))]
        answer: dict[str, Any] = {"nodes": [node_row(node) for node in found if node.core or not params.core]}
        if caller.member and (personal := set(filter(names.member_of, params.nodes or ()))):
            answer["personal"] = [one.node for one in await personal_grants.of(self.desk, caller.member) if one.node in personal]
        return answer

    async def trust(self, _caller: Caller, _params: NoParams) -> dict[str, Any]:
        """Answer `{vo, document, ca_pem, root_sha256}`; a caller who knows the fingerprint can check the rest."""
        trust = self.desk.keys.trust
        return {
            "vo": self.desk.vo,
            "document": self.desk.keys.secrets.document,
            "ca_pem": trust.root_pem,
            "root_sha256": trust.root_sha256,
        }

    async def issuing_keys(self, caller: Caller, _params: NoParams) -> dict[str, Any]:
        """Hand the VO's issuing keys to a core node, over its own verified connection; answers `{secrets}`."""
        held = await self.desk.registry.nodes.get(caller.name)
        if held is None or not held.record.core or not caller.has_role("core"):
            raise NotAllowed(f"{caller} is not a core node of VO {self.desk.vo}")
        return {"secrets": self.desk.keys.secrets.to_bytes()}


def check_consent(vo: str, params: JoinParams | ReadmitParams, *, core: bool, now: int) -> str:
    """Check that the owner agreed to this VO, this name, these keys, now; returns the owner's key."""
    consent, owner = open_consent(params.consent)
    agreed = Consent(vo=vo, node=params.node, core=consent.core, at=consent.at, x509_public=params.keys.x509)
    if consent != agreed or abs(now - consent.at) > CONSENT_S_MAX:
        raise BadCredential("consent is for something else", hint="run `xos join` on the machine itself")
    if core and not consent.core:
        raise NotAllowed("the machine's owner did not agree that it becomes a core node", "join with --core, or use another token")
    return owner


def node_row(node: PublicNode) -> dict[str, Any]:
    """Return a row of `node_list`."""
    return {
        "node": node.name,
        "addresses": list(node.addresses),
        "core": node.core,
        "joined_at": node.joined_at,
        "ssh_host_key": node.ssh_host_key,
        **node.attested.row(),
        **_transience(node),
    }


def _transience(node: Node | PublicNode) -> dict[str, int]:
    return {"transient_s": node.transient_s} if node.transient_s else {}


def check_addresses(addresses: list[str]) -> tuple[str, ...]:
    """Return addresses in their one written form; raises BadCredential for what is none."""
    try:
        found = tuple(str(ipaddress.ip_address(address)) for address in addresses)
    except ValueError as error:
        raise BadCredential("bad address", str(error)[:100], hint="give IP addresses") from error
    if not 1 <= len(found) <= ADDRESSES_MAX:
        raise BadCredential("bad address", f"1 to {ADDRESSES_MAX} wanted", hint="give the addresses others reach")
    return found


def table(desk: CdaContext, node_extra: NodeExtra | None) -> dict[str, Method]:
    """Rows of the CDA's table."""
    machines = Machines(desk, node_extra)
    anybody, node, admin = kinds("anonymous"), kinds("node"), kinds("user", "local")
    reader = kinds("user", "node", "local")
    return {
        "resource_invite": Method(admin, ResourceInviteParams, machines.resource_invite, admin=True),
        "revoke_join_tokens": Method(admin, NoParams, machines.revoke_join_tokens, admin=True),
        "attest_node": Method(admin, AttestParams, machines.attest_node, admin=True),
        "join_node": Method(anybody, JoinParams, machines.join_node),
        "readmit_node": Method(anybody, ReadmitParams, machines.readmit_node),
        "renew_node": Method(node, RenewParams, machines.renew_node),
        "move_node": Method(node, MoveParams, machines.move_node),
        "state_release": Method(node, ReleaseParams, machines.state_release),
        "remove_node": Method(reader, RemoveParams, machines.remove_node, admin=True),
        "node_list": Method(reader, NodeListParams, machines.node_list, audited=False),
        "trust": Method(anybody, NoParams, machines.trust, audited=False),
        "issuing_keys": Method(node, NoParams, machines.issuing_keys),
    }
