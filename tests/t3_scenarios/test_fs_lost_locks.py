"""Programs outside jobs that lose a lock in an outage change nothing any more, and their neighbours continue."""

import contextlib
import os
import signal
from pathlib import Path

import pytest

from instruments.fsgrid import wait_for
from kits.fsgrid import on_mounts
from kits.membermounts import Groups, two_nodes

pytestmark = [*on_mounts(timeout_s=180), pytest.mark.integrity]
OUTSIDE = "@outside"  # a control group that is no job's
PYTHON = "/usr/bin/python3", "-uc"

CHANGER = """
import errno, fcntl, mmap, os, pty, subprocess, sys, threading

def attempt(call, *arguments):
    try:
        call(*arguments)
    except OSError as error:
        return errno.errorcode[error.errno]
    return "done"

name, *how = sys.argv[1:]
if "posix" in how:
    fcntl.lockf(lock := os.open(name + ".lock", os.O_RDWR | os.O_CREAT), fcntl.LOCK_EX)
if "daemon" in how and os.fork():
    os._exit(0)
fd = os.open(name, os.O_RDWR | os.O_CREAT)
os.write(fd, b"before")
os.fsync(fd)
mapping = mmap.mmap(fd, 0)

def store():
    mapping[:] = b"stored"
    mapping.flush()

def thread():
    worker = threading.Thread(target=lambda: print(attempt(os.pwrite, fd, b"thread", 0)))
    worker.start()
    worker.join()

def in_terminal():
    pid, _terminal = pty.fork()
    if not pid:
        os.execvp("mkdir", ["mkdir", name + ".typed"])
    print(os.waitpid(pid, 0)[1])

steps = {
    "write": lambda: print(attempt(os.pwrite, fd, b"writes", 0)),
    "names": lambda: print({attempt(os.mkdir, name + ".d"), attempt(os.rename, name, name + "~"), attempt(os.unlink, name + "~" * os.path.exists(name + "~"))}),
    "child": lambda: print(subprocess.call(["touch", name + ".child"], stderr=subprocess.DEVNULL)),
    "store": lambda: print(attempt(store)),
    "close": lambda: print(attempt(os.close, lock)),
    "lock": lambda: print(attempt(fcntl.lockf, fd, fcntl.LOCK_SH)),
    "sync": lambda: print(attempt(fcntl.ioctl, fd, 0x5802)),
    "thread": thread,
    "terminal": in_terminal,
}
print("ready")
for line in sys.stdin:
    steps[line.strip()]()
"""

COMMITTER = """
import os, sqlite3, sys
db = sqlite3.connect("db", timeout=60, isolation_level=None)
db.executescript("pragma journal_mode=wal; pragma synchronous=full; create table if not exists t(who, pad)")
print("ready")
for line in sys.stdin:
    try:
        print(*db.execute(line).fetchone() or ["done"])
    except sqlite3.Error as error:
        print(error)
"""


@pytest.fixture
def scene():
    with two_nodes() as (here, there), contextlib.closing(Groups()) as groups:
        yield here, there, groups


def ready(program):
    assert program.stdout.readline() == "ready\n"
    return program


def send(program, step):
    print(step, file=program.stdin, flush=True)


def answer(program, step):
    send(program, step)
    return program.stdout.readline().strip()


@contextlib.contextmanager
def outage(node):
    node.mount.pause()
    try:
        yield
    finally:
        node.mount.resume()


def test_all_who_share_a_lost_lock_change_nothing_and_other_programs_continue(scene):
    here, there, groups = scene

    def start(name, *before, how="", job=OUTSIDE):
        return ready(groups.start(here.home, *before, *PYTHON, CHANGER, name, how, job=job))

    losers = {
        "posix": start("posix", how="posix"),
        "command": start("command", "flock", "command.lock"),
        "closed": start("closed", "flock", "--close", "closed.lock"),
        "daemon": start("daemon", "flock", "daemon.lock", how="daemon"),
        "shell": start("shell", "sh", "-c", 'exec 9>shell.lock; flock 9; "$@"', "sh"),
        "job": start("job", how="posix", job="holder.1"),
    }
    kept = start("kept", how="posix")
    reader = start("reader", "sh", "-c", 'exec 9<command.lock; "$@"', "sh")
    with outage(here):
        groups.sh(there.home, "".join(f"flock {name}.lock true; " for name in losers if name not in ("posix", "job")))
        for name in ("posix", "job"):
            groups.sh(there.home, f"""/usr/bin/python3 -c 'import fcntl; fcntl.lockf(open("{name}.lock", "w"), fcntl.LOCK_EX)'""")
        for program in (*losers.values(), kept, reader):
            send(program, "write")
    for name, program in losers.items():
        assert program.stdout.readline() == "EIO\n", name
    assert [kept.stdout.readline(), reader.stdout.readline()] == ["done\n"] * 2
    for _process in range(2):
        for name, program in losers.items():
            assert [answer(program, step) for step in ("thread", "names", "child", "store")] == ["EIO", "{'EIO'}", "1", "EIO"], name
        assert groups.sh(there.home, f"cat {' '.join(losers)}") == "before" * len(losers)
        here.mount.kill_and_restart(signal.SIGHUP)
    successor = start("successor", "flock", "daemon.lock", how="daemon")
    for program in (kept, reader, successor):
        assert [answer(program, step) for step in ("thread", "child", "store", "names")] == ["done", "0", "done", "{'done'}"]
    assert answer(losers["posix"], "terminal") == "0"
    assert [answer(losers["posix"], step) for step in ("close", "write")] == ["EIO", "done"]


def test_the_stores_of_a_lost_locks_holder_are_not_written_through_the_mapping_of_another_program(scene):
    here, there, groups = scene
    loser = ready(groups.start(here.home, *PYTHON, CHANGER, "x-shm", "posix", job=OUTSIDE))
    other = ready(groups.start(here.home, *PYTHON, CHANGER, "x-shm", job=OUTSIDE))
    with outage(here):
        groups.sh(there.home, """/usr/bin/python3 -c 'import fcntl; fcntl.lockf(open("x-shm.lock", "w"), fcntl.LOCK_EX)'""")
    assert [answer(loser, "write"), answer(other, "sync")] == ["EIO", "done"]
    assert answer(loser, "store") == "EIO"
    assert groups.sh(there.home, "cat x-shm") == "before"
    assert [answer(other, step) for step in ("sync", "lock")] == ["EIO", "EIO"]
    loser.communicate(timeout=60)
    assert groups.sh(here.home, "sync x-shm 2>/dev/null || echo lost") == "lost\n"
    successor = ready(groups.start(here.home, *PYTHON, CHANGER, "x-shm", job=OUTSIDE))
    assert [answer(successor, step) for step in ("store", "lock")] == ["done", "done"]


def test_a_database_in_wal_mode_survives_an_outage_in_the_middle_of_a_commit(scene):
    here, there, groups = scene
    first = ready(groups.start(here.home, *PYTHON, COMMITTER, job=OUTSIDE))
    for statement in ("pragma cache_size=-100000", "begin immediate", "insert into t values('first', randomblob(20000000))"):
        assert answer(first, statement) == "done"
    stopper = groups.start(
        here.home, "sh", "-c", f"echo ready; until [ $(stat -c %s db-wal) -gt 100000 ]; do :; done; kill -STOP {first.pid}"
    )
    ready(stopper)
    send(first, "commit")
    assert stopper.wait(60) == 0
    with outage(here):
        second = ready(groups.start(there.home, *PYTHON, COMMITTER, job=OUTSIDE))
        for _row in range(20):
            assert answer(second, "insert into t values('second', randomblob(150000))") == "done"
    wait_for(lambda: "a lock on inode" in here.mount.text(), "the loss of the lock")
    first.send_signal(signal.SIGCONT)
    assert first.stdout.readline() in ("disk I/O error\n", "")  # or SIGBUS, from its mapping of the index
    first.communicate(timeout=60)
    second.kill()  # a close would move its commits from the log into the database
    third = ready(groups.start(here.home, *PYTHON, COMMITTER, job=OUTSIDE))
    assert answer(third, "pragma integrity_check") == "ok"
    assert answer(third, "select count(*), min(who) from t") == "20 second"


@pytest.mark.parametrize("moment", ["before the loss", "after the loss", "across the loser's end"])
def test_a_commit_in_wal_mode_outlasts_the_lost_lock_of_another_process_on_its_node(scene, moment):
    here, there, groups = scene
    loser = ready(groups.start(here.home, "flock", "other.lock", *PYTHON, COMMITTER, job=OUTSIDE))
    near, far = (ready(groups.start(node.home, *PYTHON, COMMITTER, job=OUTSIDE)) for node in (here, there))
    assert answer(far, "insert into t values('far', 0)") == "done"
    for statement in ("pragma cache_size=10", "begin immediate"):
        assert answer(near, statement) == "done"
    steps = ["insert into t values('near', randomblob(500000))", "commit"]
    if moment == "before the loss":
        assert [answer(near, steps.pop(0)) for _step in range(2)] == ["done"] * 2
    with outage(here):
        groups.sh(there.home, "flock other.lock true")
    wait_for(lambda: "a lock on inode" in here.mount.text(), "the loss of the lock")
    for step in steps:
        assert answer(near, step) == "done"
        if moment == "across the loser's end" and loser.poll() is None:
            os.kill(int(Path(f"/proc/{loser.pid}/task/{loser.pid}/children").read_text()), signal.SIGKILL)
            loser.wait(60)
    assert answer(far, "insert into t values('far', 0)") == "done"
    assert answer(far, "select count(*), sum(length(pad)) from t") == "3 500002"
    assert answer(far, "pragma integrity_check") == "ok"


@pytest.mark.parametrize("fault", ["outage", "reboot"])
def test_commits_in_wal_mode_outlast_their_node_while_another_node_has_the_database_open(scene, fault):
    here, there, groups = scene
    first, second = (ready(groups.start(node.home, *PYTHON, COMMITTER, job=OUTSIDE)) for node in (here, there))
    assert answer(second, "insert into t values('second', 0)") == "done"
    for _row in range(20):
        assert answer(first, "insert into t values('first', randomblob(5000))") == "done"
    if fault == "reboot":
        here.mount.kill()
        first.kill()
        here.mount.start()
        groups.sh(here.home, "touch back")
    with outage(here) if fault == "outage" else contextlib.nullcontext():
        assert answer(second, "insert into t values('second', 0)") == "done"
        assert answer(second, "select count(*) from t") == "22"
        assert answer(second, "pragma integrity_check") == "ok"
