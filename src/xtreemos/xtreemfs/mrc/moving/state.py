"""What all parts of a running metadata server know about moves. It is in memory only."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class Moving:
    """Of one metadata server."""

    closing: set[int] = field(default_factory=set)
    """Volumes that are still served, and whose leases are being recalled."""
    closed: set[int] = field(default_factory=set)
    """Volumes in the store that are not served. Nothing may touch their rows or their objects."""
    unreported: dict[str, set[int]] = field(default_factory=dict)
    """Absent client -> the volumes in which it has lost a directory, and may have asynchronous changes to replay."""
    followers: dict[str, bool] = field(default_factory=dict)
    """Client -> `Session.follows_moves`, as it has said since this server began."""
    boots: dict[str, str] = field(default_factory=dict)
    """The same for `Session.boot`."""
