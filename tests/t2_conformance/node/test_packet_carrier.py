"""Real native carriers of parts. Socket pairs take the place of the tun devices and of the connections between nodes."""

import asyncio
import contextlib
import os
import signal
import socket
import struct
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from xtreemos.errors import TryLater
from xtreemos.foundation.tools import native
from xtreemos.node.parts.bypass import MARK, Arrivals, Bypass

FIRST = 0x0AF50001


def packet(source, target, size=40):
    return struct.pack("!BxH8xII", 0x45, size, FIRST + source, FIRST + target).ljust(size, b".")


def pair(stack, kind=socket.SOCK_STREAM):
    return [stack.enter_context(one) for one in socket.socketpair(type=kind | socket.SOCK_NONBLOCK)]


class Part:
    def __init__(self, stack, index):
        self.stack, self.index, self.sources = stack, index, []
        self.charge = Mock()
        self.job, self.tun = pair(stack, socket.SOCK_SEQPACKET)
        self.bypass = Bypass(
            native("packet-carrier"),
            self.tun.fileno(),
            first_address=FIRST,
            index=index,
            charge=self.charge,
            read_from=self.sources.append,
        )
        stack.push_async_callback(self.bypass.shut)

    def attach(self, kind, to, sock, key=b"k" * 32):
        end = self.bypass._reserve(self.stack, to)
        self.bypass._attach(self.stack, end, kind, sock, key)
        sock.close()
        return end

    async def send(self, data):
        await asyncio.get_running_loop().sock_sendall(self.job, data)

    async def receive(self):
        return await asyncio.get_running_loop().sock_recv(self.job, 1 << 16)

    async def send_until(self, data, awaited):
        """Packets go to xosd until the handshake is over."""
        task = asyncio.ensure_future(awaited)
        while not task.done():
            await self.send(data)
            await asyncio.wait([task], timeout=0.01)
        return task.result()

    async def link(self, other):
        near, far = pair(self.stack)
        end = self.attach("C", other.index, near)
        other.attach("S", self.index, far)
        assert await self.send_until(data := packet(self.index, other.index), other.receive()) == data
        return end


def with_three(story):
    async def main():
        async with asyncio.timeout(60), contextlib.AsyncExitStack() as stack:
            await story(*(Part(stack, index) for index in (0, 1, 4093)))

    asyncio.run(main())


def test_a_link_carries_both_ways_and_other_packets_go_to_xosd():
    async def story(one, two, _three):
        await one.link(two)
        await two.send(packet(1, 0, 65500))
        assert await one.receive() == packet(1, 0, 65500)
        for other in (packet(1, 7), packet(5, 0), b"short"):
            await two.send(other)
            assert await asyncio.get_running_loop().sock_recv(two.bypass._process.unrouted, 99) == other

    with_three(story)


@pytest.mark.root
def test_the_carrier_is_not_root_and_hides_its_keys():
    async def story(one, two, _three):
        await one.link(two)
        file = Path(f"/proc/{one.bypass._process._pid}/status")
        status = {name: values for name, *values in map(str.split, file.read_text().splitlines())}
        assert status["Uid:"] == status["Gid:"] == ["65534"] * 4
        assert (status["Groups:"], status["CapPrm:"], status["NoNewPrivs:"]) == ([], ["0" * 16], ["1"])
        assert file.stat().st_uid == 0, "the process is not dumpable"

    with_three(story)


@pytest.mark.log_warnings("cannot join its user")
def test_a_carrier_that_cannot_be_charged_to_its_user_leaves_the_packets_to_xosd(caplog):
    async def story(one, _two, _three):
        one.charge.side_effect = PermissionError
        await one.attach("C", 1, pair(one.stack)[0]).wait()
        one.charge.assert_called_once_with(one.bypass._process._pid)
        assert one.sources[-1] == one.tun.fileno()

    with_three(story)
    assert "control group" in caplog.text


def test_a_full_link_does_not_stall_the_others():
    async def story(one, two, three):
        await one.link(two)
        await three.link(one)
        os.kill(two.bypass._process._pid, signal.SIGSTOP)
        for _ in range(300):
            await one.send(packet(0, 1, 65500))
        await one.send(packet(0, three.index))
        assert await three.receive() == packet(0, three.index)

    with_three(story)


@pytest.mark.parametrize(("key", "sender", "target"), [(b"x" * 32, 0, 1), (b"k" * 32, 2, 1), (b"k" * 32, 0, 2)])
def test_a_link_ends_at_a_wrong_key_or_a_packet_of_other_parts(key, sender, target):
    async def story(one, two, _three):
        near, far = pair(one.stack)
        one.attach("C", target, near, key)
        await one.send_until(packet(0, target), two.attach("S", sender, far).wait())
        with pytest.raises(BlockingIOError):
            two.job.recv(99)

    with_three(story)


def test_xosd_reads_the_device_again_when_the_carrier_dies():
    async def story(one, two, _three):
        end = await one.link(two)
        assert one.sources[-1] != one.tun.fileno()
        os.kill(one.bypass._process._pid, signal.SIGKILL)
        await end.wait()
        assert one.sources[-1] == one.tun.fileno()

    with_three(story)


def test_a_part_that_is_cut_off_has_no_carrier_and_completes_no_link():
    async def story(one, two, _three):
        await one.link(two)
        process, arrivals, grants = one.bypass._process, Arrivals(), asyncio.Queue()
        call = SimpleNamespace(send_event=grants.put_nowait)
        accepting = asyncio.create_task(one.bypass.accept(2, call, arrivals))
        ticket = (await grants.get())["ticket"]
        await one.bypass.shut()
        assert not os.path.exists(f"/proc/{process._pid}")
        arrivals._tickets[ticket].set_result(pair(one.stack)[0])
        await accepting
        assert one.bypass._process is process
        with pytest.raises(TryLater):
            await one.bypass.accept(2, call, arrivals)
        near, far = pair(one.stack)
        near.send(MARK + ticket)
        with pytest.raises(ConnectionRefusedError):
            await arrivals.take(far)

    with_three(story)
