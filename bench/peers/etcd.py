"""etcd: one server, as we have one core node here, and its client in two boxes joined by a cable."""

from __future__ import annotations

import shutil
from pathlib import Path

from box import Box
from driver import Driver
from entry import Contender, Entry, Sizes
from peers.stores import store_entries

SERVER, CLIENT, PORT = "10.78.0.2", "10.78.0.1", 2379


class Etcd(Contender):
    """Debian's etcd-server and python3-etcd3, without TLS or password."""

    name = "etcd"

    def __init__(self) -> None:
        self.boxes: list[Box] = []
        self.driver: Driver | None = None

    def open(self, work: Path, sizes: Sizes) -> None:
        self.sizes = sizes
        if not shutil.which("etcd"):
            raise RuntimeError("etcd-server is not installed")
        for name in ("etcd-server", "etcd-client"):
            self.boxes.append(Box(name))
        server, client = self.boxes
        client.join(server, f"{CLIENT}/24", f"{SERVER}/24")
        url = f"http://{SERVER}:{PORT}"
        server.spawn(
            ["etcd", "--data-dir", str(work / "data"), "--listen-client-urls", url, "--advertise-client-urls", url],
            work / "etcd.log",
        )
        client.call(
            ["curl", "-fsS", "--noproxy", "*", "--retry", "10", "--retry-delay", "1", "--retry-all-errors", f"{url}/health"]
        )
        self.version = server.call(["etcd", "--version"]).split()[2]
        self.driver = Driver(client.inside([]))

    def entries(self) -> list[Entry]:
        assert self.driver is not None
        return store_entries("etcd", self.driver, f"etcd://{SERVER}:{PORT}", self.sizes, python="/usr/bin/python3")

    def facts(self) -> list[str]:
        return [f"etcd {self.version}: one member, no TLS, no password; the client is python-etcd3, over gRPC"]

    def close(self) -> None:
        if self.driver:
            self.driver.close()
        for box in reversed(self.boxes):
            box.close()
