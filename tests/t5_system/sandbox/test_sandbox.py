"""What a job can and cannot do in its sandbox, tried from the inside."""

import ctypes
import os
import subprocess
import tempfile
from dataclasses import replace
from pathlib import Path

import pytest

from kits.jobd import UID, JobKit
from xtreemos.foundation.gpus import Device
from xtreemos.foundation.jobd.sandbox import Bind, make_root, probe_system

PRELUDE = "import os, ctypes, errno\nlibc = ctypes.CDLL(None, use_errno=True)\n"
PY = "/usr/bin/python3"


@pytest.fixture(scope="module")
def kit():
    secret = os.open("/etc/shadow", os.O_RDONLY)
    with JobKit(Path(tempfile.mkdtemp(prefix="xossbx")), f"s{os.getpid()}") as it:
        it.folder.chmod(0o755)
        it.kill_jobd(15)
        # the parent of jobd holds root's secrets: an open file at 9, and a key in the session keyring that everything below inherits
        it.start_jobd(preexec=lambda: (plant_key(), os.dup2(secret, 9, inheritable=True)))
        yield it
    os.close(secret)


KEYCTL, ADD_KEY = 250, 248


def plant_key():
    libc = ctypes.CDLL(None, use_errno=True)
    libc.syscall(KEYCTL, 1, None)
    assert libc.syscall(ADD_KEY, b"user", b"xos-secret", b"s3cret", 6, -3) > 0


def inside(kit, script, **params):
    outcome = kit.run_job([PY, "-c", PRELUDE + script], **params)
    assert outcome.exit["code"] == 0, outcome.out[2].decode()
    return outcome.out[1].decode().strip()


@pytest.mark.guard
def test_no_descriptor_is_inherited(kit):
    assert Path(f"/proc/{kit.pid}/fd").exists()
    assert inside(kit, "print(sorted(map(int, os.listdir('/proc/self/fd'))))") == "[0, 1, 2, 3]"  # 3 is the listing's own


def test_no_key_is_inherited(kit):
    script = "print(libc.syscall(249, b'user', b'xos-secret', None, 0), ctypes.get_errno())\nprint(open('/proc/keys').read().count('xos-secret') if os.access('/proc/keys', 4) else 0)"
    serial, _, count = subprocess.check_output([PY, "-c", PRELUDE + script], preexec_fn=plant_key).split()
    assert min(int(serial), int(count)) > 0, "outside a sandbox, the script finds an inherited key in both ways"
    assert inside(kit, script).split() == ["-1", "1", "0"]


def test_capabilities_are_empty_and_setuid_gains_nothing(kit):
    status = inside(kit, "print(open('/proc/self/status').read())")
    fields = dict(line.split(":\t", 1) for line in status.splitlines() if ":\t" in line)
    assert {fields[name].strip() for name in ("CapInh", "CapPrm", "CapEff", "CapBnd", "CapAmb")} == {"0" * 16}
    assert (fields["NoNewPrivs"].strip(), fields["Seccomp"].strip()) == ("1", "2")
    mine = kit.folder / "setuid-id"
    mine.write_bytes(Path("/usr/bin/id").read_bytes())
    mine.chmod(0o4755)
    tool = (Bind(str(kit.folder), "/tools", writable=False),)
    outcome = kit.run_job(["/tools/setuid-id", "-u"], spec={"work": tool})
    assert outcome.out[1].decode().strip() == str(UID)


def test_the_system_is_read_only_and_tmp_is_private(kit):
    script = """
for path in ('/etc/x', '/usr/x', '/x', '/var/lib/x', '/proc/sys/kernel/hostname', '/sys/x', '/opt/x'):
    try: open(path, 'w'); print('wrote', path)
    except OSError: pass
print([n for n in os.listdir('/tmp') if not n.startswith('xossbx')]);  # that one is the way to its home
open('/tmp/mine', 'w'); open(os.environ['HOME'] + '/mine', 'w')"""
    assert inside(kit, script) == "[]"
    assert not Path("/tmp/mine").exists()  # the machine's own /tmp
    assert (kit.home / "mine").stat().st_uid == UID
    (kit.home / "mine").unlink()


def test_nothing_of_the_node_or_other_jobs_is_seen(kit):
    script = f"print(os.path.exists({str(kit.run)!r}), os.access('/etc/shadow', 4), len([p for p in os.listdir('/proc') if p.isdigit()]), os.listdir('/sys/class/net'), os.uname().nodename)"
    assert inside(kit, script) == "False False 2 ['lo'] n1"


@pytest.mark.guard
def test_a_job_sees_its_own_control_group_alone_and_cannot_change_it(kit):
    script = """
os.chdir('/sys/fs/cgroup')
print(sorted(open('cgroup.procs').read().split()) == sorted(['1', str(os.getpid())]), [name for name in os.listdir() if os.path.isdir(name)])
for change in (lambda: open('cgroup.freeze', 'w'), lambda: os.mkdir('below')):
    try: change()
    except OSError as error: print(errno.errorcode[error.errno])"""
    assert inside(kit, script).split() == ["True", "[]", "EROFS", "EROFS"]


@pytest.mark.guard
def test_mounts_pass_neither_in_nor_out_where_the_machines_are_shared(kit):
    kit.space.run("mount", "--make-rshared", "/")
    try:
        rows = inside(kit, "print(open('/proc/self/mountinfo').read())").splitlines()
    finally:
        kit.space.run("mount", "--make-rprivate", "/")
    assert len(rows) > 20
    assert [row for row in rows if row.split(" - ")[0].split(" ")[6:]] == []  # optional fields: shared:N, master:N


@pytest.mark.guard
def test_pid_one_is_init_and_the_job_cannot_touch_it(kit):
    script = """
print(open('/proc/1/cmdline').read().split(chr(0))[0], os.getpid() > 1)
os.kill(1, 9); os.kill(1, 15)
print(libc.ptrace(16, 1, None, None), ctypes.get_errno())
try: open('/proc/1/mem', 'rb'); print('read')
except OSError as e: print('kept out')"""
    assert inside(kit, script).splitlines() == ["/run/xos/init True", "-1 1", "kept out"]


REFUSED = {
    "user name space": "libc.unshare(0x10000000)",
    "user name space by clone": "libc.syscall(56, 0x10000000 | 17, 0, 0, 0, 0)",
    "mount name space": "libc.unshare(0x20000)",
    "mount": "libc.mount(b'none', b'/tmp', b'tmpfs', 0, None)",
    "setns": "libc.setns(0, 0)",
    "keyctl": "libc.syscall(250, 0, -3, 0)",
    "add_key": "libc.syscall(248, b'user', b'a', b'b', 1, -3)",
    "bpf": "libc.syscall(321, 0, 0, 0)",
    "ioctl TIOCSTI": "libc.ioctl(0, 0x5412, b'x')",
    "ioctl TIOCSTI with high bits": "libc.syscall(16, 0, ctypes.c_ulong(0x100005412), b'x')",
    "kexec": "libc.syscall(246, 0, 0, 0, 0)",
    "handle": "libc.syscall(304, 0, 0, 0)",
    "module": "libc.syscall(175, 0, 0, 0)",
}
ABSENT = {
    "io_uring": "libc.syscall(425, 1, 0)",
    "userfaultfd": "libc.syscall(323, 0)",
    "perf": "libc.syscall(298, 0, 0, 0, 0, 0)",
    "clone3": "libc.syscall(435, 0, 0)",
}


def test_the_filter_refuses_what_leads_out(kit):
    calls = [*REFUSED.values(), *ABSENT.values()]
    script = "\n".join(f"ctypes.set_errno(0); r = {call}; print(r, ctypes.get_errno())" for call in calls)
    answers = inside(kit, script, stdio="pty").replace("\r", "").splitlines()
    assert dict(zip([*REFUSED, *ABSENT], answers, strict=True)) == {
        **dict.fromkeys(REFUSED, "-1 1"),
        **dict.fromkeys(ABSENT, "-1 38"),
    }


# The type 0x7000 is invalid. So the kernel answers EINVAL to each call that passes the filter, whichever families it has.
FAMILIES = """
import mmap, struct
def refused(call, family):
    ctypes.set_errno(0)
    return libc.syscall(call, ctypes.c_ulong(family), 0x7000, 0, None) == -1 and ctypes.get_errno() == errno.EAFNOSUPPORT
for call in (41, 53):  # socket, socketpair
    print([family for family in (*range(64), 1 << 32 | 38) if not refused(call, family)])
for family in (1, 2, 16):
    made = libc.socket(family, 2, 0)
    assert made >= 0 and libc.close(made) == 0
page = mmap.mmap(-1, 4096, flags=mmap.MAP_PRIVATE | 0x40, prot=7)  # MAP_32BIT
at = ctypes.addressof(ctypes.c_char.from_buffer(page))
def call32(number, first, second):  # push rbx; mov eax, ebx, ecx and edx; int 0x80; pop rbx; ret
    page[:25] = struct.pack('<BBIBIBIBI4s', 0x53, 0xB8, number, 0xBB, first, 0xB9, second, 0xBA, 0, bytes.fromhex('cd805bc3'))
    return errno.errorcode[-ctypes.CFUNCTYPE(ctypes.c_int)(at)()]
page[64:80] = struct.pack('<4I', 38, 0x7000, 0, 0)
print(call32(359, 2, 0x7000), call32(359, 38, 0x7000), call32(102, 1, at + 64), call32(102, 8, at + 64))  # socket, socketcall
"""


@pytest.mark.parametrize("containers", [False, True])
def test_a_job_creates_sockets_of_four_families_only(kit, containers):
    outside = subprocess.check_output([PY, "-c", PRELUDE + FAMILIES], text=True).splitlines()
    assert outside == [str([*range(64), 1 << 32 | 38])] * 2 + ["EINVAL EINVAL EINVAL EINVAL"]
    answers = inside(kit, FAMILIES, spec={"containers": containers}).splitlines()
    assert answers == ["[1, 2, 10, 16]"] * 2 + ["EINVAL EAFNOSUPPORT EAFNOSUPPORT EAFNOSUPPORT"]


def test_the_runtime_finds_every_mount_point_made(kit):
    """Jobs of one user share a root and start at one moment: a runtime that made a folder there could meet another that does."""
    root, data = kit.folder / "root", kit.folder / "data"
    data.mkdir()
    make_root(root, probe_system())
    binds = (
        Bind(str(data), "/xos/demo"),
        Bind(str(data), "/xos/other/volume"),
        Bind(str(data), "/xos/other/volume2", writable=False),
    )
    kit.prepare(["true"], root=str(root), work=binds)
    before = set(root.rglob("*"))
    assert kit.run_job(["true"], spec={"root": str(root), "work": binds}).exit["code"] == 0
    assert set(root.rglob("*")) == before


def test_programs_of_the_node_run_unchanged(kit):
    script = """
mkdir t && cd t && printf '#include <stdio.h>\\nint main(void){puts("made here");}\\n' > a.c && gcc a.c -o a && ./a
git init -q . && git status --short | head -1; perl -e 'print "perl\\n"'; tar cf - a.c | tar tf -; sort -R a.c | wc -l; cd .. && rm -r t
"""
    outcome = kit.run_job(["/bin/bash", "-ec", script])
    assert outcome.out[1].decode().split("\n")[:4] == ["made here", "?? a", "perl", "a.c"], outcome


def test_work_folder_umask_nice_and_limits_are_carried(kit):
    spec = {"umask": 0o027, "nice": 7, "rlimits": (("RLIMIT_NOFILE", 100, 200), ("RLIMIT_CPU", 5, -1)), "ignored_signals": (1,)}
    script = "import resource, signal; m = os.umask(0); print(oct(m), os.nice(0), resource.getrlimit(7), resource.getrlimit(0), signal.getsignal(1), signal.getsignal(13), signal.pthread_sigmask(0, []))"
    expected = f"0o27 {max(7, os.nice(0))} (100, 200) (5, -1) 1 1 set()"  # Python itself ignores 13
    assert inside(kit, script, spec=spec) == expected


def test_default_signals_are_default(kit):
    outcome = kit.run_job(["/bin/sh", "-c", "grep -E 'SigBlk|SigIgn' /proc/self/status"])
    assert outcome.out[1].split()[1::2] == [b"0" * 16, b"0" * 16]


def test_nothing_runs_if_the_work_folder_is_missing(kit):
    outcome = kit.run_job(["pwd"], spec={"cwd": "/no/such/folder"})
    assert (outcome.exit["code"], outcome.out[1]) == (75, b"")
    assert b"/no/such/folder cannot be entered on this node: No such file or directory; the program was not started" in outcome.out[2]


def test_pwd_is_the_folder_as_it_was_typed_if_that_leads_there(kit):
    (kit.home / "work").mkdir()
    (kit.home / "link").symlink_to("work")
    there, typed = str(kit.home / "work"), str(kit.home / "link")
    for before, after in ((typed, typed), (str(kit.home), there), ("work", there), (None, there)):
        env = () if before is None else (("PWD", before),)
        assert kit.run_job(["printenv", "PWD"], spec={"cwd": there, "env": (("PATH", "/usr/bin"), *env)}).out[1].decode() == f"{after}\n"


def test_nothing_runs_if_the_work_folder_is_there_and_cannot_be_entered(kit):
    (kit.home / "loop").symlink_to("loop")
    outcome = kit.run_job(["pwd"], spec={"cwd": str(kit.home / "loop")})
    assert (outcome.exit["code"], outcome.exit["reason"], outcome.out[1]) == (75, "working folder out of reach", b"")


@pytest.mark.guard
def test_read_only_work_is_read_only_and_hidden_is_empty(kit):
    shown = kit.folder / "shown"
    shown.mkdir()
    shown.chmod(0o777)
    (shown / "file").write_text("x")
    bind = (Bind(str(shown), "/data/in", writable=False), Bind(str(shown), "/data/out"))
    script = "open('/data/out/new', 'w')\ntry: open('/data/in/bad', 'w')\nexcept OSError as e: print(e.errno)\nprint(os.listdir('/opt/../etc/ssl/private') if os.access('/etc/ssl/private', 4) else [])"
    assert inside(kit, script, spec={"work": bind, "hidden": ("/etc/ssl/private",)}).splitlines() == ["30", "[]"]
    assert sorted(os.listdir(shown)) == ["file", "new"]


def test_a_gpu_of_the_machine_can_be_used(kit):
    """The stand-in has the numbers of /dev/full, which no other file of the sandbox at this path has."""
    system = replace(probe_system(), devices=(Device("/dev/dri/renderD128", 1, 7),))
    script = "try: os.write(os.open('/dev/dri/renderD128', os.O_RDWR), b'x')\nexcept OSError as error: print(errno.errorcode[error.errno])"
    assert inside(kit, script, spec={"system": system}) == "ENOSPC"
