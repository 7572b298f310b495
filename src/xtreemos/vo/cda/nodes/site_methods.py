"""The CDA's methods for sites. An administrator names the heads, and each of these machines is asked whether its owner agrees."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any, Final

import msgspec

from xtreemos import names
from xtreemos.errors import NotFound, TryLater, UsageError
from xtreemos.fabric.caller import Caller
from xtreemos.fabric.errors import KeyExists, RevisionMismatch
from xtreemos.foundation.util.async_tasks import side_by_side
from xtreemos.vo.cda.core.context import CdaContext, Method, kinds
from xtreemos.vo.cda.core.sessions import NoParams
from xtreemos.vo.cda.nodes import site_states
from xtreemos.vo.cda.nodes.site_states import IS_OLD, IS_SILENT
from xtreemos.vo.cda.settings import default_constraint
from xtreemos.vo.errors import AlreadyThere, NoSuchMember, NotAllowed
from xtreemos.vo.model import PublicNode
from xtreemos.vo.records import sites
from xtreemos.vo.records.sites import SIZES, HeadState, Site
from xtreemos.vo.registry.store import Held

ASKED_AT_ONCE: Final = 128


class SiteParams(msgspec.Struct, forbid_unknown_fields=True):
    """A site by name."""

    site: str


class CreateParams(SiteParams, forbid_unknown_fields=True):
    """Without `heads`: the site's machines whose owners have agreed."""

    heads: Annotated[tuple[str, ...], msgspec.Meta(max_length=16)] = ()


class RemoveParams(SiteParams, forbid_unknown_fields=True):
    """`force`: also if detached jobs or volumes are lost."""

    force: bool = False


class ReplaceParams(SiteParams, forbid_unknown_fields=True):
    """The head that goes, and the machine that takes its place."""

    old: str
    new: str
    force: bool = False


class SiteMethods:
    """The handlers; state is in the registry."""

    def __init__(self, desk: CdaContext) -> None:
        self._desk = desk
        self._shelf = desk.registry.sites

    async def create_site(self, _caller: Caller, params: CreateParams) -> dict[str, Any]:
        """Give a site one or three heads; answers `{site, heads}`. They start its fabric, and its nodes then change to that."""
        desk, name = self._desk, sites.check_name(params.site)
        exists = AlreadyThere(f"site {name} has heads already", f"see `xos site show {name}`")
        if await self._shelf.get(name):
            raise exists
        heads = params.heads or await self._volunteers(name)
        if len(heads) not in SIZES or len(set(heads)) != len(heads):
            raise UsageError(f"a site has one head or three different ones, not {', '.join(heads)[:200]}", "name them with --head")
        for head in heads:
            await self._check_candidate(name, head)
        await self._check_cores(name)
        site = Site(name=name, heads=heads, id=desk.rng(8).hex(), size=len(heads), founder=heads[0], created_at=desk.now())
        await default_constraint.publish_all(desk)
        try:
            await self._shelf.create(name, site)
        except KeyExists as error:
            raise exists from error
        await default_constraint.publish_all(desk)  # one that was set in between saw no site yet
        return {"site": name, "heads": list(heads)}

    async def replace_head(self, _caller: Caller, params: ReplaceParams) -> dict[str, Any]:
        """Give a head's place to another machine; answers `{site, heads, lost}`. The successor of a single head starts with an empty queue."""
        held = await self._held(params.site)
        site = sites.with_head_replaced(held.record, params.old, params.new, self._desk.rng(8).hex())
        await self._check_candidate(site.name, params.new, has_new_keys=bool(site.keys_at))
        lost = []
        if site.size > 1:
            await self._check_quorum(site, params.new)
        else:
            lost = await self._losses(held.record, staying=params.new, force=params.force)
        try:
            await self._shelf.replace(site.name, held, site)
        except RevisionMismatch as error:
            raise TryLater(f"site {site.name} was changed meanwhile", "try again") from error
        return {"site": site.name, "heads": list(site.heads), "lost": lost}

    async def renew_site_keys(self, _caller: Caller, params: SiteParams) -> dict[str, Any]:
        """Have a site's heads replace the keys of its fabric, which keeps its queue; answers `{site, heads}`. All its heads must be serving."""
        held = await self._held(params.site)
        site, states = held.record, await self._states(held.record, held.record.heads)
        if 2 * len(site.heads) <= site.size or not all(state.serves for state in states):
            raise TryLater(f"the heads of site {site.name} must be serving", f"see `xos site show {site.name}`")
        await self._check_follow_keys(site.name)
        try:
            await self._shelf.replace(site.name, held, sites.with_new_keys(site, self._desk.now()))
        except RevisionMismatch as error:
            raise TryLater(f"site {site.name} was changed meanwhile", "try again") from error
        return {"site": site.name, "heads": list(site.heads)}

    async def remove_site(self, _caller: Caller, params: RemoveParams) -> dict[str, Any]:
        """Return a site's nodes to the core's fabric; answers `{site, lost}`. The heads delete the site's keys and queue."""
        held = await self._held(params.site)
        lost = await self._losses(held.record, force=params.force)
        await self._shelf.delete(params.site)
        return {"site": params.site, "lost": lost}

    async def site_list(self, _caller: Caller, _params: NoParams) -> dict[str, Any]:
        """Answer `{sites: [{site, heads, nodes}]}`, the core's site first; `nodes` is a count."""
        nodes = {one.name: one for one in await self._desk.registry.public_nodes.all()}
        return {"sites": sites.rows(nodes, {one.name: one for one in await self._shelf.all()})}

    async def site(self, _caller: Caller, params: SiteParams) -> dict[str, Any]:
        """Answer `{site, size, created_at, has_exposed_keys, nodes, heads: [{node, serves, jobs, trouble}]}`. Each head is asked; `jobs` is nil unless it runs the manager."""
        nodes = {one.name: one for one in await self._desk.registry.public_nodes.all()}
        return await site_states.shown(self._desk.ask_node, params.site, nodes, {one.name: one for one in await self._shelf.all()})

    async def own_site(self, caller: Caller, _params: NoParams) -> dict[str, Any]:
        """Answer `{site}`: the calling node's site with the addresses of its heads; nil for the core's site."""
        nodes = await self._nodes([caller.name])
        name = nodes[caller.name].attested.site if nodes else ""
        held = await self._shelf.get(name) if sites.is_name(name) else None
        entry = held and sites.entry_of(caller.name, nodes | await self._nodes(held.record.heads), {name: held.record})
        return {"site": msgspec.to_builtins(entry)}

    async def _held(self, name: str) -> Held[Site]:
        held = await self._shelf.get(sites.check_name(name))
        if held is None:
            raise site_states.no_site(name)
        return held

    async def _nodes(self, wanted: Sequence[str]) -> dict[str, PublicNode]:
        return {name: held.record for name in wanted if (held := await self._desk.registry.public_nodes.get(name))}

    async def _machines(self, site: str) -> list[PublicNode]:
        return [one for one in await self._desk.registry.public_nodes.all() if one.attested.site == site and not one.core]

    async def _state(self, node: PublicNode, site: str) -> HeadState:
        return await site_states.state_of(self._desk.ask_node, node, site)

    async def _states(self, site: Site, heads: Sequence[str]) -> list[HeadState]:
        return await site_states.states_of(self._desk.ask_node, site, heads, await self._nodes(heads))

    async def _volunteers(self, site: str) -> tuple[str, ...]:
        machines = await self._machines(site)
        if not machines:
            raise NotFound(f"no machine apart from core nodes is at site {site}", f"first: xos vo resource set NODE --site {site}")

        async def ask(node: PublicNode) -> tuple[str, HeadState]:
            return node.name, await self._state(node, site)

        states = await side_by_side(ask, machines, ASKED_AT_ONCE)
        if not (found := tuple(name for name, state in states if state.agrees)):
            others = [f"{name}: {state.trouble}" for name, state in states if not state.trouble.startswith(sites.NOT_AGREED)]
            why = f" ({'; '.join(others[:3])})" if others else ""
            raise NotAllowed(
                f"no machine offers to be a head of site {site}{why}", f"as root on one or three: xos site allow {site}"
            )
        return found

    async def _check_candidate(self, site: str, name: str, *, has_new_keys: bool = False) -> None:
        node = (await self._nodes([names.check_node(name)])).get(name)
        if node is None:
            raise NoSuchMember(f"VO {self._desk.vo} has no node {name}", "see `xos vo resource list`")
        if node.core:
            raise UsageError(f"{name} is a core node, and cannot be a head of another site", "choose another machine")
        if node.transient_s:
            raise UsageError(f"{name} is a transient node, and cannot be a head", "choose another machine")
        if node.attested.site != site:
            raise UsageError(f"node {name} is not at site {site}", f"first: xos vo resource set {name} --site {site}")
        if not (state := await self._state(node, site)).agrees:
            raise NotAllowed(f"node {name} cannot be a head of site {site}: {state.trouble}", "")
        if has_new_keys and state.keys_at is None:
            raise TryLater(f"node {name} runs an earlier version, which cannot use the keys of site {site}", "upgrade it first")

    async def _check_follow_keys(self, site: str) -> None:
        """A node of an earlier release would keep its token for the former keys. One that is off fetches a new token when it starts."""

        async def is_old(node: PublicNode) -> bool:
            state = await self._state(node, site)
            return state.keys_at is None and not state.trouble.startswith(IS_SILENT)

        nodes = [one for one in await self._desk.registry.public_nodes.all() if one.core or one.attested.site == site]
        found = zip(nodes, await side_by_side(is_old, nodes, ASKED_AT_ONCE), strict=True)
        if old := [node.name for node, is_so in found if is_so and node.name != self._desk.node]:
            why = f"nodes of an earlier version cannot change to new keys: {', '.join(old)[:200]}"
            raise TryLater(why, f"upgrade them, then run: xos site renew-keys {site}")

    async def _check_cores(self, site: str) -> None:
        for node in await self._desk.registry.public_nodes.all():
            trouble = (await self._state(node, site)).trouble if node.core and node.name != self._desk.node else ""
            if trouble.startswith(IS_SILENT):
                raise TryLater(f"core node {node.name} does not answer, so its version is unknown", "start or replace it first")
            if trouble == IS_OLD:
                raise TryLater(f"core node {node.name} runs an earlier version, which knows no sites", "upgrade it first")

    async def _check_quorum(self, site: Site, new: str) -> None:
        others = [name for name in site.heads if name != new]
        if sum(state.serves for state in await self._states(site, others)) < site.size - 1:
            hint = f"start them; if two heads are lost: xos site remove {site.name} --force, and create it again"
            raise TryLater(f"the other two heads of site {site.name} must be serving", hint)

    async def _losses(self, site: Site, *, force: bool, staying: str = "") -> list[str]:
        """Describe all that goes with a site's heads, except with the disk of `staying`. Without `force`, any loss is refused."""
        remedies = {}
        counts = [state.jobs for state in await self._states(site, site.heads) if state.jobs is not None]
        if not counts:
            remedies["any detached jobs of its manager, which does not answer"] = "start its heads"
        elif max(counts):
            remedies[f"detached jobs that have not ended: {max(counts)}"] = "wait for the jobs"
        if volumes := await self._desk.registry.volumes_at(site.name, set(site.heads) - {staying}):
            remedies[f"the metadata of volumes: {', '.join(volumes)[:400]}"] = "move each volume with `xos fs site VOLUME core`"
        if remedies and not force:
            raise NotAllowed(
                f"site {site.name} would lose {', and '.join(remedies)}",
                f"{', '.join(remedies.values())}, or accept the loss: --force",
            )
        return list(remedies)


def _detail(_params: SiteParams, answer: dict[str, Any]) -> dict[str, str]:
    return {"subject": answer["site"], "set": f"heads {','.join(answer.get('heads', ())) or 'none'}"}


def table(desk: CdaContext) -> dict[str, Method]:
    """Rows of the CDA's table."""
    methods, user = SiteMethods(desk), kinds("user", "local")
    return {
        "create_site": Method(user, CreateParams, methods.create_site, admin=True, detail=_detail),
        "replace_head": Method(user, ReplaceParams, methods.replace_head, admin=True, detail=_detail),
        "renew_site_keys": Method(user, SiteParams, methods.renew_site_keys, admin=True, detail=_detail),
        "remove_site": Method(user, RemoveParams, methods.remove_site, admin=True, detail=_detail),
        "site_list": Method(user, NoParams, methods.site_list, audited=False),
        "site": Method(user, SiteParams, methods.site, audited=False),
        "own_site": Method(kinds("node"), NoParams, methods.own_site, audited=False),
    }
