"""Copies and archives of folders, on a local folder that stands for a volume."""

from __future__ import annotations

import asyncio
import errno
import io
import os
import zipfile

import pytest

from xtreemos.console import archive
from xtreemos.console.files import reading, trees
from xtreemos.console.files.places import Place
from xtreemos.errors import XosError
from xtreemos.xtreemfs.copying.part import Part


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
