"""Pages of a bucket that changes while they are read."""

import contextlib
import zlib
from unittest import mock

from hypothesis import given
from hypothesis import strategies as st

from xtreemos.errors import TryLater, UsageError
from xtreemos.fabric import snapshot

CHANGE = st.tuples(st.sampled_from("abcde"), st.none() | st.binary(max_size=2))


@given(st.lists(st.none() | CHANGE, max_size=40), st.sampled_from([0, 1, 100]))
def test_the_digest_agrees_exactly_if_the_reader_has_the_bucket(steps, deletions_max):
    """A step is a change, or None for the next page."""
    mirror, truth, read, cursor = snapshot.Mirror(), {}, {}, 0

    def live(rows):
        return {key: revision for key, revision, value in rows.values() if value is not None}

    with mock.patch.multiple(snapshot, PAGE_BYTES=30, DELETIONS_MAX=deletions_max):
        for revision, step in enumerate([*steps, None, None, None], 1):
            if step is None:
                page = mirror.page(cursor)
                read, cursor = read | {row[0]: row for row in page.rows}, page.revision
            else:
                truth[step[0]] = (step[0], revision, step[1])
                mirror.add(*truth[step[0]])
    assert (page.digest == snapshot.digest_of(live(read))) == (live(read) == live(truth))
    assert live(read) == live(truth) or deletions_max < 5


@given(st.binary(max_size=40))
def test_bad_requests_and_pages_are_refused(data):
    for read in (snapshot.Mirror().answer, snapshot.read_page, lambda plain: snapshot.read_page(zlib.compress(plain))):
        with contextlib.suppress(UsageError, TryLater):
            read(data)
