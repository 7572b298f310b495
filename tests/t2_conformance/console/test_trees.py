"""Copies and archives of folders, on a local folder that stands for a volume."""

from __future__ import annotations

import asyncio
import errno
import io
import os
import zipfile

import pytest

from xtreemos.console import archive
from xtreemos.console.files import reading, sharing, trees
from xtreemos.console.files.places import Place
from xtreemos.errors import XosError
from xtreemos.xtreemfs.copying.part import Part
from xtreemos.xtreemfs.fuse import acl


@pytest.fixture
def top(tmp_path):
    (tmp_path / "d").mkdir()
    for name in ("a", "d/a", "d/z"):
        (tmp_path / name).write_text(name)
    return Place.parse(bytes(tmp_path.resolve().parent), tmp_path.name)


def pack(members, into):
    async def read(member, offset):
        return reading.piece_of(member.place, member.status, offset, 1)

    async def send(data):
        into.write(data)

    asyncio.run(archive.write(members, read, send))


def test_an_archive_has_odd_names_old_files_and_links_as_links(top, tmp_path):
    (tmp_path / "d/link").symlink_to("../a")
    for name in ("M\udcfcller", "..\\x"):
        (tmp_path / "d" / name).touch()
    os.mkfifo(tmp_path / "d/fifo")
    os.utime(tmp_path / "d/a", (0, 0))
    pack(trees.members_of([top / b"d"]), sent := io.BytesIO())
    with zipfile.ZipFile(sent) as made:
        found = {name: made.read(name) for name in made.namelist()}
    assert found == {"d/": b"", "d/..%5Cx": b"", "d/M%FCller": b"", "d/a": b"d/a", "d/link": b"../a", "d/z": b"d/z"}


def test_a_failed_download_is_no_archive(top, tmp_path):
    members, sent = trees.members_of([top]), io.BytesIO()
    (tmp_path / "d/z").write_text("x")
    with pytest.raises(XosError, match="changed"):
        pack(members, sent)
    assert sent.getvalue()
    assert not zipfile.is_zipfile(sent)


@pytest.mark.parametrize("name", [b"a", b"d"])
def test_a_failed_copy_leaves_nothing(top, tmp_path, monkeypatch, name):
    def refuse(_part):
        raise OSError(errno.EDQUOT, "Disk quota exceeded")

    monkeypatch.setattr(Part, "finish", refuse)
    with pytest.raises(XosError, match="quota"):
        trees.copy(top / name, top / b"new")
    assert sorted(os.listdir(tmp_path)) == ["a", "d"]


def test_a_copy_replaces_nothing_and_does_not_go_into_itself(top, tmp_path):
    for name, message in ((b"a", "already has a"), (b"d", "into itself")):
        with pytest.raises(XosError, match=message):
            trees.targets_of([top / name], top / b"d")
    with pytest.raises(FileExistsError):
        trees.copy(top / b"a", top / b"d" / b"a")
    for _ in range(2):
        trees.copy(top / b"a", *trees.targets_of([top / b"a"], top))
    found = {str(one.relative_to(tmp_path)): one.read_text() for one in tmp_path.rglob("a*")}
    assert found == {"a": "a", "a-copy": "a", "a-copy-2": "a", "d/a": "d/a"}


@pytest.mark.parametrize("limit", ["PATH_BYTES_MAX", "LISTED_BYTES_MAX"])
def test_the_paths_of_an_archive_are_bounded(top, monkeypatch, limit):
    monkeypatch.setattr(trees, limit, len((top / b"d").path))
    assert trees.members_of([top / b"a"])
    with pytest.raises(XosError, match="at most"):
        trees.members_of([top / b"d"])


@pytest.mark.parametrize("name", ["a", "d"])
def test_a_copy_has_the_shares_of_its_new_folder_only(top, tmp_path, monkeypatch, name):
    def share(path, uid):
        for which in (acl.ACCESS, acl.DEFAULT)[: 1 + path.is_dir()]:
            os.setxattr(path, which, acl.encode(sharing.granting(acl.minimal(0o707), sharing.Party(acl.USER, uid), 7)))

    def guests(path):
        lists = [os.getxattr(one, which) for one in (path, *path.glob("*")) for which in os.listxattr(one) if "acl" in which]
        return {uid for one in lists for tag, _bits, uid in acl.decode(one) if tag == acl.USER}

    monkeypatch.setattr(trees, "umask", lambda: 0o022)
    (tmp_path / "team").mkdir()
    for path, uid in {"a": 1, "d": 1, "d/a": 1, "team": 2}.items():
        share(tmp_path / path, uid)
    for folder in (top, top / b"team"):
        trees.copy(top / name.encode(), folder / b"new")
    assert [guests(tmp_path / one) for one in (name, "new", "team/new")] == [{1}, set(), {2}]
    assert (tmp_path / "new").stat().st_mode & 0o7777 == 0o705


def test_a_list_too_long_to_sort_by_size_is_sorted_by_name(top, monkeypatch):
    monkeypatch.setattr(reading, "SORTED_MAX", 1)
    assert reading.sorted_names(top / b"d", "", "-size") == [b"a", b"z"]
