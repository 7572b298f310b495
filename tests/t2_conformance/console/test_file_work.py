"""The console's work on files, on a local folder that stands for a volume."""

from __future__ import annotations

import asyncio
import errno
import hashlib
import os
import threading
from functools import partial

import pytest

from xtreemos.console.files import changing, mount, reading, sharing, uploads
from xtreemos.console.files.far import FarMount
from xtreemos.console.files.places import Place
from xtreemos.console.files.uploads import PIECE_BYTES
from xtreemos.errors import PermissionRefused, Unreachable, UsageError, XosError
from xtreemos.transfer import launch
from xtreemos.transfer.errors import FarEndMisbehaves
from xtreemos.xtreemfs.fuse import acl

A, B = b"a" * PIECE_BYTES, b"b" * PIECE_BYTES


@pytest.fixture
def file(tmp_path):
    return tmp_path / "file"


@pytest.fixture
def place(tmp_path):
    return Place.parse(bytes(tmp_path.resolve().parent), f"{tmp_path.name}/file")


def digest(data):
    return hashlib.sha256(data).hexdigest()


def begin(place, size, replaces=""):
    upload = uploads.begin(place, size, replaces)
    assert isinstance(upload, uploads.Upload)
    return upload.token


def test_every_name_survives_its_key():
    place = Place(b"/xos/v", (b"a", bytes(range(1, 256)).replace(b"/", b""), "ä%41".encode()))
    assert Place.parse(place.root, place.key) == place


@pytest.mark.parametrize("words", [b"../..", b"..", b"/etc/x", b"/xos/vv/a", b"//xos/v/../x"])
def test_a_link_out_of_the_volumes_has_no_target(words):
    assert Place(b"/xos/v", (b"a", b"link")).resolve(words) is None


def test_an_upload_never_mixes_two_files_of_one_name_and_size(place, file):
    first = begin(place, 3 * PIECE_BYTES)
    for index in range(3):
        uploads.add(place, first, index * PIECE_BYTES, A)
    second = begin(place, 3 * PIECE_BYTES)
    with pytest.raises(XosError, match="another upload"):
        uploads.add(place, first, 0, A)
    assert uploads.add(place, second, PIECE_BYTES, B).done == 0
    assert uploads.add(place, second, 0, b"", digest(A)).done == PIECE_BYTES
    assert uploads.add(place, second, PIECE_BYTES, b"", digest(B)).done == PIECE_BYTES
    with pytest.raises(UsageError, match="not complete"):
        uploads.finish(place, second)
    with pytest.raises(UsageError, match="must have"):
        uploads.add(place, second, PIECE_BYTES, b"short")
    for index in (1, 1, 2):
        uploads.add(place, second, index * PIECE_BYTES, B)
    uploads.finish(place, second)
    assert digest(file.read_bytes()) == digest(A + B + B)


def test_an_upload_replaces_only_the_version_that_the_user_agreed_to(place, file):
    uploads.add(place, token := begin(place, 6), 0, b"longer")
    file.write_text("theirs")
    file.chmod(0o710)
    with pytest.raises(XosError, match="not overwritten"):
        uploads.finish(place, token)
    taken = uploads.begin(place, 3, "")
    assert isinstance(taken, uploads.Taken)
    uploads.add(place, token := begin(place, 3, taken.existing), 0, b"new")
    uploads.finish(place, token)
    assert (file.read_text(), file.stat().st_mode & 0o777, os.listdir(file.parent)) == ("new", 0o710, ["file"])


def test_an_upload_is_private_and_refuses_a_planted_part(place, tmp_path):
    begin(place, 1)
    (part,) = tmp_path.iterdir()
    assert part.stat().st_mode & 0o777 == 0o600
    os.link(part, tmp_path / "other")
    with pytest.raises(PermissionRefused):
        begin(place, 1)


@pytest.mark.parametrize("is_linked", [False, True])
def test_a_failed_save_leaves_the_old_text_and_can_be_repeated(place, file, monkeypatch, is_linked):
    def fail_once(_descriptor):
        monkeypatch.undo()
        raise OSError(errno.EDQUOT, "quota")

    file.write_bytes(b"old\r\n")
    if is_linked:
        os.link(file, file.with_name("other"))
    monkeypatch.setattr(os, "fsync", fail_once)
    with pytest.raises(OSError, match="quota"):
        changing.save(place, "new text\n", digest(b"old\r\n"))
    changing.save(place, "n\n", digest(b"old\r\n"))
    with pytest.raises(XosError, match="has changed"):
        changing.save(place, "stale", digest(b"old\r\n"))
    assert [one.read_bytes() for one in file.parent.iterdir()] == [b"n\r\n"] * (1 + is_linked)


def test_text_that_a_browser_would_alter_is_not_edited(place, file):
    for data in (b"a\r\nb\n", b"a\rb", b"\xfc", b"\0", A):
        file.write_bytes(data)
        with pytest.raises(UsageError, match="edit"):
            changing.save(place, "x", reading.head_of(place).digest)


def test_a_download_survives_an_append_but_no_other_change(place, file):
    file.write_text("abc")
    began = reading.status_of(place)
    file.write_text("abcd")
    assert reading.piece_of(place, began, 1, 2) == b"bc"
    changing.save(place, "other", digest(b"abcd"))
    with pytest.raises(XosError, match="changed"):
        reading.piece_of(place, began, 1, 2)


def test_sharing_with_one_member_gives_nobody_else_more():
    rows = acl.with_mode(sharing.granting(acl.minimal(0o660), sharing.Party(acl.USER, 5), 6), 0o640)
    assert {(acl.USER, 4, 5), (acl.GROUP_OBJ, 4, acl.NO_ID)} < set(sharing.granting(rows, sharing.Party(acl.USER, 6), 6))
    assert sharing.granting(rows, sharing.Party(acl.USER, 5), 0) == acl.minimal(0o640)


def test_a_hanging_mount_takes_a_bounded_number_of_threads_and_not_the_loop():
    async def main():
        files, back = mount.Mount(), threading.Event()
        answers = await asyncio.gather(*(files.run(back.wait, 0.05) for _ in range(2 * mount.THREADS_MAX)), return_exceptions=True)
        count = sum(thread.name == "files" for thread in threading.enumerate())
        back.set()
        assert ({type(answer) for answer in answers}, count) == ({Unreachable}, mount.THREADS_MAX)
        assert await files.run(back.wait)

    asyncio.run(main())


def test_no_link_is_followed_and_no_path_leads_up(place, file):
    file.write_text("text")
    file.with_name("link").symlink_to(file.parent)
    with pytest.raises(OSError, match="symbolic link"):
        reading.head_of(place.parent / b"link" / b"file")
    with pytest.raises(UsageError):
        Place.parse(place.root, "volume/%2e%2e/file")


def through_far_end(story, lie=""):
    """Run a story on a `FarMount` whose far ends are local processes without our packages. `lie` replaces each result."""

    async def start(modules):
        source = launch.program(modules)
        if lie:
            patch = f"from xtreemos.console.files import calls;calls.carry_out=lambda _:{lie};serving.main("
            source = source.replace(b"serving.main(", patch.encode())
        return await launch.spawn(launch.ARGV, source)

    async def main():
        files = FarMount(start)
        try:
            await story(files)
        finally:
            await files.close()

    asyncio.run(main())


def test_a_far_end_gives_the_results_and_errors_of_the_mount(tmp_path):
    top = Place(bytes(tmp_path), (b"volume",))

    async def story(files):
        await files.run(partial(changing.make_folder, top))
        await files.run(partial(changing.make_file, file := top / b"\xff\n", b"\0text"))
        for work in (
            partial(reading.details_of, file),
            partial(reading.names_in, top, ""),
            partial(reading.piece_of, file, reading.status_of(file), 0, 3),
            partial(uploads.begin, file, 1, ""),
            partial(sharing.share, file, sharing.Party(acl.USER, 5), 4, opens_way=True),
            partial(sharing.grants_of, file),
        ):
            assert await files.run(work) == work()
        with pytest.raises(XosError) as raised:
            await files.run(partial(reading.head_of, top / b"missing"))
        assert raised.value.code == "not-found"

    through_far_end(story)


@pytest.mark.parametrize("lie", ["{'data': 5}", "bytes(65 << 20)"])
def test_a_far_end_gives_the_console_only_bounded_values_of_the_expected_type(lie):
    async def story(files):
        with pytest.raises(FarEndMisbehaves):
            await files.run(partial(reading.head_of, Place(b"/", (b"volume",))))

    through_far_end(story, lie)
