"""`packaging/preinst` and `packaging/releases` run on small stand-ins of the package, with a database and an /opt of their own."""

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


RELEASES = r"""
mount -t tmpfs scratch /opt
lib=opt/xtreemos/lib
mkdir -p db/updates; touch db/status
upgrade() {
    rm -rf tree; mkdir -p tree/DEBIAN tree/$lib/common/xtreemos/native tree/$lib/$2/xtreemos
    echo $1 | tee tree/$lib/common/xtreemos/native/init >tree/$lib/$2/xtreemos/__init__.py
    if [ $2 != common ]; then
        sed s/@RELEASE@/${1%+*}/g "$PACKAGING/releases" >tree/$lib/releases; chmod +x tree/$lib/releases
        install "$PACKAGING/preinst" tree/DEBIAN
    fi
    printf 'Package: stand-in\nVersion: %s\nArchitecture: all\nMaintainer: none\nDescription: none\n' $1 >tree/DEBIAN/control
    dpkg-deb --build tree package.deb >&2
    dpkg --admindir "$PWD/db" --log "$PWD/log" --install package.deb >&2
    [ $2 = common ] || for step in restore keep keep; do /$lib/releases $step; done
}
show() { (cd /$lib; echo $(grep -H . */xtreemos/__init__.py | sed 's,/.*:,:,') init:$(cat common/xtreemos/native/init)); }
upgrade 0.4+1 common; upgrade 0.5+1 release-0.5; upgrade 0.5+2 release-0.5; upgrade 0.6+1 release-0.6; show
echo rebooted >boot; mount --bind boot /proc/sys/kernel/random/boot_id
upgrade 0.7+1 release-0.7; show
/$lib/releases remove; show
"""


@pytest.mark.skipif(os.geteuid() != 0, reason="needs namespaces")
def test_the_modules_of_a_release_stay_until_an_upgrade_after_the_next_boot(tmp_path):
    env = {"PATH": "/usr/sbin:/usr/bin", "PACKAGING": str(ROOT / "packaging")}
    kept = subprocess.check_output(["unshare", "--mount", "sh", "-ec", RELEASES], cwd=tmp_path, env=env, umask=0o022, text=True)
    assert kept.splitlines() == [
        "common:0.4+1 kept-0.5:0.5+2 kept-0.6:0.6+1 release-0.6:0.6+1 init:0.6+1",
        "kept-0.6:0.6+1 kept-0.7:0.7+1 release-0.7:0.7+1 init:0.7+1",
        "release-0.7:0.7+1 init:0.7+1",
    ]
