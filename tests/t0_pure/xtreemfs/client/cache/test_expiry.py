"""Short-lived names: when a kernel without epochs has certainly stopped trusting them."""

from __future__ import annotations

import asyncio
import errno
from types import SimpleNamespace

import pytest

from xtreemos.foundation.clocks import boot_clock_s as now_s
from xtreemos.xtreemfs.client.cache import answers, expiry
from xtreemos.xtreemfs.client.cache.inodes import Inode
from xtreemos.xtreemfs.fuse import model as m
from xtreemos.xtreemfs.model import Attr

NAME_S = 0.02
THREAD = 7
ENTRY = m.Entry(5, m.Attr(5, 0), entry_valid_ns=9 * 10**9, attr_valid_ns=9 * 10**9)
SESSION = SimpleNamespace(valid_ns=lambda: 9 * 10**9)


class Machine:
    """One thread, and a kernel that notes the names that it is told to drop."""

    def __init__(self) -> None:
        self.state, self.ran_ns = "S", 1
        self.unanswered, self.dropped = frozenset(), []
        self.is_locked = False
        self.tasks = []
        self.expiry = expiry.NameExpiry(lambda: self.unanswered, lambda work: self.tasks.append(asyncio.ensure_future(work)))
        self.names = answers.KernelNames(SimpleNamespace(expiry=self.expiry, node_of=int))

    def thread_state(self, _thread: int) -> str:
        if isinstance(self.state, OSError):
            raise self.state
        return self.state

    def answer(self, unique: int = 2, thread: int = THREAD) -> m.Entry:
        return self.expiry.limit(ENTRY, m.Lookup(unique, 1, 0, 0, thread, b"name"))

    async def invalidate_entry(self, _node: int, name: bytes, *, expire_only: bool) -> None:
        assert not expire_only
        if self.is_locked:
            await asyncio.Event().wait()
        self.dropped.append(name)

    async def is_still_waiting(self, task: asyncio.Future) -> bool:
        return not (await asyncio.wait([task], timeout=5 * NAME_S))[0]


@pytest.fixture
def machine(monkeypatch):
    made = Machine()
    for name, value in {"NAME_NS": int(NAME_S * 1e9), "TICKS_S": 0, "RETRY_S": 0.01, "thread_state": made.thread_state}.items():
        monkeypatch.setattr(expiry, name, value)
    monkeypatch.setattr(expiry, "run_ns", lambda _thread: made.ran_ns)
    return made


def run(work) -> None:
    asyncio.run(asyncio.wait_for(work(), 30))


def inode_of(ino: int, mode: int) -> Inode:
    return Inode(ino, Attr(ino, mode, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1))


def test_a_name_is_short_lived_but_its_attributes_are_not(machine):
    async def work():
        sent = machine.answer()
        assert (sent.entry_valid_ns, sent.attr_valid_ns) == (expiry.NAME_NS, ENTRY.attr_valid_ns)
        assert machine.answer(thread=0).entry_valid_ns == 0, "nobody could tell when that thread has run on"

    run(work)


@pytest.mark.parametrize("event", ["runs", "sleeps", "ends", "asks again"])
def test_the_timeout_counts_from_when_a_stalled_thread_has_run_on(machine, monkeypatch, event):
    monkeypatch.setattr(expiry, "TAKEN_OVER_S", 0)

    async def work():
        machine.state = "R"
        machine.answer()
        waiting = asyncio.ensure_future(machine.expiry.wait_expired(now_s()))
        assert await machine.is_still_waiting(waiting)
        machine.ran_ns += expiry.RUN_ON_NS * (event == "runs")
        machine.state = {"sleeps": "S", "ends": ""}.get(event, "R")
        if event == "asks again":
            machine.answer(unique=4)
        run_on_s = now_s()
        await waiting
        assert now_s() >= run_on_s + NAME_S

    run(work)


def test_a_thread_that_may_wait_for_the_lock_holds_up_a_round_only_for_a_while(machine):
    async def work():
        machine.state, begun_s = "D", now_s()
        machine.expiry.inherit([THREAD])
        await machine.expiry.wait_expired(begun_s)
        assert now_s() >= begun_s + expiry.TAKEN_OVER_S

    run(work)


def test_an_answer_that_a_round_has_overtaken_gives_no_name(machine):
    async def work():
        machine.unanswered = frozenset({2})
        await machine.expiry.wait_expired(now_s())
        assert (machine.answer(unique=2).entry_valid_ns, machine.answer(unique=4).entry_valid_ns) == (0, expiry.NAME_NS)

    run(work)


@pytest.mark.log_warnings("too many")
def test_a_round_outlasts_an_error_of_the_system(machine):
    async def work():
        machine.state = OSError(errno.EMFILE, "too many")
        machine.answer()
        waiting = asyncio.ensure_future(machine.expiry.wait_expired(now_s()))
        assert await machine.is_still_waiting(waiting)
        machine.state = "S"
        await waiting

    run(work)


@pytest.mark.parametrize(
    ("names", "is_locked", "dropped", "waits"),
    [((b"file", b"folder"), False, [b"file", b"folder"], 0), ((b"file",), True, [], 1), ((), False, [b"file"], 1)],
    ids=["named", "locked", "all"],
)
def test_a_recall_waits_for_the_names_that_it_does_not_drop_and_ignores_those_that_have_expired(
    machine, names, is_locked, dropped, waits
):
    async def work():
        folder, machine.is_locked = inode_of(1, 0o040755), is_locked
        for name, inode in {b"file": inode_of(2, 0o100644), b"folder": inode_of(3, 0o040755), b"absent": None}.items():
            assert machine.names.valid_ns(SESSION, folder, name, inode)
        given_s = now_s()
        await machine.names.drop(machine, folder, names)
        assert (machine.dropped, machine.names.waits, machine.expiry.expired_s > given_s) == (dropped, waits, bool(waits))
        await machine.expiry.wait_expired(given_s)
        await machine.names.drop(machine, folder, names)
        assert (machine.dropped, machine.names.waits) == (dropped, waits)

    run(work)


def test_rounds_run_by_themselves_until_the_last_name_has_expired(machine):
    async def work():
        given_s = now_s()
        machine.answer()
        await machine.tasks[0]
        assert machine.expiry.expired_s > given_s
        assert all(task.done() for task in machine.tasks)

    run(work)
