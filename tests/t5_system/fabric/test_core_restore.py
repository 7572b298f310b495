"""The only core node is backed up under a writing job, wiped, and restored by one command."""

from __future__ import annotations

import functools
import json
import os
import shutil

import pytest

from kits.backups import has_ended, write_secrets
from kits.grid import own_lab, until

pytestmark = [pytest.mark.root, pytest.mark.needs("restic")]

STATE = "/var/lib/xtreemos"
VAULT = "/root/vault"
RESTORE = f"xos core restore --from {VAULT}"
WRITER = "mkdir -p many; i=0; until test -e stop; do i=$((i+1)); seq $i >new; sync new; mv new many/$i; sleep 0.05; done"
CHECK = "cd ~/many; for i in $(seq {count}); do seq $i | cmp - $i || exit; done"


@pytest.fixture(scope="module")
def lab():
    with own_lab(f"t5-{os.getpid()}-restore", "--nodes", "3", "--core", "1") as grid:
        write_secrets(grid)
        yield grid


def _root(lab, script, node="n1"):
    return lab.out(f"set -e; exec 2>&1; {script}", user=None, node=node, timeout_s=180)


def _backups_summary(lab):
    return json.loads(lab.sh("xos health --json", user=None).stdout)["areas"]["backups"]["summary"]


def _log_in_again(lab):
    """The lab logs a member in at the next command."""
    for user, node in (("alice", "n1"), ("alice", "n2"), ("bob", "n1")):
        lab.sh("xos logout", user=user, node=node)
        until(lambda user=user, node=node: lab.sh("xos ps", user=user, node=node).returncode == 0, "a new login works", 60)


def _back_up_under_a_writer(lab):
    """Return the number of files that were written before the nightly run."""
    on_n2 = functools.partial(lab.out, node="n2")
    writer = on_n2(f"cd; xos sub -n --node n2 -- sh -c '{WRITER}'").strip()
    until(lambda: lab.sh("test -e ~/many/20", node="n2").returncode == 0, "the job writes")
    count = int(on_n2("ls ~/many | wc -l"))
    assert "has this core node" in _root(lab, f"xos fs backup --all --to {VAULT} --every night")
    until(lambda: "succeeded" in _root(lab, "xos fs backups"), "the nightly run", 120)
    assert len(json.loads(_root(lab, f"xos core backups --from {VAULT} --json"))) == 2
    on_n2(f"touch ~/stop; xos wait {writer}")
    return count


@pytest.mark.integrity
@pytest.mark.timeout(600)
def test_the_only_core_node_is_wiped_and_restored_from_its_nightly_backup(lab):
    on_n2 = functools.partial(lab.out, node="n2")
    assert _backups_summary(lab).endswith("the only core node: no backup")
    older = on_n2("xos sub -n --node n2 -- sleep infinity").strip()
    stolen = json.loads(lab.out("xos whoami --json", user="bob", node="n2"))["sid"]
    count = _back_up_under_a_writer(lab)
    assert "without a backup" in _backups_summary(lab).rpartition("the only core node")[2]
    key = f"-F -f <(grep -a -o -E '[[:alnum:]+/]{{40,}}' {STATE}/node/grid.secret)"
    assert (
        _root(lab, f"grep -r -l {key} {VAULT} {STATE} --exclude-dir scratch --exclude-dir fabric") == f"{STATE}/node/grid.secret\n"
    )

    assert "can be restored" in _root(lab, f"{RESTORE} --trial; test ! -e {STATE}/restore-trial")
    assert b"--replace" in lab.sh(RESTORE, user=None).stderr
    assert b"needs root" in lab.sh(f"{RESTORE} --trial").stderr
    on_n2(f"xos vo revoke {stolen}; xos fs snapshot home-alice later")
    unknown = json.loads(lab.out("xos whoami --json", user="bob", node="n3"))["sid"]  # to the backup
    newer = on_n2("cd; xos sub -n --node n2 -o newer.out -- sh -c 'echo begun; sleep infinity'").strip()
    until(lambda: "running" in on_n2(f"xos ps {newer}"), "the job runs")
    last_inode = int(on_n2("cd; echo later >later; sync later; stat -c %i later"))

    _root(lab, f"xos down; find {STATE} -mindepth 1 -delete")
    assert "xos fs fsck" in _root(lab, RESTORE).splitlines()[-1]
    until(lambda: lab.sh("xos fs backups", user=None).returncode == 0, "the registry is back")
    assert "running" not in _root(lab, "xos fs backups")
    until(lambda: has_ended(lab, unknown, user="bob", node="n3"), "the login that began after the backup has ended", 60)
    lab.sh("xos logout", user="bob", node="n3")
    _log_in_again(lab)
    assert stolen not in lab.out("xos vo sessions --json", user="bob")
    assert len(json.loads(lab.out("xos vo sessions --json"))) == 2
    lab.out(CHECK.format(count=count), timeout_s=120)
    assert "running" in on_n2(f"xos ps {older}")
    until(
        lambda: "job manager has no record of it" in lab.sh(f"xos stat {newer}", node="n2").stdout.decode(), "the newer job's end"
    )
    assert int(lab.out("cd; echo fresh >fresh; stat -c %i fresh")) > last_inode
    assert lab.out("cd; xos fs snapshot home-alice after >&2; echo changed >fresh; cat .snapshots/after/fresh") == "fresh\n"
    assert on_n2("cd; job=$(xos sub -n --node n1 -- cat fresh) && xos wait $job && xos logs $job") == "changed\n"
    assert "start the storage nodes" not in lab.sh("xos health", user=None).stdout.decode()
    assert "the chain is whole" in _root(lab, "xos vo audit demo --verify")


@pytest.mark.integrity
@pytest.mark.timeout(600)
@pytest.mark.soak(case="slow-tests")
def test_a_damaged_core_node_keeps_its_files_and_another_machine_takes_its_place_only_when_it_is_off(lab):
    lab.out(
        "xos fs mkvol single --replicas 1 --disks name==n1 && echo only here >/xos/demo/single/file && sync /xos/demo/single/file"
    )
    lab.sh(f"xos fs backup --all --to {VAULT}", user=None, timeout_s=180)
    _root(lab, f"echo damaged >{STATE}/node/node.json; {RESTORE} --replace")
    _log_in_again(lab)
    assert lab.out("xos run --node n2 -- cat /xos/demo/single/file") == "only here\n"
    assert _root(lab, f"cat {STATE}/replaced-*/node/node.damaged") == "damaged\n"

    write_secrets(lab, "n3")
    shutil.copytree(lab.file("n1", VAULT), lab.file("n3", VAULT))
    assert b"is of another node" in lab.sh(f"{RESTORE} --replace", user=None, node="n3").stderr
    _root(lab, f"xos down; find {STATE} -mindepth 1 -delete", node="n3")
    assert b"still runs at" in lab.sh(RESTORE, user=None, node="n3").stderr
    _root(lab, "xos down")
    assert "node n1 is up (10.78." in _root(lab, RESTORE, node="n3")
    lab.sh("xos logout", node="n2")
    until(lambda: lab.sh("xos run -n --node n1 -- true", node="n2").returncode == 0, "n2 finds the new machine", 90)


@pytest.mark.soak(case="damage")
@pytest.mark.timeout(600)
def test_a_backup_from_before_the_growth_is_refused_without_a_schedule():
    with own_lab(f"t5-{os.getpid()}-grown", "--nodes", "4", "--core", "1", timeout_s=240) as grid:
        write_secrets(grid)
        _root(grid, f"xos fs backup --all --to {VAULT}")
        assert "can be restored" in _root(grid, f"{RESTORE} --trial")
        for node in ("n2", "n3"):
            token = grid.out("cd /; xos vo node invite --core").split()[-1]
            grid.out(f"xos join --core {token} --yes", user=None, node=node, timeout_s=200)
        until(lambda: grid.file("n4", f"{STATE}/grid.json").read_text().count(":7601") == 3, "n4 knows the core nodes", 90)
        refusal = grid.sh(f"xos down; find {STATE} -mindepth 1 -delete; {RESTORE}", user=None, timeout_s=180).stderr
        assert b"has grown to three core nodes" in refusal
