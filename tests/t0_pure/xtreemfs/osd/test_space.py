"""Claims about the room on an object server's disks."""

from __future__ import annotations

import errno
from unittest.mock import Mock

import pytest

from xtreemos.xtreemfs.errors import FsError
from xtreemos.xtreemfs.osd.model import Room
from xtreemos.xtreemfs.osd.space import Space

MIB = 1 << 20


def shelf_with(free_mib: int) -> Mock:
    """A disk of 1000 MiB, of which 10 stay free for marks."""
    shelf = Mock(free=free_mib * MIB)
    shelf.disk.space = lambda: Room(1000 * MIB, shelf.free, 1 << 20, 1 << 20)
    return shelf


def test_the_last_room_is_for_bytes_that_clients_took_before_they_knew():
    space, shelf = Space(), shelf_with(25)
    assert space.room(shelf) == 5 * MIB
    with pytest.raises(FsError) as full:
        space.admit(shelf, 6 * MIB, ahead=True)
    assert full.value.errno == errno.ENOSPC
    space.admit(shelf, 6 * MIB)
    assert space.room(shelf) == 0


def test_what_was_removed_is_room_at_once():
    space, shelf = Space(), shelf_with(10)
    with pytest.raises(FsError):
        space.admit(shelf, MIB)
    shelf.free = 100 * MIB
    space.admit(shelf, 50 * MIB)


def test_file_data_leaves_the_reserve_of_a_metadata_server_on_its_disk_only():
    shared, other = shelf_with(300), shelf_with(100)
    space = Space(beside_mrc=[shared])
    assert space.choose([shared, other]) is other
    assert space.is_full([shared])
    space.admit(shared, 2 * MIB)
    with pytest.raises(FsError) as full:
        space.admit(shared, 3 * MIB)
    assert full.value.errno == errno.ENOSPC
    space.admit(other, 90 * MIB)
