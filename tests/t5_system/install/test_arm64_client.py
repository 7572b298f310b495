"""The arm64 package's client, under qemu-user with Debian's arm64 C library, uses a grid of this machine: `make soak CASE=arm64-client`."""

from __future__ import annotations

import json
import os
import shutil
import subprocess

import pytest

from kits.grid import LABS, ROOT
from xtreemos.lab import software

pytestmark = [
    pytest.mark.soak(case="arm64-client"),
    pytest.mark.timeout(1200),
]

QEMU = "qemu-aarch64"


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    """The package that `make deb ARCH=arm64` has made and a C library, unpacked where a lab's nodes see them."""
    root = ROOT / "build" / f"arm64-{os.getpid()}"
    packages = software.download("trixie", tmp_path_factory.mktemp("apt"), ("libstdc++6",), architecture="arm64")
    try:
        for package in (*packages, *(ROOT / "build").glob("xtreemos_*_arm64.deb")):
            subprocess.run(["dpkg-deb", "-x", package, root], check=True)
        (root / "lib").symlink_to("usr/lib")
        # No binfmt_misc entry is made, since that would change the whole machine. So the package's Python is a script that calls qemu.
        home = root / "opt/xtreemos"
        (home / "bin/python").rename(home / "bin/emulated")
        (home / "bin/python").write_text(f'#!/bin/sh\nexec {QEMU} -L {root} -0 {home}/bin/python {home}/bin/emulated "$@"\n')
        (home / "bin/python").chmod(0o755)
        yield root
    finally:
        shutil.rmtree(root)


def test_every_program_of_the_package_is_for_arm64(root):
    files = [path for path in (root / "opt").rglob("*") if path.is_file() and not path.is_symlink()]
    machines = {path.name: head[18] for path in files if (head := path.read_bytes()[:20]).startswith(b"\x7fELF")}
    assert {"xos", "init", "crun", "criu", "nats-server", "libxoscriu.so"} <= machines.keys()
    assert set(machines.values()) == {183}


def test_the_client_logs_in_and_runs_jobs(grid, root):
    password = json.loads((LABS / grid.name / "users.json").read_text())["bob"]
    python = root / "opt/xtreemos/bin/python"
    script = f"""set -e; xos logout >/dev/null; arm() {{ {QEMU} {root}/opt/xtreemos/bin/xos "$@"; }}
        trap 'arm logout >/dev/null' EXIT
        arm login bob@demo --password-stdin >/dev/null
        {python} -c 'import platform; print(platform.machine())'
        pgrep -u $(id -u) -fc '^{QEMU} .* xtreemos[.]aem[.]agent'
        echo abc | arm run --node n2 -- tr a-c A-C
        job=$(arm sub -- echo detached); arm wait $job; arm logs $job"""
    said = grid.out(script, user="bob", stdin=f"{password}\n".encode(), timeout_s=600)
    assert said.split() == ["aarch64", "1", "ABC", "detached"]
