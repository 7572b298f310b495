"""The released versions, and the grids that they left in tests/released (`tools/keep_grid.sh`).

`python -m kits.released CHECKOUT` prints what a checkpoint depends on that this machine makes with that checkout.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import lzma
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from kits.grid import LABS, ROOT, Grid, until
from kits.years import switch_on
from xtreemos.fabric import jwt
from xtreemos.foundation.criu import fitness

FIRST = "8ca72deb"  # it had no checkpoints, snapshots, flows or services
NEWEST = "e7f427b9"
OLDER = (FIRST,)
RELEASES = [NEWEST, *(pytest.param(release, marks=pytest.mark.soak) for release in OLDER)]
"""Parameters for a fixture: `make test` tries the newest release, and `make soak` the older ones."""

NODES = ("n1", "n2")
RESUMED_S = 120.0  # a job that ran when the grid was shut down counts as lost first


class Maker(msgspec.Struct, frozen=True):
    """What a checkpoint needs of a machine. It refers to the sandbox's init, which `toolchain` links statically."""

    machine: fitness.Machine
    toolchain: str
    init_sha256: str


def _sha256(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest()


def this_maker(software: Path = ROOT) -> Maker:
    """Describe this machine with a checkout on it."""
    version = subprocess.check_output(["cc", "--version"], text=True).splitlines()[0]
    libc = Path(subprocess.check_output(["cc", "-print-file-name=libc.a"], text=True).strip())
    return Maker(fitness.this_machine(), f"{version} with libc.a {_sha256(libc)[:12]}", _sha256(software / "build/bin/init"))


def checkout(release: str) -> Path:
    """Return the checkout of a release, which is set up at its first use. Skips the test in a clone that lacks the commit."""
    done = subprocess.run([ROOT / "tools/released.sh", release], capture_output=True, text=True, check=False)
    if done.returncode == 3:
        pytest.skip(done.stderr.strip())
    assert done.returncode == 0, done.stderr
    return Path(done.stdout.strip())


class KeptGrid(Grid):
    """A lab whose two machines have the disks that a release left. `software` is the checkout that runs on them."""

    def __init__(self, release: str, software: Path) -> None:
        super().__init__(f"t5-{os.getpid()}-kept", software)
        self.release = release
        self.disks = LABS / self.name / "nodes"

    def unpack(self) -> None:
        """Give the machines, which are off, the kept disks."""
        archive = lzma.decompress((ROOT / f"tests/released/{self.release}.tar.xz").read_bytes())
        subprocess.run(["tar", "-C", self.disks, "--xattrs", "--numeric-owner", "-xf", "-"], input=archive, check=True)
        (self.disks / "users.json").replace(self.disks.parent / "users.json")

    def switch_on(self, later_s: int) -> None:
        """Switch the machines on, so many seconds after the release shut them down."""
        shift_s = int((self.disks / "made_at").read_text()) + later_s - int(time.time())
        for node in NODES:
            switch_on(self, node, shift_s)
        for node in NODES:
            wait_serving(self, node)

    def maker(self) -> Maker:
        """Describe the machine that made the kept checkpoint."""
        return msgspec.json.decode((self.disks / "maker.json").read_bytes(), type=Maker)


@contextlib.contextmanager
def kept_grid(release: str, software: Path = ROOT) -> Iterator[KeptGrid]:
    """The kept grid of a release, ten minutes after it was shut down."""
    grid = KeptGrid(release, software)
    try:
        grid.lab("up", "--bare", "--nodes", str(len(NODES)))
        for node in NODES:
            grid.lab("kill", node)
        grid.unpack()
        grid.switch_on(600)
        yield grid
    finally:
        grid.lab("down")


def wait_serving(grid: Grid, node: str) -> None:
    until(lambda: b"VO demo: connected" in grid.sh("xos status", user=None, node=node).stdout, f"{node} serves the VO")


def is_guarded(grid: Grid, node: str) -> bool:
    """Tell whether the server of a core node has an account with the reply guard."""
    tokens = [path.read_text() for path in grid.file(node, "/var/lib/xtreemos/node/fabric/jwt").glob("*.jwt")]
    return any("mappings" in jwt.decode(token).nats for token in tokens if token)  # empty while the server writes it


def check_snapshot(grid: Grid, node: str) -> None:
    """The snapshot has a file that was changed later, and one that was removed later; that one can be restored."""
    listed = json.loads(grid.out("xos fs snapshots results --json", node=node))
    assert [row["name"] for row in listed["snapshots"]] == ["draft"]
    script = """
    cd /xos/demo/results
    cat changed .snapshots/draft/changed
    test ! -e removed && xos fs restore removed --from draft >/dev/null && cat removed && rm removed
    """
    assert grid.out(script, node=node).splitlines() == ["second version", "first version", "only in the snapshot"]


def check_flow(grid: Grid, node: str) -> None:
    """The flow was in its second step. It goes on by itself, and no step that has ended runs again."""
    grid.out("cd flow; touch go; until [ -e done ]; do sleep 0.1; done", node=node, timeout_s=RESUMED_S)
    assert grid.out("cd flow; xos flow steps.toml >&2 && cat log", node=node).split() == ["first", "second", "third"]


def check_service(grid: Grid, node: str) -> None:
    """The service has started again by itself, and a job reaches it by its name."""
    fetch = "import urllib.request; print(urllib.request.urlopen('http://wiki:8080/page').read().decode(), end='')"
    until(lambda: any(row["nodes"] for row in json.loads(grid.out("xos services --json", node=node))), "it runs", RESUMED_S)
    assert grid.out(f'xos run -n -- python3 -c "{fetch}"', node=node) == "served since the released version\n"


def check_checkpoint(grid: Grid, node: str, maker: Maker) -> None:
    """The program prints a word that only its saved memory has. Skips on a machine that cannot restore what `maker` saved."""
    [row] = json.loads(grid.out("xos checkpoint --json", node=node))
    here = this_maker()
    if why := fitness.misfit(maker.machine, here.machine):
        pytest.skip(f"this machine cannot restore the kept checkpoint: {why}")
    if here.init_sha256 != maker.init_sha256 and here.toolchain != maker.toolchain:
        pytest.skip(f"the kept checkpoint needs an init that was built by {maker.toolchain}; this machine has {here.toolchain}")
    assert here.init_sha256 == maker.init_sha256, "init has changed, so CRIU refuses the release's checkpoints"
    script = f"cd saved; test ! -e word && touch go && job=$(xos restart {row['id']}) && xos wait $job && xos logs $job"
    assert grid.out(script, node=node) == "ready\nonly in memory\n"


if __name__ == "__main__":
    print(msgspec.json.encode(this_maker(Path(sys.argv[1])), order="sorted").decode())
