"""When a server gives its freed memory back."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from xtreemos.foundation import daemon


def test_memory_is_trimmed_only_after_a_whole_idle_minute(monkeypatch):
    shares = [1.0, *[0.001] * (daemon.IDLE_LOOKS - 1), 0.5, *[0.001] * (daemon.IDLE_LOOKS + 1)]
    past, trims = [], []

    async def sleep(seconds: float) -> None:
        if len(past) == len(shares):
            raise asyncio.CancelledError
        past.append(seconds * shares[len(past)])

    monkeypatch.setattr(daemon, "asyncio", SimpleNamespace(sleep=sleep))
    monkeypatch.setattr(daemon, "time", SimpleNamespace(process_time=lambda: sum(past)))
    monkeypatch.setattr(daemon, "_trim", lambda: trims.append(len(past)))
    with pytest.raises(asyncio.CancelledError):
        asyncio.run(daemon.trim_when_idle())
    assert trims == [2 * daemon.IDLE_LOOKS + 1]
