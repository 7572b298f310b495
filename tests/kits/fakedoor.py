"""A door with a VO's topics and logs behind it, in one thread of this process: what programs of groups can be tried against in milliseconds.

It does what `infra.log.service` and the fabric's servers do together, for one core node that never fails. Faults are made by hand: `cut`, `losing`.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from xtreemos import topics
from xtreemos.fabric.subjects import matches
from xtreemos.groups import bus
from xtreemos.infra.log import names
from xtreemos.oss import replica

HEARTBEAT = "NATS/1.0 100 Idle Heartbeat\r\n\r\n"


class Consumer:
    def __init__(self, name: str, topic: str, answers: str, begin: int) -> None:
        self.name, self.topic, self.answers, self.next, self.count, self.credit = name, topic, answers, begin, 0, 256


class FakeDoor:
    """See the module."""

    def __init__(self) -> None:
        self.messages: dict[int, tuple[str, bytes]] = {}
        self.last = 0
        self.links: dict[asyncio.StreamWriter, dict[str, str]] = {}
        self.consumers: dict[str, Consumer] = {}
        self.losing: Callable[[str], bool] = lambda _topic: False
        """Which topics lose what is published there."""
        self.is_on_dead_server: Callable[[str], bool] = lambda _reader: False
        """Whose consumers never come to life."""
        self.revoking: list[str] = []
        """At which of the next verbs of programs, in this order, their token turns out to be void."""
        self.loop = asyncio.new_event_loop()

    @contextlib.contextmanager
    def open(self, path: Path) -> Iterator[FakeDoor]:
        """Serve at `path`, which this process uses as its door."""
        ready = threading.Event()

        async def main() -> None:
            server = await asyncio.start_unix_server(self._serve, path)
            beats = asyncio.create_task(self._beat())
            self.stop = asyncio.Event()
            ready.set()
            await self.stop.wait()
            beats.cancel()
            # A server that closes while it accepts a connection leaks the socket. So accepting stops first, and the server closes last.
            self.loop.remove_reader(server.sockets[0].fileno())
            while len(asyncio.all_tasks()) > 1:
                self.cut_now()
                await asyncio.sleep(0)
            server.close()

        thread = threading.Thread(target=self.loop.run_until_complete, args=(main(),))
        thread.start()
        ready.wait()
        topics.use_door(str(path))
        try:
            yield self
        finally:
            bus.close_all(PermissionError("the door was closed for good"))  # ends copies, too, which would go on trying
            replica._forget()  # they learn it in their own threads, perhaps after the next test has begun
            topics.use_door("")
            self.loop.call_soon_threadsafe(self.stop.set)
            thread.join()
            self.loop.close()

    def cut(self) -> None:
        """Break all connections."""
        self.loop.call_soon_threadsafe(self.cut_now)

    def cut_now(self) -> None:
        for link in list(self.links):
            link.transport.abort()

    # ---- NATS's text protocol

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.links[writer] = {}
        writer.write(b'INFO {"max_payload":1048576,"headers":true}\r\n')
        with contextlib.suppress(ConnectionError, asyncio.IncompleteReadError):
            while line := (await reader.readline()).split():
                match [line[0].decode(), *map(bytes.decode, line[1:])]:
                    case [verb, *_] if self.revoking[:1] == [verb]:
                        del self.revoking[0]
                        writer.write(b"-ERR 'User Authentication Revoked'\r\n")
                        break
                    case ["PING"]:
                        writer.write(b"PONG\r\n")
                    case ["SUB", pattern, sid]:
                        self.links[writer][sid] = pattern
                    case ["PUB" | "HPUB" as verb, topic, *reply, size]:
                        data = (await reader.readexactly(int(size) + 2))[:-2]
                        head = int(reply.pop()) if verb == "HPUB" else 0
                        self._publish(topic, data[head:], "".join(reply), data[:head].decode())
        del self.links[writer]
        writer.close()

    def _deliver(self, topic: str, data: bytes, reply: str = "", head: str = "", shown: str = "") -> None:
        """`shown`: what a consumer's messages have as their topic, whatever it delivers to."""
        for link, patterns in self.links.items():
            for sid, pattern in patterns.items():
                if matches(pattern, topic) and not self.losing(topic):
                    words = [*([reply] if reply else []), *([str(len(head))] if head else []), str(len(head) + len(data))]
                    link.write(f"{'HMSG' if head else 'MSG'} {shown or topic} {sid} {' '.join(words)}\r\n{head}".encode() + data + b"\r\n")

    # ---- logs

    def _publish(self, topic: str, data: bytes, reply: str, head: str) -> None:
        word, kind, *rest = topic.split(".")[1:] if topic.startswith("$g.") else ("", "")
        if self.losing(topic):
            return
        if kind == "log":
            self._deliver(reply, json.dumps(self._store(topic, data, head)).encode())
            for one in self.consumers.values():
                self._pump(one)
        elif kind == "ask":
            group = ".".join(rest[1:])
            if rest[0] == "follow" and self.is_on_dead_server(json.loads(data)["to"]):
                return
            facts, told = self._answer(word, rest[0], group, json.loads(data))
            self._deliver(reply, json.dumps(facts).encode() + b"\n" + told)
        else:
            self._deliver(topic, data, reply)

    def _store(self, topic: str, data: bytes, head: str) -> dict[str, Any]:
        if "Expected" in head and int(head.rsplit(maxsplit=1)[-1]) != self._newest(topic):
            return {"error": {"err_code": 10071, "description": "wrong last sequence"}}
        self.last += 1
        self.messages[self.last] = (topic, data)
        return {"stream": "LOG", "seq": self.last}

    def _newest(self, topic: str) -> int:
        return max((seq for seq, one in self.messages.items() if one[0] == topic), default=0)

    def _kept(self, group: str) -> int:
        told = self._newest(names.log_topic(group, names.SNAPSHOT))
        found = json.loads(self.messages[told][1]) if told else {"kept": 0}
        return told + 1 if found.get("dropped") else int(found["kept"])

    def _answer(self, word: str, question: str, group: str, params: dict[str, Any]) -> tuple[dict[str, Any], bytes]:
        topic, to = names.log_topic(group), str(params.get("to"))
        match question:
            case "open":
                told = self._newest(names.log_topic(group, names.SNAPSHOT))
                return {"last": self.last, "told": told}, self.messages[told][1] if told else b""
            case "part":
                found = self.messages.get(params["seq"])
                return ({}, found[1]) if found else ({"error": {"code": "group-without-log", "message": "gone", "hint": "", "fault": "caller"}}, b"")
            case "follow":
                if params["from"] < self._kept(group):
                    return {"error": {"code": "log-gap", "message": "gone", "hint": "", "retry": True}}, b""
                self.consumers[to] = Consumer(names.consumer(group, to), topic, names.answer_topic(word, to), params["from"])
                self.loop.call_soon(self._pump, self.consumers[to])
                return {"target": self._newest(topic)}, b""
            case "more":
                if to in self.consumers:
                    self.consumers[to].credit = 256
                    self.loop.call_soon(self._pump, self.consumers[to])
            case "leave":
                self.consumers.pop(to, None)
            case "drop":
                self._store(names.log_topic(group, names.SNAPSHOT), b'{"dropped": true, "parts": []}', "")
                self._trim(group)
            case "trim":
                self._trim(group)
        return {}, b""

    def _trim(self, group: str) -> None:
        kept, topic = self._kept(group), names.log_topic(group)
        self.consumers = {to: one for to, one in self.consumers.items() if one.topic != topic or one.next >= kept}
        self.messages = {seq: one for seq, one in self.messages.items() if one[0] != topic or seq >= kept}

    def _pump(self, consumer: Consumer) -> None:
        for seq in range(consumer.next, self.last + 1):
            if not consumer.credit:
                return
            topic, data = self.messages.get(seq, ("", b""))
            consumer.next = seq + 1
            if topic == consumer.topic:
                consumer.count += 1
                consumer.credit -= 1
                self._deliver(consumer.answers, data, f"$JS.ACK.LOG.{consumer.name}.1.{seq}.{consumer.count}.0.0", shown=f"log.{topic}")

    async def _beat(self) -> None:
        while True:
            await asyncio.sleep(1)
            for one in self.consumers.values():
                self._deliver(one.answers, b"", head=HEARTBEAT)
