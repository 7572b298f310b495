"""Copies and mounts of a laptop while processes and nodes die, and where programs are missing."""

from __future__ import annotations

import json
import os
import shutil
import subprocess

import pytest

from kits.grid import own_lab, until
from kits.laptop import added

pytestmark = [pytest.mark.root, pytest.mark.soak(case="transfers"), pytest.mark.timeout(600)]
MIB = 1 << 20
SFTP_SERVER = "/usr/lib/openssh/sftp-server"


@pytest.fixture(scope="module")
def module_laptop():
    with own_lab(f"t5-{os.getpid()}-transfers", "--nodes", "2", "--core", "1", timeout_s=300) as lab, added(lab) as one:
        yield one


def pids(pattern: str) -> str:
    return f"$(pgrep -f '{pattern[:-1]}[{pattern[-1]}]')"


def start_n2(grid) -> None:
    grid.lab("start", "n2")
    grid.wait_takes_jobs("n2")


@pytest.mark.parametrize("victim", ["command", "agent", "far-end", "node"])
def test_a_killed_copy_sends_at_most_one_piece_a_stream_again(laptop, victim):
    grid = laptop.grid
    laptop.out("head -c 64M /dev/urandom > large")
    laptop.delay(round_trip_ms=400)
    grid.out("xos pause", user=None)  # so that it begins on n2
    before, command = laptop.traffic_bytes(), "xos fs cp --streams 2 large home:"
    with subprocess.Popen(laptop.inside(*command.split()), env=grid.env) as copy:
        until(lambda: laptop.traffic_bytes() > before + 4 * MIB, "it has begun", 120)
        grid.out("xos pause --end", user=None)
        until(lambda: laptop.traffic_bytes() > before + 24 * MIB, "some pieces are there", 120)
        if victim == "node":
            grid.lab("kill", "n2")
        elif victim == "far-end":
            grid.out(f"kill -9 {pids('^python3 -Xxos-files')}", user=None, node="n2")
        else:
            laptop.out(f"kill -9 {pids('fs cp --streams' if victim == 'command' else 'xtreemos.aem.agent')}")
        code = copy.wait(300)
    if victim == "node":
        start_n2(grid)
    assert bool(code) == (victim == "command")
    if code:
        laptop.out(command, timeout_s=300)
    assert laptop.traffic_bytes() - before < (64 + 2 * 4) * MIB * 1.1  # headers and TCP's own retransmissions
    assert grid.out("cksum large; rm large; find . -name '.xos-part*'") == laptop.out("cksum large")


def test_a_mount_outlives_its_agent_and_its_node(laptop):
    grid = laptop.grid
    grid.out("xos pause", user=None)
    laptop.out("xos fs mount --all grid; echo one > grid/home-alice/kept; sync grid/home-alice/kept")
    grid.out("xos pause --end", user=None)
    agent = laptop.out(f"echo {pids('xtreemos.aem.agent')}").strip()
    laptop.out(f"kill -9 {agent}")
    until(lambda: laptop.sh(f"kill -0 {agent}").returncode, "the agent has ended")
    assert laptop.out("cat grid/home-alice/kept") == "one\n"
    assert [row["node"] for row in json.loads(laptop.out("xos ps --json")) if "sftp" in row["command"]] == ["n2"]
    grid.lab("kill", "n2")
    try:
        until(lambda: laptop.sh("cat grid/home-alice/kept", timeout_s=180).stdout == b"one\n", "another node serves it", 180)
    finally:
        start_n2(grid)
    laptop.offline()
    laptop.out("xos fs umount grid")
    until(lambda: not laptop.out(f"echo {pids('sftp-server')}").strip(), "nothing waits for the network")


@pytest.mark.parametrize("ending", [f"kill -9 {pids('bin/sshfs')}", f"kill {pids('xtreemos.aem.agent')}"], ids=["sshfs", "session"])
def test_a_mount_does_not_hang_after_the_end_of(laptop, ending):
    laptop.out("xos fs mount --read-only home: grid && ! touch grid/new")
    laptop.out(ending)
    until(lambda: "sshfs" not in laptop.out("cat /proc/mounts"), "it is unmounted")


def test_rclone_uploads_its_cache_before_it_is_unmounted(laptop):
    shutil.copy(shutil.which("rclone"), laptop.file("rclone"))
    laptop.out("PATH=$PATH:$HOME xos fs mount --with rclone grid && echo two > grid/by-rclone && xos fs umount grid", timeout_s=180)
    assert laptop.grid.out("cat by-rclone") == "two\n"


def test_a_closed_fuse_device_is_named(laptop):
    laptop.as_root("mountpoint -q /dev/fuse && chmod 600 /dev/fuse")  # the laptop's own device file
    try:
        assert b"chmod 666 /dev/fuse" in laptop.sh("xos fs mount grid").stderr
        assert b"chmod 666 /dev/fuse" in laptop.sh("xos doctor").stdout
    finally:
        laptop.as_root("chmod 666 /dev/fuse")


def test_a_terminal_shows_the_progress_and_ctrl_c_stops_a_copy(laptop):
    laptop.out("head -c 64M /dev/urandom > large")
    laptop.delay(round_trip_ms=400)
    shell = laptop.terminal()
    shell.sendline("xos fs cp --streams 1 large :stopped")
    shell.expect_exact("4.0/64.0 MiB")
    shell.sendintr()
    shell.expect_exact("stopped; the same command resumes")
    shell.sync()
    until(lambda: "xos-files" not in laptop.grid.out("xos ps"), "its jobs have ended")


def test_nodes_without_sftp_server_are_passed_over_or_named(laptop):
    hide = f"mount -t tmpfs none {os.path.dirname(SFTP_SERVER)}"
    laptop.grid.out(hide, user=None, node="n1")
    laptop.out("xos fs mount grid && xos fs umount grid")
    laptop.grid.out(hide, user=None, node="n2")
    assert b"install openssh-sftp-server" in laptop.sh("xos fs mount grid").stderr
