"""The plan of a lab: names, sites, addresses, records."""

from __future__ import annotations

import json
from dataclasses import replace
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from xtreemos.cli import lab as cli
from xtreemos.errors import UsageError
from xtreemos.lab import enter
from xtreemos.lab import lab as labs
from xtreemos.lab.enter import Request, parse
from xtreemos.lab.model import UNKIND, LabError, NoSuchNode, Running, hosts_file, lab_from_json, next_node, plan


@given(st.integers(1, 200), st.integers(1, 50))
def test_every_node_has_an_address_of_its_own_in_its_site(nodes, sites):
    if sites > nodes:
        with pytest.raises(UsageError):
            plan("l", nodes, sites)
        return
    lab = plan("l", nodes, sites)
    assert len({node.address for node in lab.nodes}) == nodes
    assert {node.site for node in lab.nodes} == set(range(1, sites + 1))
    assert all(node.address.startswith(f"10.78.{node.site}.") for node in lab.nodes)
    assert all(int(node.address.rpartition(".")[2]) < 255 for node in lab.nodes)


@pytest.mark.parametrize(("nodes", "core"), [(1, 1), (2, 1), (3, 3), (9, 3)])
def test_three_nodes_are_core_if_there_are_three(nodes, core):
    assert [node.core for node in plan("l", nodes, 1).nodes] == [True] * core + [False] * (nodes - core)


@pytest.mark.parametrize(("nodes", "sites", "core"), [(0, 1, None), (201, 1, None), (3, 4, None), (3, 0, None), (3, 1, 2), (2, 1, 3)])
def test_impossible_plans_are_refused(nodes, sites, core):
    with pytest.raises(UsageError):
        plan("l", nodes, sites, core)


@pytest.mark.parametrize("name", ["", "A", "a/b", "..", "a b", "-a", "a" * 32, "a\n"])
def test_bad_lab_names_are_refused(name):
    with pytest.raises(UsageError):
        plan(name, 1, 1)


def test_record_survives_json():
    lab = plan("l", 3, 2)
    lab = replace(lab.with_node(replace(lab.nodes[1], init=Running(7, 9))), switch=Running(3, 4), ready=True)
    lab = replace(lab, unkind=UNKIND)
    assert lab_from_json(json.loads(json.dumps(lab.to_json()))) == lab


def test_record_from_before_labs_could_be_unkind_opens():
    record = plan("l", 1, 1).to_json()
    del record["unkind"]
    assert lab_from_json(record).unkind == ()


def test_record_of_another_version_is_refused():
    with pytest.raises(LabError):
        lab_from_json({**plan("l", 1, 1).to_json(), "version": 0})


def test_added_node_takes_the_next_number_and_is_never_core():
    lab = plan("l", 1, 1)
    node = next_node(lab)
    assert (node.name, node.core, node.site) == ("n2", False, 1)
    with pytest.raises(UsageError):
        next_node(lab, "s2")


def test_hosts_file_names_every_node():
    lab = plan("l", 3, 3)
    assert "10.78.2.12 n2\n" in hosts_file(lab, lab.nodes[0])
    with pytest.raises(NoSuchNode):
        lab.node("n4")


@pytest.mark.parametrize(
    ("words", "request_"),
    [
        (["n1", "--", "ls", "-l"], Request("n1", ("ls", "-l"))),
        (["n1", "--user", "alice", "--name", "x", "--", "a", "--", "b"], Request("n1", ("a", "--", "b"), "alice", "x")),
        (["--name=x", "n1", "--user=bob", "--", "a"], Request("n1", ("a",), "bob", "x")),
        (["n1", "ls"], None),
        (["--help"], None),
        (["n1", "--"], None),
        (["n1", "--wrong", "--", "a"], None),
        (["--user", "--", "a"], None),
    ],
)
def test_fast_parser_takes_the_plain_forms_and_leaves_the_rest(words, request_):
    assert parse(words) == request_


def test_other_nodes_are_invited_when_the_core_nodes_carry_the_fabric(monkeypatch):
    product = Mock()
    monkeypatch.setattr(labs, "product", product)
    monkeypatch.setattr(labs, "store", Mock())
    monkeypatch.setattr(labs, "_speaker", lambda lab: lab.nodes[0])
    labs._make_grid(plan("l", 4, 1), print)
    steps = [name for name, *_ in product.method_calls if name in {"invite_node", "wait_ready"}]
    assert steps == ["invite_node", "invite_node", "wait_ready", "invite_node", "wait_ready"]


def test_what_a_log_in_warns_of_is_passed_on(tmp_path, capfd):
    (tmp_path / "xos").write_text("#!/bin/sh\necho welcome; echo 'xos: your home is not there' >&2\n")
    (tmp_path / "xos").chmod(0o755)
    enter._log_in(Request("n1", (), "alice"), {"PATH": str(tmp_path)}, {"alice": "secret"})
    assert capfd.readouterr() == ("", "xos: your home is not there\n")


def test_with_adds_to_unkind(monkeypatch):
    monkeypatch.setattr(labs, "up", up := Mock(return_value=[]))
    cli.up(unkind=True, with_=["gpus", "firewall"])
    assert up.call_args.kwargs["unkind"] == [*UNKIND, "gpus"]
