"""What `xos vo node remove` warns of."""

import asyncio
from unittest import mock

import pytest

from xtreemos.cli.vo import node_removal
from xtreemos.errors import Unreachable
from xtreemos.foundation.values.attested_attributes import Attested
from xtreemos.vo.errors import NoSuchMember


def test_the_forgotten_values_are_printed_as_options_of_a_new_token(capsys):
    node_removal.note_forgotten("n3", Attested(site="s1", labels=("a", "b")).row())
    assert capsys.readouterr().err.endswith("xos vo node invite --site s1 --label a --label b\n")


@pytest.mark.parametrize(
    ("answer", "said"),
    [
        ({"files": 2, "bytes": 10, "silent": []}, "xos: 2 files (10B) have no readable replica outside n3"),
        ({"files": 2, "bytes": 10, "silent": ["n1"]}, "at least 2 files"),
        ({"files": 0, "bytes": 0, "silent": ["n1"]}, "could not be counted"),
        (Unreachable("no mount"), "could not be counted"),
        ({"files": 0, "bytes": 0, "silent": []}, ""),
    ],
)
def test_only_replicas_are_warned_of_and_no_answer_is_not_taken_for_none(monkeypatch, capsys, answer, said):
    monkeypatch.setattr(node_removal, "ask", mock.AsyncMock(side_effect=[answer]))
    asyncio.run(node_removal.note_only_replicas(["n3"], None))
    out, err = capsys.readouterr()
    assert (out, said in err, bool(err)) == ("", True, bool(said))
    monkeypatch.setattr(node_removal, "ask", mock.AsyncMock(side_effect=[answer]))
    is_counted = isinstance(answer, dict) and not answer["silent"]
    assert asyncio.run(node_removal.files_at_stake(["n3"], None)).startswith(f"the {answer['files']} " if is_counted else "files")


@pytest.mark.parametrize(("error", "removed"), [(NoSuchMember("no n3"), ["n2", "n4"]), (Unreachable("no core node"), ["n2"])])
def test_only_an_outage_stops_a_removal_of_several_nodes_and_the_files_of_the_removed_ones_are_counted_together(
    monkeypatch, capsys, error, removed
):
    monkeypatch.setattr(node_removal.vo_members, "ask", mock.AsyncMock(side_effect=[{}, error, {}]))
    monkeypatch.setattr(node_removal, "ask", count := mock.AsyncMock(return_value={"files": 2, "bytes": 10, "silent": []}))
    with pytest.raises(type(error)):
        asyncio.run(node_removal.remove(["n2", "n3", "n4"], {}, None))
    out, err = capsys.readouterr()
    assert [line.split()[0] for line in out.splitlines()] == removed
    assert "the removal of n3" in err
    count.assert_awaited_once_with(None, "onlyat", node="n2", others=removed[1:])
