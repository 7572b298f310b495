"""The search for sockets and FIFOs, and the tree of a machine without overlays."""

import asyncio
import os
import stat
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from xtreemos.cli import doctor
from xtreemos.foundation import hostsockets
from xtreemos.foundation.mountinfo import MountRow
from xtreemos.foundation.sandbox import SystemTree
from xtreemos.node.jobs.hostsockets import MASKS_MAX, HostSockets


def test_only_absolute_paths_are_taken_from_the_kernels_table():
    rows = (f"0: 02 0 0 01 01 77 {name}" for name in ("/opt/my db/socket", "@abstract", "relative", ""))
    assert hostsockets.bound_paths("\n".join(rows)) == {"/opt/my db/socket"}


def test_sockets_and_fifos_are_found_by_their_real_paths_and_nothing_else_is_masked(tmp_path):
    for name in ("opt/db", "opt/mounted", "run"):
        (tmp_path / name).mkdir(parents=True)
        os.mkfifo(tmp_path / name / "fifo")
        os.mknod(tmp_path / name / "socket", stat.S_IFSOCK)
    opt = tmp_path / "opt"
    (opt / "file").touch()
    (opt / "out").symlink_to("../run")
    (opt / "link").symlink_to("mounted")
    os.mkfifo(opt / os.fsdecode(b"\xff"))
    listed = [f"{opt}/{name}" for name in ("link/socket", "out/socket", "file", "gone", "db")]
    found = hostsockets.exposed([*listed, *hostsockets.search(str(opt), {f"{opt}/mounted"})], [str(opt)])
    assert list(found) == [f"{opt}/{name}" for name in ("db/fifo", "db/socket", "mounted/socket")]


def test_without_overlays_jobs_see_only_package_data(tmp_path):
    system, trouble = hostsockets.screened(SystemTree(("/usr", "/var/lib", "/var/cache"), ()), tmp_path / "no:layer")
    assert trouble
    assert not system.empty
    assert set(system.folders) - set(hostsockets.PACKAGE_DATA) == {"/usr"}


def test_no_socket_on_a_file_server_is_masked():
    mounts = [MountRow("2", "1", (0, 1), "/", place, kind, "") for place, kind in (("/opt", "xfs"), ("/opt/site", "nfs4"))]
    assert hostsockets.on_local_disks(["/opt/site/db", "/opt/site2/db"], mounts) == {"/opt/site2/db"}


@given(st.sets(st.text("abc", min_size=4, max_size=4)), st.integers(3, 30))
def test_every_socket_is_covered_within_the_bound(names, count_max):
    paths = ["/" + "/".join(name) for name in names]
    masks = hostsockets.covering(paths, count_max)
    assert len(masks) <= count_max
    assert all(masks)
    assert all(sum(f"{path}/".startswith(f"{mask}/") for mask in masks) == 1 for path in paths)


@pytest.mark.log_warnings("jobs see /opt/a.* as empty")
@pytest.mark.parametrize("pattern", ["{}", "{}/socket", "deep/" * 1500 + "{}"], ids=["flat", "wide", "deep"])
def test_a_crowd_of_sockets_hides_its_own_folder_and_uncovers_no_other_socket(monkeypatch, pattern):
    others = {"/etc/agent", "/opt/db/socket", "/usr/local/fifo"}
    crowd = {f"/opt/a/{pattern.format(number)}" for number in range(MASKS_MAX + 1)}
    masks = []
    sandboxes = SimpleNamespace(screen=lambda _system, paths: masks.extend(paths))
    sockets = HostSockets(None, sandboxes, SimpleNamespace(discard=lambda _which: None))
    monkeypatch.setattr(sockets, "_find", lambda: dict.fromkeys(sorted(others | crowd), 1))
    asyncio.run(sockets._look())
    [folder] = set(masks) - others
    assert others < set(masks)
    assert f"{folder}/".startswith("/opt/a/")
    assert all(path.startswith(f"{folder}/") for path in crowd)


def test_the_doctor_names_the_sockets_that_jobs_see_on_a_file_server(monkeypatch):
    paths = ("/opt/site/db", "/opt/local/db", "/home/bob/agent")
    table = "\n".join(f"0: 02 0 0 01 01 77 {path}" for path in paths)
    mounts = [MountRow("2", "1", (0, 1), "/", place, "nfs4", "") for place in ("/opt/site", "/home")]
    assert hostsockets.on_file_servers(table, mounts) == ["/opt/site/db"]
    monkeypatch.setattr(hostsockets, "on_file_servers", lambda _table, _mounts: ["/opt/site/db"])
    assert [(row.state, "/opt/site/db" in row.detail) for row in doctor._of_sockets()] == [("warn", True)]


def test_a_listed_path_that_is_a_long_chain_of_links_is_left_out(tmp_path):
    for number in range(1200):
        (tmp_path / str(number)).symlink_to(str(number + 1))
    assert hostsockets.exposed([f"{tmp_path}/0"], [str(tmp_path)]) == {}
