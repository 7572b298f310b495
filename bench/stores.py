"""One load on a store that keeps things for programs; prints the seconds: `stores.py LOAD xos|redis://HOST:PORT|etcd://HOST:PORT COUNT`.

- `transfers`: threads move money between two of 200 accounts, in transactions; whoever was too late repeats. No money may be lost.
- `transfers-ten`: the same by two processes, over ten groups of such accounts.
- `tickets`: threads take the next number of a counter. No number may be missing or come twice.
- `stream`: one thread stores small messages, BATCH at a time, and a durable subscriber reads them. All must come, in order.

What is timed is from the first operation to the last.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import random
import shutil
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

TELLERS = 50
ACCOUNTS = [f"a{number}" for number in range(200)]
TAKERS = 8
BATCH = 250

Move = Callable[[str, str, str], None]
"""Moves 1 in a group, from one account to another."""


class Xos:
    """Shared objects and a replicated object of the grid."""

    def __init__(self, _address: str) -> None:
        from xtreemos import oss

        self.oss = oss

    def fill(self, group: str) -> None:
        """Make the accounts of a group."""
        bank = self.oss.space(f"bench.{group}")
        with self.oss.transaction():
            for name in ACCOUNTS:
                bank[name].value = 0

    def teller(self, groups: list[str]) -> Move:
        """Return what one thread moves money by."""
        banks = {group: self.oss.space(f"bench.{group}") for group in groups}

        @self.oss.atomic
        def move(group: str, source: str, target: str) -> None:
            banks[group][source].value -= 1
            banks[group][target].value += 1

        return move

    def close(self, group: str) -> list[int]:
        """Remove a group; return what its accounts had."""
        bank = self.oss.space(f"bench.{group}")
        with self.oss.transaction():
            held = [bank[name].value for name in ACCOUNTS]
        self.oss.remove(f"bench.{group}")
        return held

    @contextlib.contextmanager
    def counter(self) -> Iterator[Callable[[], Callable[[], int]]]:
        """Yield what gives each thread its way to the next number."""
        from tickets import Counter

        members = ["python3", "-m", "xtreemos.replicated", "tickets.py:Counter", "bench.tickets"]
        shutil.copy(os.path.join(os.path.dirname(__file__), "tickets.py"), ".")  # into the home, which jobs have
        submit = ["xos", "sub", "--count", "3", "--", *members]
        jobs = subprocess.check_output(
            submit, env={**os.environ, "PYTHONPATH": "/run/xos/app"}, stdin=subprocess.DEVNULL, text=True
        ).split()
        try:
            for job in jobs:  # the first that serves would answer alone
                while "serves" not in subprocess.run(["xos", "logs", job], capture_output=True, text=True, check=False).stderr:
                    time.sleep(0.1)
            yield lambda: Counter.at("bench.tickets").add
        finally:
            subprocess.run(["xos", "kill", "-9", "--all", *jobs], check=True)

    @contextlib.contextmanager
    def stream(self) -> Iterator[tuple[Callable[[list[str]], object], Iterator[str]]]:
        """Yield what stores messages, and those that a durable subscriber gets."""
        from xtreemos import durable

        with durable.topic("kept.bench", "bench") as heard:
            yield lambda texts: durable.publish_now("kept.bench", *texts), (message.text for message in heard)
        durable.drop("kept", "bench")


class Redis:
    """WATCH, MULTI and EXEC; INCR; a stream with a group of consumers."""

    def __init__(self, address: str) -> None:
        host, _, port = address.rpartition(":")
        self.address = host, int(port)

    def connect(self) -> Callable[..., Any]:
        """Return what sends commands together, and reads their answers."""
        link = socket.create_connection(self.address)
        link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        lines = link.makefile("rb")

        def read() -> Any:
            kind, rest = (line := lines.readline())[:1], line[1:-2]
            if kind == b"$":
                return lines.read(int(rest) + 2)[:-2] if rest != b"-1" else None
            if kind == b"*":
                return [read() for _ in range(int(rest))] if rest != b"-1" else None
            assert kind != b"-", rest
            return rest

        def say(*commands: str) -> list[Any]:
            text = "".join(
                f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words)
                for words in map(str.split, commands)
            )
            link.sendall(text.encode())
            return [read() for _ in commands]

        return say

    def fill(self, group: str) -> None:
        self.connect()(*(f"SET {group}{name} 0" for name in ACCOUNTS))

    def teller(self, _groups: list[str]) -> Move:
        say = self.connect()

        def move(group: str, source: str, target: str) -> None:
            source, target, done = group + source, group + target, None
            while done is None:
                held, other = say(f"WATCH {source} {target}", f"MGET {source} {target}")[1]
                done = say("MULTI", f"SET {source} {int(held) - 1}", f"SET {target} {int(other) + 1}", "EXEC")[3]

        return move

    def close(self, group: str) -> list[int]:
        return [int(one) for one in self.connect()(*(f"GETDEL {group}{name}" for name in ACCOUNTS))]

    @contextlib.contextmanager
    def counter(self) -> Iterator[Callable[[], Callable[[], int]]]:
        def taker() -> Callable[[], int]:
            say = self.connect()
            return lambda: int(say("INCR tickets")[0])

        yield taker

    @contextlib.contextmanager
    def stream(self) -> Iterator[tuple[Callable[[list[str]], object], Iterator[str]]]:
        say, hear = self.connect(), self.connect()

        def read() -> Iterator[str]:
            while True:
                [[[_, entries]]] = hear(f"XREADGROUP GROUP bench me COUNT {BATCH} BLOCK 0 STREAMS kept >")
                yield from (fields[1].decode() for _, fields in entries)
                hear("XACK kept bench " + " ".join(name.decode() for name, _ in entries))

        say("XGROUP CREATE kept bench $ MKSTREAM")
        yield lambda texts: say(*(f"XADD kept * text {text}" for text in texts)), read()
        say("DEL kept")


class Etcd:
    """Transactions that compare revisions; the revision of a put."""

    def __init__(self, address: str) -> None:
        import etcd3  # type: ignore[import-not-found]  # the system's Python has it

        host, _, port = address.rpartition(":")
        self.client = etcd3.client(host, int(port), grpc_options=[("grpc.enable_http_proxy", 0)])

    def fill(self, group: str) -> None:
        for part in (ACCOUNTS[:100], ACCOUNTS[100:]):  # a transaction has at most 128 steps
            self.client.transaction([], [self.client.transactions.put(f"{group}/{name}", "0") for name in part], [])

    def teller(self, _groups: list[str]) -> Move:
        steps = self.client.transactions

        def move(group: str, source: str, target: str) -> None:
            keys, done = [f"{group}/{source}", f"{group}/{target}"], False
            reads = [steps.get(key) for key in keys]
            _, found = self.client.transaction([], reads, [])
            while not done:  # one that fails brings what is true instead
                same = [steps.mod(key) == facts.mod_revision for key, [(_, facts)] in zip(keys, found, strict=True)]
                writes = [
                    steps.put(key, str(int(held) + more)) for key, [(held, _)], more in zip(keys, found, (-1, 1), strict=True)
                ]
                done, found = self.client.transaction(same, writes, reads)

        return move

    def close(self, group: str) -> list[int]:
        held = [int(value) for value, _ in self.client.get_prefix(f"{group}/")]
        self.client.delete_prefix(f"{group}/")
        return held

    @contextlib.contextmanager
    def counter(self) -> Iterator[Callable[[], Callable[[], int]]]:
        yield lambda: lambda: self.client.put("tickets", "").header.revision


def store_at(url: str) -> Xos | Redis | Etcd:
    kind, _, address = url.partition("://")
    return {"xos": Xos, "redis": Redis, "etcd": Etcd}[kind](address)


def together(work: Callable[[Any], Any], tools: list[Any]) -> list[Any]:
    """Do work in a thread for each tool; what one raises is raised."""
    with ThreadPoolExecutor(len(tools)) as threads:
        return list(threads.map(work, tools))


def tell(url: str, groups: list[str], count: int, ready: threading.Barrier) -> tuple[float, float]:
    """Be one process that makes `count` transfers; return when it began and ended."""

    def work(move: Move) -> None:
        for _ in range(count // TELLERS):
            move(random.choice(groups), *random.sample(ACCOUNTS, 2))

    store = store_at(url)
    tellers = [store.teller(groups) for _ in range(TELLERS)]
    ready.wait(60)
    began = time.monotonic()
    together(work, tellers)
    return began, time.monotonic()


def transfers(url: str, count: int, group_count: int = 1, processes: int = 1) -> float:
    store, groups = store_at(url), [f"bank{number}" for number in range(group_count)]
    for group in groups:
        store.fill(group)
    fresh = multiprocessing.get_context("spawn")  # gRPC does not survive a fork
    with fresh.Manager() as manager, fresh.Pool(processes) as pool:
        began, ended = zip(
            *pool.starmap(tell, [(url, groups, count // processes, manager.Barrier(processes))] * processes), strict=True
        )
    for group in groups:
        held = store.close(group)
        assert any(held), "nothing was moved"
        assert sum(held) == 0, "money was lost"
    return max(ended) - min(began)


def tickets(url: str, count: int) -> float:
    with store_at(url).counter() as taker:
        first, takers = taker()() + 1, [taker() for _ in range(TAKERS)]
        began = time.monotonic()
        taken = together(lambda take: [take() for _ in range(count // TAKERS)], takers)
        took = time.monotonic() - began
    assert sorted(number for some in taken for number in some) == list(range(first, first + count))
    return took


def stream(url: str, count: int) -> float:
    store, texts = store_at(url), [f"{number:016}" for number in range(count)]
    assert not isinstance(store, Etcd), "it has no streams"
    with store.stream() as (publish, heard), ThreadPoolExecutor(1) as thread:
        began = time.monotonic()
        storing = thread.submit(lambda: [publish(texts[at : at + BATCH]) for at in range(0, count, BATCH)])
        assert [next(heard) for _ in texts] == texts
        storing.result()
        return time.monotonic() - began


LOADS: dict[str, Callable[[str, int], float]] = {
    "transfers": transfers,
    "transfers-ten": lambda url, count: transfers(url, count, 10, 2),
    "tickets": tickets,
    "stream": stream,
}

if __name__ == "__main__":
    print(LOADS[sys.argv[1]](sys.argv[2], int(sys.argv[3])))
