"""How long an agent looks for a node."""

from __future__ import annotations

import pytest

from xtreemos.aem.agent.runs.foreground.patience import SAY_AFTER_S, Patience
from xtreemos.errors import PermissionRefused, RemoteError, Unreachable
from xtreemos.node.jobs.refusals import NodeFull

FULL = ("n1", RemoteError({"code": "node-full", "message": "node n1 has no free job slot"}))
AWAY = ("n2", Unreachable("n2 does not answer"))
NO = ("n3", PermissionRefused("no"))


def test_full_nodes_are_waited_for_without_end_and_the_user_is_told_once():
    one = Patience(0.0, 15.0)
    assert one.lasts([FULL, NO], 0.0)
    assert one.line(0.5) is None
    assert one.lasts([FULL, NO], 1000.0)
    assert one.line(1000.0) == "xos: all 1 matching nodes are full (n1: it has no free job slot; n3: no); waiting (Ctrl-C gives up)"
    assert one.line(2000.0) is None


def test_nodes_that_are_away_are_waited_for_a_while():
    one = Patience(0.0, 15.0)
    assert one.lasts([AWAY, NO], 1.0)
    assert "n2" in one.line(SAY_AFTER_S + 0.1)
    assert one.lasts([], 16.0)  # now they do not even answer the question
    assert not one.lasts([], 16.1)
    assert one.refusals == [AWAY, NO]


def test_who_refuses_is_not_asked_again():
    assert not Patience(0.0, 15.0).lasts([NO], 0.0)
    assert not Patience(0.0, 15.0).lasts([], 0.0)


def test_if_the_nodes_that_are_known_lack_the_folder_all_are_asked_once_more():
    one = Patience(0.0, 15.0)
    lacking = ("n1", RemoteError({"code": "folder-missing", "message": "no folder"}))
    assert one.lasts([lacking], 0.0)
    assert one.line(SAY_AFTER_S + 0.1) is None
    assert not one.lasts([lacking], 0.3)
    assert one.refusals == [lacking]


def test_a_program_that_was_lost_with_its_node_is_proof_that_nodes_match():
    one = Patience(0.0, 15.0, lost=["n2"])
    assert one.some_were_there
    assert one.lasts([], 1.0)
    assert one.line(SAY_AFTER_S + 0.1) == "xos: no contact with n2; waiting (Ctrl-C gives up)"
    assert not one.lasts([], 15.1)
    assert [(node, error.exit_code) for node, error in one.refusals] == [("n2", 75)]


def test_a_program_that_no_other_node_can_take_is_said_to_depend_on_the_one_that_is_gone_at_once_and_once():
    one = Patience(0.0, 15.0, lost=["n2"])
    assert one.look(["n1", "n2"]) is None
    assert one.look([]) == "xos: no other node can take it; waiting up to 15 s for n2 (Ctrl-C gives up)"
    assert one.only_lost_ones
    assert one.look(["n2"]) is None
    assert one.line(SAY_AFTER_S + 0.1) is None
    first = Patience(0.0, 15.0)
    assert first.look([]) is None
    assert not first.only_lost_ones


@pytest.mark.parametrize(
    ("wire", "is_reserved"),
    [
        (NodeFull("node n1 is booked in advance", is_reserved=True).to_wire(), True),
        (NodeFull("node n1 has no memory left: all is reserved by jobs").to_wire(), False),
        ({"code": "node-full", "message": "node n1 is reserved"}, True),  # from an earlier release
    ],
)
def test_a_reservation_is_told_from_a_full_node_by_a_field(wire, is_reserved):
    one = Patience(0.0, 15.0)
    assert one.lasts([("n1", RemoteError(wire))], 9.0)
    assert (one.line(9.0) == f"xos: {wire['message']}; waiting (Ctrl-C gives up)") == is_reserved
