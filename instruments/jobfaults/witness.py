"""The witness watches the jobs' programs from the host.

A rollback erases evidence in files, and a network cut blocks messages. So `work.pl` shows its progress in its process name, which the
host can always read, and which gives the job no mount or socket that an ordinary job lacks. A late look can miss a short overlap of two
attempts, but cannot invent one: only a change between two looks counts as a step.
"""

from __future__ import annotations

import re
import threading
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from instruments.fspower.machines import NODES
from instruments.jobfaults.history import Event, Process
from instruments.jobfaults.kinds import SERVER_TASK
from instruments.jobfaults.testbed import Testbed, unless_gone

LOOK_S = 0.15
_TITLE = re.compile(r"~(s\d{5})(\w)(\w{3})(\d+)\n")


class Witness:
    """Records every process of `work.pl`, and reports events with their nodes to `notify`."""

    def __init__(self, testbed: Testbed, notify: Callable[[Event, str], None]) -> None:
        self._testbed, self._notify = testbed, notify
        self._processes: dict[tuple[str, ...], Process] = {}
        self._programs: set[tuple[str, ...]] = set()
        self._groups: dict[str, set[str]] = {node: set() for node in NODES}
        self._alive: dict[str, set[tuple[str, ...]]] = {node: set() for node in NODES}
        self.progress_s = 0.0
        """The time of the latest step of any program but a server."""

    def processes(self) -> tuple[Process, ...]:
        return tuple(self._processes.copy().values())

    def watch(self, until: threading.Event) -> None:
        while not until.wait(LOOK_S):
            for node in NODES:
                self._look_at_node(node)

    def _look_at_node(self, node: str) -> None:
        groups = dict(self._testbed.job_groups(node))
        alive = set()
        for pid in (pid for pids in groups.values() for pid in pids):
            with unless_gone():
                if key := self._look_at_process(node, pid):
                    alive.add(key)
        if groups.keys() - self._groups[node]:
            self._notify(Event.START, node)
        if self._alive[node] - alive:
            self._notify(Event.EXIT, node)
        self._groups[node], self._alive[node] = set(groups), alive

    def _look_at_process(self, node: str, pid: str) -> tuple[str, ...] | None:
        before_s = self._testbed.now_s()
        if not (title := _TITLE.fullmatch(Path("/proc", pid, "comm").read_text(errors="replace"))):
            return None
        after_s = self._testbed.now_s()
        program, step = (title[1], title[2], title[3]), int(title[4])
        key = (*program, node, pid)
        if not (known := self._processes.get(key)):
            known = Process(*program, node, appeared_s=after_s, seen_s=before_s, step=step)
            if program in self._programs:
                self._notify(Event.RESTORE, node)
            self._programs.add(program)
        elif step != known.step:
            known = replace(known, step=step, stepped_before_s=known.stepped_before_s or after_s, stepped_after_s=known.seen_s)
            if known.task != SERVER_TASK:
                self.progress_s = after_s
        self._processes[key] = replace(known, seen_s=before_s)
        return key
