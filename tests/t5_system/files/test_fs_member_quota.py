"""A member's quota over all volumes, as an administrator sets it and the member meets it."""

from __future__ import annotations

import json

import pytest

from kits.grid import until

pytestmark = [pytest.mark.root, pytest.mark.timeout(300)]
MIB = 1 << 20


def use_of_bob(grid) -> dict:
    return json.loads(grid.out("xos vo quota bob@demo --json", user="bob"))["members"][0]


def write(grid, path: str, mib: int, more: str = ""):
    return grid.sh(f"dd if=/dev/urandom of=/xos/demo/{path} bs=1M count={mib} conv=fsync{more} status=none", user="bob")


def refused(done, words: str) -> bool:
    return done.returncode != 0 and words in done.stderr.decode()


@pytest.mark.guard
def test_a_members_quota_covers_all_volumes_and_their_snapshots(grid):
    assert grid.sh("xos vo quota bob --bytes none", user="bob").returncode == 77
    assert refused(grid.sh("xos vo quota nosuch --bytes 1G"), "no member nosuch")
    try:
        grid.out("xos fs mkvol q-one && xos fs mkvol q-two", user="bob")
        grid.out("xos vo quota alice --bytes none && xos vo quota --bytes 1T")
        start = until(lambda: (row := use_of_bob(grid))["file_bytes"] is not None and row, "bob's use")
        base = start["file_bytes"] + start["snapshot_bytes"]
        grid.out(f"xos vo quota --bytes {base + 20 * MIB}")
        assert write(grid, "q-one/a", 6).returncode == write(grid, "q-one/b", 6).returncode == 0

        def free_in_two() -> int:
            return int(grid.out("df -B1 --output=avail /xos/demo/q-two | tail -1", user="bob")) // MIB

        until(lambda: free_in_two() in {7, 8}, "the other volume's allowance")
        assert refused(write(grid, "q-two/c", 9), "Disk quota exceeded")
        assert refused(grid.sh("fallocate --keep-size -l 1G /xos/demo/q-two/c", user="bob"), "unsupported")
        grid.out("rm /xos/demo/q-two/c && xos fs snapshot q-one before && rm /xos/demo/q-one/a", user="bob")
        assert write(grid, "q-one/b", 6, ",notrunc").returncode == 0
        until(
            lambda: use_of_bob(grid)["snapshot_bytes"] - start["snapshot_bytes"] >= 12 * MIB,
            "the removed file and the old blocks",
            90,
        )
        until(lambda: free_in_two() in {1, 2}, "what they leave")
        grid.out("xos vo quota bob --bytes 1M")
        until(lambda: free_in_two() == 0, "bob's own quota")
        assert refused(grid.sh("xos fs snapshot q-one more", user="bob"), "bob is over the quota")
        grid.out("xos fs mkvol q-three", user="bob")
        assert refused(write(grid, "q-three/d", 1), "Disk quota exceeded")
        grid.out("xos vo quota bob --bytes default && xos fs snapshot q-one before --remove")
        until(lambda: free_in_two() in {13, 14}, "the room that the snapshot held", 60)
        assert write(grid, "q-two/c", 9).returncode == 0
    finally:
        grid.sh("xos vo quota --bytes none; for user in alice bob; do xos vo quota $user --bytes default; done")
        grid.sh("for name in one two three; do xos fs rmvol q-$name --force --yes; done", user="bob")
    until(lambda: use_of_bob(grid)["file_bytes"] is None, "the end of the quota")
