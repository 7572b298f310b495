"""The sites of a VO: which nodes belong to each, and which are its heads. Pure.

A node's site is its attested `site`, if the CDA has published a `Site` of that name. All other nodes, and the core nodes
themselves, form the site `CORE_SITE`, whose heads are the core nodes.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from xtreemos.errors import UsageError
from xtreemos.fabric.caller import Caller
from xtreemos.vo.model import PublicNode, Record

CORE_SITE: Final = "core"
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,62}")


class Site(Record, frozen=True, kw_only=True):
    """A site with its own fabric, key `site.NAME` in bucket `pub`. Only the CDA writes it."""

    name: str
    heads: tuple[str, ...]
    id: str = ""
    """Identifies the site's fabric. A site that is created again has another id, and nothing that the former one stored."""
    size: int = 1
    """The number of its servers, 1 or 3. `heads` is shorter while a lost head is not replaced."""
    founder: str = ""
    """The head that generates the site's keys; empty once that head was replaced."""
    created_at: int = 0


Sites = Mapping[str, Site]
Nodes = Mapping[str, PublicNode]


def check_name(text: str) -> str:
    """Return `text` if a site with heads may have this name; raise UsageError otherwise."""
    if text == CORE_SITE:
        raise UsageError(f"{CORE_SITE} is the site of the core nodes", "choose another name")
    if not _NAME.fullmatch(text):
        raise UsageError(f"{text[:80]!r} cannot name a site with heads", "use 1 to 63 letters, digits, _ and -")
    return text


def site_of(node: str, nodes: Nodes, sites: Sites) -> str:
    """Return the name of a node's site."""
    record = nodes.get(node)
    return record.attested.site if record is not None and not record.core and record.attested.site in sites else CORE_SITE


def heads_of(site: str, nodes: Nodes, sites: Sites) -> list[PublicNode]:
    """Return the heads of a site; none if there is no such site."""
    if site == CORE_SITE:
        return [one for one in nodes.values() if one.core]
    return [nodes[name] for name in (sites[site].heads if site in sites else ()) if site_of(name, nodes, sites) == site]


def headed_by(caller: Caller, nodes: Nodes, sites: Sites) -> str | None:
    """Return the site of which a caller of this VO is a head, or None."""
    if caller.kind != "node" or caller.name not in nodes:
        return None
    site = site_of(caller.name, nodes, sites)
    if site == CORE_SITE:  # a site's copy of the registry is its heads' word, so the certificate has to agree
        return site if nodes[caller.name].core and caller.has_role("core") else None
    return site if caller.name in sites[site].heads else None
