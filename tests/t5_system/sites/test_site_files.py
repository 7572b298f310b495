"""Volumes and homes at sites, from their creation to the removal of the site. `test_sites.py` has the short story."""

from __future__ import annotations

import json

import pytest

from kits.grid import until
from kits.sites import SETTLE_S, core_cut_off, site_lab, wait_on_fabric

pytestmark = [pytest.mark.soak(case="site-files"), pytest.mark.timeout(900)]
DATA = "/xos/demo/data"


def eventually(grid, command, **where):
    until(lambda: grid.sh(command, **where).returncode == 0, command, SETTLE_S)


def volume(grid, name, node):
    return next(row for row in json.loads(grid.out("xos fs volumes --json", node=node)) if row["name"] == name)


def test_a_sites_volumes_outlive_the_core_and_a_restart():
    with site_lab("site-files", nodes=3, sites=3) as grid:
        eventually(grid, "xos fs mkvol data --site s2 --site-replicas --quota 5M --mode 777; xos fs quota data", node="n2")
        grid.out(f"echo one > {DATA}/f; echo mine > ~/kept", node="n2")
        assert "is at site s2" in grid.out("xos fs home --site s2", node="n2")
        assert grid.out(f"cat {DATA}/f", node="n3") == "one\n"
        eventually(grid, f"xos fs stat {DATA}/f | grep -w n3", node="n2")
        grid.out("true", node="n2", user="bob")
        with core_cut_off(grid, "n2", "n3"):
            grid.out("xos down && xos up", node="n2", user=None)
            wait_on_fabric(grid, "n2", "s2")
            eventually(grid, f"echo two > {DATA}/g && sync {DATA}/g", node="n3")
            for node in ("n2", "n3"):
                assert grid.out(f"xos run --on node=={node} -- sh -c 'cat ~/kept {DATA}/g'", node=node) == "mine\ntwo\n"
                grid.out(f"xos wait $(xos sub --on node=={node} -- cp {DATA}/f {DATA}/{node}) && test -s {DATA}/{node}", node=node)
            assert "quota exceeded" in grid.sh(f"dd if=/dev/zero of={DATA}/big bs=1M count=9 conv=fsync", node="n2").stderr.decode()
            assert "only core nodes register" in grid.sh("xos fs mkvol more --site s2", node="n2").stderr.decode()
            assert "--files none" in grid.sh("cd /; xos run --on node==n2 -- true", node="n2", user="bob").stderr.decode()
            grid.out("cd /; xos run --files none --on node==n2 -- true", node="n2", user="bob")
            grid.out("xos fs fsck", node="n2", user=None)


def test_a_sites_volumes_are_backed_up_erased_and_given_up():
    with site_lab("site-ends", nodes=2, sites=2) as grid:
        eventually(grid, "xos fs mkvol data --site s2; xos fs quota data")
        grid.out(f"echo one > {DATA}/f; xos fs snapshot data first; cat {DATA}/.snapshots/first/f; xos fs home bob --site s2")
        grid.out("xos run --cwd / -- sh -c 'echo words-of-bob > ~/f; sync ~/f'", user="bob")
        assert volume(grid, "home-bob", "n1")["site"] == "s2"
        grid.out("umask 77; echo RESTIC_PASSWORD=of-this-test > /tmp/secrets", user=None)
        grid.out("xos fs backup data --to /tmp/vault --secrets /tmp/secrets", user=None)
        recover = "xos fs recover --from /tmp/vault --secrets /tmp/secrets"
        grid.out("xos fs backup home-bob --to /tmp/vault --secrets /tmp/secrets", user=None)
        grid.out("xos fs rmvol --force --yes data && xos fs rmvol --force --yes home-bob")
        grid.out(f"{recover} --all", user=None)
        assert [volume(grid, name, "n1")["site"] for name in ("data", "home-bob")] == ["s2", "s2"]
        assert json.loads(grid.out("xos fs disks data --json"))["nodes"] == ["n2"]
        assert grid.out(f"test -O {DATA}/f && cat {DATA}/f") == "one\n"
        assert grid.out("test -O ~/f && cat ~/f", user="bob") == "words-of-bob\n"
        assert "exists at site s2" in grid.out(f"! {recover} data --site core 2>&1", user=None)
        grid.out("xos fs fsck --repair", node="n2", user=None)
        grid.out("xos fs fsck", user=None)
        assert "home-bob" in grid.out("xos vo erase bob --yes")
        assert "data" in grid.sh("xos site remove s2").stderr.decode()
        grid.out("xos site remove s2 --force")
        eventually(grid, "xos fs quota data 2>&1 | grep 'give the volume up'")
        grid.out("xos fs rmvol --force --yes data")
        assert "no such site" in grid.out(f"! {recover} data 2>&1", user=None)
        grid.out(f"{recover} data --site core", user=None)
        eventually(grid, f"grep one {DATA}/f")


def test_a_site_that_is_created_again_keeps_its_volumes_and_changes_their_key():
    with site_lab("site-again", nodes=2, sites=2) as grid:
        eventually(grid, "xos fs mkvol data --site s2; xos fs quota data")
        grid.out(f"echo one > {DATA}/f && sync {DATA}/f")
        key = grid.file("n2", "/var/lib/xtreemos/node/fs/demo/site-s2/mrc/signing.key")
        before = key.read_bytes()
        grid.out("xos site remove s2 --force")
        wait_on_fabric(grid, "n2", "core")
        eventually(grid, "xos site create s2 --head n2")
        wait_on_fabric(grid, "n2", "s2")
        eventually(grid, f"echo new > {DATA}/g && sync {DATA}/g")
        grid.out(f"echo two >> {DATA}/f && sync {DATA}/f")
        assert grid.out(f"cat {DATA}/f", node="n2") == "one\ntwo\n"
        assert key.read_bytes() != before


def test_three_heads_fail_over_without_the_core():
    with site_lab("site-heads", nodes=6, sites=2, heads=3) as grid:
        eventually(grid, "xos fs mkvol data --site s2; xos fs quota data")
        primary = volume(grid, "data", "n1")["mrc"]
        other = min({"n2", "n4", "n6"} - {primary})
        note = grid.file(primary, "/var/lib/xtreemos/node/fs/demo/site-s2/mrc/group.json")
        until(lambda: note.exists() and len(json.loads(note.read_text())["standbys"]) == 2, "two standbys", SETTLE_S)
        until(lambda: not volume(grid, "data", other)["names"], "the standbys are recorded", SETTLE_S)
        grid.out(f"cd /; xos fs home --site s2; echo one > {DATA}/f && sync {DATA}/f", node=other)
        grid.out("xos run --cwd / -- true", node=other)
        with core_cut_off(grid, other):
            grid.lab("cut", primary)
            eventually(grid, f"echo two > {DATA}/g && sync {DATA}/g && grep one {DATA}/f", node=other)
        until(lambda: "has taken its place" in volume(grid, "data", "n1")["names"], "the core hears of it", SETTLE_S)
        eventually(grid, f"grep two {DATA}/g")
