"""Opening paths without following links, on a real file system."""

import errno
import os

import pytest

from xtreemos.foundation.beneath import FOLDER, open_below


@pytest.fixture
def top(tmp_path):
    (tmp_path / "top/real").mkdir(parents=True)
    (tmp_path / "top/real/out").symlink_to(tmp_path)
    (tmp_path / "top/dangling").symlink_to(tmp_path / "new")
    fd = os.open(tmp_path / "top", FOLDER)
    yield fd
    os.close(fd)


@pytest.mark.parametrize("flags", [FOLDER, os.O_PATH, os.O_PATH | os.O_DIRECTORY])
@pytest.mark.parametrize("names", [["real", "out", "new"], ["dangling", "x"], ["..", "new"], [b"real/out/new"]])
def test_no_name_leads_out_of_the_folder(top, tmp_path, names, flags):
    with pytest.raises(OSError) as refusal:
        open_below(top, names, flags, create_mode=0o700)
    assert refusal.value.errno in (errno.ELOOP, errno.ENOTDIR, errno.EXDEV)
    assert os.listdir(tmp_path) == ["top"]


def test_missing_folders_are_created_only_on_request(top, tmp_path):
    with pytest.raises(FileNotFoundError):
        open_below(top, ["a", "b"], FOLDER)
    os.close(open_below(top, ["a", "", "b"], FOLDER, create_mode=0o700))
    assert (tmp_path / "top/a/b").stat().st_mode & 0o777 == 0o700
