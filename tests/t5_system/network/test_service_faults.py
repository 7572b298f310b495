"""Services on four nodes that are drained and lose their power; for `make soak`: XOS_SERVICE_CUTS says how often PostgreSQL's machine dies."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from kits.grid import Grid, own_lab, until
from kits.services import WEB, furnish

CUTS = int(os.environ.get("XOS_SERVICE_CUTS", "1"))
REQUESTS = int(os.environ.get("XOS_SERVICE_REQUESTS", "10000"))  # at least; the client asks until the last node was drained
POSTGRES = max(Path("/usr/lib/postgresql").glob("*/bin"), default=None)
OTHERS = "--on 'node!=n1'"
FETCH = "import urllib.request; print(urllib.request.urlopen('http://wiki:8080').read().decode(), end='')"
WRITER = """
n=0
until [ -e enough ]; do
    n=$((n + 1))
    PGCONNECT_TIMEOUT=15 psql -qh db -c "insert into t values ($n)" postgres 2>/dev/null && echo $n >>committed
done
"""

pytestmark = [pytest.mark.soak(case="service-faults"), pytest.mark.timeout(600 + 120 * CUTS)]


@pytest.fixture(scope="module")
def four():
    with own_lab(f"services{os.getpid()}", "--nodes", "4", "--core", "1", "--with", "forgetful-disk", timeout_s=400) as grid:
        yield grid


def nodes_of(grid: Grid, name: str) -> list[str]:
    return next(row["nodes"] for row in json.loads(grid.out("xos services --json")) if row["name"] == name)


def three_copies(grid: Grid) -> str:
    """Start the service, and return its jobs when one copy answers on each node. A copy is listed before it has opened its port."""
    jobs = grid.out(f"xos sub --name wiki --copies 3 {OTHERS} {WEB}").replace("\n", " ")
    until(lambda: len(nodes_of(grid, "wiki")) == 3, "three run")
    for node in nodes_of(grid, "wiki"):
        until(lambda node=node: grid.sh(f'xos run -n --node {node} -- python3 -c "{FETCH}"').stdout == f"{node}\n".encode(), f"{node} answers")
    return jobs


def asking(grid: Grid, least: int) -> None:
    grid.out(f"rm -f lost asking; xos run --node n1 -- python3 client.py http://wiki:8080 {least} </dev/null >lost 2>>/tmp/client.log & until [ -e asking ]; do sleep 0.1; done")


def answers(grid: Grid) -> list[float]:
    said = grid.out("touch enough; until [ -s lost ]; do sleep 0.1; done; cat lost; rm enough", timeout_s=600)
    print("lost, asked, longest wait:", said, grid.out("cat /tmp/client.log"))
    return list(map(float, said.split()))


def test_three_copies_lose_no_request_while_their_nodes_are_drained_in_turn_and_answer_after_a_power_cut(four):
    furnish(four)
    jobs = three_copies(four)
    asking(four, REQUESTS)
    for node in ("n2", "n3", "n4"):
        print(four.out("xos pause", user=None, node=node, timeout_s=120))
        until(lambda node=node: node not in nodes_of(four, "wiki"), "it is empty")
        four.out("xos pause --end", user=None, node=node)
    assert answers(four)[0] == 0
    four.out(f"xos kill {jobs}")  # not all that `xos ps` lists: the client may be just ending
    until(lambda: not nodes_of(four, "wiki"), "they have ended")
    three_copies(four)
    asking(four, 100)
    four.lab("kill", "n3")
    try:
        assert answers(four)[0] <= 1  # the one that was under way
        asking(four, 100)
        assert answers(four)[0] == 0
    finally:
        four.lab("start", "n3")
        four.kill_all()


def test_postgresql_keeps_every_commit_through_power_cuts(four):
    def committed() -> list[str]:
        return four.out("cat committed").split()

    four.out(f"{POSTGRES}/initdb -D db -A trust >/dev/null; : >committed", timeout_s=300)
    four.out(f"xos sub --name db --port 5432 --standby {OTHERS} -- sh -c 'rm -f db/postmaster.pid; exec {POSTGRES}/postgres -D db -k /tmp'")
    until(lambda: four.sh("xos run --node n1 -- psql -h db -c 'create table t (n int)' postgres").returncode == 0, "it answers", 120)
    four.out("cat >writer.sh; xos sub --node n1 -- sh writer.sh </dev/null", stdin=WRITER.encode())
    for _cut in range(CUTS):
        before = len(committed())
        until(lambda before=before: len(committed()) > before + 10, "it commits", 200)
        [node] = until(lambda: nodes_of(four, "db"), "it runs")
        four.lab("kill", node)
        before = len(committed())
        until(lambda before=before: len(committed()) > before + 1, "another one commits", 200)
        four.lab("start", node)
        until(lambda: all(row["state"] == "online" for row in json.loads(four.out("xos fs osds --json"))), "all are back", 120)
        until(lambda: "copy left" not in four.out("xos fs osds"), "all files have two copies", 300)
    told = committed()
    four.out("touch enough")
    assert set(told) <= set(four.out("xos run --node n1 -- psql -Ath db -c 'select n from t' postgres").split())
