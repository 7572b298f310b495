"""Control groups, on a tree of plain files."""

import errno
import os

import pytest

from xtreemos.foundation.linux.cgroup_paths import Account
from xtreemos.foundation.linux.cgroups import Cgroups, Group, Limits, read_unless_gone
from xtreemos.node.checkpoint.migration.rebalancer import runnable


@pytest.mark.parametrize(
    ("version", "root_file", "files", "written"),
    [
        (2, "", "cpu.max cpu.weight cpu.idle", {"cpu.idle": "1"}),
        (2, "", "cpu.max cpu.weight", {"cpu.weight": "1"}),
        (2, "cgroup.type", "cpu.max cpu.weight cpu.idle", {"cpu.weight": "20"}),
        (2, "", "memory.max", {}),
        (1, "release_agent", "cpu.shares cpu.idle", {"cpu.idle": "1"}),
        (1, "release_agent", "cpu.shares", {"cpu.shares": "10"}),
        (1, "", "cpu.shares cpu.idle", {"cpu.shares": "204"}),
    ],
)
def test_the_machines_own_programs_come_before_all_jobs(tmp_path, version, root_file, files, written):
    own = tmp_path / "xtreemos-n1"
    own.mkdir()
    for file in (tmp_path / root_file, *(own / name for name in files.split())):
        file.touch()
    groups = Cgroups("n1", tmp_path, {}) if version == 2 else Cgroups("n1", tmp_path / "v2", {"cpu": tmp_path})
    groups.yield_processors()
    assert {file.name: text for file in own.iterdir() if (text := file.read_text())} == written


@pytest.mark.parametrize("controllers", ["cpuset cpu", "cpu"])
def test_a_job_gets_a_cpuset_if_the_kernel_has_that_controller_even_before_anybody_has_enabled_it(tmp_path, controllers):
    job = tmp_path / "xtreemos-n1/vo=demo/user=alice/j.1"
    job.mkdir(parents=True)
    files = [job / "cpuset.cpus", *(folder / "cgroup.subtree_control" for folder in job.parents[:4])]
    for file in files:
        file.touch()
    (tmp_path / "cgroup.controllers").write_text(controllers)
    (tmp_path / "xtreemos-n1/cgroup.controllers").write_text("cpu")
    Cgroups("n1", tmp_path, {}).create("j.1", Limits(cores=(5, 2)), Account("demo", "alice"))
    expected = ["5,2", *["+cpuset"] * 4] if "cpuset" in controllers else [""] * 5
    assert [file.read_text() for file in files] == expected


def test_a_carrier_joins_its_user_in_each_hierarchy_and_is_no_job(tmp_path):
    files = [tmp_path / mount / "xtreemos-n1/vo=demo/user=alice/for=carriers/cgroup.procs" for mount in ("v2", "cpu")]
    for file in files:
        file.parent.mkdir(parents=True)
        file.touch()
    groups = Cgroups("n1", tmp_path / "v2", {"cpu": tmp_path / "cpu"})
    groups.charge(Account("demo", "alice"), "for=carriers", 77)
    assert [file.read_text() for file in files] == ["77", "77"]
    assert not groups.each_job()


def test_jobs_are_found_in_both_layouts(tmp_path):
    paths = {"old.1": "/xtreemos-n1/old.1", "new.1": "/xtreemos-n1/vo=demo/user=alice/new.1"}
    for path in (*paths.values(), "/xtreemos-n1/vo=demo/user=bob"):
        (tmp_path / path[1:]).mkdir(parents=True)
    groups = Cgroups("n1", tmp_path, {})
    assert {job: groups.adopt(job, Account("demo", "alice")).path for job in paths} == paths
    assert {group.path for group in groups.each_job()} == set(paths.values())


@pytest.mark.parametrize(("version", "file", "weights"), [(2, "cpu.weight", ["250", "100"]), (1, "cpu.shares", ["2560", "1024"])])
def test_the_groups_of_vos_are_weighted_by_their_shares(tmp_path, version, file, weights):
    files = [tmp_path / "xtreemos-n1" / name / file for name in ("vo=demo", "vo=chem", "old.1")]
    for one in files:
        one.parent.mkdir(parents=True)
        one.write_text("7")
    (tmp_path / "xtreemos-n1/cpu.max").touch()
    groups = Cgroups("n1", tmp_path, {}) if version == 2 else Cgroups("n1", tmp_path / "v2", {"cpu": tmp_path})
    groups.weigh_vos({"demo": 2.5, "absent": 3})
    assert [one.read_text() for one in files] == [*weights, "7"]


def test_the_jobs_of_a_node_that_becomes_dedicated_leave_the_idle_class(tmp_path):
    (own := tmp_path / "xtreemos-n1").mkdir()
    for name in ("cpu.max", "cpu.weight", "cpu.idle"):
        (own / name).write_text("1")
    Cgroups("n1", tmp_path, {}).yield_processors(is_dedicated=True)
    assert [(own / name).read_text() for name in ("cpu.idle", "cpu.weight")] == ["0", "20"]


@pytest.mark.parametrize("version", [1, 2])
@pytest.mark.parametrize(("refusals", "limit", "reached"), [(0, "4096", 0), (10, "4096", 4096), (3, "max", 0)])
def test_the_limit_of_threads_is_reported_only_after_a_refusal(tmp_path, version, refusals, limit, reached):
    (tmp_path / "pids.events").write_text(f"max {refusals}\n")
    (tmp_path / "pids.max").write_text(f"{limit}\n")
    group = Group("j.1", tmp_path) if version == 2 else Group("j.1", tmp_path / "v2", (("pids", tmp_path),))
    assert Cgroups("n1", tmp_path, {}).reached_threads_max(group) == reached
    assert Cgroups("n1", tmp_path, {}).reached_threads_max(group, refusals_before=refusals) == 0


def test_a_list_of_processes_is_read_whole_although_the_kernel_gives_one_page_per_read(tmp_path, monkeypatch):
    (tmp_path / "cgroup.procs").write_text(listed := "".join(f"{pid}\n" for pid in range(2000)))
    read = os.read
    monkeypatch.setattr(os, "read", lambda fd, _count: read(fd, 4096))
    assert read_unless_gone(tmp_path / "cgroup.procs") == listed


def test_a_group_that_is_removed_during_the_read_has_no_runnable_threads(tmp_path, monkeypatch):
    def removed(_fd, _count):
        raise OSError(errno.ENODEV, os.strerror(errno.ENODEV))

    (tmp_path / "cgroup.threads").write_text(f"{os.getpid()}\n")
    assert runnable(tmp_path) == 1
    monkeypatch.setattr(os, "read", removed)
    assert runnable(tmp_path) == 0
