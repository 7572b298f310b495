"""The RPM and the tar file on RHEL 8's C library. The kernel is the lab's, and there is no systemd, PAM, dnf or SELinux."""

import os
import shlex
import tempfile
from pathlib import Path

import pytest

from kits.grid import ROOT, own_lab
from kits.packages import PASSWORD, Machines, built, make_el8_usr

pytestmark = [pytest.mark.soak(case="package-rpm"), pytest.mark.timeout(900)]

RPM = "rpm --dbpath /var/lib/rpm --nodeps"


@pytest.fixture(scope="module")
def machines():
    with tempfile.TemporaryDirectory(dir=ROOT / "build") as work, own_lab(f"rpm-{os.getpid()}", "--nodes", "2", "--bare") as grid:
        make_el8_usr(Path(work, "usr"))
        machines = Machines(grid)
        machines.out(f"mkdir /home/me; tar -xf {built('xtreemos-*-x86_64.tar.gz')} -C /home/me; chown nobody /home/me", "n2")
        for node in ("n1", "n2"):
            machines.out(
                f"""mount -t tmpfs -o mode=755 opt /opt; cp -a {work}/usr /run/usr; rm /etc/ld.so.cache /var/lib/dpkg/status
                mount --bind /run/usr /usr; {RPM} --install {built("xtreemos-*.x86_64.rpm")}""",
                node,
            )
        machines.found()
        yield machines


def test_a_job_runs_and_migrates(machines):
    assert machines.out("xos run --node n2 -- getconf GNU_LIBC_VERSION") == "glibc 2.28"
    job, word = machines.begin("moved")
    machines.out(f"xos migrate {job} n2")
    assert machines.node_of(job) == "n2"
    assert machines.finish(job, "moved") == [word, word]


def test_the_carriers_have_openssl_and_the_preloads_load(machines):
    carriers = "for one in $(grep -l '^xos-carrier' /proc/[0-9]*/cmdline); do cat ${one%/*}/maps; done"
    assert machines.out("for _ in 1 2 3; do echo abc | xos run --node n2 -- cat; done").split() == ["abc"] * 3
    for node in ("n1", "n2"):
        assert "/opt/xtreemos/lib/libssl.so.3" in machines.out(carriers, node)
    preloads = "/opt/xtreemos/lib/common/xtreemos/native/{lib{xoscatch,xosview,xosshm,drmaa},c/lib/libxossaga}.so"
    assert machines.out(f"for one in {preloads}; do LD_BIND_NOW=1 LD_PRELOAD=$one ls -d / 2>&1; done").split() == ["/"] * 5


def test_the_jobs_of_file_transfers_get_the_nodes_programs(machines):
    assert machines.out("xos run -- python3 -V").startswith("Python 3.9.")
    assert int(machines.out("xos run -- python3 -Xxos-files -V").split(".")[1]) >= 11
    assert "realpath" in machines.out("xos run -- /usr/lib/openssh/sftp-server -Q requests 2>&1")


def test_the_tar_file_makes_a_client_and_a_node_without_root(machines):
    token = machines.out("xos vo personal limit 1 >&2; xos vo personal invite")
    script = f"""cd; xos login carol@physics --password-stdin <<<{PASSWORD} >&2
        echo copied >file; xos fs cp file :file >&2; xos run --node n1 -- cat file
        xos join --user --name box - <<<{shlex.quote(token)} >&2; xos run --node box_carol -- getconf GNU_LIBC_VERSION
        xos down --user >&2; xos logout >&2"""
    env = "HOME=/home/me PATH=/home/me/xtreemos/bin:/usr/bin XOS_CWD=home PYTHONHOME=/usr"  # a module may set the last one
    as_user = f"env -i {env} setpriv --reuid 65534 --regid 65534 --clear-groups bash -ec {shlex.quote(script)}"
    assert machines.out(f"unshare --mount sh -ec {shlex.quote(f'umount -l /opt; {as_user}')}", "n2") == "copied\nglibc 2.28"


def test_an_upgrade_keeps_a_job_and_removal_stops_the_node(machines):
    """The last test, since n2 loses its software."""
    (job, word), xosd = machines.begin("upgraded"), machines.grid.pid("n1", "xosd")
    machines.out(f"{RPM} --reinstall {built('xtreemos-*.x86_64.rpm')}")
    assert machines.grid.pid("n1", "xosd") != xosd
    assert machines.finish(job, "upgraded") == [word, word]
    xosd = machines.grid.pid("n2", "xosd")
    assert (
        machines.out(f"{RPM} --erase xtreemos >&2; test ! -e /proc/{xosd}; test -d /var/lib/xtreemos/node; find /opt", "n2")
        == "/opt"
    )
