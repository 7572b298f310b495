"""A real CRIU restores as the job's user: what comes back, and what a forged image does not get."""

import contextlib
import os
import shutil
import socket
import tempfile
from pathlib import Path

import msgspec
import pytest

from kits.grid import until
from kits.jobd import UID, JobKit, collect
from xtreemos.errors import RemoteError
from xtreemos.foundation import portable
from xtreemos.foundation.criu import bundle, fitness, wire
from xtreemos.foundation.criu.wire import VARINT
from xtreemos.foundation.ipc.frames import Kind
from xtreemos.foundation.jobd import checkpoint_tcp_repair
from xtreemos.foundation.jobd.model import SAVED_NAME

PY = "/usr/bin/python3"
WAIT = "\nopen('ready', 'w').close()\nassert input() == 'go'\n"
OTHER_UID = UID + 1


@pytest.fixture(scope="module")
def kit():
    if why := fitness.trouble():
        pytest.skip(why)
    with JobKit(Path(tempfile.mkdtemp(prefix="xosjob")), f"r{os.getpid()}") as it:
        it.folder.chmod(0o755)
        it.home.chmod(0o777)
        yield it


@pytest.fixture
def client(kit):
    it = kit.client()
    yield it
    it.close()


def save(kit, client, before, after="", *, then=lambda: None, **params):
    """Run a Python program up to the end of `before`, save it and kill it; return the folder of its images."""
    ready = kit.home / "ready"
    ready.unlink(missing_ok=True)
    job = kit.start(client, [PY, "-c", f"import os, socket, sys, time\n{before}{WAIT}{after}"], **params)
    until(ready.exists, "the program is ready")
    then()
    images = kit.jobs / job / "images"
    images.mkdir()
    channel = client.open("hold", {"job": job, "images": str(images), "uid": UID})
    frames = client.frames(channel)
    assert next(frames).body["type"] == "saved"
    client.send(Kind.EVENT, channel, {"type": "leave", "to": {"node": "n2"}})
    assert next(frames).kind is Kind.RESULT
    return images


def restore(kit, client, images, *, uid=UID, **params):
    """Restore a job into a new sandbox, where it is held; return its name."""
    job, folder = kit.prepare(["false"], uid=uid, gid=uid, terminal=(24, 80) if params.get("stdio") == "pty" else None)
    bundle.write_restore_config(Path(folder), images, drop_connections=False)
    client.call("restore", {"job": job, "bundle": folder, "restore": {"images": str(images), "uid": uid}, **params})
    return job


def finish(client, job):
    """Let a held job run to its end; return what it printed."""
    client.call("go", {"job": job})
    channel = client.open("attach", {"job": job})
    client.send(Kind.DATA, channel, b"go\n")
    outcome = collect(client, channel)
    assert outcome.exit["code"] == 0, outcome
    return outcome.out[1].decode()


def refusal(kit, client, images):
    with pytest.raises(RemoteError) as refused:
        restore(kit, client, images)
    assert refused.value.code == "start-failed"
    return refused.value.message


def forge(images, name, change):
    for path in images.glob(name):
        path.write_bytes(wire.rewrite(path.read_bytes(), change))


SELF = r"""
for line in open('/proc/self/status'):
    if line.startswith(('Uid', 'Gid', 'Groups', 'CapInh', 'CapPrm', 'CapEff', 'CapAmb', 'NoNewPrivs', 'Seccomp', 'PPid', 'NSsid')):
        print(line, end='')
print(sorted((row[4], row[5].split(',')[0]) for row in map(str.split, open('/proc/self/mountinfo'))))
print(sorted(os.listdir('/dev')), os.listdir('/run/xos'), os.listdir('/run/xos/events'), os.listdir('/proc/self/fd'))
print(open('/proc/self/cgroup').read().split()[-1], open('/proc/1/comm').read(), open('/proc/self/limits').read())
"""


def test_a_restored_job_has_the_ids_mounts_and_filter_of_a_new_one(kit, client):
    new = kit.run_job([PY, "-c", f"import os\n{SELF}"], spec={"uid": OTHER_UID, "gid": OTHER_UID}).out[1].decode()
    assert f"Uid:\t{OTHER_UID}" in new
    assert finish(client, restore(kit, client, save(kit, client, "", SELF), uid=OTHER_UID)) == new


@pytest.mark.guard
def test_a_program_that_jobd_executes_in_a_restored_job_has_only_the_jobs_rights(kit, client):
    job = restore(kit, client, save(kit, client, ""))
    client.call("go", {"job": job})

    def execute(script, timeout_s=30):
        return client.call("exec", {"job": job, "argv": ["sh", "-c", script], "env": ["PATH=/usr/bin"], "timeout_s": timeout_s})

    script = "grep -E '^(Uid|Gid|Groups|Cap|NoNew|Seccomp:)' /proc/$p/status; cat /proc/$p/cgroup; readlink /proc/$p/ns/mnt"
    new = kit.run_job(["sh", "-c", "grep -E '^(Uid|Gid|Groups|Cap|NoNew|Seccomp:)' /proc/self/status"]).out[1].decode()
    own, of_program = (execute(f"p={pid}; {script}")["output"] for pid in ("self", "$(pgrep -o python3)"))
    assert own.startswith(new)
    assert own.partition("Seccomp:")[2] == of_program.partition("Seccomp:")[2]
    assert execute("exec sleep 100", timeout_s=1)["code"] is None
    assert execute("pgrep -x sleep")["code"] == 1
    finish(client, job)


def test_a_restore_opens_only_what_its_user_may(kit, client):
    note, closed = kit.home / "note", kit.home / "closed"
    for path, owner in ((note, UID), (closed, 0)):
        path.write_text("root" if path is closed else "mine")
        path.chmod(0o600)
        os.chown(path, owner, owner)
    images = save(kit, client, "file = open('note')", "print(file.read())")
    assert finish(client, restore(kit, client, images)) == "mine\n"
    note.unlink()
    note.symlink_to(closed)
    assert "note on restore: Permission denied" in refusal(kit, client, images)


def credentials(number, value):
    """Return a change of all threads' credentials."""
    return wire.below((5, 10), lambda fields: [(number, VARINT, value), *(one for one in fields if one[0] != number)])


def test_an_image_that_names_root_is_restored_as_its_user(kit, client):
    images = save(kit, client, "", "print(os.getresuid(), os.getgroups())")
    for number in (1, 3, 5, 7, 14):
        forge(images, "core-*.img", credentials(number, 0))
    assert finish(client, restore(kit, client, images)) == f"{(UID,) * 3} []\n"


def test_an_image_that_keeps_the_capability_of_the_restore_is_killed(kit, client):
    images = save(kit, client, "")
    kept = [(number, VARINT, word) for number in (10, 12) for word in (0, 1 << 40 - 32)]  # in the permitted and the bounding set
    forge(images, "core-*.img", wire.below((5, 10), lambda fields: [*(one for one in fields if one[0] not in (10, 12)), *kept]))
    assert "asks for a capability" in refusal(kit, client, images)
    forge(images, "core-*.img", credentials(13, 1))  # CRIU fails in its last stage, while it traces the job
    assert "CRIU has failed" in refusal(kit, client, images)
    assert "Unable to set PR_SET_SECUREBITS" in (kit.folder / "jobd.log").read_text()


def test_a_moved_job_brings_no_device_files_along(kit, client):
    images = save(kit, client, "open('/dev/shm/mine', 'w').close()", "print(os.listdir('/dev/shm'), os.path.exists('/dev/extra'))")
    extra = kit.folder / "extra"
    extra.mkdir()
    os.mknod(extra / "extra", 0o020666, os.makedev(1, 3))
    archives = {path: path.read_bytes() for path in images.glob("tmpfs-dev-*")}
    assert len(archives) > 1
    forged = Path(shutil.make_archive(str(extra), "gztar", extra)).read_bytes()
    for path in archives:
        path.write_bytes(forged)
    assert "cannot be unpacked" in refusal(kit, client, images)
    for path, content in archives.items():
        path.write_bytes(content if b"/dev/shm" in mounted_at(images, path) or b"tmp" in mounted_at(images, path) else forged)
    assert finish(client, restore(kit, client, images)) == "['mine'] False\n"


def mounted_at(images, archive):
    mounts = wire.messages(next(images.glob("mountpoints-*")).read_bytes())
    return next(wire.string(one, 7) for one in mounts if archive.name == f"tmpfs-dev-{wire.integer(one, 3)}.tar.gz.img")


def test_a_job_opens_no_other_device_even_through_a_device_file(kit, client):
    job = kit.start(client, ["sh", "-c", "read go; : </dev/usual && echo usual; : </dev/other"])
    root = f"/proc/{next(row['pid'] for row in client.call('list') if row['job'] == job)}/root"
    for name, device in (("usual", os.makedev(1, 3)), ("other", os.stat("/dev/fuse").st_rdev)):
        os.mknod(f"{root}/dev/{name}", 0o020000, device)
        os.chmod(f"{root}/dev/{name}", 0o666)
    channel = client.open("attach", {"job": job})
    client.send(Kind.DATA, channel, b"go\n")
    out = collect(client, channel).out
    assert out[1] == b"usual\n"
    assert b"/dev/other: Operation not permitted" in out[2]


STATE = r"""
import ctypes, fcntl, mmap, struct, subprocess, threading
libc = ctypes.CDLL(None, use_errno=True)
libc.shmat.restype = ctypes.c_void_p
libc.shmctl(libc.shmget(0, 1, 0o1600), 0, None)
segment, semaphore, queue = libc.shmget(0, 4096, 0o1600), libc.semget(0, 1, 0o1600), libc.msgget(0, 0o1600)
ctypes.memmove(at := libc.shmat(segment, None, 0), b'shared', 6)
libc.semctl(semaphore, 0, 16, 7)
libc.msgsnd(queue, struct.pack('l4s', 1, b'sent'), 4, 0)
gone = open('/dev/shm/gone', 'w+'); gone.write('deleted'); gone.flush(); os.unlink(gone.name)
closed = open('/dev/shm/closed', 'w'); os.chmod(closed.name, 0o444)
fcntl.fcntl(closed, fcntl.F_SETOWN, os.getpid())
unix = socket.socket(socket.AF_UNIX); unix.bind('/tmp/socket'); unix.listen()
watch = libc.inotify_init(); libc.inotify_add_watch(watch, b'/tmp', 0x100)
master, slave = os.openpty()
event = threading.Event(); thread = threading.Thread(target=event.wait); thread.start()
child = subprocess.Popen('cat', stdin=subprocess.PIPE, stdout=subprocess.PIPE)
rules = [(0x20, 0, 0, 0), (0x15, 0, 1, {'x86_64': 110, 'aarch64': 173}[os.uname().machine]), (6, 0, 0, 0x50001), (6, 0, 0, 0x7FFF0000)]
program = ctypes.create_string_buffer(b''.join(struct.pack('HBBI', *rule) for rule in rules))
assert libc.prctl(22, 2, struct.pack('HP', len(rules), ctypes.addressof(program))) == 0  # its own filter refuses getppid
began = time.monotonic()
"""
STATE_USED = r"""
message = ctypes.create_string_buffer(12); libc.msgrcv(queue, message, 4, 0, 0o4000)
print(ctypes.string_at(at, 6), ctypes.string_at(libc.shmat(segment, None, 0), 6), libc.semctl(semaphore, 0, 12), message.raw[8:])
print(os.pread(gone.fileno(), 9, 0), os.write(closed.fileno(), b'x'), oct(os.stat(closed.name).st_mode), os.listdir('/dev/shm'))
socket.socket(socket.AF_UNIX).connect('/tmp/socket'); open('/tmp/new', 'w'); os.write(master, b'typed\n')
event.set(); thread.join()
print(b'new' in os.read(watch, 999), os.read(slave, 9), child.communicate(b'echo')[0], os.getppid(), 0 < time.monotonic() - began < 600)
"""


@pytest.mark.integrity
def test_a_job_comes_back_with_its_kernel_objects_and_its_own_filter_under_another_user_number(kit, client):
    assert finish(client, restore(kit, client, save(kit, client, STATE, STATE_USED), uid=OTHER_UID)).splitlines() == [
        "b'shared' b'shared' 7 b'sent'",
        "b'deleted' 1 0o100444 ['closed']",
        "True b'typed\\n' b'echo' -1 True",
    ]


CONNECTIONS = r"""
def pair(family, host):
    with socket.create_server((host, 0), family=family) as server:
        one = socket.create_connection(server.getsockname()[:2])
        return one, server.accept()[0]
full, half, half6 = pair(socket.AF_INET, '127.0.0.1'), pair(socket.AF_INET, '127.0.0.1'), pair(socket.AF_INET6, '::1')
sent = 700_000  # more than a user may give a socket's buffer
full[0].sendall(bytes(sent))
full[0].setblocking(False)
for one, _other in (half, half6):
    one.sendall(b'last'); one.shutdown(socket.SHUT_WR)
"""
CONNECTIONS_USED = r"""
print(full[1].getsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR), full[1].getsockopt(socket.SOL_TCP, 19))
print(os.get_blocking(full[0].fileno()), os.get_blocking(full[1].fileno()))
full[0].close()
print(len(full[1].makefile('rb').read()) == sent)
for one, other in (half, half6):
    other.sendall(b'answer')
    print(other.recv(9), other.recv(9), one.recv(9))
"""


@pytest.mark.integrity
def test_tcp_connections_come_back_with_their_queues_also_half_closed(kit, client):
    said = finish(client, restore(kit, client, save(kit, client, CONNECTIONS, CONNECTIONS_USED)))
    assert said.splitlines() == ["1 0", "False True", "True", *["b'last' b'' b'answer'"] * 2]


def test_jobd_repairs_only_tcp_sockets_of_the_jobs_network_and_sets_no_other_option(kit, client):
    job = kit.start(
        client, [PY, "-c", "import socket; kept = socket.socket(), socket.socket(type=socket.SOCK_DGRAM); print(); input()"]
    )
    next(frame for frame in client.frames(client.open("attach", {"job": job})) if frame.kind is Kind.DATA)
    init = next(row["pid"] for row in client.call("list") if row["job"] == job)
    program = portable.pidfd_open(int(Path(f"/proc/{init}/task/{init}/children").read_text()))
    tcp, udp = (portable.pidfd_getfd(program, fd) for fd in (3, 4))
    repairs, switch = checkpoint_tcp_repair.Repairs(f"/proc/{init}/ns/net"), (socket.SOL_TCP, checkpoint_tcp_repair.TCP_REPAIR, 1)
    with socket.socket() as outside:
        for fd, option in ((outside.fileno(), switch), (udp, switch), (tcp, (socket.SOL_SOCKET, socket.SO_MARK, 1))):
            with pytest.raises(PermissionError):
                repairs.set_option(fd, *option)
    repairs.set_option(tcp, *switch)
    repairs.finish()
    for fd in (program, tcp, udp):
        os.close(fd)


def test_a_restored_job_has_its_terminal_and_does_not_run_until_it_is_told_to(kit, client):
    before = "import threading\ndef count():\n    while True: open('count', 'a').write('x'); time.sleep(0.001)\nthreading.Thread(target=count, daemon=True).start()"
    after = "print(os.tcgetpgrp(os.open('/dev/tty', os.O_RDONLY)) == os.getpid())"
    images = save(kit, client, before, after, stdio="pty")
    counted = (kit.home / "count").read_text()
    job = restore(kit, client, images, stdio="pty")
    assert "frozen 1" in kit.space.run("cat", f"/sys/fs/cgroup/xtreemos-{kit.tag}/{job}/cgroup.events")
    assert (kit.home / "count").read_text() == counted
    assert finish(client, job).split() == ["go", "True"]


def test_forged_streams_are_refused_or_cut_and_do_not_hold_jobd_up(kit, client):
    images = save(kit, client, "", stdio="pty")
    saved = msgspec.msgpack.decode((images / SAVED_NAME).read_bytes())
    for forged in ({"written": -1}, {"past": {"ran_s": float("nan")}}, {"outputs": {1: [0, bytes(3 << 20)]}}):
        (images / SAVED_NAME).write_bytes(msgspec.msgpack.encode(saved | forged))
        with pytest.raises(wire.BadImage):
            restore(kit, client, images, stdio="pty")
    (images / SAVED_NAME).write_bytes(msgspec.msgpack.encode(saved | {"unread": b"go\n" * 300_000}))
    job = restore(kit, client, images, stdio="pty")
    client.call("go", {"job": job})
    assert collect(client, client.open("attach", {"job": job})).exit["code"] == 0


def test_a_restore_that_waits_for_a_file_can_be_killed(kit, client):
    images = save(kit, client, "file = open('slow', 'w')")
    (kit.home / "slow").unlink()
    os.mkfifo(kit.home / "slow", 0o666)
    (kit.home / "slow").chmod(0o666)
    job, folder = kit.prepare(["false"])
    bundle.write_restore_config(Path(folder), images, drop_connections=False)
    channel = client.open("restore", {"job": job, "bundle": folder, "restore": {"images": str(images), "uid": UID}})
    client.call("signal", {"job": job, "signal": 9})
    with pytest.raises(RemoteError, match="killed during its restore"):
        list(client.frames(channel))


def test_a_job_comes_back_after_its_library_was_upgraded_under_it(kit, client):
    closed = kit.home / "software"
    closed.mkdir()
    shutil.copy("/bin/true", closed / "library")
    before = "import mmap\nfile = open('software/library'); mapped = mmap.mmap(file.fileno(), 4, mmap.MAP_PRIVATE, mmap.PROT_READ | mmap.PROT_EXEC)"
    images = save(kit, client, before, "print(mapped[:], os.listdir('/tmp'))", then=(closed / "library").unlink)
    assert finish(client, restore(kit, client, images)) == f"b'\\x7fELF' ['{kit.folder.name}']\n"


def test_a_signal_right_after_a_restore_reaches_the_program(kit, client):
    job = restore(kit, client, save(kit, client, ""))
    client.open("go", {"job": job})
    client.call("signal", {"job": job, "signal": 15, "tree": False})
    assert collect(client, client.open("attach", {"job": job})).exit["signal"] == 15


def test_a_failed_restore_leaves_no_name_of_a_deleted_file_behind(kit, client):
    images = save(kit, client, "gone = open('gone', 'w'); os.unlink('gone'); lost = open('lost', 'w')")
    (kit.home / "lost").unlink()
    assert "lost" in refusal(kit, client, images)
    assert not list(kit.home.glob("gone*"))


@pytest.fixture
def kit_with_amx(kit, monkeypatch):
    """SSE, which every process may use, stands in for AMX."""
    monkeypatch.setenv("CRIU_REFUSED_COMPONENTS", "2")
    with JobKit(kit.folder / "amx", f"a{os.getpid()}") as it, contextlib.closing(it.client()) as client:
        yield it, client


def test_a_job_that_has_enabled_amx_is_not_saved_and_goes_on(kit_with_amx):
    kit, client = kit_with_amx
    job = kit.start(client, [PY, "-c", f"{WAIT}print('unharmed')"])
    until((kit.home / "ready").exists, "the program is ready")
    (images := kit.jobs / job / "images").mkdir()
    with pytest.raises(RemoteError, match="it has enabled AMX"):
        next(client.frames(client.open("hold", {"job": job, "images": str(images), "uid": UID})))
    channel = client.open("attach", {"job": job})
    client.send(Kind.DATA, channel, b"go\n")
    outcome = collect(client, channel)
    assert (outcome.exit["code"], outcome.out[1]) == (0, b"unharmed\n")
