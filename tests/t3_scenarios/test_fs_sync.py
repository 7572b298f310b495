"""The `sync` of jobs on real mounts, and the answer to SYNCFS."""

import asyncio
import contextlib
import errno
import shutil

import pytest

from instruments.fsgrid import wait_for
from kits.fsgrid import on_mounts
from kits.membermounts import BOB, Groups, two_nodes
from kits.mount import PEOPLE, answer, with_mount
from kits.mrc import run
from xtreemos.foundation.tools import native
from xtreemos.xtreemfs.client import syncing
from xtreemos.xtreemfs.fuse import model as m
from xtreemos.xtreemfs.fuse.errors import FuseError

pytestmark = on_mounts(timeout_s=180)
MAPPER = "import mmap, os; m = mmap.mmap(os.open('mapped', os.O_RDWR), 0); m[:] = b'new'; print(); input()"


@pytest.fixture
def scene():
    """Two nodes, and a function that starts a script on the first, with the `sync` of jobs on its PATH."""
    with two_nodes() as (here, there), contextlib.closing(Groups()) as groups:
        shutil.copy(native("sync"), here.grid.folder)

        def start(script, folder=here.home, **how):
            return groups.start(folder, "sh", "-c", f"exec 2>&1; PATH={here.grid.folder}:$PATH; {script}", **how)

        yield here, there, groups, start


def outcome(process):
    return process.communicate(timeout=60)[0], process.returncode


@pytest.mark.integrity
def test_sync_stores_the_users_files_and_fails_once_for_lost_ones(scene):
    here, there, groups, start = scene
    writer = start("exec 3>taken; sync taken; echo mine >&3; echo; read line")
    writer.stdout.readline()
    here.mount.pause()
    groups.sh(there.home, "echo theirs >taken")
    here.mount.resume()
    wait_for(lambda: "unwritten bytes" in here.mount.text(), "the loss")
    assert outcome(start(f"sync -f {here.top}", folder="/", whose=BOB)) == ("", 0)
    assert outcome(start("sync -f .")) == ("sync: error syncing '.': Input/output error\n", 1)
    assert outcome(start("sync -f .")) == ("", 0)
    groups.sh(here.home, "printf old >mapped")
    groups.start(here.home, "/usr/bin/python3", "-uc", MAPPER).stdout.readline()
    writer = start("exec 3>open; echo open >&3; for n in $(seq 50); do echo $n >f$n; done; sync -f .; echo $?; read line")
    assert writer.stdout.readline() == "0\n"
    here.mount.kill()
    assert groups.sh(there.home, "cat f* | wc -l; cat open mapped") == "50\nopen\nnew"


def test_sync_waits_only_for_the_servers_of_its_own_users_files(scene):
    here, _there, _groups, start = scene
    writer = start("exec 3>file; echo a >&3; sync file; echo b >&3; echo; read line; sync -f .")
    writer.stdout.readline()
    for osd in here.grid.osds:
        osd.pause()
    print(file=writer.stdin, flush=True)
    wait_for(lambda: here.mount.ask("fs.status")["requests"].get("IOCTL"), "the request")
    assert outcome(start(f"sync -f {here.top}", folder="/", whose=BOB)) == ("", 0)
    assert writer.poll() is None
    for osd in here.grid.osds:
        osd.resume()
    assert outcome(writer) == ("", 0)


def test_the_options_and_exit_codes_are_those_of_the_system(scene):
    here, _there, _groups, start = scene
    own = "file", "-d file", "--data file .", "-d", "-df file", "--nonsense", "missing", "-f missing", "-f /", "--version", "--help"
    for arguments in own:
        script = f"touch file; sync {arguments}"
        assert outcome(start(script)) == outcome(start(f"PATH=/usr/bin; {script}")), arguments
    assert "IOCTL" not in here.mount.ask("fs.status")["requests"]
    assert outcome(start("sync file --file . && sync -f -- .")) == ("", 0)
    assert here.mount.ask("fs.status")["requests"]["IOCTL"] == 2


def test_syncfs_stores_names_and_never_keeps_the_owner_waiting(tmp_path, monkeypatch):
    monkeypatch.setattr(syncing, "OWNER_WAIT_S", 0.2)
    alice = PEOPLE["alice"]

    async def work(ops, root):
        syncing.Syncing(ops)
        outbox = ops.client.session_of(root).outbox
        folder = (await answer(ops.mkdir(m.MkDir(1, root, alice, alice, 0, 0o777, 0, b"first")))).nodeid
        for number in range(100):
            await answer(ops.mkdir(m.MkDir(1, folder, alice, alice, 0, 0o777, 0, b"%d" % number)))
        assert len(outbox.ahead)
        outbox.settled = asyncio.Event().wait
        await ops.syncfs(m.SyncFs(2, 1, 1000, 1000, 0))
        with pytest.raises(FuseError) as late:
            await ops.syncfs(m.SyncFs(2, 1, 0, 0, 0))
        assert late.value.errno == errno.ETIMEDOUT
        del outbox.settled
        await answer(ops.mkdir(m.MkDir(1, folder, alice, alice, 0, 0o777, 0, b"last")))
        assert len(outbox.ahead)
        await ops.syncfs(m.SyncFs(2, 1, alice, alice, 0))
        assert not len(outbox.ahead)

    run(tmp_path, lambda grid: with_mount(grid, work, ahead=True))
