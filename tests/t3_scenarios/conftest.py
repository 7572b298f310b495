"""Fixtures of the scenarios."""

import tempfile
from pathlib import Path

import pytest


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
