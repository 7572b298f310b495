"""The files of `make package`, and machines of a bare lab on which they are installed."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from pathlib import Path

from kits.grid import ROOT, Grid, until
from xtreemos.foundation.tools import SYSTEM_PATH

PASSWORD = "a-long-password-1"
_OF_CONDA_FORGE = (
    "sysroot_linux-64=2.28",
    "python=3.9",
    "libstdcxx",
    "bash",
    "coreutils",
    "findutils",
    "grep",
    "sed",
    "tar",
    "gzip",
)
_OF_THIS_MACHINE = ("fusermount3", "ip", "losetup", "mkfs.ext4", "mount", "nft", "nsenter", "rpm", "setpriv", "umount", "unshare")


def built(pattern: str) -> Path:
    (path,) = (ROOT / "build").glob(pattern)
    return path


def glibc_needed(path: Path) -> int:
    """Return the N of the newest symbol version GLIBC_2.N that an ELF file needs; 0 for a static program."""
    listed = subprocess.check_output(["readelf", "--version-info", path], text=True)
    return max(map(int, re.findall(r"Name: GLIBC_2\.(\d+)", listed)), default=0)


def elf_files(folder: Path) -> list[Path]:
    return [path for path in folder.rglob("*") if path.is_file() and path.read_bytes().startswith(b"\x7fELF")]


def make_el8_usr(usr: Path) -> None:
    """Make a /usr with RHEL 8's real C library, and RHEL 9's version of Python. Some tools are this machine's, with its loader."""
    create = ["micromamba", "create", "-qy", "--always-copy", "--no-pyc", "--override-channels", "-c", "conda-forge"]
    subprocess.run([*create, "--relocate-prefix", "/usr", "-p", usr, *_OF_CONDA_FORGE], check=True, stdin=subprocess.DEVNULL)
    sysroot = usr / "x86_64-conda-linux-gnu/sysroot"
    shutil.copytree(sysroot / "lib64", usr / "lib64", symlinks=True)
    shutil.copy(sysroot / "usr/bin/getconf", usr / "bin")
    shutil.rmtree(sysroot)
    for name in ("libgcc_s.so.1", "libstdc++.so.6"):
        shutil.copy(usr / "lib" / name, usr / "lib64")
    shutil.copytree("/usr/lib/rpm", usr / "lib/rpm", symlinks=True)
    (usr / "lib/os-release").write_text("ID=rhel\nVERSION_ID=8.9\n")
    if not (usr / "bin/sh").exists():
        (usr / "bin/sh").symlink_to("bash")
    for name in _OF_THIS_MACHINE:
        _borrow(str(shutil.which(name, path=SYSTEM_PATH)), usr, f"bin/{name}")
    _borrow("/usr/lib/openssh/sftp-server", usr, "libexec/openssh/sftp-server")
    _copy_with_libraries("/usr/lib/x86_64-linux-gnu/libnss_systemd.so.2", usr / "borrowed")  # sftp-server needs its user's name


def _copy_with_libraries(file: str, folder: Path) -> None:
    folder.mkdir(exist_ok=True)
    for path in (file, *re.findall(r"/\S+", subprocess.check_output(["ldd", file], text=True))):
        shutil.copy(path, folder)


def _borrow(program: str, usr: Path, place: str) -> None:
    _copy_with_libraries(program, usr / "borrowed")
    (usr / place).parent.mkdir(parents=True, exist_ok=True)
    loader = "/usr/borrowed/ld-linux-x86-64.so.2 --library-path /usr/borrowed"
    (usr / place).write_text(f'#!/bin/sh\nexec {loader} /usr/borrowed/{Path(program).name} "$@"\n')
    (usr / place).chmod(0o755)


class Machines:
    """The machines n1 and n2 of a bare lab, whose `xos` is the installed one."""

    def __init__(self, grid: Grid) -> None:
        self.grid = grid

    def out(self, script: str, node: str = "n1") -> str:
        """Run a script as root, of which every command must succeed."""
        before = f"set -e; unset PYTHONPATH; export PATH={SYSTEM_PATH} XOS_CWD=home; cd"
        return self.grid.out(f"{before}\n{script}", user=None, node=node, timeout_s=300).strip()

    def found(self) -> None:
        """Make both machines nodes of a VO, and log root of n1 in as its administrator."""
        invite = json.loads(self.out("xos up >&2; xos vo create physics --admin carol --json"))["invite"]
        self.out(f"xos vo accept {invite} --password-stdin <<<{PASSWORD}; xos login carol@physics --password-stdin <<<{PASSWORD}")
        self.out(f"xos join --yes {json.loads(self.out('xos vo resource invite --json'))['token']}", "n2")
        until(lambda: self.out("xos run --node n2 -- echo up || true"), "n2 runs jobs", 120)

    def begin(self, end: str) -> tuple[str, str]:
        """Start a job on n1 that prints a random word, and prints it again once the file `end` exists. Return its id and the word."""
        script = f"word=$RANDOM$RANDOM; echo $word; until test -e {end}; do sleep 0.2; done; echo $word"
        job = self.out(f"xos sub --node n1 -- bash -c '{script}'")
        return job, until(lambda: self.out(f"xos logs {job} || true"), "the job has started", 120)

    def finish(self, job: str, end: str) -> list[str]:
        """Let such a job end, and return its words."""
        return self.out(f"xos run -- touch {end}; xos wait {job}; xos logs --stdout {job}").split()

    def node_of(self, job: str) -> str:
        return next(row["node"] for row in json.loads(self.out("xos ps -a --json")) if row["job"] == job)
