"""What a distant mount's first reads cost it and the writers, in calls. `bench/fs_far.py` measures the time."""

from __future__ import annotations

import mmap
import os
import random
import subprocess
from collections import Counter
from pathlib import Path

import pytest

from instruments.fsgrid import FsGrid, wait_for
from kits.fsgrid import on_mounts
from xtreemos.xtreemfs.model import VolumePolicy

pytestmark = on_mounts(timeout_s=300)
WRITER, NEAR, FAR = range(3)


@pytest.fixture(scope="module")
def grid():
    one = FsGrid(mounts=3, policy=VolumePolicy(ahead=True))
    one.mounts[FAR].words[0] = "kits.far_mount"
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(Path(__file__).parents[1]))
        with one:
            yield one
            assert "Traceback" not in one.mounts[FAR].text()


def counts(grid, mount=FAR):
    """Return the calls by method. `asked` is their sum without the listings that were made ahead."""
    status = grid.mounts[mount].ask("fs.status")
    found = Counter()
    for link in (*status["mrcs"].values(), *status["osds"].values()):
        found.update(link["methods"])
    found.update(asked=found.total() - status["listed_ahead"], ahead=status["listed_ahead"])
    found["recalls"] = sum(session["recalls"] for session in status["mrcs"].values())
    return found


def write(grid, texts):
    for name, text in texts.items():
        (grid.paths[WRITER] / name).parent.mkdir(parents=True, exist_ok=True)
        (grid.paths[WRITER] / name).write_bytes(text)


def settle(grid, top):
    """Recall the writer's WRITE leases."""
    subprocess.run(["du", "-s", grid.paths[NEAR] / top], check=True, stdout=subprocess.DEVNULL)


def test_the_first_git_status_needs_few_calls_and_a_near_mount_guesses_nothing(grid):
    write(grid, {f"repo/d{n // 140}/d{n // 14 % 10}/f{n % 14}": b"" for n in range(1120)})
    git = ["git", "-C", "repo", "-c", "user.name=a", "-c", "user.email=a@example.org"]
    for path in (grid.paths[WRITER] / "repo").glob("*/*/*"):
        os.utime(path, (1, 1))  # git reads the files that are as new as its index
    for words in (["init", "-q"], ["add", "."], ["commit", "-qm", "all"]):
        subprocess.run([*git, *words], cwd=grid.paths[WRITER], check=True)
    settle(grid, "repo")
    before = counts(grid)
    assert subprocess.check_output([*git, "status", "-s"], cwd=grid.paths[FAR]) == b""
    cost = counts(grid) - before
    print(cost)
    assert cost["asked"] <= 50, cost
    assert counts(grid, NEAR)["ahead"] == 0


def test_the_modules_of_a_package_come_with_the_first_open(grid):
    texts = {f"package/p{n // 8}/cache/m{n % 8}": os.urandom(1000 if n % 4 else 300_000) for n in range(40)}
    write(grid, texts)
    settle(grid, "package")
    before = counts(grid)
    assert {name: (grid.paths[FAR] / name).read_bytes() for name in texts} == texts
    cost = counts(grid) - before
    print(cost)
    assert (cost["mrc.smallfiles"], cost["mrc.acquire"]) == (5, 0), cost


def test_a_mapped_file_is_read_in_whole_blocks_that_go_with_the_lease(grid):
    text = os.urandom(12 << 20)
    write(grid, {"library": text})
    places = [10 << 20, *random.Random(0).sample(range(len(text)), 200)]
    before = counts(grid)
    with (grid.paths[FAR] / "library").open("rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as mapped:
        assert os.pread(file.fileno(), 1, 0) == text[:1]
        assert [mapped[at] for at in places] == [text[at] for at in places]
        assert (counts(grid) - before)["osd.read"] <= 13
        write(grid, {"library": text[::-1]})
        assert mapped[:] == text[::-1]


def test_a_file_that_is_written_during_an_early_listing_is_read_whole(grid):
    write(grid, {"busy/input": b"", "busy/out/log": b""})
    settle(grid, "busy")
    (grid.paths[FAR] / "busy").stat()
    with (grid.paths[WRITER] / "busy/out/log").open("ab", buffering=0) as log:
        log.write(b"line")
        assert not (grid.paths[FAR] / "busy/out/missing").exists()
        log.write(b"line")
        assert (grid.paths[FAR] / "busy/out/log").read_bytes() == b"lineline"


def test_one_recall_of_an_unused_lease_frees_the_others_but_not_the_root(grid):
    names = [f"shared/d{n // 20}/f{n % 20}" for n in range(60)]
    write(grid, dict.fromkeys(names, b"old"))
    settle(grid, "shared")

    def leases():
        return grid.mounts[FAR].ask("fs.status")["mrcs"]["n1"]["leases"]

    grid.mounts[FAR].stop()
    grid.mounts[FAR].start()
    for folder in range(3):
        assert not (grid.paths[FAR] / f"shared/d{folder}/missing").exists()
    assert leases() > 60
    assert not (grid.paths[FAR] / "late").exists()
    write(grid, {names[0]: b"newer"})
    wait_for(lambda: leases() <= 5, "the release of the unused leases")
    write(grid, {"late": b""})
    assert (grid.paths[FAR] / "late").exists()
    before = counts(grid)
    assert not (grid.paths[FAR] / "shared/d0/other").exists()
    assert (grid.paths[FAR] / names[0]).stat().st_size == 5
    write(grid, dict.fromkeys(names[1:], b"newer"))
    cost = counts(grid) - before
    assert (cost["recalls"], cost["mrc.readdir"]) == (0, 0), cost
    assert {(grid.paths[FAR] / name).read_bytes() for name in names} == {b"newer"}
