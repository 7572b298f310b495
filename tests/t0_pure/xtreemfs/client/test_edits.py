"""A mount's list of a job's edits. tests/t3_scenarios/test_moments.py has the real operations."""

from xtreemos.xtreemfs.client.jobs import edits


def test_the_change_of_another_writer_begins_a_new_edit():
    known = edits.Edits(0)
    for job, found_ns in (("a", 0), ("b", 1), ("a", 2), ("a", 3)):
        known.add(job, 7, found_ns=found_ns, left_ns=found_ns + 1, now_at=2)
    assert known.take("a", 1) == ([(7, 2, 4)], True)


def test_a_list_is_incomplete_if_an_edit_since_the_start_was_dropped(monkeypatch):
    monkeypatch.setattr(edits, "EDITS_MAX", 2)
    known = edits.Edits(0)
    for at, job in enumerate("aab", 1):
        known.add(job, at, found_ns=0, left_ns=9, now_at=at)
    assert [known.take("a", 1), known.take("b", 3)] == [([(2, 0, 9)], False), ([(3, 0, 9)], True)]


def test_a_job_with_very_many_edits_displaces_only_its_own(monkeypatch):
    monkeypatch.setattr(edits, "EDITS_MAX", 20)
    known = edits.Edits(0)
    for at, job in enumerate("a" + "b" * 100, 1):
        known.add(job, at, found_ns=0, left_ns=9, now_at=at)
    assert (known.take("a", 1), known.take("b", 1)[1]) == (([(1, 0, 9)], True), False)
