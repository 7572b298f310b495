"""The instruments that look for differences from a local file system, each for some seconds on real mounts.

The long runs: `make soak`.
"""

from __future__ import annotations

import os
import stat

import pytest

from instruments import fsdiff
from instruments.fsgrid import FsGrid, wait_for
from instruments.fsx import run as fsx_run
from instruments.fsx.client import LocalClient
from instruments.fsx.model import KINDS, Draw, Model, Setting
from instruments.posix import known, report, suite
from instruments.posix.pool import Plan, run
from kits.fsgrid import maps_direct_files, on_mounts
from xtreemos.xtreemfs.fuse.constants import MINOR_OF_LINUX_6_1
from xtreemos.xtreemfs.model import VolumePolicy

pytestmark = [*on_mounts(timeout_s=300), pytest.mark.integrity]

HOST = suite.host_facts()
OPS = 400


@pytest.fixture(scope="module", params=[False, True], ids=["plain", "ahead"])
def grid(request):
    """The first mount of the plain grid speaks the protocol of an old kernel."""
    policy = VolumePolicy(width=2, object_bytes=1 << 16, ahead=request.param)
    with FsGrid(osds=2, mounts=2, policy=policy, fuse_minors=None if request.param else {"c1": MINOR_OF_LINUX_6_1}) as made:
        yield made


@pytest.fixture(autouse=True)
def no_faults(grid):
    yield
    for mounted in grid.mounts:
        assert mounted.ask("fs.status")["bugs"] == 0, mounted.text()[-2000:]
    assert [name for name, text in grid.logs() if "Traceback" in text] == []


def one_of_each(cases):
    """A case for every call that each operation's cases make: some hundreds of the thousands."""
    first = {}
    for case in cases:
        for step in case.steps:
            first.setdefault((case.id.partition("/")[0], step.call), case)
    return list({case.id: case for case in first.values()}.values())


@pytest.mark.story
def test_every_operation_of_the_posix_suite_passes(grid):
    cases = one_of_each(suite.all_cases(HOST))
    deviations = known.for_folder(str(grid.paths[0]))
    verdicts = [report.judge(result, deviations) for result in run(Plan(str(grid.paths[0]), HOST), cases)]
    assert len(verdicts) == len(cases) > 300
    assert list(report.failures(verdicts, trace=True)) == []


@pytest.mark.soak(case="slow-tests")
def test_random_calls_by_several_users_on_two_nodes_do_what_they_do_in_a_local_folder(grid, tmp_path):
    fsdiff.check(str(tmp_path), *map(str, grid.paths), examples=4, steps=30, shrink=False)


def test_random_operations_through_two_mounts_differ_nowhere_from_a_model(grid):
    clients = [LocalClient(str(path), 5, 2, "x") for path in grid.paths]
    try:
        kinds = fsx_run.supported(clients)
        assert set(KINDS) - set(kinds) == {"collapse", "insert"}
        if not all(map(maps_direct_files, grid.mounts)):  # both clients truncate, so the mounts bypass the kernel's pages
            kinds = tuple(kind for kind in kinds if kind not in {"mapread", "mapwrite"})
        setting = Setting(5, clients=2, kinds=kinds)
        draw, model = Draw(setting), Model(setting)
        ended = fsx_run.exercise((draw.next(model.files) for _ in range(OPS)), clients, model, 200, lambda _number: None)
    finally:
        for client in clients:
            client.close()
    assert ended == OPS


def test_a_removed_folder_that_is_open_stays_an_empty_one_when_the_mrc_has_freed_it(grid):
    here, there = grid.paths
    free = os.statvfs(here).f_ffree
    folders = [here / "told", here / "removed-there", here / "new"]
    opened = []
    for folder in folders:
        folder.mkdir()
        opened.append(os.open(folder, os.O_RDONLY))
        if folder.name == "new":  # the MRC may never hear of it
            folder.rmdir()
    assert sorted(os.listdir(there)) == ["removed-there", "told"]
    folders[0].rmdir()
    (there / folders[1].name).rmdir()
    wait_for(lambda: os.statvfs(here).f_ffree >= free, "the MRC to free them")  # more, if it frees what went before
    for folder in opened:
        os.fchmod(folder, 0o750)
        status = os.fstat(folder)
        assert (status.st_nlink, stat.S_IMODE(status.st_mode)) == (0, 0o750)
        assert (os.listdir(folder), os.listxattr(folder)) == ([], [])
        with pytest.raises(FileNotFoundError):
            os.open("new", os.O_CREAT | os.O_WRONLY, dir_fd=folder)
        os.close(folder)


def test_a_folder_that_another_node_moved_is_renamed_though_something_in_it_is_open(grid):
    here, there = grid.paths
    (there / "old/folder").mkdir(parents=True)
    (there / "new").mkdir()
    (there / "old/folder/file").touch()
    with (here / "old/folder/file").open():
        for name in ("new/name", "name", "new/name"):
            (there / "old/folder").rename(there / name)
            (here / name).rename(here / "old/folder")  # without a look before
    assert os.listdir(there / "old/folder") == ["file"]
