"""Sites with heads, in one lab: n1 is the core node (with n3); n2 is the head of site s2 (with n4). Each test leaves the lab whole."""

from __future__ import annotations

import json

import pytest

from kits.grid import until
from kits.sites import site_lab, vo_status


@pytest.fixture(scope="module")
def sites():
    with site_lab("sites", nodes=4, sites=2) as grid:
        yield grid


def test_a_site_has_its_own_fabric_and_manager_and_none_of_the_vos_keys(sites):
    listed = json.loads(sites.out("xos site list --json", node="n4"))
    assert listed == [{"site": "core", "heads": ["n1"], "nodes": 2}, {"site": "s2", "heads": ["n2"], "nodes": 2}]
    assert vo_status(sites, "n4")["server"] == "10.78.2.12:7602"
    assert vo_status(sites, "n2")["manager"]
    secrets = {path.name for path in sites.file("n2", "/var/lib/xtreemos/node").rglob("*.secret")}
    assert "head.secret" in secrets
    assert not secrets & {"issuing.secret", "root.secret", "grid.secret"}
    assert sites.out("xos run --on node==n2 -- hostname", node="n4").strip() == "n2"
    sites.out("cd /; xos wait $(xos sub --files none -- true)", node="n4")


def test_a_detached_job_runs_at_another_site_with_its_home_and_is_followed_from_there(sites):
    first = sites.out("cd; xos sub --on site==s2 -- sh -c 'hostname > crossed; exec sleep 600'").strip()
    until(lambda: sites.sh(f"test -s ~/crossed && xos ps {first} | grep running", node="n4").returncode == 0, "the job runs", 90)
    second = sites.out(f"cd; xos sub --after {first}:any -- sh -c 'cat crossed; rm crossed'", node="n4").strip()
    assert sites.sh(f"xos kill {first}; xos wait {first}", node="n4").returncode == 143
    assert sites.out(f"xos wait {second} && xos logs {second}").strip() in ("n2", "n4")
