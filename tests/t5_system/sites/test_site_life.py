"""Sites over their life: three heads and the loss of one, a lost single head, relays, new keys. These are cases of the soak."""

from __future__ import annotations

import contextlib
import json
import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from kits import former_head
from kits.grid import Shell, own_lab, until
from kits.laptop import added
from kits.sites import SETTLE_S, core_cut_off, site_lab, submit, vo_status, wait_on_fabric, wait_running

pytestmark = [pytest.mark.soak(case="site-heads"), pytest.mark.timeout(900)]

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
        former = former_head.copy_of(grid, lost)
        grid.lab("kill", lost)
        second = until(lambda: manager_of(grid), "another head runs the manager", SETTLE_S)
        grid.out(f"xos wait {submit(grid, 'n5', '--node n5 -- true')}", node="n5")

        grid.out("xos site allow s1", node="n5", user=None)
        grid.out(f"xos site replace s1 {lost} n5", timeout_s=250)
        assert not former_head.opened(grid, "n5", former, former_head.copy_of(grid, "n5"))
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


@pytest.mark.parametrize("heads", [("n3",), ("n3", "n4", "n5")], ids=["one", "three"])
def test_a_sites_queue_returns_from_its_backup_and_no_suspension_is_undone(heads):
    with plain_lab(f"queue{len(heads)}", 2 + len(heads)) as grid:
        create(grid, *heads)
        wait_on_fabric(grid, "n2", "s1")
        running, away = (submit(grid, "n2", f"--node {node} -- sleep 1000") for node in ("n2", "n1"))
        guest, queued = submit(grid, "n1", "--node n2 -- sleep 1000"), submit(grid, "n2", f"--after {running}:any -- true")
        for node, job in (("n2", running), ("n2", away), ("n1", guest)):
            wait_running(grid, node, job)
        as_bob = "cd /; xos run --files none --node n2 -- true"
        grid.out(as_bob, node="n2", user="bob")
        assert b"no head of a site" in grid.sh("xos vo backup demo", node="n2", user=None).stderr
        assert "queue of site s1" in grid.out("xos vo backup demo", node="n3", user=None)

        later = submit(grid, "n1", "--node n2 -- sleep 2000")
        wait_running(grid, "n1", later)
        grid.out("xos vo suspend bob && xos fs mkvol new --site s1 && echo kept > /xos/demo/new/f && sync /xos/demo/new/f")
        for command in (f"xos down && rm -rf {SITE_FOLDER}/alone {SITE_FOLDER}/cluster*", "xos up"):
            with ThreadPoolExecutor() as pool:
                for done in [pool.submit(grid.out, command, node=head, user=None, timeout_s=120) for head in heads]:
                    done.result()
        until(lambda: "stream not found" in vo_status(grid, "n3").get("site_trouble", ""), "the head names its loss", SETTLE_S)
        assert b"does not serve" in grid.sh("xos vo backup demo", node="n3", user=None).stderr
        grid.out("xos vo recover demo", node="n3", user=None, timeout_s=150)

        until(lambda: manager_of(grid), "the site has a manager", SETTLE_S)
        for node, job in (("n2", running), ("n2", away), ("n1", guest)):
            wait_running(grid, node, job)
            assert grid.sh(f"xos kill {job}; xos wait {job}", node=node).returncode == 143
        grid.out(f"xos wait {queued} {submit(grid, 'n2', '--node n2 -- true')}", node="n2")
        assert b"has forgotten it" in grid.sh(f"xos wait {later}; xos stat {later}").stdout
        until(lambda: grid.sh("pgrep -xf 'sleep 2000'", node="n2", user=None).returncode, "the forgotten job is killed", SETTLE_S)
        assert grid.sh(as_bob, node="n2", user="bob").returncode
        assert grid.out("cd /xos/demo/new && echo more >> f && sync f && cat f", node="n2") == "kept\nmore\n"


def test_a_single_head_returns_from_a_copy_of_its_directory():
    state = "/var/lib/xtreemos/node"
    with plain_lab("copy", 3) as grid:
        create(grid, "n2")
        wait_on_fabric(grid, "n3", "s1")
        until(
            lambda: not grid.sh("xos fs mkvol gen --site s1; cd /xos/demo/gen && echo g > g && sync g").returncode,
            "a volume",
            SETTLE_S,
        )
        job = submit(grid, "n3", "--node n3 -- sleep 1000")
        wait_running(grid, "n3", job)
        grid.out(f"set -e; xos vo backup demo; xos down; cp -a {state} {state}.copy; xos up", node="n2", user=None, timeout_s=120)
        until(lambda: manager_of(grid), "the site has a manager", SETTLE_S)
        assert grid.sh(f"xos kill {job}; xos wait {job}", node="n3").returncode == 143
        put_back = f"set -e; xos down; rm -r {state}; mv {state}.copy {state}; rm -r {SITE_FOLDER}/alone"
        grid.out(f"{put_back}; xos up; xos vo recover demo", node="n2", user=None, timeout_s=150)
        until(lambda: manager_of(grid), "the site has a manager again", SETTLE_S)
        assert grid.sh(f"xos wait {job}", node="n3").returncode == 143
        grid.out(f"xos wait {submit(grid, 'n3', '--node n3 -- true')}", node="n3")
        assert grid.out("cat /xos/demo/gen/g", node="n3") == "g\n"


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


def test_a_laptop_uses_a_site_and_a_dissolved_vo_leaves_nothing_there():
    with plain_lab("dissolved", 3) as grid:
        create(grid, "n2")
        wait_on_fabric(grid, "n3", "s1")
        job = submit(grid, "n3", "--node n3 -- sleep 1000")
        with added(grid) as laptop:
            laptop.login()
            until(lambda: b"running" in laptop.sh(f"xos ps {job}").stdout, "the laptop finds the site's job", SETTLE_S)
            assert laptop.out("mkdir work; cd work; echo 1 > a; xos run --cwd copy --node n3 -- cat a") == "1\n"
            assert laptop.out("j=$(xos sub --cwd home --node n3 -- hostname) && xos wait $j && xos logs $j") == "n3\n"
        search = "pgrep -x 'nats-server|sleep'"
        assert all(grid.out(search, node=node, user=None) for node in ("n2", "n3"))
        grid.out("xos vo dissolve demo --yes")
        until(lambda: b"closing" in grid.sh("xos sub -- true", node="n3").stderr, "the site takes no jobs")
        grid.out("xos vo dissolve demo --finish --now --yes", user=None, timeout_s=150)
        for node in ("n2", "n3"):
            until(lambda at=node: not grid.file(at, SITE_FOLDER).parent.exists(), f"{node} removes the VO", SETTLE_S)
            assert not grid.sh(search, node=node, user=None).stdout


def test_a_replaced_heads_guest_is_retried_and_its_volume_and_saved_output_can_be_had_again():
    with plain_lab("forced", 3) as grid:
        create(grid, "n2")
        wait_on_fabric(grid, "n3", "s1")
        until(lambda: not grid.sh("xos fs mkvol gen --site s1; echo g > /xos/demo/gen/g").returncode, "a volume", SETTLE_S)
        done = grid.out("cd; j=$(xos sub --node n1 -- echo saved) && xos wait $j && echo $j", node="n3").strip()
        own, guest = submit(grid, "n3", "--node n3 -- sleep 1000"), submit(grid, "n1", "--retry 1 --node n3 -- sleep 1000")
        wait_running(grid, "n3", own)
        wait_running(grid, "n1", guest)
        grid.out("xos site allow s1", node="n3", user=None)
        for option in ("", "--force"):
            said = grid.sh(f"xos site replace s1 n2 n3 {option}", timeout_s=150).stderr
            assert b"have not ended: 2" in said
            assert b"volumes: gen" in said
        until(lambda: b"head was replaced" in grid.sh(f"xos stat {own}").stdout, "the killed job names the reason")
        assert [row["state"] for row in json.loads(grid.out("xos ps -a --json")) if row["job"] == guest] == ["queued"]
        assert grid.out(f"xos logs --earlier {done}") == "saved\n"
        assert b"have n2 made a head again" in grid.sh("xos fs quota gen").stderr

        grid.out("xos site replace s1 n3 n2", timeout_s=150)
        until(lambda: grid.sh("cat /xos/demo/gen/g", node="n3").stdout == b"g\n", "the volume is back", SETTLE_S)
        wait_running(grid, "n1", guest)
        assert b"to undo this" in grid.sh("xos site deny", node="n2", user=None).stderr
        until(lambda: "has withdrawn" in grid.out("xos site show s1"), "the administrator sees the reason")


def test_a_job_is_repeated_at_an_origin_that_it_excludes_and_both_sides_of_a_cut_name_it():
    with site_lab("named", nodes=2, sites=2) as grid:
        job = submit(grid, "n2", "--on 'site!=s2' -- false")
        until(lambda: grid.sh(f"xos wait {job}").returncode == 1, "the job fails", SETTLE_S)
        grid.out(f"xos sub --again {job}")
        assert "head n1: serving, runs the manager" in grid.out("xos site show core")
        shell = Shell(grid, node="n2")
        shell.do("cd /")
        with contextlib.closing(shell), core_cut_off(grid, "n2"):
            assert "head n2: serving" in shell.do("xos site show s2")
            assert "core node" in shell.do("xos usage")
            assert b"no answer from n2" in grid.sh("xos run --on site==s2 -- true").stderr
            assert b"they have site" in grid.sh("xos run --on site==typo -- true").stderr
            assert b"no answer from n2" in grid.sh("xos vo suspend bob").stderr
            submit(grid, "n1", "--on site==s2 -- true")
            until(lambda: "site s2 does not answer" in grid.out("xos ps --json"), "the job says why it waits")


def test_a_guest_with_retry_is_killed_at_a_cut_off_site_before_it_starts_at_a_third():
    with site_lab("retry", nodes=3, sites=3) as grid:

        def running() -> set[str]:
            return {node for node in ("n2", "n3") if grid.sh("pgrep -xf 'sleep 1000'", node=node, user=None).stdout}

        job = submit(grid, "n1", "--retry 1 --lost-after 1m --on 'site!=s1' -- sleep 1000")
        wait_running(grid, "n1", job)
        [first] = until(running)
        grid.lab("cut", first)
        until(lambda: not running(), "the host's lease ends", SETTLE_S)
        assert first not in until(running, "the job starts again", 2 * SETTLE_S)
        grid.lab("heal", first)
        wait_running(grid, "n1", job)
        assert grid.sh(f"xos kill {job}; xos wait {job}").returncode == 143
