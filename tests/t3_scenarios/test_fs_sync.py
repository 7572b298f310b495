"""The `sync` of jobs on real mounts, and that of the node's owner."""

import contextlib
import select
import shutil
import subprocess

import pytest

from instruments.fsgrid import wait_for
from kits.fsgrid import on_mounts
from kits.membermounts import ALICE, BOB, Groups, two_nodes
from xtreemos.foundation.tools import native

pytestmark = on_mounts(timeout_s=180)
MAPPER = "import mmap, os; m = mmap.mmap(os.open('mapped', os.O_RDWR), 0); m[:] = b'new'; print(); input()"
SYNCFS = "import ctypes, os; libc = ctypes.CDLL(None); fd = os.open('.', os.O_RDONLY); print(); input(); print(libc.syncfs(fd))"
INIT = "setsid", "sh", "-c", '"$@"; exit $?', "init"
OUTSIDE = "@outside"  # a control group that is no job's
SYNCS = "echo; while read line; do sync -f . 2>/dev/null; echo $?; done"


@pytest.fixture
def scene():
    """Two nodes, and a function that starts a script on the first, with the `sync` of jobs on its PATH."""
    with two_nodes() as (here, there), contextlib.closing(Groups()) as groups:
        shutil.copy(native("sync"), here.grid.folder)

        def start(script, folder=here.home, **how):
            return groups.start(folder, *INIT, "sh", "-c", f"exec 2>&1; PATH={here.grid.folder}:$PATH; {script}", **how)

        yield here, there, groups, start


def outcome(process):
    return process.communicate(timeout=60)[0], process.returncode


def ready(shell):
    assert shell.stdout.readline() == "\n"
    return shell


def sync_in(shell):
    """Return the exit code of the next `sync` of a shell that runs SYNCS."""
    print(file=shell.stdin, flush=True)
    return int(shell.stdout.readline())


@pytest.mark.integrity
def test_sync_stores_the_users_files_and_fails_for_whoever_has_lost_some(scene):
    here, there, groups, start = scene
    other_job, login = ready(start(SYNCS, job="other.1")), ready(start(SYNCS, job=OUTSIDE))
    writer = ready(start(f"exec 3>taken; sync taken; echo mine >&3; {SYNCS}", job="spare-1"))
    here.mount.pause()
    groups.sh(there.home, "echo theirs >taken")
    here.mount.resume()
    wait_for(lambda: "unwritten bytes" in here.mount.text(), "the loss")
    assert outcome(start(f"sync -f {here.top}", folder="/", whose=BOB, job=OUTSIDE)) == ("", 0)
    assert outcome(start("sync -f .", job=OUTSIDE)) == ("sync: error syncing '.': Input/output error\n", 1)
    assert outcome(start("sync -f .", job=OUTSIDE)) == ("", 0)
    assert outcome(start("sync taken", job="other.1"))[1] == 1
    assert [sync_in(shell) for shell in (other_job, login, login, writer, writer)] == [0, 1, 0, 1, 1]
    assert outcome(start("sync -f .", job="spare-1")) == ("", 0), "the sandbox's next job"
    groups.sh(here.home, "printf old >mapped")
    groups.start(here.home, "/usr/bin/python3", "-uc", MAPPER).stdout.readline()
    writer = start("exec 3>open; echo open >&3; for n in $(seq 50); do echo $n >f$n; done; sync -f .; echo $?; read line")
    assert writer.stdout.readline() == "0\n"
    here.mount.kill()
    assert groups.sh(there.home, "cat f* | wc -l; cat open mapped") == "50\nopen\nnew"


@pytest.mark.integrity
def test_a_crash_of_the_mount_process_fails_no_sync_of_a_later_job_or_login(scene):
    here, _there, _groups, start = scene
    login = ready(start(SYNCS, job=OUTSIDE))
    busy = "(while mkdir d$((n+=1)); do [ $n = 50 ] && echo; done) 2>/dev/null & read line; kill $! 2>/dev/null; wait"
    writer = ready(start(f"{busy}; {SYNCS}", job="writer.1"))
    here.mount.kill_and_restart()
    print(file=writer.stdin, flush=True)
    ready(writer)
    assert [outcome(start("sync -f .", job=job)) for job in ("later.1", OUTSIDE)] == [("", 0)] * 2
    assert [sync_in(writer), sync_in(login)] == [1, 1]


def test_a_plain_sync_ignores_mounts_that_are_out_of_its_users_reach(scene):
    here, there, _groups, _start = scene
    there.paths.dir.chmod(0o700)
    folder = here.grid.folder
    (folder / "next").mkdir()
    (folder / "next" / "sync").symlink_to("/usr/bin/true")  # the system's own would wait for all disks of the machine
    hide_others = f"findmnt -ln -t fuse.xtreemfs -o TARGET | grep -vF {folder}/ | xargs -r umount -lci"
    script = f"{hide_others}; exec setpriv --reuid={ALICE.uid} --regid={ALICE.uid} --clear-groups env PATH={folder}/next {folder}/sync 2>&1"
    command = "unshare", "--mount", "--propagation=private", "sh", "-c", script
    assert outcome(subprocess.Popen(command, stdout=subprocess.PIPE, text=True)) == ("", 0)
    assert here.mount.ask("fs.status")["requests"]["IOCTL"] == 1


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


def test_the_owners_sync_does_not_wait_for_a_stopped_mount_process(scene):
    """syncfs(2) does to one file system what sync(2) does to all, so this test need not wait for the machine's disks."""
    here, _there, groups, start = scene
    groups.sh(here.home, "printf old >mapped")
    groups.start(here.home, "/usr/bin/python3", "-uc", MAPPER).stdout.readline()
    ready(start("exec 3>open; echo unsent >&3; echo; read line"))
    owner = ready(groups.start(here.home, "/usr/bin/python3", "-uc", SYNCFS, job=OUTSIDE))
    here.mount.pause()
    try:
        print(file=owner.stdin, flush=True)
        assert select.select([owner.stdout], [], [], 20)[0], "syncfs waits"
        assert owner.stdout.readline() == "0\n"
    finally:
        here.mount.resume()
