"""The store of a core node's or a head's nats-server is damaged, in a lab."""

from __future__ import annotations

import json
import os
import shutil

import pytest

from kits import stores
from kits.backups import has_ended
from kits.grid import LABS, own_lab, until
from kits.sites import SETTLE_S, wait_on_fabric

pytestmark = [pytest.mark.waits, pytest.mark.timeout(600), pytest.mark.skipif(os.geteuid() != 0, reason="a lab needs root")]
soak = pytest.mark.soak(case="damage")


def state(grid, node):
    return LABS / grid.name / "nodes" / node / "state/node"


def problems(grid, node="n1") -> str:
    found = json.loads(grid.sh("xos health --json", node=node, user=None).stdout)["problems"]
    return "\n".join(f"{one['text']}: {one['remedy']}" for one in found)


def start_job(grid, node, on) -> tuple[str, str]:
    """Return a running job and the id of its process."""
    job = grid.out(f"cd /; xos sub -n --files none --node {on} -- sleep 4321", node=node).strip()
    return job, until(lambda: sleeper(grid, on), "the job runs", 60)


def sleeper(grid, node) -> str:
    return grid.sh("pgrep -xf 'sleep 4321'", node=node, user=None).stdout.decode()


def whole_again(grid, node, store):
    until(lambda: list(store.parent.glob("damaged/*/cluster*/jetstream")), "the store is set aside", 120)
    until(lambda: len(list(store.glob("jetstream/*/streams/*/msgs/*.blk"))) >= 4, "the streams are copied again", 120)
    until(lambda: f"on {node}, a damaged store of the message service was set aside" in problems(grid), "health reports it", 90)


@pytest.mark.story
@pytest.mark.integrity
def test_a_core_node_with_flipped_bits_gets_a_new_store_and_nothing_is_lost():
    with own_lab(f"t5-{os.getpid()}-flip", "--nodes", "3", timeout_s=240) as grid:
        job, process = start_job(grid, "n1", "n2")
        grid.out("xos ps", user="bob")
        grid.out("xos vo suspend bob && xos vo group alice kept")
        members = grid.out("xos vo members")
        store = state(grid, "n3") / "fabric/cluster"
        until(
            lambda: any(b"kept" in path.read_bytes() for path in stores.blocks_of(stores.stream_folder(store, "KV_vo"))),
            "n3 has it",
        )
        grid.lab("kill", "n3")
        for name in ("KV_pub", "KV_vo"):
            stores.flip_record(stores.stream_folder(store, name), ".user.bob")
        stores.flip(stores.blocks_of(stores.stream_folder(store, "JOBLOG"))[0], 25)
        grid.lab("start", "n3")
        whole_again(grid, "n3", store)
        found = next(store.parent.glob("damaged/*/found.txt")).read_text()
        assert [one.partition(":")[0] for one in found.split("; ")] == ["JOBLOG", "KV_pub", "KV_vo"]

        grid.lab("kill", "n1")  # the new store is one of the two that count now
        until(lambda: job in grid.sh("cd /; xos ps", node="n3").stdout.decode(), "a manager knows the job", 120)
        assert grid.out("cd /; xos vo members", node="n3") == members
        assert grid.sh("cd /; xos run --files none --node n3 -- true", user="bob", node="n3").returncode
        assert sleeper(grid, "n2") == process


@soak
@pytest.mark.parametrize("is_running", [False, True], ids=["down", "running"])
def test_a_lone_core_node_stops_using_a_damaged_store_and_the_named_restore_works(is_running):
    with own_lab(f"t5-{os.getpid()}-lone", "--nodes", "2", "--core", "1", timeout_s=240) as grid:
        job, process = start_job(grid, "n1", "n2")
        grid.out("xos vo group alice kept")
        login = json.loads(grid.out("xos whoami --json"))["sid"]
        grid.out("xos vo backup demo", user=None)
        unknown = json.loads(grid.out("xos whoami --json", user="bob", node="n2"))["sid"]  # to the backup
        if not is_running:
            grid.out("xos down", user=None)
        stores.flip_record(stores.stream_folder(state(grid, "n1") / "fabric/alone", "KV_vo"), ".user.alice")
        if is_running:
            assert b"damaged" in grid.sh("xos vo backup demo", user=None).stderr
        else:
            grid.out("xos up", user=None)
        until(lambda: "run `xos vo recover VO` there" in problems(grid), "health names the restore", 90)
        assert "KV_vo" in next((state(grid, "n1") / "fabric/damaged").glob("*/found.txt")).read_text()
        assert "had a damaged store" in grid.sh("xos status", user=None).stdout.decode()
        assert grid.sh("xos vo backup demo", user=None).returncode, "the good backup would be replaced"

        assert json.loads(grid.out("xos vo recover demo --json", user=None, timeout_s=120))["logins_ended"]
        grid.sh("cd /; xos logout")  # the lab logs a member in at the next command
        until(lambda: b"kept" in grid.sh("xos vo members --json").stdout, "the members are back", 90)
        until(lambda: has_ended(grid, unknown, user="bob", node="n2"), "the login that began after the backup has ended", 60)
        assert login not in grid.out("xos vo sessions --json")
        until(lambda: job in grid.sh("cd /; xos ps").stdout.decode(), "a manager knows the job", 90)
        grid.out("cd /; xos wait $(xos sub -n --files none -- true)")
        assert sleeper(grid, "n2") == process
        until(lambda: "xos vo recover" not in problems(grid), "the remedy has worked", 60)
        shutil.rmtree(state(grid, "n1") / "fabric/damaged")
        until(lambda: "store" not in problems(grid), "the warning ends", 60)


@soak
def test_a_lone_core_node_with_a_damaged_job_log_keeps_its_registry():
    with own_lab(f"t5-{os.getpid()}-jobs", "--nodes", "2", "--core", "1", timeout_s=240) as grid:
        job, process = start_job(grid, "n1", "n2")
        grid.out("xos vo backup demo", user=None)
        grid.out("xos vo group alice later")
        grid.out("xos down", user=None)
        shutil.rmtree(stores.stream_folder(state(grid, "n1") / "fabric/alone", "JOBLOG"))
        grid.out("xos up", user=None)
        until(lambda: "run `xos vo recover VO` there" in problems(grid), "health names the restore", 90)
        assert json.loads(grid.out("xos vo recover demo --json", user=None, timeout_s=120))["logins_ended"] == 0
        until(lambda: job in grid.sh("cd /; xos ps").stdout.decode(), "a manager knows the job", 90)
        assert "later" in grid.out("xos vo members --json")
        grid.out("cd /; xos wait $(xos sub -n --files none -- true)")
        assert sleeper(grid, "n2") == process


@soak
def test_one_of_three_heads_gets_a_new_store():
    with own_lab(f"t5-{os.getpid()}-heads", "--core", "1", "--nodes", "4", timeout_s=300) as grid:
        for head in ("n2", "n3", "n4"):
            grid.out("xos site allow s1", node=head, user=None)
        grid.out("xos site create s1", timeout_s=150)
        wait_on_fabric(grid, "n4", "s1")
        wait_on_fabric(grid, "n2", "s1")
        until(lambda: not grid.sh("cd /; xos ps", node="n2").returncode, "the site has a manager", SETTLE_S)
        job, process = start_job(grid, "n2", "n2")
        grid.out("xos down", node="n4", user=None, timeout_s=120)
        (store,) = (state(grid, "n4") / "vo/demo/site").glob("cluster*/")
        stores.truncate(stores.blocks_of(stores.stream_folder(store, "JOBLOG"))[-1])
        grid.out("xos up", node="n4", user=None, timeout_s=120)
        whole_again(grid, "n4", store)
        grid.lab("kill", "n3")
        until(lambda: job in grid.sh("cd /; xos ps", node="n2").stdout.decode(), "a manager knows the job", 120)
        assert sleeper(grid, "n2") == process
