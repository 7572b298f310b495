"""The page of the settings that an owner writes into node.json, from the fields of `NodeConfig` and their docstrings."""

from __future__ import annotations

import ast
import inspect
import json

from generated import field_meanings, page, table
from xtreemos.node.config import NodeConfig

_EDITED = {
    "Jobs": "slots transfers whole_cores dedicated health_every_s health_timeout_s away_s away_output_bytes",
    "Network": "network link_local private_networks rdma_fabric calls_out stores_by_relay exposed",
    "Ownership and monitoring": "site owners audit_bytes audit_syslog metrics",
    "Core nodes": "relay_bytes_per_s provider_proxy provider_ca private_providers",
    "Addresses of jobs": "job_addresses part_addresses service_addresses",
}
"""The settings that no option of `xos up` sets, by section."""


def pages() -> dict[str, str]:
    """Return the page of a node's settings."""
    (declaration,) = ast.parse(inspect.getsource(NodeConfig)).body
    meanings, defaults = field_meanings(declaration.body, {}), NodeConfig(name="", address="")
    sections = []
    for title, names in _EDITED.items():
        rows = ([f'`"{name}"`', meanings[name], f"`{json.dumps(getattr(defaults, name))}`"] for name in names.split())
        sections += [f"## {title}", table(["setting", "meaning", "default"], rows)]
    text = page(
        "Node settings",
        "These settings are in `/var/lib/xtreemos/node/node.json`. Edit the file as root, and apply it with `xos up --restart`; "
        "running jobs continue. A node does not start while the file has a syntax error, and `xos status` names the line. "
        "All other settings are options of [`xos up`](commands/up.md). A name that ends in `_s` takes seconds.",
        *sections,
        "No host that your machine or its jobs need may lie in these three ranges. `xos doctor` compares them with your routes, and "
        "proposes a free range. A change takes effect after `xos down` and `xos up`. A job of more than 254 parts needs the whole "
        '/20 around `"part_addresses"`, so keep the other two ranges out of it.',
    )
    return {"reference/node.md": text}
