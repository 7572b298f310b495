"""A provider of machines for a pool. Its two programs, on n1, have a thread of the test switch the lab's machines."""

from __future__ import annotations

import contextlib
import json
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from kits.grid import Grid

POOL = "spot"
FOLDER = "/run/provider"
PROGRAM = f"""#!/bin/sh
cd {FOLDER}; order=$(basename $0).$1.$$
cat >new.$$; mv new.$$ orders/$order
until [ -e $order ]; do sleep 0.1; done
! grep . $order
"""


class Provider:
    """The machine `spot-K` is the lab's node K + 1. With `is_rented`, each start gets an empty disk."""

    def __init__(self, grid: Grid, count: int, *, is_rented: bool) -> None:
        self._grid, self._is_rented = grid, is_rented
        self._names = [f"{POOL}-{number + 1}" for number in range(count)]
        self._used: set[str] = set()
        self._turns = {name: threading.Lock() for name in self._names}
        self.running: dict[str, float] = {}
        """The machines that are paid for, each with the time of its start."""
        self.refusals = {"start": "", "stop": ""}
        self.starts = 0
        self._paid_s = 0.0
        for name in self._names:
            grid.out("xos fs drain && xos leave --yes demo", node=self.node_of(name), user=None, timeout_s=180)
            grid.lab("kill", self.node_of(name))
        self._on: set[str] = set()
        setup = f"mkdir -p {FOLDER}/orders; cd {FOLDER}; cat >start; chmod +x start; cp start stop"
        grid.out(setup, user=None, stdin=PROGRAM.encode())

    def node_of(self, name: str) -> str:
        return f"n{self._names.index(name) + 2}"

    @property
    def paid_s(self) -> float:
        return self._paid_s + sum(time.monotonic() - since_s for since_s in list(self.running.values()))

    def set_pool(self, options: str = "") -> None:
        programs = f"--start {FOLDER}/start --stop {FOLDER}/stop --machines {len(self._names)}"
        self._grid.out(f"xos pool set {POOL} {programs} {options}", user=None)

    def listed(self) -> dict:
        return json.loads(self._grid.out("xos pool list --json", user=None))[0]

    def take_back(self, name: str, notice_s: int = 0) -> None:
        """Cut a machine's power. It is paid for until the pool stops it."""
        with self._turns[name]:
            if name in self._on and notice_s:
                self._grid.sh(f"xos down --within {notice_s}s", node=self.node_of(name), user=None, timeout_s=notice_s + 60)
            self._switch_off(name)

    def _switch_off(self, name: str) -> None:
        if name in self._on:
            self._grid.lab("kill", self.node_of(name))
            self._on.remove(name)

    def _start(self, name: str, token: bytes) -> None:
        assert name not in self.running, f"{name} is started twice"
        node, self.running[name], self.starts = self.node_of(name), time.monotonic(), self.starts + 1
        self._on.add(name)
        self._grid.lab("start", node, timeout_s=180)
        if self._is_rented or name not in self._used:
            self._grid.out("xos down; find /var/lib/xtreemos -mindepth 1 -delete", node=node, user=None)
        self._used.add(name)
        self._grid.out(f"xos join --yes --no-trial --name {name} -", node=node, user=None, stdin=token, timeout_s=180)

    def _stop(self, name: str) -> None:
        self._switch_off(name)
        self._paid_s += time.monotonic() - self.running.pop(name, time.monotonic())

    def _carry_out(self, order: str, token: bytes) -> None:
        action, name, _pid = order.split(".")
        refusal = self.refusals[action]
        try:
            with self._turns[name]:
                if not refusal:
                    self._start(name, token) if action == "start" else self._stop(name)
        except BaseException:
            refusal = "the provider has failed"
            raise
        finally:
            (answer := self._grid.file("n1", f"{FOLDER}/new.{order}")).write_text(refusal)
            answer.rename(answer.with_name(order))

    @contextlib.contextmanager
    def serving(self) -> Iterator[Provider]:
        """Carry out the programs' orders. An error in that is raised at the end."""
        is_over, works = threading.Event(), []

        def take_orders() -> None:
            while not is_over.wait(0.1):
                for order in self._grid.file("n1", f"{FOLDER}/orders").iterdir():
                    works.append(threads.submit(self._carry_out, order.name, order.read_bytes()))
                    order.unlink()

        with ThreadPoolExecutor(1 + 2 * len(self._names)) as threads:
            works.append(threads.submit(take_orders))
            try:
                yield self
            finally:
                is_over.set()
        for work in works:
            work.result()
