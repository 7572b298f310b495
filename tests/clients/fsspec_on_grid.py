"""fsspec's kit for file systems, on alice's home."""

import uuid

import pytest
from fsspec.tests import abstract

from xtreemos.adapters.fsspec_xos import XosFileSystem


class OnGrid(abstract.AbstractFixtures):
    @pytest.fixture
    def fs(self):
        return XosFileSystem(auto_mkdir=True)

    @pytest.fixture
    def fs_path(self):
        return f"home-alice/clients/{uuid.uuid4().hex}"


class TestCopy(OnGrid, abstract.AbstractCopyTests):
    pass


class TestGet(OnGrid, abstract.AbstractGetTests):
    pass


class TestPut(OnGrid, abstract.AbstractPutTests):
    pass


class TestOpen(OnGrid, abstract.AbstractOpenTests):
    pass


class TestPipe(OnGrid, abstract.AbstractPipeTests):
    pass
