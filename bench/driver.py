"""Talks to one running `inner.py`, wherever it runs. Knows how to ask and how long to wait; not what is measured."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import progress

INNER = Path(__file__).with_name("inner.py")
GRACE_S = 15.0


class MeasureFailed(Exception):
    """A measurement did not come about; the text says why and stands in the report."""


class Driver:
    """A measuring program started by `prefix` (for example an nsenter command); use as a context manager."""

    def __init__(self, prefix: list[str], program: Sequence[str] = (sys.executable, "-I", "-S", "-u", str(INNER))) -> None:
        self._process = subprocess.Popen([*prefix, *program], stdin=subprocess.PIPE, stdout=subprocess.PIPE)

    def ask(self, op: str, **params: Any) -> dict[str, Any]:
        """Do one operation there; return its answer.

        Raises:
            MeasureFailed: it failed, or it stalled; the driver is unusable after the latter.
        """
        process = self._process
        assert process.stdin is not None
        assert process.stdout is not None
        try:
            process.stdin.write(json.dumps({"op": op, **params}).encode() + b"\n")
            process.stdin.flush()
        except BrokenPipeError as error:
            raise MeasureFailed("the measuring program has ended") from error
        try:
            progress.wait_readable(f"the answer to {op}", process.stdout)
        except progress.Stalled as error:
            process.kill()
            raise MeasureFailed(str(error)) from error
        line = process.stdout.readline()
        if not line:
            raise MeasureFailed("the measuring program has ended")
        answer: dict[str, Any] = json.loads(line)
        if not answer.pop("ok"):
            raise MeasureFailed(answer["error"])
        return answer

    def close(self) -> None:
        """End the measuring program and reap it."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        try:
            self._process.stdin.close()
            self._process.wait(GRACE_S)
        except (BrokenPipeError, subprocess.TimeoutExpired):
            self._process.kill()
            self._process.wait()
        self._process.stdout.close()
