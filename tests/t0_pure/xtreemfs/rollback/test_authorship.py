"""Whether a file counts as shared, by the records of a job's mounts."""

import asyncio

import msgspec
import pytest

from kits.virtualtime import run_virtual
from xtreemos.foundation.datemarks import mark_of
from xtreemos.xtreemfs.client.jobs.rollback_authorship import AuthorshipRecorder
from xtreemos.xtreemfs.filetimes import TAGS, has_tag, interim, tagged
from xtreemos.xtreemfs.rollback.authorship import CLAIM_NS, IDLE_NS, Activity, Authorship, Tracker
from xtreemos.xtreemfs.rollback.undo_records import Depth, Old, StateAtRestorePoint, UndoRecord

FILE, OWN, AT_MOMENT, TAG = 7, 8, 100, 2000


def of(*activities):
    authorship = Authorship()
    for activity in activities:
        authorship.add(activity)
    return authorship


def writes(name, *pairs, until_ns=0):
    """Return the record of a mount on which the job has changed the file's mtime from the first of each pair to the second."""
    tracker = Tracker(name)
    for found_ns, left_ns in pairs:
        tracker.changed(FILE, found_ns, left_ns)
    return tracker.record(pairs[-1][1] + 1, until_ns)


def test_a_file_is_shared_if_another_program_wrote_before_between_or_after_the_jobs_writes():
    alone = of(writes("a", (100, 110), (110, 120), (120, 130)))
    assert [alone.is_shared(FILE, mtime_ns, [AT_MOMENT]) for mtime_ns in (100, 120, 130, 131)] == [False, False, False, True]
    assert of(writes("a", (105, 110))).is_shared(FILE, 110, [AT_MOMENT])
    assert of(writes("a", (100, 110), (115, 120))).is_shared(FILE, 120, [AT_MOMENT])


def test_the_interim_time_of_a_jobs_write_is_the_jobs_but_never_covers_another_programs_write():
    assert not of(writes("a", (100, 110))).is_shared(FILE, 109, [AT_MOMENT])
    assert of(writes("a", (109, 110))).is_shared(FILE, 110, [AT_MOMENT])


def test_the_parts_of_one_job_are_no_strangers_to_each_other():
    both = of(writes("p0", (100, 110), (120, 130)), writes("p1", (110, 120), (130, 140)))
    assert not both.is_shared(FILE, 140, [AT_MOMENT])
    assert not of(*both.summary()).is_shared(FILE, 140, [AT_MOMENT])


def test_the_open_claim_of_a_failed_node_covers_its_last_writes_and_no_later_ones():
    opened = writes("a", (100, 110), until_ns=150)
    assert [of(opened).is_shared(FILE, mtime_ns, [AT_MOMENT]) for mtime_ns in (140, 151)] == [False, True]
    closed = Tracker("a").record(120, 0)
    assert of(closed, opened).is_shared(FILE, 140, [AT_MOMENT])


def test_only_an_unrecorded_change_within_an_open_claim_rests_on_that_claim():
    failed = of(writes("a", (100, 110), until_ns=CLAIM_NS))
    assert [failed.is_only_claimed(FILE, one) for one in (110, 10**9, CLAIM_NS, CLAIM_NS + 1)] == [False, True, True, False]


def test_a_tag_delays_a_time_a_little_and_covers_only_that_time_and_its_interim_time():
    time_ns = tagged(10**18, TAG)
    assert 0 <= time_ns - 10**18 < TAGS
    assert [one for one in range(time_ns - 9, time_ns + TAGS - 9) if has_tag(one, TAG)] == [interim(0, time_ns), time_ns]


def test_a_write_gets_no_tag_while_that_would_hide_the_write_of_another_program():
    tracker = Tracker("a", TAG)
    tracker.noted(FILE, AT_MOMENT)
    by_another_part = tagged(10**6, TAG)
    assert [tracker.tag_for(FILE, found_ns) for found_ns in (0, AT_MOMENT, by_another_part, 105)] == [TAG, TAG, TAG, None]
    tracker.changed(FILE, 105, 110)
    assert [tracker.tag_for(FILE, found_ns) for found_ns in (0, 110)] == [None, None]
    tracker.recorded(tracker.record(111, 0))
    assert tracker.tag_for(FILE, 110) == TAG


def test_a_store_that_others_may_have_made_is_the_jobs_and_stays_marked():
    tracker = Tracker("a")
    tracker.maps_with_others(FILE)
    tracker.changed(FILE, AT_MOMENT, 110)
    tracker.recorded(first := tracker.record(111, 0))
    kept = of(*of(writes("b", (110, 120)), first).summary())
    assert (kept.mapped_by_others, kept.is_shared(FILE, 120, [AT_MOMENT])) == ({FILE}, False)
    assert not tracker.record(112, 0).mapped_by_others


def test_a_record_may_have_fewer_or_more_fields_than_its_reader_knows():
    for fields in (b'["a",1,2,[],[],[]]', b'["a",1,2,[],[],[],[],[7]]'):
        assert msgspec.json.decode(fields, type=Activity) == Activity("a", 1, 2)


def test_a_busy_jobs_last_claim_leaves_out_a_file_that_it_has_not_appended_to_lately():
    async def scenario():
        records, now_ns = [], [10**9]

        async def write(activity):
            records.append(activity)

        def shared(ino):
            return of(*of(*records).summary()).is_shared(ino, now_ns[0] + 1, [AT_MOMENT])

        recording = AuthorshipRecorder(write, lambda: now_ns[0], lambda ticking: ticking.close())
        recording.appends_to(FILE)
        now_ns[0] += IDLE_NS
        await recording.claim(OWN)
        assert (shared(FILE), shared(OWN)) == (True, False), "the node fails now, and another program writes"
        assert (recording.has_claim(FILE), recording.has_claim(OWN)) == (False, True)
        now_ns[0] += 1
        await recording.claim(FILE)
        assert (recording.has_claim(FILE), shared(FILE)) == (True, False), "the job's own last write is rolled back"

    asyncio.run(scenario())


def recording_with(delays_s):
    """Return a recording whose records take so long, the last delay for ever, and a judge of a change that is made after some seconds."""
    records, loop = [], asyncio.get_running_loop()

    def now_ns():
        return int((1000 + loop.time()) * 10**9)

    async def write(activity):
        await asyncio.sleep(delays_s[min(len(records), len(delays_s) - 1)])
        records.append(activity)

    def is_own(after_s=0):
        return not of(*records).is_shared(FILE, now_ns() + after_s * 10**9, [AT_MOMENT])

    return AuthorshipRecorder(write, now_ns, asyncio.ensure_future), is_own


@pytest.mark.parametrize("delays_s", [[60, 0.01], [60, 20, 0.01], [600, 300, 0.01], [5], [4, 9, 30]])
def test_a_change_is_claimed_however_slow_the_records_are(delays_s):
    async def scenario():
        recording, is_own = recording_with(delays_s)
        await asyncio.wait_for(recording.claim(FILE), 1000)
        assert (is_own(), is_own(after_s=7)) == (True, False)

    run_virtual(scenario())


def test_a_claim_lasts_as_long_as_a_change_is_under_way():
    async def scenario():
        recording, is_own = recording_with([0.01])
        recording.appends_to(FILE)
        await recording.claim(FILE)
        with recording.changing(FILE):
            await asyncio.sleep(60)
            assert is_own()
        await asyncio.sleep(5)
        assert not is_own()

    run_virtual(scenario())


def test_a_time_that_the_job_has_set_does_not_cover_the_writes_of_others():
    tracker = Tracker("a")
    tracker.changed(FILE, AT_MOMENT, 5, is_set=True)
    tracker.changed(FILE, 5, 200)
    assert [of(tracker.record(201, 0)).is_shared(FILE, mtime_ns, [AT_MOMENT]) for mtime_ns in (200, 150)] == [False, True]


def test_files_are_rolled_back_if_a_mount_of_an_earlier_version_has_followed_the_job():
    then, old = StateAtRestorePoint(), Old(FILE, Depth.LENGTH, 0o100600, AT_MOMENT)
    then.add(1, UndoRecord("v", ((1, b"log"),), old, tracked=True))
    assert then.is_shared(FILE, 200)
    assert then.add(2, UndoRecord("v", ((1, b"log"),), old)), "its segment must be kept"
    assert not then.is_shared(FILE, 200)


def test_the_mark_of_a_copied_folder_is_no_write_and_hides_none():
    now = 1_800_000_000 * 10**9
    job = of(writes("a", (0, now), (now, now + 10), (mark_of(now + 10), now + 20)))
    assert [job.is_shared(FILE, mark_of(now + late)) for late in (10, 15, 20, 21)] == [False, True, False, True]
