"""The lab of a run: three nodes that get faults, a fourth with the users' logins, and a laptop."""

from __future__ import annotations

import contextlib
import errno
import os
import signal
import subprocess
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Self

from instruments.fspower.machines import NODES, Machines
from instruments.jobfaults.kinds import LAPTOP_USER, USERS, Place
from xtreemos.lab import groups, store
from xtreemos.lab.model import LAPTOP

LOGIN = "n4"
ADMIN = USERS[0]
POLL_S = 1.0
COMMAND_S = 120.0
TRIES = 5
WORKPLACES = (*((user, place) for user in USERS for place in (Place.HOME, Place.ENCRYPTED)), (LAPTOP_USER, Place.LAPTOP))


def machine_of(place: Place) -> str:
    """Return the machine on which users work in that place."""
    return LAPTOP if place is Place.LAPTOP else LOGIN


@contextlib.contextmanager
def unless_gone() -> Iterator[None]:
    """Leave the block if its process or control group no longer exists."""
    try:
        yield
    except OSError as error:
        if error.errno not in {errno.ENOENT, errno.ENODEV, errno.ESRCH}:
            raise


def one_line(output: bytes) -> str:
    """Return the end of a command's messages."""
    return " | ".join(output.decode(errors="replace").strip().splitlines()[-4:])


class Testbed(Machines):
    """The lab and the run's clock, for the time of a `with`."""

    def __init__(self, name: str, core_count: int) -> None:
        super().__init__(name)
        self._core_count = core_count
        self._groups = groups.lab_group(groups.trees()[0], name)
        self._origin_s = time.monotonic()

    def __enter__(self) -> Self:
        try:
            self.lab("up", "--nodes", str(len(NODES)), "--core", str(self._core_count), "--laptop", "--with", "forgetful-disk")
            self._prepare_users()
        except BaseException:
            self.lab("down")
            raise
        self._origin_s = time.monotonic()
        return self

    def _prepare_users(self) -> None:
        self.insist("xos vo oldest-release 0.5")
        disks = f"'node!={LOGIN}'"
        for user in USERS:
            self.insist(f"xos fs disks home-{user} {disks}", user=user)
            for volume, option in (f"secret-{user}", "--encrypt"), (f"checkpoints-{user}", ""):
                self.insist(f"xos fs mkvol {volume} {option} --disks {disks} || test -d /xos/demo/{volume}", user=user)
        program = Path(__file__).with_name("work.pl").read_text()
        for user, place in WORKPLACES:
            script = f"mkdir -p {place}; cd {place}; cat >work.pl <<'END'\n{program}END\nchmod +x work.pl; sync work.pl ."
            self.insist(script, machine=machine_of(place), user=user)

    def now_s(self) -> float:
        return time.monotonic() - self._origin_s

    def say(self, text: str) -> None:
        print(f"{self.now_s():7.1f}  {text}\n", end="", flush=True)

    def attempt(
        self, script: str, *, machine: str = LOGIN, user: str = ADMIN, until: threading.Event | None = None
    ) -> subprocess.CompletedProcess[bytes]:
        """Run a script that may fail. It is killed when `until` is set, or without that argument after COMMAND_S."""
        argv = self.inside(machine, "bash", "-ec", script, user=user)
        deadline_s = self.now_s() + COMMAND_S
        pipe = subprocess.PIPE
        with subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=pipe, stderr=pipe, start_new_session=True) as process:
            while True:
                try:
                    output, errors = process.communicate(timeout=POLL_S)
                    return subprocess.CompletedProcess(script, process.returncode, output, errors)
                except subprocess.TimeoutExpired as late:
                    if until.is_set() if until else self.now_s() > deadline_s:
                        with unless_gone():
                            os.killpg(process.pid, signal.SIGKILL)
                        errors = (late.stderr or b"") + b"the command did not return"
                        return subprocess.CompletedProcess(script, -signal.SIGKILL, late.stdout or b"", errors)

    def repeat(self, script: str, *, machine: str = LOGIN, user: str = ADMIN) -> subprocess.CompletedProcess[bytes]:
        """Run a script until it succeeds, at most TRIES times; return the last result."""
        for pause_s in range(TRIES):
            time.sleep(pause_s)
            done = self.attempt(script, machine=machine, user=user)
            if not done.returncode:
                break
        return done

    def insist(self, script: str, *, machine: str = LOGIN, user: str = ADMIN) -> bytes:
        """Return the output of `repeat`. RuntimeError: the script never succeeded."""
        done = self.repeat(script, machine=machine, user=user)
        if done.returncode:
            raise RuntimeError(f"{machine}: `{script[:80]}` failed: {one_line(done.stderr)}")
        return done.stdout

    def boot(self, node: str) -> str:
        """Switch a node on. If its first `xos up` fails, repeat that command and return the first error."""
        try:
            self.lab("start", node)
        except RuntimeError as error:
            if not store.load(self.name).node(node).init:
                raise
            self.repeat("xos up", machine=node, user="")
            return str(error).partition("xos: ")[2].partition("; see ")[0]
        return ""

    def group(self, node: str) -> Path:
        """Return a node's control group in the v2 tree."""
        return self._groups / node

    def job_groups(self, node: str) -> Iterator[tuple[str, list[str]]]:
        """Yield the control groups of a node's jobs and their parents: the path below `group`, and the host's process ids."""
        top = str(self.group(node))
        for folder, _, _ in os.walk(f"{top}/xtreemos-{node}"):
            pids = None
            with unless_gone():
                pids = Path(folder, "cgroup.procs").read_text().split()
            if pids is not None:
                yield folder.removeprefix(top), pids

    def init(self, node: str) -> Path:
        """Return the /proc folder of a node's init. ProcessLookupError: the node is off."""
        if not (init := store.load(self.name).node(node).init):
            raise ProcessLookupError(errno.ESRCH, f"{node} is off")
        return Path("/proc", str(init.pid))
