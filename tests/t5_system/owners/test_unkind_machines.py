"""Jobs on a machine as real ones are: names by a stub on loopback, software on its own disk, a firewall that routes for nobody, a small disk."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest

from instruments.fsgrid import ask
from kits.grid import LABS, ROOT, own_lab
from kits.moves import run
from xtreemos.lab import directory
from xtreemos.xtreemfs.fuse.constants import MINOR_OF_LINUX_6_1

pytestmark = [pytest.mark.root, pytest.mark.skipif(os.geteuid() != 0, reason="a lab needs root")]

UPLINK = "10.78.1.1"  # the lab's switch, the only machine that is none of the grid's
NAME_SERVER = """
import socket, sys, threading
asked = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
asked.bind((sys.argv[1], 53))
server = socket.create_server((sys.argv[1], 80))
def send_much(listener):
    while True:
        with listener.accept()[0] as client:
            client.sendall(bytes(100_000))
threading.Thread(target=send_much, args=[socket.create_server((sys.argv[1], 81))]).start()
print("up", flush=True)
while True:
    question, who = asked.recvfrom(512)
    end = question.index(0, 12) + 5
    found = question[end - 4:end - 2] == bytes([0, 1])  # an IPv4 address is asked for
    head = question[:2] + bytes([0x81, 0x80, 0, 1, 0, found, 0, 0, 0, 0])
    asked.sendto(head + question[12:end] + bytes([0xC0, 12, 0, 1, 0, 1, 0, 0, 0, 9, 0, 4, 192, 0, 2, 7]) * found, who)
"""
REACH = f"""python3 -c 'import socket; socket.create_connection(("{UPLINK}", 80), TIMEOUT)' 2>&1 | tail -1"""
DEAD_MOUNT = """
import ctypes, os, sys
fuse = os.open("/dev/fuse", os.O_RDWR)
options = b"fd=%d,rootmode=40000,user_id=0,group_id=0,allow_other" % fuse
assert ctypes.CDLL(None).mount(b"dead", b"/usr/local/dead", b"fuse", 0, options) == 0
print("up", flush=True)
sys.stdin.read()
"""


@pytest.fixture(scope="module")
def grid():
    with own_lab(f"t5-{os.getpid()}-unkind", "--nodes", "1", "--unkind") as one:
        yield one


@pytest.fixture(scope="module")
def world(grid):
    """A name server and a web server outside the grid."""
    switch = json.loads((LABS / grid.name / "lab.json").read_text())["switch"]["pid"]
    words = ["nsenter", f"--net=/proc/{switch}/ns/net", sys.executable, "-c", NAME_SERVER, UPLINK]
    with subprocess.Popen(words, stdout=subprocess.PIPE) as server:
        assert server.stdout.readline() == b"up\n"
        yield
        server.kill()


def advice(grid) -> dict:
    rows = json.loads(grid.sh("xos doctor --json", user=None).stdout)
    return next(row for row in rows if row["name"] == "jobs' network")


@pytest.fixture(scope="module")
def firewall(grid, world):
    """What a job hears of the world, and the doctor says, before and after the doctor's advice was followed."""
    before = grid.out(f"xos run -- {REACH.replace('TIMEOUT', '0.5')}"), advice(grid)
    grid.out(before[1]["mend"], user=None)
    return before, (grid.out(f"xos run -- {REACH.replace('TIMEOUT', '20')}"), advice(grid))


def test_the_doctor_names_the_rules_that_let_jobs_through_a_foreign_firewall(firewall):
    (heard, told), (heard_then, told_then) = firewall
    assert ("timed out" in heard, told["state"]) == (True, "warn")
    assert "chain forward of table inet firewall" in told["detail"]
    assert (heard_then, told_then["state"]) == ("", "ok")


def test_names_resolve_in_jobs_though_the_machine_asks_a_stub_on_its_loopback(grid, firewall):
    assert grid.out("readlink /etc/resolv.conf", user=None).strip() == "../run/systemd/resolve/stub-resolv.conf"
    assert grid.out("xos run -- getent ahostsv4 far.example").split()[0] == "192.0.2.7"


def test_a_job_downloads_over_a_link_that_silently_drops_large_packets(grid, firewall):
    download = f"bash -c 'timeout 10 cat </dev/tcp/{UPLINK}/81 | wc -c'"
    assert grid.out(download) == "100000\n"
    assert grid.out(f"xos run -- {download}") == "100000\n"


def test_no_member_gets_a_number_in_the_block_of_a_directory(grid):
    assert int(grid.out("xos run -- id -u")) > directory.UID + 100_000


def test_the_doctor_names_a_later_account_with_a_members_number_and_an_interface_without_a_link(grid):
    """The doctor runs in namespaces of its own, so the other tests keep their accounts and their link."""
    uid, address = grid.out("xos run -- id -u").strip(), grid.out("ip -4 -br addr show eth0", user=None).split()[2]
    script = f"""
        echo late:x:{uid}:65534::/:/bin/sh | cat /etc/passwd - >/tmp/passwd; mount --bind /tmp/passwd /etc/passwd
        ip link set lo up; ip link add eth0 type veth peer name far; ip addr add {address} dev eth0; ip link set eth0 up
        xos doctor --json
    """
    rows = json.loads(grid.sh("unshare --mount --net sh", stdin=script.encode(), user=None).stdout)
    failed = {row["name"]: row["detail"] for row in rows if row["state"] == "fail"}
    assert f"late ({uid})" in failed["directory"]
    assert failed["link"].startswith("eth0, which has this node's address")
    assert not {"directory", "link"} & {row["name"] for row in json.loads(grid.sh("xos doctor --json", user=None).stdout)}


def test_programs_tell_a_directory_user_from_a_member(grid):
    ask = f"{sys.executable} -c 'from xtreemos.foundation.identity.own_account import own_vo; print(own_vo())'"
    assert grid.out(f"setpriv --reuid {directory.USER} {ask}; setpriv --reuid alice.demo {ask}", user=None) == "None\ndemo\n"
    grid.out(f"cd {ROOT}/src; cp --parents xtreemos/{{errors,names,foundation/identity/own_account}}.py /usr/local/src", user=None)
    assert grid.out(f"xos run -- env -i PYTHONPATH=/usr/local/src {ask.replace(sys.executable, 'python3')}") == "demo\n"


@pytest.mark.needs("pam-auth-update")
def test_interactive_logins_do_not_lock_out_a_directory_user(grid):
    script = f"""set -e; export DEBIAN_FRONTEND=noninteractive
        cp -r /usr/share/pam-configs /run; cp {ROOT}/packaging/pam-config /run/pam-configs/xtreemos
        mount --bind /run/pam-configs /usr/share/pam-configs; pam-auth-update --enable xtreemos
        trap 'pam-auth-update --package --remove xtreemos' EXIT
        su {directory.USER} -c 'id -u'"""
    assert int(grid.out(script, user=None)) == directory.UID


def test_a_member_can_run_as_a_directory_user_but_not_as_another_member(grid):
    assert b"of the system or the grid" in grid.sh("xos account map alice@demo bob.demo", user=None).stderr
    grid.out(f"xos account map alice@demo {directory.USER}", user=None)
    try:
        grid.out(f"xos account accept {directory.USER} n1")
        assert int(grid.out("xos run -- sh -c 'id -u >~/uid; cat ~/uid'")) == directory.UID
    finally:
        grid.out("xos account unmap alice@demo --force", user=None)


def test_a_job_that_starts_later_has_the_name_servers_of_then(grid):
    """DHCP and VPNs replace the file, or the link, while xosd runs."""
    look = "xos run -- grep nameserver /etc/resolv.conf"
    grid.out("cd /run/systemd/resolve; cp resolv.conf kept; echo nameserver 10.1.1.1 > new; mv new resolv.conf", user=None)
    assert grid.out(look) == "nameserver 10.1.1.1\n"
    grid.out("cd /etc; mkdir /run/NetworkManager; echo nameserver 10.2.2.2 > /run/NetworkManager/resolv.conf", user=None)
    grid.out("cd /etc; ln -s /run/NetworkManager/resolv.conf new; mv new resolv.conf", user=None)
    assert grid.out(look) == "nameserver 10.2.2.2\n"
    grid.out("cd /etc; echo nameserver 10.3.3.3 > new; mv new resolv.conf", user=None)
    assert grid.out(look) == "nameserver 10.3.3.3\n"
    grid.out("cd /etc; ln -s ../run/systemd/resolve/stub-resolv.conf new; mv new resolv.conf; cd /run/systemd/resolve; mv kept resolv.conf", user=None)
    assert grid.out(look) == f"nameserver {UPLINK}\n"


def test_software_on_a_disk_of_its_own_is_there_and_read_only(grid):
    grid.out("printf '#!/bin/sh\\necho site\\n' > /usr/local/bin/siteprog; chmod +x /usr/local/bin/siteprog; chmod 777 /usr/local/bin", user=None)
    done = grid.sh("xos run -- sh -c 'siteprog; echo > /usr/local/bin/x'")
    assert done.stdout == b"site\n"
    assert b"Read-only file system" in done.stderr


def test_a_dead_file_server_below_the_software_keeps_no_job_from_starting(grid):
    grid.out("mkdir -p /usr/local/dead", user=None)
    with subprocess.Popen(grid.inside("n1", "python3", "-c", DEAD_MOUNT), env=grid.env, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as dead:
        assert dead.stdout.readline() == b"up\n"
        try:
            assert grid.out("xos run -- echo started") == "started\n"
        finally:
            grid.out("umount -l /usr/local/dead", user=None)
            dead.stdin.close()


def test_the_mount_speaks_the_protocol_of_an_old_kernel(grid):
    assert ask(grid.file("n1", "/run/xtreemos/fs/demo/mount.sock"), "fs.status")["fuse_minor"] == MINOR_OF_LINUX_6_1


def test_a_job_cannot_connect_to_the_owners_socket(grid):
    connect = """python3 -c 'import socket; print(socket.socket(socket.AF_UNIX).connect_ex("/var/lib/owners.sock") == 0)'"""
    assert grid.out(f"{connect}; xos run -- {connect}").split() == ["True", "False"]


def test_the_node_s_state_lies_on_a_small_disk(grid):
    assert grid.out("df --output=size -BM /var/lib/xtreemos | tail -1", user=None).strip() == "512M"


def test_a_save_that_exceeds_its_estimate_stops_before_the_disk_is_full(grid):
    """The estimate misses a memfd that is not mapped."""
    script = r"""
        cat >hidden.py <<E
import os, time
fd = os.memfd_create("hidden")
for _ in range(300): os.write(fd, b"x" * 2**20)
print(os.environ["XOS_JOB"], file=open("job", "w"), flush=True)
while not os.path.exists("go"): time.sleep(0.05)
print(os.fstat(fd).st_size >> 20)
E
        xos sub --node n1 --files home:rw -- python3 hidden.py >/dev/null; job=$(job_of)
        xos checkpoint $job 2>&1 || true; touch go; xos wait $job; xos logs $job
    """
    said = run(grid, script)
    assert ("the disk of node n1 cannot spare that" in said, said.splitlines()[-1]) == (True, "300"), said


def test_file_data_stops_before_the_metadata_server_s_reserve_so_that_a_full_home_can_be_tidied(grid):
    try:
        assert "No space left" in grid.out("! head -c 400M /dev/zero 2>&1 >~/large")
        assert int(grid.out("df --output=avail -m /var/lib/xtreemos | tail -1", user=None)) > 256
        grid.out("mkdir ~/trash && mv ~/large ~/trash")
    finally:
        grid.out("rm -rf ~/large ~/trash")
