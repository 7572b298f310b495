"""The MRC's store in a folder, when its process may open no more files for a moment."""

import contextlib
import errno
import os
import resource

import pytest

from xtreemos.xtreemfs.mrc.store.database import LmdbKv
from xtreemos.xtreemfs.mrc.store.disk import FolderDisk


@contextlib.contextmanager
def descriptors_left(count):
    """Leave no descriptor, or only number 0. Below any higher limit, the garbage collector could free another number."""
    stdin = os.dup(0)
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (count, hard))
    os.close(0)
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
        os.dup2(stdin, 0)
        os.close(stdin)


@pytest.mark.parametrize("count", [0, 1])
def test_a_segment_that_cannot_be_made_leaves_nothing_that_is_in_the_way_later(tmp_path, count):
    disk = FolderDisk(tmp_path)
    with descriptors_left(count), pytest.raises(OSError) as caught:
        disk.create("log.1", 4096)
    assert (caught.value.errno, disk.names()) == (errno.EMFILE, [])
    disk.create("log.1", 4096).close()


def test_a_commit_needs_no_descriptor(tmp_path):
    kv = LmdbKv(tmp_path)
    for number in range(10_000):
        kv.put(number.to_bytes(8, "big"), bytes(1000))  # so much that more room is wanted
    with descriptors_left(0):
        kv.commit()
        kv.put(b"more", b"")
    kv.commit()
    assert kv.get(b"more") == b""
    kv.close()
