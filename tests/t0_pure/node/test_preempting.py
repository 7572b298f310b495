"""A job ends in its checkpoint only when that is stored, and nothing speaks against it."""

import asyncio
import contextlib
from types import SimpleNamespace

import pytest

from kits.virtualtime import run_virtual
from xtreemos.node.moves.checkpoints import Checkpoints, ShelfAway, Stop
from xtreemos.node.moves.preempting import risk_in


@pytest.mark.parametrize(
    ("trouble", "expected"),
    [
        ("", ["stored", "left"]),
        ("fails", []),
        ("stalls", ["thawed", "stored"]),
        ("withdrawn", ["stored"]),
        ("signalled", ["stored"]),
    ],
)
def test_a_job_runs_on_after_any_trouble(trouble, expected):
    events = []

    class Storing(Checkpoints):
        async def store(self, *_arguments):
            await asyncio.sleep(100 if trouble == "stalls" else 1)
            if trouble == "fails":
                raise ShelfAway("the volume is away")
            events.append("stored")

    async def leave(_to):
        events.append("left")

    jobs = SimpleNamespace(node="n1", store=SimpleNamespace(store_id="s1"))
    saver = SimpleNamespace(jobs=jobs, stands_still=lambda _running: trouble != "signalled")
    call = SimpleNamespace(peer=SimpleNamespace(close=lambda: events.append("thawed")))
    held = SimpleNamespace(running=SimpleNamespace(job="j1"), call=call, leave=leave)
    stop = Stop(None, lambda: trouble != "withdrawn", 60)
    with pytest.raises(ShelfAway) if trouble == "fails" else contextlib.nullcontext():
        run_virtual(Storing(saver, {}, None, show=None, others_differ=None)._store_and_stop(None, held, None, stop))
    assert events == expected


@pytest.mark.parametrize(
    "risk", [{}, {"locks": b"1"}, {"inputs": (1,)}, {"folder_files": (1,)}, {"members": (("tmp.tar", 1 << 30),)}]
)
def test_a_checkpoint_that_other_programs_could_void_is_a_risk(risk):
    plain = {"locks": b"", "inputs": (), "folder_files": (), "members": (("tmp.tar", 10240),)}
    assert bool(risk_in(SimpleNamespace(**plain | risk))) == bool(risk)
