"""The far end's frames, and the guard of a local folder."""

import asyncio
import contextlib
import gc
import os

import pytest

from kits import farend
from xtreemos.transfer import guard, wire
from xtreemos.transfer.errors import FarEndLost, FarEndMisbehaves, FarFailed, PathRefused

OPERATIONS = """
import os
serving.OPERATIONS = {
    "echo": lambda data, **args: serving.Frame(args, data),
    "missing": lambda data: open("missing"),
    "raw": lambda data: os.write(1, data) and None,
    "die": lambda data: sys.exit("killed"),
}
"""


def with_far(home, story):
    async def run():
        far = await farend.local(home, ["xtreemos.transfer.serving"], before=OPERATIONS)
        try:
            await story(far)
        finally:
            await far.close()

    asyncio.run(run())


def test_requests_are_pipelined_and_fail_one_by_one(tmp_path):
    async def story(far):
        failing = await far.send("missing")
        answers = [await far.send("echo", bytes(100_000), name=f"\udcff{index}") for index in range(100)]
        assert await asyncio.gather(*answers) == [({"name": f"\udcff{index}"}, bytes(100_000)) for index in range(100)]
        with pytest.raises(FarFailed, match="missing: No such file"):
            await failing
        with pytest.raises(FarEndLost, match="killed"):
            await far.call("die")

    with_far(tmp_path, story)


def test_a_far_end_that_dies_with_unread_requests_causes_no_remark_of_asyncio(tmp_path, caplog):
    async def story(far):
        await asyncio.gather(far.call("die"), far.call("echo", bytes(4 << 20)), return_exceptions=True)

    with_far(tmp_path, story)
    gc.collect()
    assert "BrokenPipeError" not in caplog.text


@pytest.mark.parametrize("raw", [b"\xff" * 8, bytes(8), wire.encode({"part": {}}), wire.encode({"op": {"read": "../secret"}})])
def test_a_far_end_gets_no_answer_to_a_request_or_a_malformed_frame(tmp_path, raw):
    async def story(far):
        with pytest.raises(FarEndMisbehaves):
            await far.call("raw", raw)

    with_far(tmp_path, story)


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "in/sub").mkdir(parents=True)
    (tmp_path / "secret").write_text("mine")
    (tmp_path / "in/sub/out").symlink_to(tmp_path)
    os.link(tmp_path / "secret", tmp_path / "in/hard")
    with contextlib.closing(guard.Folder(str(tmp_path / "in"))) as opened:
        yield opened
    assert sorted(os.listdir(tmp_path)) == ["in", "secret"]
    assert (tmp_path / "secret").read_text() == "mine"


@pytest.mark.parametrize(
    "path",
    ["../secret", "", "a//b", "a\0", "\ud800", "sub/out/secret", ".GIT/x", "a/.g\u200cit", ".git. /x", ".g\udce2\udc80\udc8cit"],
)
def test_the_guard_refuses_paths_out_of_the_folder_and_protected_names(folder, path):
    for act in (lambda path: folder.write(path, b"x"), folder.mkdir, folder.remove, folder.open):
        with pytest.raises(PathRefused):
            act(path)


@pytest.mark.parametrize("target", ["/x", "..", ".", "a/..", "sub/out/secret", "sub", ".git/config"])
def test_the_guard_refuses_links_that_may_lead_out(folder, target):
    with pytest.raises(PathRefused):
        folder.symlink("link", target)


def test_the_guard_replaces_a_hard_link_and_drops_set_id_bits(folder):
    with pytest.raises(PathRefused):
        folder.open("hard", os.O_WRONLY)
    folder.write("hard", b"new", 0o6777)
    folder.symlink("a/link", "../hard")
    assert not folder.stat("hard").st_mode & 0o7022
