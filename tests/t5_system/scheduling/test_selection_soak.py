"""Three sites, 50 ms apart: n1 (core) with n4, the head n2 with n5, and the head n3. The tests run in order and use the lab up."""

from __future__ import annotations

import json

import pytest

from kits.grid import Shell, until
from kits.sites import SETTLE_S, site_lab, wait_on_fabric

pytestmark = [pytest.mark.soak(case="selection"), pytest.mark.timeout(400)]

FETCH = """xos run --files none -- python3 -c "import urllib.request as u; print(u.urlopen('http://{}:8000').status)" """


@pytest.fixture(scope="module")
def sites():
    with site_lab("selection", nodes=5, sites=3, delay_ms=25) as grid:
        for node in ("n1", "n3", "n5"):
            until(lambda node=node: len(json.loads(grid.out("xos nodes --json", node=node))) == 5, "all sites", SETTLE_S)
        yield grid


def test_a_job_migrates_to_another_site_if_its_own_has_no_node_for_it(sites):
    sites.out("xos trust all", node="n5", user=None)
    sites.out("setsid xos run --keep --on 'node==n3 or node==n5' -- sleep 600 </dev/null >/dev/null 2>&1 &", node="n3")
    (row,) = until(lambda: [one for one in sites.ps() if one["state"] == "running"], "the job, seen from a third site")
    assert "from n3 to n5" in sites.out(f"xos migrate {row['job']} 2>&1", node="n3")
    sites.out(f"xos kill {row['job']}")


def test_a_job_goes_to_another_site_if_its_own_is_full(sites):
    memory = json.loads(sites.out("xos nodes --json"))[0]["memory"] * 6 // 10 >> 20
    job = sites.out(f"xos sub --node n3 --memory {memory}M -- sh -c 'touch up; exec sleep 600'", node="n3").strip()
    until(sites.home("n3", "up").exists, "the first job")
    assert sites.out(f"xos run --memory {memory}M -- hostname", node="n3").strip() != "n3"
    sites.out(f"xos kill {job}", node="n3")


def test_services_are_reached_from_another_site(sites):
    for name, share in (("open", "--share vo"), ("own", "")):
        sites.out(f"cd /; xos sub --files none --name {name} --port 8000 {share} -- python3 -m http.server 8000", node="n3")
        until(lambda name=name: sites.sh(f"cd /; {FETCH.format(name)}", node="n5").stdout == b"200\n", name, SETTLE_S)


def test_sites_find_each_other_without_the_core_after_their_heads_restart(sites):
    sites.out("xos attr set --node n3 data=genome")
    shell = Shell(sites, node="n5")
    try:
        shell.do("cd /")
        sites.lab("kill", "n1")
        for node, site in (("n2", "s2"), ("n3", "s3"), ("n5", "s2")):
            sites.out(f"kill -9 {sites.pid(node, 'xosd')}", node=node, user=None)
            wait_on_fabric(sites, node, site)
        until(lambda: "site=s3" in shell.do("xos nodes", SETTLE_S), "the other site", SETTLE_S)
        assert "no answer from n1" in shell.do("xos nodes 2>&1 | sed s/xos://", SETTLE_S)
        assert "n3" in shell.do("xos run --files none --on attr.alice.data==genome -- hostname", SETTLE_S).split()
        assert "n3" in shell.do("xos services", SETTLE_S).split()
        until(lambda: "200" in shell.do(FETCH.format("open"), SETTLE_S).split(), "the shared service", SETTLE_S)
    finally:
        shell.end()
