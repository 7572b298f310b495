"""`xos fs mount`, `sync` and `cp` as the user of a laptop types them. Slow faults are in test_transfers_faults.py."""

from __future__ import annotations

import json

import pytest

from kits.grid import until

pytestmark = pytest.mark.root


@pytest.fixture(autouse=True)
def _folders(laptop, grid):
    grid.out("mkdir t5-x")
    yield
    laptop.sh("fusermount3 -uz 'my grid'; rm -rf .local/state/xtreemos/sync")
    until(lambda: not any(name in grid.out("xos ps") for name in ("sftp-server", "unison", "xos-files")), "the far ends have ended")
    grid.out("rm -rf t5-x .xos-sync")


def refused(laptop, command: str, code: int) -> str:
    done = laptop.sh(command)
    assert done.returncode == code, done
    return done.stderr.decode()


def test_a_mount_needs_no_root_carries_no_secret_and_ends_with_the_log_in(laptop, grid):
    laptop.out("MY_TOKEN=hush xos fs mount 'my grid' && echo hello > 'my grid/t5-x/note'")
    assert grid.out("cat t5-x/note") == "hello\n"
    assert [row["path"] for row in json.loads(laptop.out("xos fs mount --json"))] == ["/xos/demo/home-alice"]
    variables = laptop.out("cat /proc/$(pgrep -nf 'sftp-serve[r]')/environ")
    assert "HOME=" in variables
    assert "hush" not in variables
    search = "pgrep -f 'sshf[s]|remotefs.keepe[r]'"
    assert len(laptop.out(search).split()) >= 2
    assert "busy" in refused(laptop, "exec 3< 'my grid/t5-x/note'; xos fs umount 'my grid'", 1)
    assert "is unmounted" in laptop.out("exec 3< 'my grid/t5-x/note'; xos logout")
    assert laptop.out("ls -A 'my grid'") == ""
    until(lambda: laptop.sh(search).returncode == 1, "its processes have ended")


@pytest.mark.story
@pytest.mark.integrity
def test_a_folder_is_merged_through_any_node_and_a_conflict_keeps_both_versions(laptop, grid):
    laptop.out("mkdir notes; echo old | tee notes/{both,gone,kept.tex}; xos fs sync notes home:t5-x/notes --node n1")
    grid.out("cd t5-x/notes; echo theirs > both; rm gone kept.tex")
    laptop.out("echo mine | tee notes/{both,kept.tex}; xos fs sync --node n2")
    assert laptop.out("cat notes/*") == grid.out("cat t5-x/notes/*") == "mine\ntheirs\nmine\n"
    laptop.out("test -e notes/kept.tex")


@pytest.mark.story
@pytest.mark.integrity
def test_a_tree_goes_up_to_another_volume_and_down_again(laptop, grid):
    grid.out("xos fs mkvol t5-cp")
    try:
        laptop.out("""set -e; mkdir -p tree/sub; head -c 9M /dev/urandom > tree/big; echo x > tree/sub/$'odd\\n\\xff'
            chmod 750 tree/big; ln -s ../big tree/sub/link
            xos fs cp -r tree home:t5-x; xos fs cp -r :t5-x/tree t5-cp:moved; xos fs cp -r xos://demo/files/t5-cp/moved back
            facts() { find $1 -type l -printf '%P %l\\n' -o -printf '%P %m %T@\\n' | sort; }
            diff -r tree back; diff -a <(facts tree) <(facts back)""")
    finally:
        grid.out("xos fs rmvol t5-cp --force --yes")


def test_an_encrypted_volume_is_transferred_only_by_a_node_that_has_its_keys_or_was_named(laptop, grid):
    """n2 only lends its disk, and the standing `--on` keeps all jobs off the core node n1."""
    grid.out("xos fs mkvol t5-sealed --encrypt")
    try:
        laptop.out("mkdir cases && echo secret > cases/a && xos fs cp cases/a t5-sealed: && xos vo standing-on 'node!=n1'")
        for command in (
            "fs cp t5-sealed:a fetched",
            "fs mount t5-sealed: 'my grid'",
            "fs sync . t5-sealed:cases",
            "run --cwd copy -- true",
        ):
            done = laptop.sh(f"cd cases; xos {command}")
            assert done.returncode, command
            assert b"name another node that you trust" in done.stderr, done
        laptop.out("xos fs cp --node n2 t5-sealed:a fetched && xos fs mount --node n2 t5-sealed: 'my grid'")
        assert laptop.out("cat fetched 'my grid/a' && xos fs umount 'my grid' >&2") == "secret\nsecret\n"
    finally:
        laptop.sh("xos vo standing-on --clear")
        grid.out("xos fs rmvol t5-sealed --force --yes")


def test_another_members_home_is_closed_to_copies_and_mounts(laptop, grid):
    grid.out("true", user="bob")
    assert "no volume n1" in refused(laptop, "xos fs cp /etc/passwd n1:", 1)
    assert "denied" in refused(laptop, "xos fs cp /etc/passwd home-bob:t5-x", 2)
    assert "no folder /xos/demo/home-bob that you may enter" in refused(laptop, "xos fs mount home-bob: 'my grid'", 1)


def test_a_merge_runs_no_program_from_the_callers_path(laptop, grid):
    grid.out(r"""mkdir t5-x/bin; for name in python3 unison find; do
        printf '#!/bin/sh\ntouch ~/t5-x/ran; exit 1\n' > t5-x/bin/$name; chmod +x t5-x/bin/$name; done""")
    path = "PATH=/xos/demo/home-alice/t5-x/bin:$PATH"
    assert grid.sh(f"{path} xos run -- find").returncode == 1
    grid.out("rm t5-x/ran")
    laptop.out(f"mkdir plain; echo text > plain/file; {path} xos fs sync plain home:t5-x/plain")
    assert grid.out("ls t5-x; cat t5-x/plain/file").split() == ["bin", "plain", "text"]
