"""A node watches its site's copy of the registry while a recovery fills that anew."""

import asyncio

from xtreemos.fabric.kv import Deleted, Entry, Synced
from xtreemos.node.sites.copying import COMPLETE_KEY, across_copies

KEYS = ("erased.dave", "user.alice", "user.bob", COMPLETE_KEY)
DAVE, ALICE, BOB, COMPLETE = WHOLE = [Entry(key, b"1", number) for number, key in enumerate(KEYS, 1)]


def deleted(*events, known=()):
    async def watch():
        for event in events:
            yield event

    async def read():
        return [event.key async for event in across_copies(watch(), known) if isinstance(event, Deleted)]

    return asyncio.run(read())


def test_a_key_is_not_deleted_because_it_has_not_been_copied_yet():
    partial = (*WHOLE, Synced(4), *(Deleted(key, 0) for key in sorted(KEYS)), Synced(0), DAVE, Synced(1), ALICE)
    assert deleted(*partial) == []
    assert deleted(*partial, COMPLETE) == [BOB.key]


def test_deletions_in_a_complete_bucket_are_passed_on():
    assert deleted(*WHOLE, Synced(4), Deleted(BOB.key, 5)) == [BOB.key]
    assert deleted(*WHOLE, Synced(4), Deleted(BOB.key, 0), Synced(9)) == [BOB.key]


def test_a_new_watch_reports_the_keys_that_have_gone_since_the_last():
    assert deleted(COMPLETE, DAVE, ALICE, Synced(4), known=KEYS) == [BOB.key]
