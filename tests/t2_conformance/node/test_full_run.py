"""Guests cannot fill the daemons' /run, and a full one stops no job."""

import os

import pytest

from xtreemos.foundation.linux import loopdisk
from xtreemos.xtreemfs import jobleases

pytestmark = pytest.mark.root


def test_the_folder_of_a_guest_is_a_bounded_file_system_of_its_own(tmp_path, monkeypatch):
    monkeypatch.setattr(loopdisk, "GUEST_FOLDER_BYTES", 64 << 10)
    loopdisk.make_guest_folder(place := tmp_path / "guest", 7001)
    try:
        assert (place.stat().st_uid, place.stat().st_mode & 0o777) == (7001, 0o700)
        with pytest.raises(OSError, match="No space"):
            (place / "large").write_bytes(bytes(65 << 10))
        assert os.statvfs(place).f_files == 64
    finally:
        loopdisk.remove_guest_folder(place)
    assert not place.exists()


def test_the_leases_of_jobs_are_renewed_in_a_full_folder(tmp_path):
    loopdisk.mount_memory(tmp_path, "size=64k,nr_inodes=4")
    try:
        jobleases.write(tmp_path, {})
        for ends_s in (1.0, 2.0, 3.0):
            with pytest.raises(OSError, match="No space"), (tmp_path / "others").open("ab") as others:
                others.write(bytes(64 << 10))
            jobleases.write(tmp_path, leases := {"j.1": jobleases.JobLease(ends_s)})
            assert jobleases.read(tmp_path) == leases
    finally:
        loopdisk.unmount(tmp_path)
