"""The report of a file's size overtakes the MRC's answer to an earlier change: on real servers and a real mount."""

from __future__ import annotations

import subprocess
import sys

import pytest

from instruments.fsgrid import FsGrid
from kits.fsgrid import on_mounts

pytestmark = [*on_mounts(timeout_s=60), pytest.mark.integrity]

LATE_MOUNT = f"""#!{sys.executable}
import sys
from xtreemos.xtreemfs.client.session.session import Session
from xtreemos.xtreemfs.client.session.updates import Updates
closed = []
Updates.later = lambda self, inode: closed.append((self, inode))
async def change(self, *args, change=Session.change):
    answer = await change(self, *args)
    while closed:
        updates, inode = closed.pop()
        await inode.data.flush()
        await updates.surely(inode)
    return answer
Session.change = change
from xtreemos.xtreemfs.client.__main__ import main
sys.exit(main(sys.argv[sys.argv.index("-m") + 2 :]))
"""
CHANGES = ("chmod 444 $f", "ln $f $f.link", "mv $f $f.new; f=$f.new", "rm $f.other")


def test_a_late_answer_does_not_shorten_a_file(tmp_path):
    python = tmp_path / "python"
    python.write_text(LATE_MOUNT)
    python.chmod(0o755)
    with FsGrid() as grid:
        mount = grid.mounts[0]
        mount.stop()
        mount.python = str(python)
        mount.start()
        script = "; ".join(
            f"f={n}; touch $f; ln $f $f.other; echo 56 >$f; {one}; stat -c %s $f; cat $f" for n, one in enumerate(CHANGES)
        )
        assert subprocess.check_output(["sh", "-ec", script], cwd=mount.path, text=True) == "3\n56\n" * len(CHANGES)
