"""Sites over their life: three heads and the loss of one, a lost single head, relays, new keys. These are cases of the soak."""

from __future__ import annotations

import json
import os

import pytest

from kits.grid import own_lab, until
from kits.sites import SETTLE_S, site_lab, submit, vo_status, wait_on_fabric, wait_running

pytestmark = [pytest.mark.soak, pytest.mark.timeout(900)]

SITE_FOLDER = "/var/lib/xtreemos/node/vo/demo/site"


def plain_lab(name: str, nodes: int, *options: str):
    """All machines are attested at s1, which has no heads yet."""
    return own_lab(f"t5-{os.getpid()}-{name}", "--core", "1", "--nodes", str(nodes), *options, timeout_s=300)


def create(grid, *heads: str) -> None:
    for head in heads:
        grid.out("xos site allow s1", node=head, user=None)
    grid.out("xos site create s1", timeout_s=150)


def manager_of(grid) -> str | None:
    return next((one["node"] for one in json.loads(grid.out("xos site show s1 --json"))["heads"] if one["jobs"] is not None), None)


def test_three_heads_keep_the_queue_through_the_loss_of_one_and_after_its_replacement_of_another():
    with plain_lab("heads", 5) as grid:
        create(grid, "n2", "n3", "n4")
        wait_on_fabric(grid, "n5", "s1")
        job = submit(grid, "n5", "--node n5 -- sleep 1000")
        wait_running(grid, "n5", job)
        lost = until(lambda: manager_of(grid))
        grid.lab("kill", lost)
        second = until(lambda: manager_of(grid), "another head runs the manager", SETTLE_S)
        grid.out(f"xos wait {submit(grid, 'n5', '--node n5 -- true')}", node="n5")

        grid.out("xos site allow s1", node="n5", user=None)
        grid.out(f"xos site replace s1 {lost} n5", timeout_s=150)
        grid.lab("kill", second)
        until(lambda: manager_of(grid), "the new head is part of the quorum", SETTLE_S)
        assert grid.sh(f"xos kill {job}; xos wait {job}", node="n5").returncode == 143

        grid.lab("start", lost)
        until(lambda: not grid.file(lost, SITE_FOLDER).exists(), "the replaced head deletes the site's keys", SETTLE_S)
        wait_on_fabric(grid, lost, "s1")
        assert not vo_status(grid, lost)["head"]


def test_a_lost_single_head_is_replaced_and_a_removed_site_returns_to_the_core():
    with plain_lab("lost", 3) as grid:
        assert b"its owner has not agreed" in grid.sh("xos site create s1 --head n2").stderr
        create(grid, "n2")
        wait_on_fabric(grid, "n3", "s1")
        wait_running(grid, "n3", submit(grid, "n3", "--node n3 -- sleep 1000"))
        assert b"have not ended: 1" in grid.sh("xos site remove s1").stderr

        grid.out("xos site deny", node="n2", user=None)
        until(lambda: not grid.pid("n2", "nats-server"), "the owner's word stops the server")
        grid.out("xos site allow s1", node="n3", user=None)
        assert b"--force" in grid.sh("xos site replace s1 n2 n3").stderr
        grid.out("xos site replace s1 n2 n3 --force", timeout_s=150)
        wait_on_fabric(grid, "n2", "s1")
        until(lambda: not json.loads(grid.sh("xos status --json", node="n3", user=None).stdout)["jobs"], "the orphan is killed")
        grid.out(f"xos wait {submit(grid, 'n3', '--node n2 -- true')}", node="n3")

        grid.out("xos site remove s1")
        for node in ("n2", "n3"):
            wait_on_fabric(grid, node, "core")
            assert not grid.file(node, SITE_FOLDER).exists()
            assert not grid.pid(node, "nats-server")
        grid.out(f"xos wait {submit(grid, 'n3', '--node n2 -- true')}", node="n3")


def test_a_head_relays_for_its_nodes_and_a_node_that_leaves_the_site_finishes_its_jobs():
    with plain_lab("relay", 3, "--with", "routers") as grid:
        create(grid, "n2")
        wait_on_fabric(grid, "n3", "s1")
        until(lambda: vo_status(grid, "n3")["relays"] == ["10.78.1.12:7601"], "n3 has a line to its head")
        assert grid.out("xos run --node n3 -- hostname", node="n2") == "n3\n"
        job = submit(grid, "n2", "--node n3 -- sleep 1000")
        wait_running(grid, "n2", job)
        grid.out("xos vo resource set n3 --site elsewhere")
        wait_on_fabric(grid, "n3", "core")
        assert grid.sh(f"xos kill {job}; xos wait {job}", node="n2").returncode == 143


def test_a_site_has_topics_follows_new_keys_of_the_vo_and_ends_when_its_head_leaves():
    with site_lab("keys", nodes=2, sites=2) as grid:
        publish = "xos run --node n2 -- python3 /run/xos/app/xtreemos/topics.py pub news hello"
        talk = f"timeout 50 xos topic -n 1 news & while kill -0 $! 2>&-; do {publish}; done"
        assert "hello" in grid.out(talk, node="n2")
        grid.out("xos vo renew demo --new-keys", user=None)
        until(lambda: grid.sh("xos nodes", node="n2").returncode, "the old session is void at the site", SETTLE_S)
        grid.sh("xos logout", node="n2")
        until(
            lambda: not grid.sh("cd /; xos run --files none --node n2 -- true", node="n2").returncode, "a new one works", SETTLE_S
        )
        grid.out("xos leave demo --purge --discard-data --yes", node="n2", user=None)
        until(lambda: not grid.pid("n2", "nats-server"), "its server stops")
        assert not grid.file("n2", SITE_FOLDER).exists()
        grid.sh("xos logout")
        assert [row["site"] for row in json.loads(grid.out("xos site list --json"))] == ["core"]
