"""An imitated container: its own processes, loopback and homes, and no capability, namespace, keyring, control group or FUSE."""

from __future__ import annotations

import contextlib
import os
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
CHECKOUT = "/mnt"
"""Where the container has this checkout. Its changes there are discarded."""
LONG = "-long" * 22
"""Ends the name of a home, so that no path below it fits into the address of a socket."""
_SET_UP = f"""
mount -t tmpfs -o mode=755 run /run
mkdir /run/upper /run/work /run/dev
mount -t overlay -o "lowerdir=$PWD,upperdir=/run/upper,workdir=/run/work,metacopy=on" checkout {CHECKOUT}
cd /
for folder in /tmp /var/tmp /home /root; do mount -t tmpfs empty $folder; done
mount -t tmpfs -o ro empty /sys/fs/cgroup
cp -a /dev/{{null,zero,random,urandom,tty,fd,stdin,stdout,stderr}} /run/dev
mkdir -m 1777 /run/dev/{{pts,shm}}
ln -s pts/ptmx /run/dev/ptmx
mount --bind /run/dev /dev
mount -t devpts -o newinstance,ptmxmode=666 pts /dev/pts
ip link set lo up
echo box >/proc/sys/kernel/hostname
gcc -o /run/confine {CHECKOUT}/tests/kits/container.c
echo ready
read -r _ || true
"""


@dataclass(frozen=True)
class Account:
    """Somebody without privileges. `before` are the words that run a command as that account."""

    before: tuple[str, ...]

    def words(self, script: str) -> list[str]:
        return [*self.before, "bash", "-c", f'mkdir -p -m 700 "$HOME" && cd || exit\n{script}']

    def sh(self, script: str) -> subprocess.CompletedProcess[str]:
        """Run a script in the account's home."""
        return subprocess.run(self.words(script), input="", capture_output=True, text=True, check=False)

    def out(self, script: str) -> str:
        """Run a script in which every command must succeed; return its standard output."""
        done = self.sh(f"set -e\n{script}")
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout


@contextlib.contextmanager
def container() -> Iterator[Callable[[int], Account]]:
    """Yield how to get the account with a uid. All processes end with the block."""
    kinds = ("--mount", "--net", "--pid", "--uts", "--ipc")
    words = ["unshare", *kinds, "--fork", "--kill-child", "--mount-proc", "bash", "-ec", _SET_UP]
    with subprocess.Popen(words, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout.readline() == b"ready\n"
        init = Path(f"/proc/{holder.pid}/task/{holder.pid}/children").read_text().strip()

        def account(uid: int) -> Account:
            drop = ("setpriv", "--bounding-set=-all", "--inh-caps=-all", f"--reuid={uid}", f"--regid={uid}", "--clear-groups")
            env = ("env", "-i", f"PATH={CHECKOUT}/.venv/bin:/usr/bin:/bin", f"HOME=/home/u{uid}{LONG}", "LANG=C.UTF-8")
            return Account(("nsenter", "-t", init, *kinds, "/run/confine", *drop, *env))

        yield account


@contextlib.contextmanager
def own_account() -> Iterator[Account]:
    """Yield the caller with a home and a session of its own, for machines that allow no container."""
    with (
        tempfile.TemporaryDirectory(prefix=".xos-test-", suffix=LONG, dir=Path.home()) as home,
        tempfile.TemporaryDirectory(dir="/var/tmp") as state,
    ):
        places = f"HOME={home}", f"XOS_AGENT_DIR={state}/agent"
        yield Account(("env", "-i", f"PATH={ROOT}/.venv/bin:{os.environ['PATH']}", "LANG=C.UTF-8", *places))
