"""An administrator hands a volume over, and a removal names the volumes that stay."""

from __future__ import annotations

import pytest

from kits.grid import until

pytestmark = [pytest.mark.root, pytest.mark.timeout(300)]


@pytest.mark.story
def test_a_volume_changes_its_owner_with_its_snapshots_and_files(grid):
    top = "/xos/demo/handed"
    try:
        grid.out(f"xos fs mkvol handed && mkdir {top}/d && echo text >{top}/d/f && xos fs snapshot handed before", user="bob")
        assert grid.sh("xos fs owner handed alice", user="bob").returncode == 77
        token = grid.out("xos vo invite heir").split()[-1]
        assert b"only invited" in grid.sh("xos fs owner handed heir").stderr
        grid.out("xos vo accept - --password-stdin", user=None, stdin=f"{token}\ncorrect-horse-5\n".encode())
        until(lambda: grid.sh("xos fs owner handed heir").returncode == 0, "the new member at the metadata server")
        assert b"volumes of heir stay: handed" in grid.sh("xos vo remove heir --yes").stderr
        assert "2 files and folders" in grid.out("xos fs owner handed alice --files-of bob")
        assert grid.out(f"echo more >>{top}/d/f; cat {top}/d/f; find {top} -user $(id -u) | wc -l") == "text\nmore\n3\n"
        assert "before" in grid.out("xos fs snapshots handed")
        until(lambda: grid.out("xos fs owner handed", user="bob") == "volume handed belongs to alice\n", "the directory")
        assert grid.sh("xos fs rmvol handed --force --yes", user="bob").returncode == 77
        assert "alice gives volume handed of heir to alice" in grid.out("xos vo audit --what mrc.setowner")
    finally:
        grid.sh("xos fs rmvol handed --force --yes; xos vo remove heir --yes")
