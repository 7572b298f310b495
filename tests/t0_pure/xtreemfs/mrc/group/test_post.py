"""Whose word a server that starts has to wait for."""

import pytest

from xtreemos.xtreemfs.model import MrcRecord, Standby
from xtreemos.xtreemfs.mrc.group.post import Note, standbys_of


@pytest.mark.parametrize(("noted_term", "nodes"), [(3, {"n2"}), (4, {"n2", "n3"}), (5, {"n2", "n3"})])
def test_standbys_that_were_noted_in_an_earlier_term_are_not_waited_for(noted_term, nodes):
    record = MrcRecord(node="n1", address="", keys=(), term=4, standbys=(Standby(node="n2", address=""),))
    assert standbys_of(record, Note(noted_term, ("n3",))) == nodes


def test_without_a_record_the_note_counts():
    assert standbys_of(None, Note(0, ("n3",))) == {"n3"}
    assert standbys_of(None, None) == set()
