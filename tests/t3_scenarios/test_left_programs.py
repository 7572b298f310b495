"""What an agent leaves behind of a program whose ghost went away."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from kits.virtualtime import run_virtual
from xtreemos.aem.agent.ghost.ports import Ended, How, Line, Message, Owned
from xtreemos.aem.agent.runs import core
from xtreemos.aem.agent.runs.foreground.attachment import Placement
from xtreemos.aem.agent.runs.foreground.away import Away
from xtreemos.aem.agent.runs.foreground.remote import RemoteRun
from xtreemos.aem.discovery.nodes import Candidate, NoNode
from xtreemos.aem.jobspec import JobSpec, Winsize
from xtreemos.aem.scheduling.rank import rank
from xtreemos.errors import Unreachable
from xtreemos.foundation.frames import Frame, Kind
from xtreemos.foundation.jobd.reasons import REASON_FENCED

SPEC = JobSpec(job="jaaaaaaaaaaaa", vo="demo", user="alice", argv=["sleep", "9"])


async def _reach(*_call):
    return {}


AWAY = Away(SimpleNamespace(call=_reach, last_answers=lambda _nodes: []))


@pytest.mark.parametrize(("signal", "left"), [(9, ["signal 9", "unwanted"]), (15, ["signal 15", "closed"])])
def test_a_killed_program_is_seen_to_its_end_before_its_line_is_closed(signal, left):
    """A node drops what a closed line still brought: the kill was lost, and the program ran on for a minute."""
    said = []

    async def leave():
        call = SimpleNamespace(
            receive=asyncio.Event().wait,
            send_event=lambda body: said.append(f"{body['type']} {body['signal']}"),
            close=lambda: said.append("closed"),
        )
        unwanted = lambda call, spec, node: said.append("unwanted")  # noqa: E731
        run = RemoteRun(SPEC, Placement("n2", call, 1), place=None, reattach=None, unwanted=unwanted, retryable=False, away=AWAY)
        await asyncio.sleep(0)
        await run.signal(signal)
        run.detach()

    asyncio.run(leave())
    assert said == left


def told(spec, *ends):
    """Follow a program whose attempts end so (None: the line breaks, for good); return all that its user reads, and the exit code."""

    def placement(attempt):
        end = ends[attempt - 1]

        async def receive():
            if end is None:
                raise Unreachable("cut")
            return Frame(Kind.RESULT, 1, {"exit": end})

        return Placement(f"n{attempt}", SimpleNamespace(receive=receive), attempt)

    async def place(_spec, attempt, _avoid, _say):
        return placement(attempt)

    async def reattach(_node, _params):
        raise Unreachable("cut")

    async def follow():
        run = RemoteRun(spec, placement(1), place=place, reattach=reattach, unwanted=None, retryable=True, away=AWAY)
        said = []
        while isinstance(event := await run.read(), Message):
            said.append(event.text)
        assert isinstance(event, Ended)
        return said, event.exit["code"]

    return run_virtual(follow())


def test_an_attempt_that_its_node_killed_for_want_of_an_agent_starts_again():
    fenced = {"code": None, "signal": 9, "reason": REASON_FENCED}
    said, code = told(replace(SPEC, retry=1), fenced, {"code": 5})
    assert (f"n1 lost the job ({REASON_FENCED}); starting sleep again" in said[0], code) == (True, 5)


def test_a_lost_program_waits_for_nodes_that_are_just_coming_back(monkeypatch):
    monkeypatch.setattr(core, "LOOK_AGAIN_S", 0)
    answers = [[], [Candidate("n3", "", 0)]]

    async def candidates(_where, _node):
        if found := answers.pop(0):
            return found
        raise NoNode("no node matches")

    async def start(_node, _method, _params):
        return SimpleNamespace(receive=started)

    async def started():
        return Frame(Kind.EVENT, 1, {"type": "started"})

    pool = SimpleNamespace(candidates=candidates, open=start, check_open=lambda _one: None, learn_removals=lambda: asyncio.sleep(0))
    pool.verdicts = lambda found, _avoid, request: rank(request, [one.state(0) for one in found], ())
    pool.was_seen, pool.started = lambda _node: False, lambda _node: None
    agent = core.AgentCore(vo="demo", user="alice", grid=Path(), pool=pool)
    assert asyncio.run(agent.place(SPEC, 2, frozenset({"n2"}), lambda _line: None)).node == "n3"


def test_nobody_is_told_that_a_node_died_which_only_does_not_answer():
    said, code = told(SPEC, None)
    assert ("no contact with node n1 for 1 h" in said[-1], code) == (True, 75)


@pytest.mark.parametrize(
    ("changes", "hows"),
    [
        ({}, [How.OUTPUT_ENDS]),
        ({"retry": 1}, [How(0), How.ANEW | How.INPUT_GOES_BACK]),
        ({"retry": 1, "keep_s": 1.0}, [How(0), How.INPUT_GOES_BACK]),
        ({"retry": 1, "keep_s": 1.0, "tty": Winsize(1, 1)}, [How(0), How.ANEW | How.INPUT_BEGINS]),
    ],
)
def test_the_ghost_is_told_how_its_streams_go_on_in_the_next_attempt_for_which_its_output_stays_open(changes, hows):
    def placement(attempt, record):
        coming = iter([Frame(Kind.EVENT, 1, {"type": "attached"}), Frame(Kind.RESULT, 1, {"exit": record})])

        async def receive():
            return next(coming)

        return Placement(f"n{attempt}", SimpleNamespace(receive=receive, send_event=lambda _body: None), attempt)

    async def place(*_wanted):
        return placement(2, {"code": 0})

    async def follow():
        first = placement(1, {"code": None, "signal": 9, "reason": REASON_FENCED})
        claim = lambda _call: Owned(os.open(os.devnull, os.O_RDONLY))  # noqa: E731
        run = RemoteRun(
            replace(SPEC, **changes), first, place=place, reattach=None, unwanted=None, retryable=True, claim=claim, away=AWAY
        )
        events = []
        while not isinstance(event := await run.read(), Ended):
            events.append(event)
        return [event.how for event in events if isinstance(event, Line)]

    assert asyncio.run(follow()) == hows
