"""The kinds of card on which this node's self-test of GPU checkpoints has passed."""

from __future__ import annotations

import logging
from typing import Final

import msgspec

from xtreemos.foundation.gpus import Card
from xtreemos.foundation.paths import NodePaths
from xtreemos.foundation.util.atomic_files import write_atomically

log = logging.getLogger(__name__)

FILE: Final = "gpu-self-test.json"
COMMAND: Final = "xos doctor --gpu-checkpoints"


def read(paths: NodePaths) -> dict[str, int]:
    """Return, by `Card.kind`, the least `suspension.unified_bytes` of a process with managed memory. A damaged file has no kind."""
    try:
        return msgspec.json.decode((paths.private / FILE).read_bytes(), type=dict[str, int])
    except (FileNotFoundError, PermissionError):
        return {}
    except msgspec.DecodeError as error:
        log.info("%s is ignored: %s", FILE, error)
        return {}


def note(paths: NodePaths, card: Card, managed_bytes: int | None) -> None:
    """Store the outcome for a card's kind; None if the test has failed."""
    passed = {kind: size for kind, size in (read(paths) | {card.kind: managed_bytes}).items() if size is not None}
    write_atomically(paths.private / FILE, msgspec.json.encode(passed))
