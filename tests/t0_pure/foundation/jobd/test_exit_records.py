"""A job's exit record on the disk is right, or counts as missing."""

from __future__ import annotations

import json

import pytest

from kits.damage import flip
from xtreemos.foundation.jobd.job import persist, read_record
from xtreemos.foundation.jobd.model import ExitRecord, with_checksum
from xtreemos.foundation.jobd.task import read_journal

FAILED = ExitRecord(
    1, None, core=False, user_s=0.25, system_s=0.0, rss_bytes_max=9, started_at=1.5, ended_at=2.1, reason=None
).to_wire()


@pytest.mark.parametrize("name", ["exit.json", "journal"])
def test_no_flipped_bit_changes_the_end_of_a_job_or_task(tmp_path, name):
    lines = ({"job": "t", "meta": None, "at": 1}, {"job": "t", "exit": with_checksum(FAILED)})
    (tmp_path / "journal").write_text("".join(f"{json.dumps(line)}\n" for line in lines))
    persist(tmp_path, "exit.json", with_checksum(FAILED), durable=False)

    def read():
        return read_record(tmp_path) if name == "exit.json" else next(read_journal(tmp_path / name)).record

    assert read() == FAILED
    data = (tmp_path / name).read_bytes()
    for at in range(data.index(b'{"code"'), len(data)):
        for bit in range(8):
            flip(tmp_path / name, at, bit)
            assert (found := read()) is None or found.items() >= FAILED.items(), (at, bit)
            flip(tmp_path / name, at, bit)


def test_a_record_of_an_earlier_release_needs_no_checksum(tmp_path):
    persist(tmp_path, "exit.json", FAILED, durable=False)
    assert read_record(tmp_path) == FAILED
