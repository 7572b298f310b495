"""The lab's laptop as tests drive it: a machine without a node, where the local account `me` is logged in as alice."""

from __future__ import annotations

import contextlib
import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from kits.grid import LABS, USER, Grid, Shell

NAME = "laptop"
HOME = "/home/me"


class Laptop:
    """No method but `login` logs in, so a test sees it when a session ends."""

    def __init__(self, grid: Grid) -> None:
        self.grid = grid
        self._terminals: list[Shell] = []
        self._undo: set[tuple[str, ...]] = set()

    def login(self, user: str = USER) -> None:
        """Log in, unless an agent is running."""
        self.grid.out("true", node=NAME, user=user)

    def inside(self, *argv: str) -> list[str]:
        """The words that run `argv` as the local account, for subprocess with `env=grid.env`."""
        return self.grid.inside(NAME, *argv)

    def sh(self, script: str, **how) -> subprocess.CompletedProcess[bytes]:
        """Run a bash script in the local home; arguments as `Grid.sh`."""
        return self.grid.sh(script, node=NAME, user=None, **how)

    def out(self, script: str, **how) -> str:
        """Run a bash script that must succeed; return what it printed."""
        return self.grid.out(script, node=NAME, user=None, **how)

    def as_root(self, script: str, **how) -> str:
        """As `out`, for a test's own instruments."""
        return self.grid.out(script, node=NAME, user="root", **how)

    def terminal(self) -> Shell:
        """Bash on a real pty, which is hung up after the test."""
        self._terminals.append(Shell(self.grid, user="", node=NAME))
        return self._terminals[-1]

    def file(self, path: str) -> Path:
        """A file as the host sees it; a relative path starts in the home. A file that is made this way belongs to root."""
        return Path(f"/proc/{self._pid()}/root{Path(HOME, path)}")

    def traffic_bytes(self) -> int:
        """Bytes sent and received since the laptop was switched on."""
        fields = Path(f"/proc/{self._pid()}/net/dev").read_text().partition(" eth0:")[2].split()
        return int(fields[0]) + int(fields[8])

    def _pid(self) -> int:
        return json.loads((LABS / self.grid.name / "lab.json").read_text())["laptop"]["init"]["pid"]

    def sleep(self) -> None:
        """Frozen and off the network."""
        self._undo.add(("wake", NAME))
        self.grid.lab("sleep", NAME)

    def wake(self) -> None:
        self.grid.lab("wake", NAME)
        self._undo.discard(("wake", NAME))

    def offline(self) -> None:
        """Running, but all packets vanish."""
        self._undo.add(("wake", NAME))
        self.grid.lab("cut", NAME)

    def online(self) -> None:
        self.wake()

    def new_address(self) -> str:
        """Return the new address. It can be changed during sleep."""
        return self.grid.lab("move").split()[-1]

    def delay(self, *, round_trip_ms: int) -> None:
        self._undo.add(("delay", NAME, "all", "0"))
        self.grid.lab("delay", NAME, "all", str(round_trip_ms // 2))

    def loss(self, percent: float) -> None:
        """Lose that share of the packets in each direction."""
        self._undo.add(("loss", NAME, "all", "0"))
        self.grid.lab("loss", NAME, "all", str(percent))

    def reboot(self) -> None:
        """Cut the power and switch on again. The home stays, and nobody is logged in."""
        self.grid.lab("kill", NAME)
        self.grid.lab("start", NAME)

    def restore(self) -> None:
        """Be awake on a good network, without terminals."""
        while self._undo:
            self.grid.lab(*self._undo.pop())
        while self._terminals:
            self._terminals.pop().end()


@contextlib.contextmanager
def added(grid: Grid) -> Iterator[Laptop]:
    """Give a lab a laptop, on which nobody is logged in yet; log out and remove it afterwards."""
    one = Laptop(grid)
    try:
        grid.lab("add", "--laptop")
        yield one
    finally:
        try:
            one.restore()
            one.sh("xos logout")
        finally:
            grid.lab("remove", NAME)


@pytest.fixture(scope="module")
def module_laptop(grid):
    """One machine and one home for all tests of a file."""
    with added(grid) as one:
        yield one


@pytest.fixture
def laptop(module_laptop):
    """The file's laptop: awake, on a good network, logged in. A test removes its own detached jobs and files in the grid."""
    module_laptop.login()
    yield module_laptop
    module_laptop.restore()
