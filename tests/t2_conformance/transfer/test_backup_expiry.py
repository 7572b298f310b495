"""The expiry of the files that a fetch or a merge has replaced."""

import contextlib
import os
import time

from xtreemos.transfer import backups, guard


def test_a_backup_that_a_program_went_on_writing_does_not_expire(tmp_path, monkeypatch):
    monkeypatch.setattr(backups, "KEPT_DAYS", -1)
    for name, written_at in (("before", time.time() - 60), ("after", time.time() - 60), ("future", time.time() + 1e8)):
        log = tmp_path / backups.OLD / name / "log"
        log.parent.mkdir(parents=True)
        log.write_text("result")
        os.utime(log, (written_at, written_at))
    log = tmp_path / backups.OLD / "after" / "log"
    while log.stat().st_mtime_ns <= log.parent.stat().st_ctime_ns:  # until the file system's clock has ticked
        log.write_text("a later result")
    with contextlib.closing(guard.Folder(str(tmp_path), ())) as folder:
        backups.prune(folder, lambda _name: False)
    assert os.listdir(tmp_path / backups.OLD) == ["after"]
