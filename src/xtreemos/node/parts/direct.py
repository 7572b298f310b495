"""The kernel's way between parts, vxlan: five times as fast as the carrier, and not encrypted. Only between machines whose owners both call their network private.

Each part has a device with a random number (VNI) of its own. It has no address: a route for each single part leads there, past the tun device.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import logging
import secrets
from collections.abc import AsyncIterator, Callable, Mapping
from pathlib import Path
from typing import Any

from xtreemos.foundation import jobnet, netsockets
from xtreemos.node.config import NodeConfig, private_networks
from xtreemos.node.parts.layout import address

log = logging.getLogger(__name__)

DEVICE = "xv0"
NUMBER_FILE = "vni"
NUMBERS = range(1, 1 << 24)


def is_private(config: NodeConfig, far: str) -> bool:
    """Tell whether this node and another address are in one network that its owner calls private. Pure."""
    try:
        ends = ipaddress.IPv4Address(config.address), ipaddress.IPv4Address(far)
    except ValueError:
        return False
    return ends[0] != ends[1] and any(all(end in network for end in ends) for network in private_networks(config))


def _hardware(index: int) -> str:
    return f"02:00:0a:f5:00:{index + 1:02x}"


class Direct:
    """Of one part. Whatever fails here leaves the packets to the carrier. `is_shut`: nobody reaches this node."""

    def __init__(self, netns: str, index: int, folder: Path, config: NodeConfig, is_shut: Callable[[], bool]) -> None:
        self.netns = netns
        self._index = index
        self._file = folder / NUMBER_FILE
        self._number = 0
        """Of its device, if it has one."""
        with contextlib.suppress(FileNotFoundError, ValueError):
            self._number = int(self._file.read_text())
        self._config = config
        self._is_shut = is_shut
        self._one_at_a_time = asyncio.Lock()

    async def offer(self, far: str) -> dict[str, Any] | None:
        """Return how the node at this address may send to the part directly, if it may."""
        if self._is_shut() or not is_private(self._config, far):
            return None
        async with self._one_at_a_time:
            try:
                return {"address": self._config.address, "number": await asyncio.to_thread(self._device)}
            except (jobnet.NetworkFailed, OSError, ValueError) as error:
                log.warning("a part has no vxlan: %s", error)
                return None

    def _device(self) -> int:
        if not self._number:
            number = secrets.choice(NUMBERS)
            netsockets.take_any_way_back(self.netns)  # each side changes ways at a moment of its own
            jobnet.add_vxlan(self.netns, DEVICE, _hardware(self._index), number, self._config.address, self._config.interface)
            self._file.write_text(str(number))
            self._number = number
        return self._number

    async def take(self, to: int, offer: Mapping[str, Any]) -> None:
        """Send to another part as its node has offered, if this one may."""
        far, number = str(offer.get("address")), offer.get("number")
        if isinstance(number, int) and number in NUMBERS and await self.offer(far):
            await self._change(
                ["bridge", f"fdb replace {_hardware(to)} dev {DEVICE} dst {far} vni {number}"],
                ["ip", f"neigh replace {address(to)} lladdr {_hardware(to)} dev {DEVICE} nud permanent",
                 f"route replace {address(to)}/32 dev {DEVICE} src {address(self._index)}"],
            )  # fmt: skip

    async def forget(self, to: int) -> None:
        """Leave the packets for a part to the carrier again."""
        if self._number:
            await self._change(["ip", f"route flush exact {address(to)}/32"])

    @contextlib.asynccontextmanager
    async def shut(self) -> AsyncIterator[None]:
        """Let nothing pass until `open`, and have offers wait until the block ends. The device loses its routes. Raises NetworkFailed."""
        async with self._one_at_a_time:
            if self._number:
                await asyncio.to_thread(jobnet.run_in, self.netns, "ip", [f"link set {DEVICE} down"])
            yield

    async def open(self) -> None:
        """Take what other nodes send again."""
        if self._number:
            await self._change(["ip", f"link set {DEVICE} up"])

    async def _change(self, *batches: list[str]) -> None:
        async with self._one_at_a_time:
            try:
                for program, *lines in batches:
                    await asyncio.to_thread(jobnet.run_in, self.netns, program, lines)
            except jobnet.NetworkFailed as error:
                log.info("a part's vxlan: %s", error)
