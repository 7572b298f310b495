"""Detached jobs between three sites that are 50 ms apart: n1 is the core node, and n2, n3 and n4 are the sites s2, s3 and s4."""

from __future__ import annotations

import collections
import functools
import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from instruments.fsgrid import ask
from kits.grid import USER, until
from kits.sites import site_lab
from xtreemos.names import array_of

pytestmark = [pytest.mark.soak(case="site-jobs"), pytest.mark.timeout(900)]

HEADS = ("n2", "n3", "n4")
BURN_S = 0.1
TASK = f"""set -e
echo $XOS_JOB $(hostname) >> starts
until test -e go; do sleep 1; done
python3 -Sc 'import time\nwhile time.process_time() < {BURN_S}: pass'
"""
WAIT_S = 240


@pytest.fixture(scope="module")
def sites():
    with site_lab("site-jobs", nodes=4, sites=4, delay_ms=25) as grid:
        yield grid


def at(grid, node, script, user=USER):
    return grid.out(f"set -e; {script}", node=node, user=user, timeout_s=WAIT_S).strip()


def at_each(work):
    with ThreadPoolExecutor(len(HEADS)) as pool:
        return list(pool.map(work, HEADS))


def row_of(grid, job, node):
    return next(iter(json.loads(grid.sh(f"xos ps --json {job}", node=node).stdout or "[]")), {})


def wait_running(grid, job, node, on):
    until(lambda: (row := row_of(grid, job, node)) and (row["state"], row["node"]) == ("running", on), f"it runs on {on}", 90)


def test_a_mount_measures_the_round_trip_to_its_metadata_server(sites):
    at(sites, "n2", "ls ~")
    status = ask(sites.file("n2", "/run/xtreemos/fs/demo/mount.sock"), "fs.status")
    assert 50 <= status["mrcs"]["n1"]["round_trip_ms"] < 100


def test_jobs_of_two_origins_keep_their_files_on_one_node_and_one_migrates_through_three_sites(sites):
    loop = "sh -c 'until test -e stop; do echo $((i+=1)) >> count || exit 1; sleep 0.5; done; hostname'"
    job = at(sites, "n2", f"cd; xos sub --node n3 -- {loop}")
    wait_running(sites, job, "n4", on="n3")
    assert at(sites, "n4", "cd; j=$(xos sub --on site==s3 -- ls count); xos wait $j; xos logs $j") == "count"
    for target in ("n4", "n2", "n3"):
        at(sites, "n4", f"xos migrate {job} {target}")
        wait_running(sites, job, "n4", on=target)
    assert "n3" in at(sites, "n4", f"xos stat {job}")
    numbers = at(sites, "n4", f"cd; touch stop; xos wait {job}; cat count").split()
    assert numbers == [str(one + 1) for one in range(len(numbers))]


def test_a_service_a_parallel_job_and_a_repeated_job_work_from_another_site(sites):
    service = at(
        sites, "n2", "cd; echo hello > page; xos sub --on site==s3 --always --name web --port 8080 -- python3 -m http.server 8080"
    )
    until(lambda: sites.sh("xos run -- curl -s web:8080/page", node="n4").stdout == b"hello\n", "the service answers", 90)
    assert sites.sh(f"xos kill {service}; xos wait {service}", node="n4").returncode == 143
    failed = at(sites, "n2", "cd; xos sub -- test -e mended")
    assert sites.sh(f"xos wait {failed}", node="n4").returncode == 1
    at(sites, "n4", f"cd; touch mended; xos sub --again {failed}; xos wait {failed}")
    assert sites.sh("xos wait $(xos sub --on site==s3 -- no-such-program)", node="n2").returncode == 127
    at(sites, "n2", "cd; xos wait $(xos sub --on site==s3 --nodes 1 -- true)")


def test_a_service_gets_first_connections_while_its_origin_is_down(sites):
    serve = "xos sub --on site==s3 --always --name far --port 8080 --label pages -o far.log -- python3 -m http.server 8080"
    service = at(sites, "n2", f"cd; echo hello > page; {serve}")
    wait_running(sites, service, "n2", on="n3")
    sites.out("until grep -q 'has a receipt' /var/log/xtreemos/xosd.log; do sleep 0.5; done", node="n3", user=None)
    sites.lab("cut", "n2")
    try:
        assert at(sites, "n4", "xos run --node n4 -- curl -sS far:8080/page") == "hello"
        [listed] = json.loads(at(sites, "n4", "xos ps --json --label pages"))
        assert (listed["job"], listed["command"]) == (service, "python3 -m http.server 8080")
    finally:
        sites.lab("heal", "n2")
    until(lambda: not sites.sh(f"xos kill {service}", node="n4").returncode, "the origin is back", 90)


def test_three_sites_run_and_queue_jobs_for_each_other_without_the_core_and_usage_is_whole_afterwards(sites):
    bob = functools.partial(at, sites, user="bob")
    until(lambda: not sites.sh("cd /; xos fs home --site s2", user="bob").returncode, "the home is at s2", 90)
    at_each(lambda node: bob(node, "cd; xos run -- true"))
    sites.home("n2", "task", "bob").write_text(TASK)
    [shown] = json.loads(bob("n2", "xos nodes --json --where node==n2"))
    sub = f"xos sub --memory {int(shown['ledger']['capacity']['memory_bytes'] * 0.4) >> 20}M"  # two fit on a node
    sites.lab("kill", "n1")
    try:
        ring = dict(zip(HEADS, ("s3", "s4", "s2"), strict=True))
        arrays = at_each(lambda node: array_of(bob(node, f"cd; {sub} --on site=={ring[node]} --count 6 -- sh task").split()[0]))
        for node, array in zip(HEADS, arrays, strict=True):
            bob(node, f"until xos ps --json {array} | grep -q 'at site {ring[node]}, .* is full'; do sleep 1; done")
        sites.out(f"kill -9 {sites.pid('n3', 'xosd')}", node="n3", user=None)  # an origin and a host
        bob("n4", f"cd; touch go; xos wait {' '.join(arrays)}; rm go")
        spread = array_of(bob("n2", f"cd; {sub} --count 24 -- sh task").split()[0])
        bob("n2", f"cd; until test $(grep {spread} starts | cut -d' ' -f2 | sort -u | wc -l) = 3; do sleep 1; done; touch go")
        bob("n4", f"cd; xos wait $({sub} --after {spread} -- sh task)")
    finally:
        sites.lab("start", "n1")

    def listed_at_core():
        rows = [row for row in json.loads(sites.sh("xos ps -a --json", user="bob").stdout or "[]") if row["detached"]]
        return len(rows) == 3 * 6 + 24 + 1 and rows

    rows = until(listed_at_core, "the core lists all jobs", WAIT_S)
    assert {row["exit"]["code"] for row in rows} == {0}
    assert sorted(bob("n2", "cat ~/starts").splitlines()) == sorted(f"{row['job']} {row['node']}" for row in rows)
    for node, count in collections.Counter(row["node"] for row in rows).items():
        check_usage(sites, node, count * BURN_S)


def check_usage(grid, node, least_s):
    """The VO has what the node has counted."""
    [own] = [row for row in json.loads(grid.out("xos usage --here --json", node=node, user=None))["rows"] if "bob" in row["user"]]
    assert own["core_hours"] * 3600 >= least_s

    def is_whole():
        found = json.loads(grid.out("xos usage --by node --json", user="bob"))
        hours = sum(row["core_hours"] for row in found["rows"] if row["node"] == node)
        return hours == pytest.approx(own["core_hours"], rel=0.02) and node not in str(found["gaps"])

    until(is_whole, f"the VO has the usage of {node}", WAIT_S)
