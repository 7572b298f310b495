"""The released versions, and the grids that they left in tests/released (`tools/releases/keep_grid.sh`).

`python -m kits.released CHECKOUT` prints what a checkpoint depends on that this machine makes with that checkout.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import lzma
import os
import shlex
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from kits import timeouts
from kits.grid import LABS, ROOT, Grid, until
from kits.moves import layers_of
from kits.sites import wait_on_fabric
from kits.years import switch_on
from xtreemos.fabric import jwt, subjects
from xtreemos.foundation.criu import fitness
from xtreemos.foundation.releases import Feature, Release, can, parse

KEPT = ROOT / "tests/released"
COMMITS = dict(line.split() for line in (KEPT / "commits").read_text().splitlines())
ALL = sorted(filter(None, map(parse, COMMITS)), reverse=True)
"""The releases, newest first."""
LAST_WITHOUT_INIT = Release(0, 3)  # later checkpoints contain the init of their sandbox
SET_UP_S = 900.0  # it may download packages
RESUMED_S = 120.0  # a job that ran when the grid was shut down counts as lost first
FIRST_WITH_PERSONAL_GRID = Release(0, 5)  # no `Feature`, since no other node depends on it
ACCOUNT_UID = 47123  # the local account on n2 that has the personal grid
ACCOUNT_HOME = f"/home/u{ACCOUNT_UID}"


def having(*features: Feature) -> list:
    """Return the releases with all these features as parameters of a test. All but the newest belong to the soak."""
    return _parameters([release for release in ALL if all(can(release, feature) for feature in features)])


def since(first: Release) -> list:
    """Return a release and the later ones as parameters of a test. All but the newest belong to the soak."""
    return _parameters([release for release in ALL if release >= first])


def lacking(feature: Feature) -> list:
    """Return the releases without a feature as parameters of a test. All but the newest of them belong to the soak."""
    return _parameters([release for release in ALL if not can(release, feature)])


def _parameters(releases: list[Release]) -> list:
    return [pytest.param(one, id=str(one), marks=() if one == releases[0] else pytest.mark.soak) for one in releases]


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


def checkout(release: Release) -> Path:
    """Return the checkout of a release. Skips the test in a clone that lacks the commit.

    The first use sets the checkout up for all tests, so that step has its own time limit and takes none of the test's time.
    """
    words = [str(ROOT / "tools/releases/released.sh"), str(release)]
    with timeouts.paused():
        done = subprocess.run(words, capture_output=True, text=True, check=False, timeout=SET_UP_S)
    if done.returncode == 3:
        pytest.skip(done.stderr.strip())
    assert done.returncode == 0, done.stderr
    return Path(done.stdout.strip())


class KeptGrid(Grid):
    """A lab whose machines have the disks that a release left. `software` is the checkout that runs on them."""

    def __init__(self, release: Release, software: Path) -> None:
        super().__init__(f"t5-{os.getpid()}-kept", software)
        self.release = release
        self.nodes = ("n1", "n2", "n3") if can(release, Feature.SITES) else ("n1", "n2")
        self.disks = LABS / self.name / "nodes"

    def unpack(self) -> None:
        """Give the machines, which are off, the kept disks."""
        archive = lzma.decompress((KEPT / f"{self.release}.tar.xz").read_bytes())
        subprocess.run(["tar", "-C", self.disks, "--xattrs", "--numeric-owner", "-xf", "-"], input=archive, check=True)
        (self.disks / "users.json").replace(self.disks.parent / "users.json")

    def switch_on(self, later_s: int) -> None:
        """Switch the machines on, so many seconds after the release shut them down."""
        shift_s = int((self.disks / "made_at").read_text()) + later_s - int(time.time())
        for node in self.nodes:
            switch_on(self, node, shift_s)
        for node in self.nodes:
            wait_serving(self, node)

    def usage(self) -> dict:
        """Return `xos usage --json` from just before the shutdown."""
        return json.loads((self.disks / "usage.json").read_text())

    def maker(self) -> Maker:
        """Describe the machine that made the kept checkpoint."""
        return msgspec.json.decode((self.disks / "maker.json").read_bytes(), type=Maker)


@contextlib.contextmanager
def kept_grid(release: Release, software: Path = ROOT) -> Iterator[KeptGrid]:
    """The kept grid of a release, ten minutes after it was shut down."""
    grid = KeptGrid(release, software)
    try:
        grid.lab("up", "--bare", "--nodes", str(len(grid.nodes)))
        for node in grid.nodes:
            grid.lab("kill", node)
        grid.unpack()
        grid.switch_on(600)
        yield grid
    finally:
        grid.lab("down")


def as_account(grid: Grid, script: str) -> str:
    """Run a script as the account of the personal grid; every command must succeed. Return both outputs."""
    become = f"cd {ACCOUNT_HOME}; HOME=$PWD setpriv --reuid={ACCOUNT_UID} --regid={ACCOUNT_UID} --clear-groups"
    return grid.out(f"{become} bash -ec {shlex.quote(script)} 2>&1", user=None, node="n2", timeout_s=RESUMED_S)


@contextlib.contextmanager
def personal_grid(grid: KeptGrid) -> Iterator[None]:
    """Give the account its kept home, and start the personal grid there. It has the shifted clock of the lab's machine."""
    grid.out("tar -C /home --numeric-owner -x", user=None, node="n2", stdin=(grid.disks / "personal.tar").read_bytes())
    try:
        assert as_account(grid, "xos personal up").startswith("your grid is up"), "it starts without a warning"
        yield
    finally:
        as_account(grid, "xos personal remove --yes")
        grid.out(f"rm -r {ACCOUNT_HOME}", user=None, node="n2")


def wait_serving(grid: Grid, node: str) -> None:
    until(lambda: b"VO demo: connected" in grid.sh("xos status", user=None, node=node).stdout, f"{node} serves the VO")


def is_guarded(grid: Grid, node: str) -> bool:
    """Tell whether the server of a core node has an account with the reply guard."""
    tokens = [path.read_text() for path in grid.file(node, "/var/lib/xtreemos/node/fabric/jwt").glob("*.jwt")]
    return any(
        subjects.SUBMIT_FILTER in jwt.decode(token).nats.get("mappings", ()) for token in tokens if token
    )  # empty while written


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


def check_image(grid: Grid, node: str) -> None:
    """A program that only the image has runs on n1, which has cached the image, and on n2, which has not."""
    script = "cd imaged; for node in n1 n2; do xos run -n --node $node --image tiny -- remember; done"
    assert grid.out(script, node=node) == "ready\nin the image\n" * 2


def check_site(grid: Grid, node: str) -> None:
    """n3 is still the head of its site. It serves the site's volume, and its manager knows the old job and takes a new one."""
    wait_on_fabric(grid, "n3", "lyon")
    assert grid.out("xos site list", node=node).splitlines()[-1].split() == ["lyon", "n3", "1"]
    assert grid.out("cat /xos/demo/local/text", node=node) == "stored at the site\n"
    assert grid.out("xos wait $(cat site-job); echo $?; xos logs $(cat site-job)", node=node) == "7\nn3\n"
    assert grid.out("job=$(xos sub -n --on site==lyon -- hostname); xos wait $job; xos logs -f $job", node=node) == "n3\n"


def check_usage(grid: Grid, node: str, before: dict) -> None:
    """The cores that bob booked on n2 are neither lost nor counted twice, by the core node and by n2 itself."""
    booked = before["total"]["booked_core_hours"]
    assert booked > 0
    command = f"xos usage --json --month {before['to'][:7]}"
    rows = json.loads(grid.out(command, node=node))["rows"]
    assert [row["booked_core_hours"] for row in rows if row["user"] == "bob"] == [booked]
    assert json.loads(grid.out(f"{command} --here", user=None, node="n2"))["total"]["booked_core_hours"] == booked


def check_encrypted_volume(grid: Grid, node: str) -> None:
    """The volume's key still opens its file. The disks have neither that file nor a new one in plain text, unlike a home's file."""
    script = (
        "cd /xos/demo/sealed; seq -f CLASSIFIED%g 1000 | cmp - dossier && cp dossier copy && sync copy && xos fs encryption sealed"
    )
    assert grid.out(script, node=node) == "volume sealed is encrypted\n"
    search = "grep -rhoaE 'CLASSIFIED|written by the released version' /var/lib/xtreemos/node/fs/demo/osd | sort -u"
    found = {line for disk in ("n1", "n2", "n3") for line in grid.out(search, user=None, node=disk).splitlines()}
    assert found == {"written by the released version"}


def read_moved_volume(grid: Grid, node: str) -> None:
    """The node reads the volume at the site, and so replaces the session that it had there before the shutdown.

    Every node must do that before `check_moved_volume`: a session that expires during a move undoes the move.
    """
    assert grid.out("cat /xos/demo/moved/text", node=node) == "before the move\nafter the move\n"


def check_moved_volume(grid: Grid, node: str) -> None:
    """The site serves the volume with its inode numbers, ACLs and snapshot. The volume can move back to the core nodes, and again."""
    script = "cd /xos/demo/moved; stat -c %i text | cmp - inode && cat text .snapshots/before/text && getfacl -c text | grep -c bob"
    wait_on_fabric(grid, "n3", "lyon")
    for target, site in (("", "lyon"), ("core", "core"), ("lyon", "lyon")):
        assert json.loads(grid.out(f"xos fs site moved {target} --json", node=node, timeout_s=RESUMED_S))["site"] == site
        assert grid.out(script, node=node).splitlines() == ["before the move", "after the move", "before the move", "1"]


def _row(grid: Grid, node: str, job: str, user: str = "alice") -> dict:
    [row] = json.loads(grid.out(f"xos ps -a {job} --json", node=node, user=user))
    return row


def check_held_job(grid: Grid, node: str) -> None:
    """The job keeps its priority and its changed time limit. A later job passes it, and it runs when it is released."""
    job = grid.out("xos wait $(xos sub -n -- true) && test ! -e held/ran && cat held/job", node=node).strip()
    row = _row(grid, node, job)
    assert (row["state"], row["held"], row["priority"], row["limits"]["wall_s"]) == ("queued", True, 5, 7200)
    assert grid.out(f"xos release {job} && xos wait {job} && xos logs {job} && cat held/ran", node=node) == "released\n" * 2


def check_cap(grid: Grid, node: str) -> None:
    """The cap of bob's group refuses a job of two cores, and lets his second job wait for the first. The half-life is kept, too."""
    [cap] = json.loads(grid.out("xos vo cap --json", node=node))["caps"]
    assert (cap["holder"], cap["jobs"], cap["cores"]) == ("students", 1, 1)
    assert grid.out("xos vo half-life", node=node) == "past use counts half after 2 d\n"
    refused = grid.sh("xos run -n --cpus 2 -- true", node=node, user="bob")
    assert (refused.returncode != 0, b"the cap of students" in refused.stderr) == (True, True), refused
    # Each site applies a cap separately, so both jobs name a node.
    first = grid.out("xos sub -n --node n2 -- sleep infinity", node=node, user="bob").strip()
    try:
        until(lambda: _row(grid, node, first, "bob")["state"] == "running", "the first job runs")
        second = grid.out("xos sub -n --node n2 -- true", node=node, user="bob").strip()
        until(lambda: "the cap of students is 1" in _row(grid, node, second, "bob")["reason"], "the second job waits for the cap")
    finally:
        grid.out(f"xos kill -9 {first}", node=node, user="bob")
    grid.out(f"xos wait {second}", node=node, user="bob")


def check_chain(grid: Grid, node: str) -> None:
    """The first job has ended, and has submitted the second one on hold. Each further job gets more time than its submitter."""
    assert grid.out("xos vo chain-lifetime; cat chain/log", node=node) == "a chain of jobs ends after 90 d\nlink 1\n"
    script = "set -e; cd chain; xos batch scontrol release $(cat job.2); for n in 2 3 4; do xos wait $(cat job.$n); done; cat log"
    assert grid.out(script, node=node, timeout_s=RESUMED_S).splitlines() == ["link 1", "link 2", "link 3", "link 4"]
    last = _row(grid, node, "$(cat chain/job.4)")
    assert (last["limits"]["wall_s"], last["notes"]["job-number"]) == (2400, "1003")


def check_personal_grid(grid: Grid) -> None:
    """The grid has its member, ports and node, the old job with its output, and the held job. It runs a new job."""
    kept = json.loads(as_account(grid, "cat status.json"))
    kept["nodes"] = [{"gpus": []} | node for node in kept["nodes"]]  # a grid of release 0.5 lends no GPU after the upgrade
    today = json.loads(as_account(grid, "xos personal status --json"))
    assert today == kept, today
    rows = {row["job"]: row for row in json.loads(as_account(grid, "xos ps -a --json"))}
    ended, held = as_account(grid, "cat ended held").split()
    assert (rows[ended]["exit"]["code"], rows[held]["state"], rows[held]["held"]) == (3, "queued", True)
    assert as_account(grid, f"xos logs {ended}") == "said on stdout\nsaid on stderr\n"
    assert as_account(grid, f"xos release {held}; xos wait {held}; xos logs {held}") == "released\n"
    assert as_account(grid, "seq 2 | xos run -- tac") == "2\n1\n"


def _supply_init(maker: Maker) -> None:
    """Make sure that this checkout has the init which a checkpoint of release 0.2 or 0.3 only names."""
    earlier = ROOT / "build/bin/earlier"
    if this_maker().toolchain == maker.toolchain:
        assert _sha256(earlier / "init-0.3") == maker.init_sha256, "native/earlier/init-0.3.c has changed"
    else:  # the machine that made the checkpoint would have kept its init at the upgrade
        (earlier / "init-released").write_bytes(lzma.decompress((KEPT / "init-0.3.xz").read_bytes()))


def _restore(grid: Grid, node: str, kept: KeptGrid, *, folder: str, checkpoint: str) -> str:
    """Return the output of a restored `remember`. Skips if this machine's processor, kernel or system is unfit."""
    if why := fitness.misfit(kept.maker().machine, fitness.this_machine()):
        pytest.skip(f"this machine cannot restore the kept checkpoint: {why}")
    if kept.release <= LAST_WITHOUT_INIT:
        _supply_init(kept.maker())
    script = f"cd {folder}; test ! -e word && touch go && job=$(xos restart {checkpoint}) && xos wait $job && xos logs $job"
    return grid.out(script, node=node)


def check_checkpoint(grid: Grid, node: str, kept: KeptGrid) -> None:
    """The program prints a word that only its saved memory has."""
    oldest = min(json.loads(grid.out("xos checkpoint --json", node=node)), key=lambda row: row["made_at"])
    assert _restore(grid, node, kept, folder="saved", checkpoint=oldest["id"]) == "ready\nonly in memory\n"


def check_layers(grid: Grid, node: str, kept: KeptGrid) -> None:
    """The program finds the pages of its checkpoint's first layer, and prints a word of a later layer."""
    job = grid.out("cat layered/job", node=node).strip()
    assert len(layers_of(grid, job)) >= 3
    assert _restore(grid, node, kept, folder="layered", checkpoint=job) == "ready\nonly in a later layer\n"


if __name__ == "__main__":
    print(msgspec.json.encode(this_maker(Path(sys.argv[1])), order="sorted").decode())
