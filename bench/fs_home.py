"""`python bench/fs_home.py`: a day's work with small files, on the local disk, NFS, and with two replicas on XtreemFS, MooseFS and GlusterFS.

The inputs are this Python's standard library and numpy's wheel.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path

from fsload import INPUTS
from packages import install_packages
from peers.filesystems import FileSystem, GlusterReplica, LocalDisk, MooseCopied, OursCopied, OursCopiedEncrypted
from peers.nfs import Nfs
from results import OUT, Results, recording

CONTENDERS = {
    "local": LocalDisk,
    "xtreemfs": OursCopied,
    "xtreemfs-encrypted": OursCopiedEncrypted,
    "nfs": Nfs,
    "moose": MooseCopied,
    "gluster": GlusterReplica,
}


def make_inputs() -> None:
    """Make an archive and a git bundle of the standard library, and fetch numpy's wheel."""
    if (INPUTS / "tree.bundle").exists():
        return
    with tempfile.TemporaryDirectory() as scratch:
        tree = Path(scratch) / "tree"
        shutil.copytree(
            sysconfig.get_path("stdlib"), tree, ignore=shutil.ignore_patterns("*-packages", "test"), ignore_dangling_symlinks=True
        )
        git = ["git", "-C", str(tree), "-c", "user.name=bench", "-c", "user.email=bench@example.org"]
        for argv in (
            [sys.executable, "-m", "pip", "download", "--quiet", "--disable-pip-version-check", "--dest", str(INPUTS), "numpy"],
            ["tar", "-cf", str(INPUTS / "tree.tar"), "-C", scratch, "tree"],
            [*git, "init", "--quiet"],
            [*git, "add", "."],
            [*git, "commit", "--quiet", "--message", "all"],
            [*git, "bundle", "create", "--quiet", str(INPUTS / "tree.bundle"), "HEAD"],
        ):
            subprocess.run(argv, check=True)


def measure(contender: FileSystem, results: Results, *, busy: bool) -> None:
    """Run one round of one contender."""
    print(f"bench: {contender.name}", file=sys.stderr, flush=True)
    folder = contender.fresh_folder()
    rates = contender.load(folder, "home", 1.0)
    rates |= contender.load_elsewhere(folder, "first_import")
    if busy:
        rates |= contender.load(folder, "busy", 1.0)
    contender.remove_folder(folder)
    os.sync()  # the next contender must not wait for this one's data
    for workload, rate in rates.items():
        results.add("home", workload, contender.name, "s", 1 / rate)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--busy", action="store_true", help="also make a venv beside four busy loops")
    parser.add_argument("--only", action="extend", nargs="+", choices=list(CONTENDERS), help="the local disk is always measured")
    options = parser.parse_args()
    if os.geteuid() != 0:
        print("bench: needs root, for the network namespaces of the peers", file=sys.stderr)
        return 77
    install_packages()
    INPUTS.mkdir(parents=True, exist_ok=True)
    make_inputs()
    contenders = {name: kind() for name, kind in CONTENDERS.items() if name in ("local", *(options.only or CONTENDERS))}
    with recording(options) as results, contextlib.ExitStack() as stack:
        work = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="work-", dir=OUT)))
        for name, contender in contenders.items():
            stack.callback(contender.close)
            contender.open(work / name)
        for _round in range(options.rounds):
            for contender in contenders.values():
                measure(contender, results, busy=options.busy)
    return 0


if __name__ == "__main__":
    sys.exit(main())
