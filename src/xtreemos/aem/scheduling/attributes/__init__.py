"""Attributes of nodes that are declared in one place: how a node reads the value, and how the scheduler uses it.

Each module in MODULES defines `ATTRIBUTE`, a `model.Attribute`. CONTRIBUTING.md has an example.
"""

from __future__ import annotations

import importlib
from typing import Final

from xtreemos.aem.scheduling.model import Attribute

MODULES: Final[list[str]] = [
    # one name a line
]
ATTRIBUTES: Final[tuple[Attribute, ...]] = tuple(importlib.import_module(f"{__name__}.{name}").ATTRIBUTE for name in MODULES)


def probe_all() -> dict[str, object]:
    """Read the values of this machine. Only a node's daemon calls this: it is the one function of the scheduler that does I/O."""
    return {attribute.name: attribute.probe() for attribute in ATTRIBUTES}
