"""Fixtures of the scenarios."""

import contextlib
import tempfile
from pathlib import Path

import pytest

from instruments.fsgrid import Process
from kits.forks import ForkServer


@pytest.fixture(scope="session")
def fork_server():
    with contextlib.closing(ForkServer()) as server:
        yield server


@pytest.fixture(scope="module", autouse=True)
def _forked_first_starts(fork_server):
    """The first start of a process of an `FsGrid` is set-up, and forks. A restart is what a test examines, and loads Python anew."""
    anew = Process.launch

    def launch(process, log):
        if process.is_new and process.keeper is None and fork_server.can_start(process.python, process.words[0]):
            return fork_server.start(process.words, log)
        return anew(process, log)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Process, "launch", launch)
        yield


@pytest.fixture(scope="module")
def public_folder():
    """Make folders that other users can reach. Each start of pytest on this machine closes the root of `tmp_path` to them again."""
    with tempfile.TemporaryDirectory(prefix="xos-public-") as top:
        Path(top).chmod(0o755)

        def make() -> Path:
            folder = Path(tempfile.mkdtemp(dir=top))
            folder.chmod(0o755)
            return folder

        yield make
