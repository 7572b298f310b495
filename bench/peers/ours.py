"""XtreemOS itself, in a lab of three nodes: the client on n1, programs on n2."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path
from typing import Any

import progress
from driver import Driver
from entry import Entry, Sizes
from peers.pools import calls_entry
from peers.ray import handover_entry
from peers.ssh import pipe_entries
from peers.stores import store_entries, stream_entry
from results import ROOT

LAB = f"bench{os.getpid()}"
CORE = 1  # nodes that carry the fabric; the others join a server that is already there
TARGET = "n2"
XOS = str(Path(sys.executable).with_name("xos"))
RELEASE = (ROOT / "tests/released/commits").read_text(encoding="utf-8").split()[-2]
END_HELD = "xos kill $(xos ps | awk 'NR > 1 {print $1}')"


class Ours:
    """A lab of three nodes, started for this run. Every job has a sandbox and a durable record."""

    name = "XtreemOS"

    def __init__(self) -> None:
        self.up = False
        self.drivers: list[Driver] = []
        self.xos, self.lab = XOS, LAB

    def open(self, work: Path, sizes: Sizes) -> None:
        del work
        self.sizes = sizes
        self.up = True
        progress.run([self.xos, "lab", "up", "--name", self.lab, "--nodes", "3", "--core", str(CORE)])
        self.alice = self._driver("n1", "alice")
        self.far = self._driver(TARGET, "alice")
        self.roots = [self._driver(node, None) for node in ("n1", "n2")]
        self.alice.ask("text", argv=["xos", "run", "--node", TARGET, "--", "true"])

    def _driver(self, node: str, user: str | None) -> Driver:
        who = ["--user", user] if user else []
        self.drivers.append(Driver([self.xos, "lab", "exec", node, "--name", self.lab, *who, "--"]))
        return self.drivers[-1]

    def entries(self) -> list[Entry]:
        size, driver = self.sizes, self.alice
        run = ["xos", "run", "--node", TARGET, "--"]
        true = [*run, "true"]
        sub = ["xos", "sub", "--node", TARGET]
        array = [*sub, "--count", str(size.jobs), "--", "true"]
        echo = [*run, "sh", "-c", "stty raw -echo; printf READY; exec cat"]
        rows = [
            Entry("pty", "xos run", driver, {"op": "run", "argv": true, "pty": True}, size.rounds),
            Entry("plain", "xos run", driver, {"op": "run", "argv": true}, size.rounds),
            Entry(
                "batch-one",
                "xos sub",
                driver,
                batch([*sub, "--", "true"], size.single_jobs),
                size.batch_rounds,
                amount=size.single_jobs,
            ),
            Entry(
                "echo",
                "xos run",
                driver,
                {"op": "echo", "key": "xos", "count": size.keystrokes},
                size.echo_rounds,
                before={"op": "echo_open", "key": "xos", "argv": echo},
                after={"op": "echo_close", "key": "xos"},
            ),
            Entry("kill", "xos kill", driver, self._kill(run), size.slow_rounds),
            Entry(
                "ps",
                "xos ps",
                driver,
                {"op": "run", "argv": ["xos", "ps"], "lines_min": size.jobs},
                size.slow_rounds,
                before={**batch([*sub, "--hold", "--", "true"], size.jobs), "done": ["true"]},  # an array would be one line
                after={"op": "text", "argv": ["sh", "-c", END_HELD]},
            ),
            self._ended_jobs("xos ps --all"),
            Entry("cold", "xos run, after log-in", driver, self._cold(true), size.cold_rounds),
            Entry("topics", "xos topics", self.far, messages(size.messages), size.pipe_rounds, amount=size.messages),
            stream_entry("xos, durable subscription", self.far, "xos", size),
            *store_entries("xos, shared objects", self.far, "xos", size, counter="xos, replicated object"),
            handover_entry("xos, shared objects", self.far, "xos", size),
        ]
        rows.append(Entry("batch-array", "xos sub --count", driver, batch(array, 1), size.batch_rounds, amount=size.jobs))
        rows.append(calls_entry("xos, Grid.map", driver, "xos", size))
        return rows + pipe_entries("xos run", driver, lambda *command: [*run, *command], size)

    def _ended_jobs(self, label: str) -> Entry:
        listing = {"op": "run", "argv": ["xos", "ps", "--all"], "lines_min": self.sizes.jobs}
        jobs = batch(["xos", "sub", "--node", TARGET, "--", "true"], self.sizes.jobs)
        return Entry("ps-ended", label, self.alice, listing, self.sizes.slow_rounds, before=jobs)

    def _kill(self, run: list[str]) -> dict[str, Any]:
        start = [*run, "sh", "-c", "echo READY ${XOS_JOB:-}; exec sleep 1000"]
        return {"op": "kill", "start": start, "find": None, "kill": ["xos", "kill", "{id}"]}

    def _cold(self, true: list[str]) -> dict[str, Any]:
        password = users()["alice"]
        before = [
            {"argv": ["xos", "logout"]},
            {"argv": ["xos", "login", "alice@demo", "--password-stdin"], "input": password + "\n"},
        ]
        return {"op": "run", "argv": true, "pty": True, "before": before}

    def facts(self) -> list[str]:
        return [
            "XtreemOS: every job in its own sandbox as the grid user, TLS between the nodes, a durable record of each detached job"
        ]

    def configuration(self) -> dict[str, str]:
        return {}

    def daemons(self) -> list[tuple[str, Driver]]:
        return [("XtreemOS, core node", self.roots[0]), ("XtreemOS, other node", self.roots[1])]

    def close(self) -> None:
        for driver in self.drivers:
            driver.close()
        if self.up:
            progress.run([self.xos, "lab", "down", "--name", self.lab])


class Released(Ours):
    """The latest release, in a lab of its own."""

    name = f"XtreemOS {RELEASE}"

    def open(self, work: Path, sizes: Sizes) -> None:
        checkout = progress.run([ROOT / "tools/releases/released.sh", RELEASE]).strip()
        self.xos, self.lab = f"{checkout}/.venv/bin/xos", f"{LAB}-released"
        super().open(work, sizes)

    def entries(self) -> list[Entry]:
        return [self._ended_jobs(f"release {RELEASE}")]

    def daemons(self) -> list[tuple[str, Driver]]:
        return []


def messages(count: int) -> dict[str, Any]:
    """Request that publishes and reads messages of 16 bytes through the door of the session."""
    text = "0123456789abcdef"
    return {
        "op": "messages", "address": "$XDG_RUNTIME_DIR/xtreemos/topics.sock", "count": count, "greet": 'CONNECT {"verbose":false,"pedantic":false}\r\n',
        "listen": "SUB bench 1\r\nPING\r\n", "ready": "PONG\r\n", "send": f"PUB bench 16\r\n{text}\r\n", "comes": f"MSG bench 1 16\r\n{text}\r\n",
    }  # fmt: skip


def batch(submit: list[str], repeat: int) -> dict[str, Any]:
    """Request of a batch whose ids the submissions print."""
    return {"op": "batch", "submit": submit, "repeat": repeat, "done": ["xos", "wait"], "done_when": "exit"}


def users() -> dict[str, str]:
    """Passwords of the lab's users, by name."""
    path = Path.home() / ".local" / "state" / "xtreemos" / "lab" / LAB / "users.json"
    found = json.loads(path.read_text(encoding="utf-8"))
    return {name: value["password"] if isinstance(value, dict) else value for name, value in found.items()}
