"""A directory that stands for a machine becomes an image."""

from __future__ import annotations

import hashlib
import os
import random
from pathlib import Path

import pytest

from kits.images import listing
from kits.rpms import install_rpm
from xtreemos.errors import UsageError
from xtreemos.images import capture, scanning
from xtreemos.images.errors import ImportFailed
from xtreemos.images.selection import RULES_FILE
from xtreemos.images.stamps import stamp
from xtreemos.images.store import Store

BIG = random.Random(1).randbytes((5 << 20) + 17)


class Machine:
    def __init__(self, place: Path) -> None:
        self.root, self.memory = place / "root", place / "hashes"
        self.store, self.shared = Store(place / "own"), Store(place / "shared")
        for folder in (self.root, self.store.folder, self.shared.folder):
            folder.mkdir()
        self.put("/usr/bin/tool", b"tool", 0o750 | 0o004)
        self.put("/usr/lib/big.so", BIG)
        (self.root / "bin").symlink_to("usr/bin")

    def put(self, path: str, data: bytes, mode: int = 0o644) -> Path:
        file = self.root / path[1:]
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(data)
        file.chmod(mode)
        os.utime(file, (1000, 1000))
        return file

    def packs(self) -> dict[bytes, bytes]:
        return {bytes.fromhex(path.name): path.read_bytes() for path in self.store.folder.glob("packs/*")}

    def captured(self, **how) -> dict[str, tuple]:
        named = capture.capture(self.store, "mine:a", root=self.root, memory=self.memory, **how)
        shared = {bytes.fromhex(path.name): path.read_bytes() for path in self.shared.folder.glob("packs/*")}
        return listing((self.store.folder / "catalogs" / named.digest).read_bytes(), shared | self.packs())


@pytest.fixture
def machine(tmp_path, monkeypatch):
    monkeypatch.setattr(capture, "TICK_NS", -(10**9))
    before = os.umask(0o022)
    yield Machine(tmp_path)
    os.umask(before)


def test_modes_times_and_links_are_exact(machine):
    machine.put("/usr/bin/su", b"su", 0o4755)
    machine.put("/usr/share/caf\udce9", b"")
    found = machine.captured()
    assert found["/usr/bin/tool"] == ("file", 0o754, 1000, b"tool")
    assert found["/usr/lib/big.so"] == ("file", 0o644, 1000, BIG)
    assert (found["/bin"], found["/usr/bin/su"][1], found["/usr/share/caf\udce9"][3]) == (("link", "usr/bin"), 0o755, b"")


def test_only_software_that_everybody_may_read_travels(machine):
    for path in ("/home/a/file", "/opt/licensed/file", "/var/lib/file", "/usr/closed/file"):
        machine.put(path, b"secret")
    machine.put("/usr/lib/key", b"secret", 0o640)
    (machine.root / "usr/closed").chmod(0o711)
    (machine.root / "usr/lib/home").symlink_to(machine.root / "home")
    os.mkfifo(machine.root / "usr/lib/fifo")
    assert [path for path, row in machine.captured().items() if row[0] == "file" and row[3]] == ["/usr/bin/tool", "/usr/lib/big.so"]


def test_no_secret_of_etc_travels(machine):
    packaged = hashlib.md5(b"packaged", usedforsecurity=False).hexdigest()
    machine.put("/var/lib/dpkg/status", f"Conffiles:\n /etc/kept {packaged}\n /etc/wgetrc {packaged}\n".encode())
    machine.put("/var/lib/ucf/hashfile", f"{packaged}  /etc/R/Renviron\n".encode())
    kept = ["/etc/R/Renviron", "/etc/kept", "/etc/ld.so.cache", "/etc/ssl/certs/ca.pem"]
    for path in kept:
        machine.put(path, b"packaged")
    for path in ("/etc/wgetrc", "/etc/pip.conf", "/etc/passwd", "/usr/local/etc/npmrc", "/usr/etc/npmrc"):
        machine.put(path, b"token=secret")
    machine.put("/etc/ssl/certs/server.pem", b"-----BEGIN PRIVATE KEY-----")
    found = machine.captured()
    assert sorted(path for path, row in found.items() if "/etc/" in path and row[0] == "file" and row[3]) == kept
    assert found["/etc/passwd"][3] == b""


@pytest.mark.needs("rpmbuild")
def test_settings_travel_as_rpm_installed_them(machine):
    install_rpm(machine.root, "1", {"/etc/kept": "packaged", "/etc/wgetrc": "packaged"})
    machine.put("/etc/kept", b"packaged")
    machine.put("/etc/wgetrc", b"token=secret")
    before = stamp(machine.root)
    assert machine.captured().keys() & {"/etc/kept", "/etc/wgetrc"} == {"/etc/kept"}
    assert stamp(machine.root) == before


def test_the_owners_rules_add_and_remove_directories(machine):
    for path in ("/opt/free/a", "/opt/licensed/a", "/usr/lib/kept/a", "/etc/site/a", "/etc/token"):
        machine.put(path, b"a")
    machine.put(RULES_FILE, b"# ours\r\n+ /opt/free/\r\n- /usr/lib\n+ /usr/lib/kept\n\n+ /etc/site\n")
    files = sorted(path for path, row in machine.captured().items() if row[0] == "file" and row[3])
    assert files == ["/etc/site/a", "/opt/free/a", "/usr/bin/tool", "/usr/lib/kept/a"]
    for line in (b"/usr", b"+ /home", b"+ /usr/../root", b"-"):
        machine.put(RULES_FILE, b"\n" + line)
        with pytest.raises(UsageError, match="line 2"):
            machine.captured()


def test_after_an_installation_only_the_difference_is_read_and_stored(machine):
    machine.captured()
    before, packs, said = stamp(machine.root), machine.packs(), []
    assert machine.store.find("mine:a").stamp == before
    machine.captured(if_changed=True, say=said.append)
    assert said == []
    machine.put("/usr/local/bin/new", b"new")
    assert stamp(machine.root) != before
    assert machine.captured(if_changed=True, say=said.append)["/usr/local/bin/new"][3] == b"new"
    assert said[-1] == "captured 0 of 0 MiB"
    assert [len(data) < 100 for name, data in machine.packs().items() if name not in packs] == [True]


def test_a_file_that_is_rewritten_with_its_size_and_time_is_read_again(machine):
    machine.captured()
    file = machine.root / "usr/bin/tool"
    before = file.stat().st_ctime_ns
    while file.stat().st_ctime_ns == before:
        machine.put("/usr/bin/tool", b"TOOL")
    assert machine.captured()["/usr/bin/tool"][3] == b"TOOL"


def test_lost_packs_and_a_damaged_memory_are_made_anew(machine):
    whole = machine.captured()
    for path in machine.store.folder.glob("packs/*"):
        path.unlink()
    assert machine.captured() == whole
    machine.memory.write_bytes(b"\xff damaged")
    assert machine.captured() == whole
    next(machine.store.folder.glob("packs/*")).write_bytes(b"damaged")
    assert machine.captured(afresh=True) == whole


def test_pieces_of_the_vos_named_images_are_not_uploaded(machine):
    capture.capture(machine.shared, "usual", root=machine.root)
    assert machine.captured(shared=machine.shared)["/usr/lib/big.so"][3] == BIG
    assert machine.packs() == {}
    machine.shared.remove("usual")
    machine.captured(shared=machine.shared)
    assert sum(map(len, machine.packs().values())) > len(BIG)


@pytest.mark.parametrize("changes", [1, capture.PASSES_MAX])
def test_a_file_that_changes_during_a_capture_is_never_stored_in_part(machine, monkeypatch, changes):
    left = list(range(changes))

    def scan(*args):
        made = scanning.Scan(*args)
        if left:
            machine.put("/usr/bin/tool", b"longer" * (1 + left.pop()))
        return made

    monkeypatch.setattr(capture, "Scan", scan)
    if changes == 1:
        assert machine.captured()["/usr/bin/tool"][3] == b"longer"
    else:
        with pytest.raises(ImportFailed, match="tool keeps changing"):
            machine.captured()
        assert machine.store.names() == []


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_the_stamp_follows_the_paths_that_the_owner_adds(tmp_path, encoding):
    for folder in ("etc/xtreemos", "opt/tools/bin", "opt/tools/logs"):
        (tmp_path / folder).mkdir(parents=True)
    for folder in ("opt/tools", "opt/tools/bin"):
        (tmp_path / folder).chmod(0o755)
    (tmp_path / "etc/xtreemos/capture.conf").write_text("+ /opt/tools\n- /opt/tools/logs\n", encoding)
    (tmp_path / "opt/tools/bin/t").write_text("1")
    before = stamp(tmp_path)
    (tmp_path / "opt/tools/logs/today").touch()
    assert stamp(tmp_path) == before
    (tmp_path / "opt/tools/bin/t").write_text("22")
    assert stamp(tmp_path) != before
