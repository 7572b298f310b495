"""dpkg runs `packaging/preinst` on small stand-ins of the package, with a database and an /opt of their own."""

from __future__ import annotations

import os
import subprocess

import pytest

from kits.grid import ROOT

UPGRADES = r"""
mount -t tmpfs scratch /opt
native=opt/xtreemos/lib/common/xtreemos/native
mkdir -p db/updates; touch db/status
upgrade() {
    version=$1; shift
    rm -rf tree; mkdir -p tree/DEBIAN tree/$native/earlier; install "$PREINST" tree/DEBIAN
    for name; do echo $version >tree/$native/$name; done
    printf 'Package: stand-in\nVersion: %s\nArchitecture: all\nMaintainer: none\nDescription: none\n' $version >tree/DEBIAN/control
    dpkg-deb --build tree package.deb >&2
    dpkg --admindir "$PWD/db" --log "$PWD/log" --install package.deb >&2
}
upgrade 0.1.0+1 init part part_wide  # releases 0.2 and 0.3 have this version
upgrade 0.4.0+1 init part earlier/init-0.3
upgrade 0.4.0+2 init part earlier/init-0.3
cd /$native/earlier; grep . *
"""


@pytest.mark.skipif(os.geteuid() != 0, reason="needs namespaces")
def test_the_programs_of_old_checkpoints_outlive_two_upgrades(tmp_path):
    env = {"PATH": "/usr/sbin:/usr/bin", "PREINST": str(ROOT / "packaging/preinst")}
    kept = subprocess.check_output(["unshare", "--mount", "sh", "-ec", UPGRADES], cwd=tmp_path, env=env, umask=0o022, text=True)
    assert kept.split() == ["init:0.1.0+1", "init-0.3:0.4.0+2", "part:0.1.0+1", "part_wide:0.1.0+1"]
