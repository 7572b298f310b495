"""Programs that use each service for applications and print what they were told, one JSON line each: `python service_users.py ROLE`.

They run in the nodes of a lab, and work until their input ends.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
import secrets
import sys
import threading

from xtreemos import durable, oss, overlay, replicated, topics

PARTS = 4
PAUSE_S = 0.02
over = threading.Event()


class Marks:
    """A list that grows; each call is told where its mark is."""

    def __init__(self):
        self.marks = []

    def add(self, mark):
        self.marks.append(mark)
        return len(self.marks) - 1, mark

    def all(self):
        return self.marks


@replicated.replicated
class Active(Marks):
    """In every member."""


@replicated.replicated(kind="passive")
class Passive(Marks):
    """With marks that no other member would come to."""

    def add(self, mark):
        return super().add(f"{mark} {secrets.token_hex(2)}")


@replicated.replicated(kind="restart", save_s=0.5)
class Restart(Passive):
    """Counts beside that; each mark tells how far it was."""

    steps = 0

    def step(self):
        self.steps += 1
        return not over.wait(PAUSE_S)

    def add(self, mark):
        return super().add(f"{mark} {self.steps}")


KINDS = {"active": Active, "passive": Passive, "restart": Restart}


def tell(value):
    print(json.dumps(value), flush=True)


def rounds():
    return itertools.takewhile(lambda _number: not over.wait(PAUSE_S), itertools.count())


def member(kind):
    replicated.serve_for_ever(KINDS[kind], f"soak.{kind}")


def call(kind):
    far = KINDS[kind].at(f"soak.{kind}")
    for number in rounds():
        tell(far.add(str(number)))
    tell(far.all())


def publish():
    for number in rounds():
        durable.publish_now("soak.kept", number)
        topics.publish_now("soak.live", number)
        tell(number)


def read():
    with durable.topic("soak.kept", "soak") as heard:
        tell("begin")
        for message in heard:
            tell(message.value if not heard.breaks else "overflown")


def listen():
    for message in topics.topic("soak.live"):
        tell(message.value)


def share():
    """Count under a lock and in transactions, and assign. Tells each count that it has written, and in the end what it sees."""
    space, me = oss.space("soak.space", model="eventual"), secrets.token_hex(4)

    def count(name):
        space[name].count = getattr(space[name], "count", 0) + 1
        return [name, space[name].count]

    for number in rounds():
        space["board"].last = [me, number]
        with contextlib.suppress(oss.Conflict):
            with space.lock("count"):
                counted = count("locked")
            tell(counted)
        tell(oss.atomic(count)("atomic"))
    space.flush()
    with space.lock("end"):
        setattr(space["ended"], f"by{me}", True)
    seen = None
    while True:
        with contextlib.suppress(oss.Conflict), oss.reading():
            now = ["sees", space["board"].last, space["locked"].count, space["atomic"].count, len(space["ended"]._fields())]
            if now != seen:
                tell(seen := now)
        threading.Event().wait(0.2)


def part():
    async def arrange():
        neighbours = await overlay.ring(PARTS, group="soak")
        while True:
            tell([neighbours.place, sorted(one.place for one in neighbours)])
            await neighbours.changed()

    asyncio.run(arrange())


if __name__ == "__main__":
    threading.Thread(target=lambda: (os.read(0, 1), over.set()), daemon=True).start()
    globals()[sys.argv[1]](*sys.argv[2:])
