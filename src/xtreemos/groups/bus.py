"""The connection by which a process reaches the logs of groups: one, and one thread that reads it, for all groups. Standard library alone."""

from __future__ import annotations

import os
import secrets
import threading
from collections.abc import Callable
from typing import NamedTuple

from xtreemos import topics
from xtreemos.groups.rounds import Rounds
from xtreemos.infra.log import names
from xtreemos.topics import Link, Message

Heard = Message | Exception | None
"""What a reader hears: a message; why there will be none any more; None: the connection is a new one, and what came in between is lost."""


class Delivery(NamedTuple):
    """What the reply topic of a message tells that a consumer delivers: its place in the log, and the consumer's own count."""

    consumer: str
    seq: int
    number: int


def read_delivery(reply: str) -> Delivery | None:
    """Read `$JS.ACK....`; None if it is something else."""
    if not reply.startswith("$JS.ACK."):
        return None
    parts = reply.split(".")
    at = 3 if len(parts) == 9 else 5  # servers may name their domain and account before
    return Delivery(parts[at], int(parts[at + 2]), int(parts[at + 3]))


def lines_of(topic: str, data: bytes, reply: str = "", head: str = "") -> bytes:
    """Return a message as it is sent."""
    if head:
        first = f"NATS/1.0\r\n{head}\r\n\r\n".encode()
        return f"HPUB {topic} {reply} {len(first)} {len(first) + len(data)}\r\n".encode() + first + data + b"\r\n"
    return f"PUB {topic} {reply} {len(data)}\r\n".encode() + data + b"\r\n"


class Bus:
    """The connection by which this process reaches logs, made again when it breaks."""

    def __init__(self) -> None:
        """Raises PermissionError and ConnectionError."""
        self._name = secrets.token_hex(6)
        self._writing = threading.RLock()
        self._readers: dict[str, tuple[str, Callable[[Heard], object]]] = {}
        """Word and ear, by number."""
        self._consumers: dict[str, str] = {}
        """Readers' numbers by the consumers that deliver to them."""
        self._words: dict[str, int] = {}
        """Subscriptions by first word. One that is refused is forgotten, and tried again when it is wanted again."""
        self._count = 0
        self._link = topics.connect(headers=True)
        self.broken: Exception | None = None
        self.rounds = Rounds(self._try_write)
        threading.Thread(target=self._run, name="logs of groups", daemon=True).start()

    def listen(self, word: str, hear: Callable[[Heard], object]) -> str:
        """Have `hear` called, by another thread, with what comes for the reader that is returned. It must not wait."""
        with self._writing:
            self._count += 1
            number = str(self._count)
            self._readers[number] = (word, hear)
            if word not in self._words:  # before another thread can ask a question whose answer comes there
                self._words[word] = self._count
                self.write(self._subscription(word, self._count))
        return f"{self._name}.{number}"

    def expect(self, consumer: str, reader: str) -> None:
        """Let a reader hear what a consumer delivers, too: such messages come on the topics on which they were appended."""
        self._consumers[consumer] = reader.rpartition(".")[2]

    def leave(self, reader: str) -> None:
        """Forget a reader."""
        number = reader.rpartition(".")[2]
        self._readers.pop(number, None)
        self._consumers = {name: one for name, one in self._consumers.items() if one != number}

    def send(self, topic: str, data: bytes, reply: str = "", head: str = "") -> None:
        """Send if the connection is there now: whoever wants to be sure waits for an answer, and sends again."""
        self.write(lines_of(topic, data, reply, head))

    def close(self, error: Exception) -> None:
        """End the connection and all readers."""
        self._fail(error)
        self._link.close()

    def _subscription(self, word: str, number: int) -> bytes:
        return f"SUB {names.answer_topic(word, self._name)}.* {number}\r\n".encode()

    def write(self, data: bytes) -> None:
        """As `send`, for what `lines_of` has made."""
        if self.broken is not None:
            raise self.broken
        self._try_write(data)

    def _try_write(self, data: bytes) -> None:
        with self._writing:
            try:
                self._link.sock.sendall(data)
            except OSError:
                self._link.close()  # our thread notices, and makes another one

    def _run(self) -> None:
        while self.broken is None:
            link = self._link
            try:
                if answer := link.take(link.sock.recv(topics.READ_BYTES)):
                    self.write(answer)
            except PermissionError as error:
                self._fail(error)
            except OSError:
                self._renew()
            self._tell(link)

    def _tell(self, link: Link) -> None:
        while link.messages:
            message = link.messages.popleft()
            delivery = read_delivery(message.reply)
            number = self._consumers.get(delivery.consumer, "") if delivery else message.topic.rpartition(".")[2]
            reader = self._readers.get(number)
            if reader is not None:
                reader[1](message)
        if refusal := link.take_refusal():
            refused = refusal.rpartition(" to ")[2].removeprefix("$g.").partition(".")[0]
            self._words.pop(refused, None)
            for word, hear in list(self._readers.values()):
                if word == refused:
                    hear(PermissionError(f"the VO's rules do not let you use groups below {word}, or durable subscriptions; both publish and listen are needed"))

    def _renew(self) -> None:
        if self.broken is not None:
            return
        self._link.close()
        try:
            link = topics.connect(was_in=True, headers=True)
            with self._writing:
                link.sock.sendall(b"".join(self._subscription(*one) for one in self._words.items()))
                self._link = link
        except OSError as error:
            self._fail(error)
            return
        for _word, hear in list(self._readers.values()):
            hear(None)

    def _fail(self, error: Exception) -> None:
        self.broken = error
        for _word, hear in list(self._readers.values()):
            hear(error)


_bus: Bus | None = None
_making = threading.Lock()


def bus() -> Bus:
    """Return the connection of this process, made when it is needed first, and again after it has failed."""
    global _bus  # a process has one way to its logs
    with _making:
        if _bus is None or _bus.broken is not None:
            _bus = Bus()
        return _bus


def close_all(error: Exception) -> None:
    """End the connection of this process, and all that use it by this error; the next use makes another one."""
    with _making:
        if _bus is not None:
            _bus.close(error)


def _forget() -> None:
    """A forked child has a connection of its own."""
    global _bus, _making
    _bus, _making = None, threading.Lock()


os.register_at_fork(after_in_child=_forget)
