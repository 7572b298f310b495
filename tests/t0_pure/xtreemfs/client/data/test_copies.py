"""Claims about what comes of an operation on all copies of a file, by what each has answered, and about reads after a power cut."""

from __future__ import annotations

import asyncio
import errno
from itertools import product
from types import SimpleNamespace

import pytest

from xtreemos.xtreemfs.client.data import copies
from xtreemos.xtreemfs.client.data.copies import FAULTS, CopiedFile, Judgement, judge
from xtreemos.xtreemfs.errors import LOST, FsError
from xtreemos.xtreemfs.fuse.errors import FuseError
from xtreemos.xtreemfs.model import Layout, Replica
from xtreemos.xtreemfs.striping import StripedFile


@pytest.mark.parametrize("fault", [errno.EIO, errno.EROFS, errno.ENOSPC, errno.ETIMEDOUT, LOST])
def test_a_copy_that_fails_alone_is_struck_out(fault):
    assert judge([0, fault]) == Judgement((1,))
    assert judge([fault, 0, fault]) == Judgement((0, 2))


@pytest.mark.parametrize("refusal", [errno.ESTALE, errno.EACCES, errno.EDQUOT])
def test_what_is_about_the_writer_is_told_and_strikes_out_nothing(refusal):
    assert judge([0, refusal]) == Judgement(refusal=1)
    assert judge([errno.EIO, refusal]) == Judgement(refusal=1)


def test_if_all_fail_the_most_doubtful_is_told():
    assert judge([errno.ENOSPC, errno.EIO]) == Judgement(refusal=1), "the second may have done it"
    assert judge([errno.ENOSPC, errno.ENOSPC]) == Judgement(refusal=0)


def test_the_last_copy_is_never_struck_out():
    for errors in product([0, errno.ESTALE, *FAULTS], repeat=3):
        found = judge(errors)
        assert len(found.failed) < 3
        assert (found.refusal is None) == (0 in errors and errno.ESTALE not in errors)


def read_unjudged(monkeypatch, near, far, *, kept_power, **how):
    """Read while the MRC waits for the reader's lease. The near copy has lost power; the far one, if it has not, answers late."""

    async def read(copy, offset, length, decode=None, *, spare=False):
        if copy.osds == ("far",) and kept_power:
            await asyncio.sleep(0.1)
        elif spare:
            raise FsError(errno.EBUSY, "it may lack bytes")
        return far if copy.osds == ("far",) else near

    monkeypatch.setattr(StripedFile, "read", read)
    monkeypatch.setattr(copies, "TICK_S", 0.01)
    layout = Layout(1, 1 << 20, (Replica(("near",)), Replica(("far",))))
    pulses = SimpleNamespace(
        are_doubted=lambda _osds: False, are_silent=lambda _osds: False, are_known=lambda _osds: False,
        doubt=lambda _osds: None, leave=asyncio.Task.cancel,
    )  # fmt: skip
    placed = copies.follow(None, None, layout, None)
    file = CopiedFile(layout, placed, volume=0, parcels=None, pulses=pulses, strike=None, distance=lambda osd: osd == "far")
    return asyncio.run(file.read(0, 3, may_wait=lambda: False, **how))


@pytest.mark.parametrize("how", [{}, {"rewrites": True}], ids=["read", "rewrite"])
def test_a_read_that_cannot_wait_for_the_verdict_waits_for_the_copy_that_has_kept_its_power(monkeypatch, how):
    assert read_unjudged(monkeypatch, b"old", b"new", kept_power=True, **how) == b"new"


def test_a_read_that_cannot_wait_for_the_verdict_gives_no_bytes_that_may_lose(monkeypatch):
    assert read_unjudged(monkeypatch, b"old", b"old", kept_power=False) == b"old"
    assert read_unjudged(monkeypatch, b"old", b"new", kept_power=False, rewrites=True) in (b"old", b"new")
    with pytest.raises(FuseError) as refused:
        read_unjudged(monkeypatch, b"old", b"new", kept_power=False)
    assert refused.value.errno == errno.ESTALE
