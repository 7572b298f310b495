"""`xos batch path` in a home whose file servers do not answer."""

import errno
import os

import pytest

from xtreemos.adapters.batch import commands, folder
from xtreemos.foundation import batchfiles


@pytest.mark.parametrize(("wait_s", "code"), [(60, 0), (0, 1)])
def test_the_command_waits_for_the_home_and_says_so(tmp_path, monkeypatch, capsys, wait_s, code):
    write, failures = batchfiles.write, [OSError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT))] * 3

    def write_in_outage(*args):
        if failures:
            raise failures.pop()
        write(*args)

    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    monkeypatch.setattr(batchfiles, "write", write_in_outage)
    monkeypatch.setattr(folder, "AGAIN_S", 0)
    monkeypatch.setattr(folder, "WAIT_S_MAX", wait_s)
    assert commands.main(["path"]) == code
    out, err = capsys.readouterr()
    assert (os.path.exists(f"{out.strip()}/sbatch"), err.count("waiting"), "Errno" in err) == (not code, 1, False)


def test_writers_with_the_same_process_id_do_not_collide(tmp_path, monkeypatch):
    def write_meanwhile(_path, _mode):
        monkeypatch.undo()
        batchfiles.write(tmp_path / "jar", b"second", 0o644)

    monkeypatch.setattr(type(tmp_path), "chmod", write_meanwhile)
    batchfiles.write(tmp_path / "jar", b"first", 0o644)
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == {"jar": b"first"}
