"""Redis: server and client in two boxes joined by a cable. One server stores nothing, for messages; one syncs each write, for transactions."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

from box import Box
from driver import Driver
from entry import Contender, Entry, Sizes
from peers.stores import store_entries, stream_entry

SERVER, CLIENT, PORT, SAFE_PORT = "10.78.0.2", "10.78.0.1", 6379, 6380
SAFE = ["--port", str(SAFE_PORT), "--appendonly", "yes", "--appendfsync", "always"]
TEXT = "0123456789abcdef"


def command(*words: str) -> str:
    """Write words in Redis's protocol."""
    return f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words)


class Redis(Contender):
    """Debian's redis-server without TLS, password or persistence."""

    name = "Redis"

    def open(self, work: Path, sizes: Sizes) -> None:
        self.sizes = sizes
        self.boxes: list[Box] = []
        self.driver: Driver | None = None
        self.program = shutil.which("redis-server") or ""
        if not self.program:
            raise RuntimeError("redis-server is not installed")
        for name in ("redis-server", "redis-client"):
            self.boxes.append(Box(name))
        server, client = self.boxes
        client.join(server, f"{CLIENT}/24", f"{SERVER}/24")
        for port, options in ((PORT, []), (SAFE_PORT, SAFE)):
            common = ["--bind", SERVER, "--protected-mode", "no", "--save", "", "--dir", str(work)]
            server.spawn([self.program, *common, *options], work / f"redis-{port}.log")
            client.wait_can(["bash", "-c", f": > /dev/tcp/{SERVER}/{port}"])
        self.driver = Driver(client.inside([]))

    def entries(self) -> list[Entry]:
        assert self.driver is not None
        ask = {
            "op": "messages", "address": f"{SERVER}:{PORT}", "count": self.sizes.messages, "greet": "", "listen": command("SUBSCRIBE", "bench"),
            "ready": ":1\r\n", "send": command("PUBLISH", "bench", TEXT), "comes": command("message", "bench", TEXT),
        }  # fmt: skip
        return [
            Entry("topics", "Redis", self.driver, ask, self.sizes.pipe_rounds, amount=self.sizes.messages),
            stream_entry("Redis streams, appendfsync always", self.driver, f"redis://{SERVER}:{SAFE_PORT}", self.sizes),
            *store_entries("Redis, appendfsync always", self.driver, f"redis://{SERVER}:{SAFE_PORT}", self.sizes),
        ]

    def facts(self) -> list[str]:
        version = subprocess.run([self.program, "--version"], check=True, capture_output=True, text=True).stdout.split()[2]
        return [f"Redis {version.removeprefix('v=')}: no TLS, no password; stored only where the table says so"]

    def close(self) -> None:
        if self.driver:
            self.driver.close()
        for box in reversed(self.boxes):
            box.close()
