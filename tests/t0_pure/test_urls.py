"""Whole names."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from xtreemos import urls


@given(st.sampled_from(["demo", "a-b_1"]), st.sampled_from(urls.AREAS), st.text())
def test_a_name_is_read_as_it_is_written(vo, area, path):
    name = urls.Name(vo, area, path)
    assert urls.parse(str(name), area) == name
    assert urls.short(str(name), area, lambda: vo) == path


def test_a_short_name_asks_for_no_vo():
    assert urls.short("sim.>", "topics", pytest.fail) == "sim.>"


@pytest.mark.parametrize(
    "text", ["xos://", "xos://demo", "xos://demo/jobs/j1", "xos://demo/topicsx", "xos://../topics/a", "xos:///topics/a"]
)
def test_what_names_something_else_is_refused(text):
    with pytest.raises(ValueError, match="write xos://VO/topics/NAME"):
        urls.parse(text, "topics")


def test_what_is_of_another_vo_is_refused():
    with pytest.raises(ValueError, match="is of VO chem, and this is VO demo"):
        urls.short("xos://chem/objects/a", "objects", lambda: "demo")


def test_the_name_of_a_file_does_not_lead_out_of_its_vo():
    texts = ("xos://demo/files/data/a#1", "xos://demo/files//../../etc", "data:a")
    assert [urls.file_path(text, "/xos") for text in texts] == ["/xos/demo/data/a#1", "/xos/demo/etc", "data:a"]
