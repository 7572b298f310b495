"""Faults of single calls, and the trace that a failed test prints."""

from __future__ import annotations

import asyncio
import itertools
import math
from collections.abc import Callable
from dataclasses import dataclass

from xtreemos.errors import XosError
from xtreemos.node.jobs.refusals import NodeFull

TRACE_LINES_MAX = 120


def now_s() -> float:
    return asyncio.get_running_loop().time()


@dataclass
class Fault:
    """What happens to the calls of `method` after `skip` of them: to `count` calls, and for at most `for_s` from the first one."""

    method: str = ""
    nodes: tuple[str, ...] = ()
    skip: int = 0
    count: float = 1
    for_s: float = math.inf
    delay_s: float = 0.0
    """The server is slow, and its connection stays open."""
    reply_delay_s: float = 0.0
    drops: str = ""
    """The connection breaks, and loses the `request` or the `reply`; a `stray` request still arrives later."""
    error: XosError | None = None
    action: Callable[[str], object] | None = None
    """Is called with the server's name."""
    began_s: float = math.inf

    @property
    def lasts(self) -> bool:
        return self.count > 0 and now_s() <= self.began_s + self.for_s

    def hits(self, method: str, node: str) -> bool:
        if method != self.method or (self.nodes and node not in self.nodes):
            return False
        self.skip -= 1
        if self.skip >= 0 or not self.lasts:
            return False
        self.began_s = min(self.began_s, now_s())
        self.count -= 1
        return True

    def __str__(self) -> str:
        effects = {
            "delay": self.delay_s,
            "late reply": self.reply_delay_s,
            "drop": self.drops,
            "refuse": self.error and self.error.code,
        }
        return "".join(f" [{name} {value}]" for name, value in effects.items() if value)


NO_FAULT = Fault()


class Trace:
    """The calls, messages and faults of one grid."""

    def __init__(self) -> None:
        self.faults: list[Fault] = []
        self.calls: list[tuple[float, str, str]] = []
        """Rows of (time, method, server)."""
        self.violations: list[str] = []
        self._full: dict[str, Fault] = {}
        self._lines: list[tuple[float, str]] = []

    def note(self, text: str) -> None:
        if not self.violations:
            self._lines.append((now_s(), text))

    def violation(self, text: str) -> None:
        """The trace ends with the first violation."""
        self.note(f"VIOLATION: {text}")
        self.violations.append(text)

    def call(self, method: str, node: str, detail: str = "") -> Fault:
        """Record a call, and return its fault."""
        hits = [one for one in self.faults if one.hits(method, node)]
        fault = hits[0] if hits else NO_FAULT
        self.calls.append((now_s(), method, node))
        self.note(f"{node} <- {method} {detail}{fault if hits else ''}")
        if isinstance(fault.error, NodeFull):
            self._full[node] = fault
        if fault.action is not None:
            fault.action(node)
        return fault

    def is_full(self, node: str) -> bool:
        """Tell whether a node has refused for lack of room, and would again. It offers no slot then."""
        return node in self._full and self._full[node].lasts and self._full[node] in self.faults

    def servers_of(self, method: str) -> list[str]:
        return [node for _at_s, called, node in self.calls if called == method]

    def __str__(self) -> str:
        """Return the lines without the repetitions of polls."""
        texts, lines = [text for _at_s, text in self._lines], []
        for repeats, group in itertools.groupby(range(len(texts)), lambda at: texts[max(0, at - 24) : at].count(texts[at]) > 1):
            rows = [f"{self._lines[at][0]:8.2f} {texts[at]}" for at in group]
            lines += [f"{rows[-1]} (the last of {len(rows)} repeated lines)"] if repeats and len(rows) > 1 else rows
        half = TRACE_LINES_MAX // 2
        return "\n".join(lines if len(lines) <= TRACE_LINES_MAX else [*lines[:half], "     ...", *lines[-half:]])
