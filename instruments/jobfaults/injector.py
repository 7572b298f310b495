"""Carries out planned faults in the lab, each in a thread of its own, so that they overlap."""

from __future__ import annotations

import contextlib
import errno
import json
import os
import queue
import random
import re
import signal
import threading
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

from instruments.jobfaults.history import Action, Event, Fault
from instruments.jobfaults.kinds import NAME, USERS
from instruments.jobfaults.plan import VICTIMS, Planned
from instruments.jobfaults.report import fault_line
from instruments.jobfaults.testbed import POLL_S, Testbed, one_line, unless_gone
from xtreemos.foundation import portable
from xtreemos.lab import groups, lab, store

FAULTS_MAX = 16
TRIGGER_WAIT_S = 90.0
RECOVERY_WAIT_S = 90.0
MIGRATION_GAP_S_MAX = 12.0
QUOTA_US = 4000  # of each 100 ms
_SERVES = re.compile(rb"^.* node \w+ serves ", re.MULTILINE)


class Injector:
    """Causes faults until `over` is set, which also ends the present ones."""

    def __init__(self, testbed: Testbed, over: threading.Event) -> None:
        self._testbed, self._over = testbed, over
        self._lock = threading.Lock()
        self._active: set[tuple[str, Action]] = set()
        self._listeners: list[queue.SimpleQueue[tuple[Event, str]]] = []
        self._is_working = False
        self.faults: list[Fault] = []

    def notify(self, event: Event, node: str) -> None:
        """Pass an event to the faults that wait for one."""
        if event is Event.SUCCESS and not self._active:
            self._is_working = True
        for listener in self._listeners.copy():
            listener.put((event, node))

    def follow(self, plan: Iterable[Planned]) -> None:
        """Return when all faults have ended."""
        with ThreadPoolExecutor(FAULTS_MAX) as pool:
            strikes: list[Future[None]] = []
            for planned in plan:
                if planned.starts_burst:
                    self._wait_recovered()
                if self._over.wait(planned.gap_s) or any(one.done() and one.exception() for one in strikes):
                    break
                strikes.append(pool.submit(self.strike, planned))
            for strike in strikes:
                strike.result()

    def _wait_recovered(self) -> None:
        """Wait until a submission succeeds while no fault is active."""
        deadline_s = self._testbed.now_s() + RECOVERY_WAIT_S
        self._is_working = False
        while not self._over.wait(POLL_S) and not self._is_working and self._testbed.now_s() < deadline_s:
            continue

    def migrate(self, seed: int) -> None:
        """Keep migrating running jobs. The grid may refuse a migration, but must not harm the job."""
        chance = random.Random(f"migrations {seed}")
        while not self._over.wait(MIGRATION_GAP_S_MAX * chance.random()):
            user = chance.choice(USERS)
            rows = json.loads(self._testbed.attempt("xos ps --json", user=user).stdout or "[]")
            movable = [(row, name[0]) for row in rows if row.get("movable") and (name := NAME.search(row["command"]))]
            if movable:
                row, submission = min(movable, key=lambda one: one[0].get("started_at") or 0)  # a young job is probably short
                target = chance.choice([node for node in VICTIMS if node != row["node"]])
                began_s = self._testbed.now_s()
                done = self._testbed.attempt(f"xos migrate {row['job']} {target}", user=user)
                error = one_line(done.stderr) if done.returncode else ""
                self._record(Fault(Action.MIGRATE, (row["node"], target), began_s, self._testbed.now_s(), submission, error=error))

    def strike(self, planned: Planned) -> None:
        """Wait for the fault's moment, cause the fault, and end it."""
        nodes, trigger = self._wait_turn(planned)
        if not nodes:
            return
        began_s, error, struck = self._testbed.now_s(), "", nodes
        if planned.action is Action.POWER:
            error = self._cut_power(nodes, planned.duration_s)
        else:
            with contextlib.ExitStack() as faults:
                struck = ()
                for node in nodes:
                    with unless_gone():
                        faults.enter_context(self._disturbance(planned, node))
                        struck += (node,)
                self._over.wait(planned.duration_s)
        if struck:
            self._record(Fault(planned.action, struck, began_s, self._testbed.now_s(), planned.daemon, trigger, error))
        with self._lock:
            self._active -= {(node, planned.action) for node in nodes}

    def _record(self, fault: Fault) -> None:
        self.faults.append(fault)
        self._testbed.say(f"fault {fault_line(fault)}")

    def _wait_turn(self, planned: Planned) -> tuple[tuple[str, ...], Event | None]:
        """Return the claimed nodes, or none if the run is over, and the trigger if it came in time."""
        deadline_s = self._testbed.now_s() + TRIGGER_WAIT_S
        self._listeners.append(events := queue.SimpleQueue[tuple[Event, str]]())
        try:
            while not self._over.is_set():
                if (not planned.trigger or self._testbed.now_s() > deadline_s) and self._claim(planned.nodes, planned.action):
                    return planned.nodes, None
                with contextlib.suppress(queue.Empty):
                    event, node = events.get(timeout=POLL_S)
                    nodes = (node,) if len(planned.nodes) == 1 else planned.nodes
                    if event is planned.trigger and self._claim(nodes, planned.action):
                        return nodes, event
            return (), None
        finally:
            self._listeners.remove(events)

    def _claim(self, nodes: tuple[str, ...], action: Action) -> bool:
        """Reserve victims that are on and do not have this kind of fault already."""
        with self._lock:
            if any(node not in VICTIMS or {(node, action), (node, Action.POWER)} & self._active for node in nodes):
                return False
            self._active |= {(node, action) for node in nodes}
            return True

    def _cut_power(self, nodes: tuple[str, ...], off_s: float) -> str:
        for node in nodes:  # all stop at the same moment, so that none syncs while another is being killed
            (self._testbed.group(node) / "cgroup.freeze").write_text("1")
        for node in nodes:
            if (node, Action.THROTTLE) in self._active:  # dying takes CPU time
                quota, unlimited = self._prepare_quota(node)
                quota.write_text(unlimited)
            lab.kill(self._testbed.name, node)
        self._over.wait(off_s)
        with ThreadPoolExecutor(len(nodes)) as pool:
            return "; ".join(filter(None, pool.map(self._testbed.boot, nodes)))

    def _disturbance(self, planned: Planned, node: str) -> contextlib.AbstractContextManager[None]:
        match planned.action:
            case Action.CUT:
                return self._cut_off(node)
            case Action.FREEZE:
                return _setting(self._testbed.group(node) / "cgroup.freeze", "1", "0")
            case Action.THROTTLE:
                quota, unlimited = self._prepare_quota(node)
                return _setting(quota, str(QUOTA_US), unlimited)
            case Action.KILL if planned.daemon == "xosd":
                return self._without_xosd(node)
            case _:
                return self._signalled(node, planned.daemon, signal.Signals[planned.action])

    @contextlib.contextmanager
    def _cut_off(self, node: str) -> Iterator[None]:
        lab.cut(self._testbed.name, node)
        yield
        lab.heal(self._testbed.name, node)

    @contextlib.contextmanager
    def _without_xosd(self, node: str) -> Iterator[None]:
        """Kill xosd. The fault lasts until its successor serves, because nothing can stop an old attempt before that."""
        record = store.load(self._testbed.name)
        log = store.node_dir(record, record.node(node)) / "log/xosd.log"
        starts = set(_SERVES.findall(log.read_bytes()))
        with self._signalled(node, "xosd", signal.SIGKILL):
            yield
        deadline_s = self._testbed.now_s() + RECOVERY_WAIT_S
        while self._testbed.now_s() < deadline_s and (node, Action.POWER) not in self._active:
            with unless_gone():
                if not starts.issuperset(_SERVES.findall(log.read_bytes())):
                    return
            time.sleep(POLL_S)

    def _prepare_quota(self, node: str) -> tuple[Path, str]:
        """Return the file for a node's CPU quota, and its value for no quota.

        Cgroup v1 refuses a job's quota that exceeds its parent's, so there the daemons move into a group of their own.
        """
        tree = next((tree for tree in groups.trees() if "cpu" in tree.controllers.split(",")), None)
        if tree is None:
            return self._testbed.group(node) / "cpu.max", "max"
        daemons = groups.lab_group(tree, self._testbed.name) / node / groups.SYSTEM
        daemons.mkdir(exist_ok=True)
        for pid in self._daemon_pids(node).values():
            with unless_gone():
                (daemons / "cgroup.procs").write_text(str(pid))
        return daemons / "cpu.cfs_quota_us", "-1"

    @contextlib.contextmanager
    def _signalled(self, node: str, daemon: str, number: int) -> Iterator[None]:
        """Send a signal to a daemon of a node, and SIGCONT after the block."""
        if not (pid := self._daemon_pids(node).get(daemon)):
            raise ProcessLookupError(errno.ESRCH, f"{daemon} does not run on {node}")
        pidfd = portable.pidfd_open(pid)
        try:
            portable.pidfd_send_signal(pidfd, number)
            yield
            with unless_gone():
                portable.pidfd_send_signal(pidfd, signal.SIGCONT)
        finally:
            os.close(pidfd)

    def _daemon_pids(self, node: str) -> dict[str, int]:
        """Return the host's process id of each running daemon of a node."""
        services = json.loads((self._testbed.init(node) / "root/run/xtreemos/pids.json").read_text())
        names = {str(row.get("pid")): name.partition(".")[0] for name, row in services.items()}
        found = {}
        for pid in (self._testbed.group(node) / groups.SYSTEM / "cgroup.procs").read_text().split():
            with unless_gone():
                inner = re.search(rf"^NSpid:\t{pid}\t(\d+)$", Path("/proc", pid, "status").read_text(), re.MULTILINE)
                if inner and inner[1] in names:
                    found[names[inner[1]]] = int(pid)
        return found


@contextlib.contextmanager
def _setting(path: Path, value: str, usual: str) -> Iterator[None]:
    # The file stays open, so that the end of this fault cannot reach the new group of a rebooted node.
    with path.open("r+b", buffering=0) as file:
        file.write(value.encode())
        yield
        with unless_gone():
            file.write(usual.encode())
