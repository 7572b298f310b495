"""The oldest release that a VO admits: which nodes stand in its way, and how older ones are refused.

Every node from release 0.4 on states its release to the CDA, and earlier nodes state none. The statement gives no right. A node
that claims a later release than it runs is treated like one of that release, without the weaker paths for earlier ones.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Any, Final

from msgspec.structs import replace

from xtreemos.errors import UsageError
from xtreemos.foundation import releases
from xtreemos.foundation.namelists import first_names
from xtreemos.vo.cda.core import token_makers
from xtreemos.vo.cda.core.context import CdaContext
from xtreemos.vo.errors import NotAllowed, ReleaseTooOld
from xtreemos.vo.model import JobSettings, PublicNode

FIRST: Final = releases.Feature.OLDEST_RELEASE.since
NAMED_MAX: Final = 20
_ENCRYPTION: Final = releases.Feature.ENCRYPTION
OF_NEW_VO: Final = JobSettings(oldest_release=str(releases.CURRENT), has_no_older_nodes=True)
"""Stored at the founding. A VO without stored settings admits every release."""


def changed(old: JobSettings, changes: Mapping[str, Any]) -> JobSettings:
    """Return the settings after a change. Once the oldest release is raised or confirmed, each job demands it. Pure."""
    new = replace(old, **changes)
    is_raised = not releases.admits(new.oldest_release, releases.parse(old.oldest_release))
    is_confirmed = changes.get("oldest_release") == old.oldest_release
    return replace(new, has_no_older_nodes=False) if is_raised or is_confirmed else new


def older_than(oldest: str, nodes: Iterable[PublicNode]) -> list[PublicNode]:
    """Return the nodes that a VO with this setting does not admit. Pure."""
    return [node for node in nodes if not releases.admits(oldest, releases.parse(node.release))]


def suggested(oldest: str, nodes: Collection[PublicNode]) -> str:
    """Return this software's release if all nodes run it and the VO still admits earlier ones, else "". Pure."""
    own, least = str(releases.CURRENT), releases.parse(oldest)
    return own if nodes and (least is None or least < releases.CURRENT) and not older_than(own, nodes) else ""


async def _check_nothing_encrypted(desk: CdaContext) -> None:
    """Raise NotAllowed if the VO has encrypted volumes, or would get some."""
    storage, why = await desk.registry.storage.get("vo"), f"nodes before release {_ENCRYPTION.since} cannot use encrypted volumes"
    if storage is not None and storage.record.encrypt_homes:
        raise NotAllowed(f"{why}, and new homes are encrypted", "first: xos fs encryption --homes off")
    if volumes := await desk.registry.encrypted_volumes():
        raise NotAllowed(f"{why}, and the VO has these: {first_names(volumes, NAMED_MAX)}", "upgrade the older nodes instead")


async def _check_no_caps(desk: CdaContext, oldest: str) -> None:
    """Raise NotAllowed if the VO has caps, and would admit nodes that ignore them."""
    held, feature = await desk.registry.caps.get("vo"), releases.Feature.CAPS
    if held is not None and held.record.caps and not releases.is_assured(oldest, feature):
        raise NotAllowed(f"nodes before release {feature.since} ignore the VO's caps", "first remove those that `xos vo cap` lists")


async def _check_no_required_factor(desk: CdaContext, oldest: str) -> None:
    """Raise NotAllowed if the VO requires second factors, and would admit core nodes that do not."""
    held, feature = await desk.registry.settings.get("vo"), releases.Feature.REQUIRED_FACTOR
    if held is not None and held.record.second_factor and not releases.is_assured(oldest, feature):
        raise NotAllowed(f"core nodes before release {feature.since} require no second factor", "first: xos vo require-totp off")


async def _check_nothing_transient(desk: CdaContext, oldest: str) -> None:
    """Raise NotAllowed if the VO has transient nodes or tokens for them, and would admit core nodes that take them for ordinary ones."""
    feature = releases.Feature.TRANSIENT_NODES
    if releases.is_assured(oldest, feature):
        return
    nodes, tokens = await desk.registry.public_nodes.all(), await token_makers.unexpired(desk)
    if any(node.transient_s for node in nodes) or any(token.transient_s for token in tokens.values()):
        why = f"core nodes before release {feature.since} would store replicas on transient nodes"
        raise NotAllowed(why, "first revoke their tokens and remove them: see `xos vo token list` and `xos vo node list`")


async def check_setting(desk: CdaContext, oldest: str, *, force: bool) -> None:
    """Raise UsageError or NotAllowed unless the VO can take this setting. Core nodes and heads enforce it, so `force` skips none of them."""
    await _check_no_caps(desk, oldest)
    await _check_no_required_factor(desk, oldest)
    await _check_nothing_transient(desk, oldest)
    if not oldest:
        await _check_nothing_encrypted(desk)
        return
    wanted = releases.parse(oldest)
    if wanted is None or str(wanted) != oldest or not FIRST <= wanted <= releases.CURRENT:
        why = f"the oldest release must be at least {FIRST}, and no later than {releases.CURRENT}, which this core node runs"
        raise UsageError(why, f"for example: xos vo oldest-release {releases.CURRENT}")
    older = older_than(oldest, await desk.registry.public_nodes.all())
    heads = {head for site in await desk.registry.sites.all() for head in site.heads}
    if servers := [node.name for node in older if node.core or node.name in heads]:
        why = f"these core nodes or heads have not reported release {oldest}: {first_names(servers, NAMED_MAX)}"
        raise NotAllowed(why, "upgrade and start them, or remove them from the VO")
    if older and not force:
        why = f"these nodes have not reported release {oldest}: {first_names([node.name for node in older], NAMED_MAX)}"
        raise NotAllowed(why, "upgrade and start them, or add --force to give them no further jobs")


async def note_stated(desk: CdaContext, release: str) -> None:
    """Record that the VO has an older node, if one was downgraded to a release that is not admitted."""
    if not releases.admits(await desk.registry.oldest_release(), releases.parse(release)):
        await desk.registry.settings.change("vo", lambda old: replace(old or JobSettings(), has_no_older_nodes=False))


async def check_node(desk: CdaContext, node: str, release: str) -> None:
    """Raise ReleaseTooOld unless the VO admits a node that states this release."""
    oldest = await desk.registry.oldest_release()
    if not releases.admits(oldest, releases.parse(release)):
        why = f"VO {desk.vo} admits only release {oldest} or later, and {node} runs {release or releases.UNNUMBERED}"
        setting = release if releases.admits(str(FIRST), releases.parse(release)) else "any"
        hint = f"upgrade XtreemOS on that machine, or let an administrator admit it: xos vo oldest-release {setting}"
        raise ReleaseTooOld(why, hint)
