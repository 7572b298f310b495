"""Site, owner and labels of machines, as administrators and members use them."""

from __future__ import annotations

import json
import os

import pytest

from kits.grid import until
from xtreemos.node.vo.runtime import load_credential

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="a lab needs root")


def certified(grid, node):
    return load_credential(grid.file(node, "/var/lib/xtreemos/node/vo/demo")).attested


@pytest.fixture
def n2_at_s2(grid):
    """The lab's n2, which is of site s1 and owner org1, is at another site and has another owner and a label."""
    said = grid.out("xos vo resource set n2 --site s2 --owner uni-b --label audited")
    assert said == "n2 has site s2, owner uni-b, labels audited\n"
    until(lambda: certified(grid, "n2").site == "s2", "n2 has renewed its certificate")
    yield
    grid.out("xos vo resource set n2 --site s1 --owner org1 --no-labels")
    until(lambda: certified(grid, "n2").site == "s1", "n2 has renewed its certificate")


@pytest.mark.story
def test_a_change_reaches_the_certificate_and_ends_no_job(grid, request):
    listed = json.loads(grid.out("xos vo resource list --json"))
    assert [(row["site"], row["owner"], row["labels"]) for row in listed] == [("s1", "org1", [])] * 2
    job = grid.out(
        "rm -f attested-*; xos sub --node n2 -- sh -c 'touch attested-runs; until [ -e attested-go ]; do sleep 0.1; done'"
    ).strip()
    until(grid.home("n1", "attested-runs").exists, "the job runs")
    request.getfixturevalue("n2_at_s2")
    assert "site=s2  owner=uni-b  labels=audited" in grid.out("xos vo resource list")
    grid.out(f"touch attested-go; xos wait {job} && rm attested-*")


def test_on_and_nodes_go_by_attested_values(grid, n2_at_s2):
    assert (
        grid.out("xos run -n --on 'site==s2 and label==audited' -- hostname; xos run -n --on 'owner!=uni-b' -- hostname")
        == "n2\nn1\n"
    )
    assert grid.out("job=$(xos sub -n --on 'owner==uni-b' -- hostname); xos wait $job; xos logs $job") == "n2\n"
    head, first, second = grid.out("xos nodes").splitlines()
    at = head.index("ATTESTED")
    assert (first[at:], second[at:]) == ("site=s1 owner=org1", "site=s2 owner=uni-b labels=audited")
    [row] = json.loads(grid.out("xos nodes --json --where site==s2"))
    assert row["attested"] == {"site": "s2", "owner": "uni-b", "labels": ["audited"]}
    done = grid.sh("xos run -n --on site==s3 -- true; xos run -n --nodes 2 --on site==s1 -- true")
    assert done.stderr.decode().splitlines() == [
        "xos: no node matches 'site==s3'; they have site s1 or s2",
        "xos: the job wants 2 nodes, and 1 can take it; see `xos nodes`",
    ]
    job = grid.out("xos sub -n --on site==s2 -- sleep 1000").strip()
    try:
        until(lambda: grid.row(job)["state"] == "running", "the job runs")
        refused = grid.sh(f"xos migrate {job} n1")
        assert b"node n1 does not match 'site==s2'; the VO attests site s1, owner org1" in refused.stderr
    finally:
        grid.out(f"xos kill {job}")


STANDING = """
xos vo standing-on site==s2
for _ in 1 2 3; do xos run -n -- hostname; done
xos run -n -- xos run -n -- hostname
job=$(xos sub -n -- hostname); xos wait $job; xos logs $job
python3 -c 'import socket, xtreemos.futures as f; print(f.Grid().submit(socket.gethostname).result())'
xos nodes | grep outside | cut -c1-2
xos run -n --node n1 -- true 2>&1
xos run -n -- xos run -n --node n1 -- true 2>&1
xos sub -n --node n1 -- true 2>&1
xos reserve --nodes 2 --time 1m 2>&1
"""


def test_repeated_queries_all_hold_and_a_job_that_cannot_start_is_not_submitted(grid, n2_at_s2):
    done = grid.sh(
        """xos nodes --json --where site==s1 --where 'cpus>=1' | grep -c '"node":'
        xos run -n --on site==s1 --on 'cpus>=1' --node n2 -- true; echo $?
        xos sub -n --on site==s1 --on 'cpus>=1' --node n2 -- true; echo $?
        xos reserve --on site==s1 --on 'cpus>=1' --nodes 2 --time 1m
        xos sub -n --files rse:rw --files home:ro -- true
        xos fs mkvol t5-new >/dev/null && xos wait $(xos sub -n --files t5-new:rw --files home:ro -- touch /xos/*/t5-new/.); echo $?
        xos fs rmvol --yes t5-new >/dev/null"""
    )
    assert done.stdout.decode().split() == ["1", "75", "75", "0"], done.stderr
    assert [line.partition(";")[0] for line in done.stderr.decode().splitlines()] == [
        *["xos: node n2 does not match '(site==s1) and (cpus>=1)'"] * 2,
        "xos: the reservation wants 2 nodes, and 1 answer that match and know reservations",
        "xos: --files: there is no volume rse",
    ]


def test_a_standing_on_holds_for_jobs_children_and_other_log_ins_until_it_is_cleared(grid, n2_at_s2):
    try:
        lines = grid.sh(STANDING).stdout.decode().splitlines()
        assert lines[:8] == ["your jobs run only on nodes with: site==s2", *["n2"] * 6, "n1"], lines
        assert lines[8:] == [
            *["xos: node n1 does not match 'site==s2'; it has site s1"] * 3,
            "xos: the reservation wants 2 nodes, and 1 answer that match and know reservations; see `xos nodes`",
        ]
        assert b"does not match 'site==s2'" in grid.sh("xos run -n --node n1 -- true", node="n2").stderr
        assert grid.out("xos run -n --node n1 -- hostname", user="bob") == "n1\n"
    finally:
        assert grid.out("xos vo standing-on --clear") == "you have no standing --on\n"
    for node in ("n1", "n2"):
        until(lambda node=node: grid.sh("xos run -n --node n1 -- true", node=node).returncode == 0, "every log-in knows")


def test_a_large_file_draws_foreground_and_detached_jobs_to_its_site(grid, n2_at_s2):
    large = "/xos/demo/t5-near/large.dat"

    def why(words):
        return json.loads(grid.out(f"xos {words}"))

    def is_drawn():
        return why(f"run --why --json -- wc -c {large}")["scorer"] == "at_the_site_of_its_data"

    def drawn_job():
        job = grid.out(f"xos sub -n --time 1h -- true {large}").strip()
        grid.out(f"xos wait {job}")
        found = why(f"ps --json --why {job}")
        return found if found["scorer"] == "at_the_site_of_its_data" else None

    try:
        until(lambda: grid.sh("xos fs mkvol t5-near --copies 1 --disks site==s2").returncode == 0, "the volume is made")
        until(lambda: grid.sh(f"echo text >{large} && truncate -s 65M {large} && sync {large}").returncode == 0, "the file is made")
        until(is_drawn, "the agent knows the layout and the site")
        assert grid.out(f"xos run -n -- sh -c 'hostname; : {large}'") == "n2\n"
        found = until(drawn_job, "the manager knows the site")
        assert found["nodes"] == ["n2"]
        assert {need["option"]: need["source"] for need in found["needs"] if need["value"]} == {"--time": "option", "data": "files"}
    finally:
        grid.sh("xos fs rmvol t5-near --force --yes")
