"""What a node says of itself, measured on folders that the test makes."""

from __future__ import annotations

from xtreemos.aem.scheduling.attributes import probe_all
from xtreemos.foundation.attributes import ATTRIBUTES
from xtreemos.foundation.linux import machine_facts
from xtreemos.foundation.query import parse


def test_runtimes_are_those_on_the_path(tmp_path, monkeypatch):
    for name, mode in (("julia", 0o755), ("java", 0o644), ("unknown", 0o755)):
        (tmp_path / name).touch(mode)
    monkeypatch.setenv("PATH", str(tmp_path))
    found = machine_facts.static_facts("n1", tmp_path, tmp_path / "tags")
    assert (found["runtimes"], found["tags"]) == (["julia"], [])


def test_tags_are_the_owner_s_words_and_can_be_asked_for(tmp_path):
    tags = tmp_path / "tags"
    tags.write_text("gpu-lab scratch # not this\n\nlicence:matlab gpu-lab b\u00e4d a=b " + "x" * 65)
    found = machine_facts.static_facts("n1", tmp_path, tags)
    assert found["tags"] == ["gpu-lab", "licence:matlab", "scratch"]
    assert parse("tags==licence:matlab and cpus>=1 and memory>=1M").matches(found)
    assert not parse("tags==not").matches(found)


def test_live_facts_are_within_the_static_ones(tmp_path):
    static, live = machine_facts.static_facts("n1", tmp_path, tmp_path / "tags"), machine_facts.live_facts(tmp_path)
    assert 0 < live["memory_free"] <= static["memory"]
    assert 0 <= live["disk_free"] <= static["disk"]
    assert live["load"] >= 0


def test_every_attribute_is_known_to_those_who_check_queries(tmp_path):
    said = machine_facts.static_facts("n1", tmp_path, tmp_path / "tags").keys() | machine_facts.live_facts(tmp_path).keys()
    said |= probe_all().keys() & ATTRIBUTES.keys()  # an agent learns the other names from the nodes
    assert ATTRIBUTES.keys() - said == {
        "users", "reachable", "busy", "checkpoints", "layers", "trusts", "trees", "spreads", "clock_off", "relayed", "parallel", "serves", "services", "reservations", "part_addresses",
        "file_scopes", "site", "owner", "labels", "images", "software", "gpus", "gpu_cards", "gpus_busy", "containers", "rdma",
        "temporary_vos", "isolation", "owner_rules", "wide_parallel", "drained", "troubles",
        "programs", "folders", "folder_ids", "cluster", "rootless", "takes_limits", "grid_home", "group", "time_left", "pilot_time",
            "personal_grid", "whole_cores", "console", "gpu_checkpoints",
    }, "these are the daemon's"  # fmt: skip
    assert not said - ATTRIBUTES.keys()
