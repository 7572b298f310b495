"""One of three core nodes or heads loses power, and its files are damaged before it starts again. `kits/damage.py` has the kinds."""

from __future__ import annotations

import itertools
import json
import os
import re
import shutil
from fnmatch import fnmatch
from pathlib import Path

import pytest

from kits.damage import DAMAGES, IS_SHORT, KINDS, damage
from kits.grid import LABS, Grid, own_lab, until
from kits.sites import wait_on_fabric

pytestmark = [pytest.mark.soak(case="damage"), pytest.mark.integrity, pytest.mark.timeout(600)]

VICTIM = "n2"
NODE = "/var/lib/xtreemos/node"
ROUNDS = [("stores", "flip"), ("logs", "truncate")] if IS_SHORT else list(itertools.product(("stores", "logs"), DAMAGES))
AUDIT, BACKUP = "an audit log was changed", "backup of members and jobs is damaged"
NAMED = {("stores", "flip"): (AUDIT, BACKUP), ("stores", "truncate"): (BACKUP,), ("stores", "delete"): (BACKUP,)}
DISK = "/var/lib/xtreemos/further"
POLICY = "".join(f'forbid (principal == User::"{name}", action, resource);\n' for name in ("nobody", "none", "bob"))
OWNERS_FILES = f"""set -e
echo '{POLICY}' > {NODE}/policy.cedar; echo big ssd > {NODE}/tags
mkdir {DISK}; xos up --guests freeze --disk {DISK}; xos folder add /srv --to demo
"""


def group_of(name: str) -> tuple[str, str]:
    """Return the group of a node's file, and its pattern. Damage to a database would hide damage to its log."""
    name = re.sub(r"^further/([^/]+)/", r"node/fs/\1/osd/", re.sub(r"^(node/fs/[^/]+)/site-[^/]+/", r"\1/", name))
    patterns = [pattern for pattern in KINDS if fnmatch(name, pattern)]
    assert patterns or Path(name).name.startswith("."), f"{name} is not in the table of formats"
    if not patterns or not all(KINDS[pattern].group for pattern in patterns):
        return "", ""
    pattern = max(patterns, key=len)
    return "logs" if name.endswith(("-wal", "-shm")) else KINDS[pattern].group, pattern


class Trial:
    """The lab, with everything that it has acknowledged."""

    def __init__(self, grid: Grid, older: Path, *, is_head: bool) -> None:
        self.grid, self.older = grid, older
        self.others = ["n3", "n4"] if is_head else ["n1", "n3"]
        self.state = LABS / grid.name / "nodes" / VICTIM / "state"
        self.sums = ""
        self.members = ["alice", "bob"]
        self.revoked: list[str] = []
        self._numbers = itertools.count(99, -1)
        self.root(OWNERS_FILES)
        until((self.state / "further/demo/osd-disk.json").exists, "the object server uses the further disk", 60)
        self.volume = next(name for number in range(30) if self._is_served_by_victim(name := f"v{number}", is_head=is_head))
        self.wait_healthy()

    def _is_served_by_victim(self, volume: str, *, is_head: bool) -> bool:
        create = f"xos fs mkvol {volume} {'--site s1' * is_head}; xos fs quota {volume}"
        until(lambda: not self.grid.sh(create).returncode, "the metadata servers have started", 60)
        return bool(re.search(rf"^{volume} .*\b{VICTIM}\b", self.grid.out("xos fs volumes"), re.MULTILINE))

    def root(self, script: str, node: str = VICTIM) -> str:
        return self.grid.out(script, user=None, node=node, timeout_s=180)

    def files(self) -> list[Path]:
        return sorted(path for path in self.state.rglob("*") if path.is_file() and not path.is_symlink())

    def work(self) -> None:
        """Write through the victim, run a job there, add a member, and revoke a session. Later members come first by name."""
        number = next(self._numbers)
        self.sums += self.grid.out(
            f"""set -e; d=/xos/demo/{self.volume}/{number}; mkdir $d
            for size in 10 3000 40000 300000 2000000; do head -c $size /dev/urandom > $d/$size; done
            sync $d/* $d $d/..; sha256sum $d/*""",
            node=VICTIM,
        )
        self.grid.out(f"xos wait $(xos sub --node {VICTIM} -- echo {number}) >&2")
        token = self.grid.out(f"xos vo invite m{number}").split()[-1]
        self.root(f"echo a-long-password-{number} | xos vo accept {token} --password-stdin", "n3")
        self.members.append(f"m{number}")
        until(lambda: not self.grid.sh(f"id m{number}.demo", user=None, node=VICTIM).returncode, "the member has an account")
        self.revoked.append(json.loads(self.grid.out("xos whoami --json", user="bob"))["sid"])
        self.grid.out(f"xos vo revoke {self.revoked[-1]}")
        self.grid.sh("xos logout", user="bob")
        self.root("xos vo backup demo")

    def uids(self) -> str:
        return self.root(f"for name in {' '.join(self.members)}; do id -u $name.demo; done")

    def keep_older_copies(self, group: str) -> None:
        shutil.rmtree(self.older, ignore_errors=True)
        for path in self.files():
            if group_of(name := str(path.relative_to(self.state)))[0] == group:
                (self.older / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy2(path, self.older / name)

    def damage(self, group: str, how: str) -> set[str]:
        """Return the names of the files that were changed."""
        named = {str(path.relative_to(self.state)): path for path in self.files()}
        return {name for name, path in named.items() if group_of(name)[0] == group and damage(path, how, self.older / name)}

    def problems(self) -> list[dict]:
        done = self.grid.sh("xos health --json", user=None, node=VICTIM)
        return json.loads(done.stdout)["problems"] if done.stdout else [{"text": done.stderr.decode(), "remedy": ""}]

    def wait_healthy(self) -> None:
        """Carry out the remedies that `xos health` names, until it names no problem."""
        seen = set()

        def is_healthy() -> bool:
            problems = self.problems()
            for text, remedy in {(one["text"], one["remedy"]) for one in problems} - seen:
                print(f"health: {text}; {remedy}")
                seen.add((text, remedy))
                if "xos vo backup VO" in remedy:
                    self.root("xos vo backup demo")
            if (notes := self.state / "node/repairs").exists() and any(f"read {NODE}/repairs" in one for _text, one in seen):
                print(notes.read_text())  # the metadata servers add theirs later
                notes.unlink()
            if (findings := self.state / "node/vo/demo/audit.damaged").exists() and any(
                findings.name in one for _text, one in seen
            ):
                print(findings.rename(findings.with_suffix(".accepted")).read_text())
            return not problems

        until(is_healthy, "the VO is healthy", 150)

    def check_files(self, node: str) -> None:
        self.grid.out("sha256sum --check --quiet", node=node, stdin=self.sums.encode(), timeout_s=180)


@pytest.fixture(scope="module", params=["core", "head"])
def trial(request, tmp_path_factory):
    is_head = request.param == "head"
    with own_lab(
        f"t5-{os.getpid()}-damage", *("--nodes 4 --core 1" if is_head else "--nodes 3 --core 3").split(), timeout_s=300
    ) as grid:
        if is_head:
            for head in ("n2", "n3", "n4"):
                grid.out("xos site allow s1", node=head, user=None)
            grid.out("xos site create s1", timeout_s=150)
            for head in ("n2", "n3", "n4"):
                wait_on_fabric(grid, head, "s1")
        yield Trial(grid, tmp_path_factory.mktemp("older"), is_head=is_head)


@pytest.mark.parametrize(("group", "how"), ROUNDS)
def test_a_damaged_node_heals_and_nothing_is_lost(trial, group, how):
    grid = trial.grid
    if (group, how) == ("logs", "older"):  # a restart would begin new segments
        trial.work()
        trial.keep_older_copies(group)
    elif how == "older":
        trial.work()
        trial.root("xos down")
        trial.keep_older_copies(group)
        trial.root("xos up")
        trial.wait_healthy()
    trial.work()
    uids = trial.uids()
    trial.root("xos up")  # as xosd does every few seconds, this gives each new file its spare copy
    grid.lab("kill", VICTIM)
    damaged = trial.damage(group, how)
    print("damaged:", len(damaged), "files;", *sorted({group_of(name)[1] for name in damaged}))
    assert any("/mrc/" in name for name in damaged)
    assert (group, how) not in (("stores", "flip"), ("stores", "delete")) or any(name.startswith("further/") for name in damaged)
    grid.lab("start", VICTIM, timeout_s=240)

    if (trial.state / "node/repairs").exists():
        until(lambda: any("were repaired" in one["text"] for one in trial.problems()), "`xos health` reports the repairs", 60)
    if has_lost_consent := how == "delete" and "node/vo/demo/head-consent.json" in damaged:  # the node has dropped its backups
        assert "head-consent.json was deleted" in (trial.state / "node/repairs").read_text()
        trial.root("xos site allow s1")
        until(lambda: not grid.sh("xos vo backup demo", user=None, node=VICTIM).returncode, "the node is a head again", 150)
    for words in () if has_lost_consent else NAMED.get((group, how), ()):
        until(lambda words=words: any(words in one["text"] for one in trial.problems()), f"`xos health` says: {words}", 90)
    trial.wait_healthy()
    trial.check_files(VICTIM)
    print(grid.sh("xos fs scrub", user=None, node=VICTIM).stdout.decode())
    trial.wait_healthy()
    trial.root("xos fs scrub; xos fs fsck")
    assert trial.uids() == uids
    grid.wait_takes_jobs(VICTIM)
    assert b"owner" in grid.sh(f"xos run -n --node {VICTIM} -- true", user="bob").stderr
    assert grid.file(VICTIM, f"{NODE}/policy.cedar").read_text().strip() == POLICY.strip()
    sessions = grid.out("xos vo sessions bob --json", node=VICTIM)
    assert not [sid for sid in trial.revoked if sid in sessions]


@pytest.mark.parametrize("index", [0] if IS_SHORT else [0, 1])
def test_the_healed_node_stands_in_for_another(trial, index):
    """Now its replicas and its copy of the other node's metadata are needed."""
    other = trial.others[index]
    trial.work()
    trial.wait_healthy()
    trial.grid.lab("kill", other)
    trial.root("xos up --restart")  # the mount forgets what it has read
    trial.check_files(VICTIM)
    trial.grid.lab("start", other, timeout_s=240)
    trial.wait_healthy()
