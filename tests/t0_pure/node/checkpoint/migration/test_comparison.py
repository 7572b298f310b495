"""A node asks the others about their software before it captures its own, because their published fingerprints may be old."""

import asyncio
import contextlib
from types import SimpleNamespace

from xtreemos.node.checkpoint.image import software_fingerprint
from xtreemos.node.checkpoint.image.model import ITEM_BYTES, Requirements
from xtreemos.node.checkpoint.migration.source import MigrationSource


class Source(MigrationSource):
    """Has the software "new". The one other node has published "old", and does not meet the job's requirements."""

    def __init__(self):
        captures = SimpleNamespace(fingerprint=SimpleNamespace(value="new"), refresh=lambda: asyncio.sleep(0, "new"))
        saver = SimpleNamespace(
            jobs=SimpleNamespace(node="n1", spec_of=lambda _running: None),
            captures=captures,
            requirements=lambda *_job: asyncio.sleep(0, Requirements(bytes(ITEM_BYTES), ())),
        )
        super().__init__(saver, {}, None, None, None)
        self.other_has, self.calls = "old", 0

    @contextlib.asynccontextmanager
    async def pool(self, _vo):
        yield self

    async def others(self, *_query):
        return [SimpleNamespace(node="n2", facts={software_fingerprint.FACT: "old"})]

    async def call(self, *_request):
        self.calls += 1
        return {"alike": False, "fingerprint": self.other_has}

    def needs_capture(self):
        return asyncio.run(self.others_differ(SimpleNamespace(vo="demo")))


def test_a_node_that_has_since_got_the_same_software_needs_no_capture():
    source = Source()
    source.other_has = "new"
    assert not source.needs_capture()
    source.other_has = "old"
    assert [source.needs_capture(), source.needs_capture(), source.calls] == [True, True, 2]
