"""The search for sockets and FIFOs, and the tree of a machine without overlays."""

import os
import stat

from xtreemos.foundation import hostsockets
from xtreemos.foundation.mountinfo import MountRow
from xtreemos.foundation.sandbox import SystemTree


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
