"""The folder of a temporary VO, of which this machine's mount may hear later than the program does."""

import os
import time
from types import SimpleNamespace

import pytest

from xtreemos.xosaga import temporary


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """The folder of a VO that the agent has just created. It appears when the program first pauses."""
    path = tmp_path / "lab"
    made = {"name": "lab", "full_name": "lab.1", "vo": "demo", "members": ["alice"], "isolated": False, "path": str(path)}
    monkeypatch.setattr(temporary, "_ask", lambda *_: made)
    clock = SimpleNamespace(monotonic=time.monotonic, sleep=lambda _pause_s: path.mkdir())
    monkeypatch.setattr(temporary, "time", clock)
    return path


def test_the_block_begins_when_the_mount_shows_the_volume(folder, monkeypatch):
    monkeypatch.setattr(os.path, "ismount", lambda path: path == folder.parent)
    with temporary.temporary_vo() as vo:
        assert vo.path.is_dir()


def test_a_machine_without_the_mount_does_not_wait(folder):
    with temporary.temporary_vo():
        assert not folder.exists()
