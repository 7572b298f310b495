"""The cache of pieces keeps its bound, and gives out only right pieces of the same volume."""

from __future__ import annotations

import hashlib
from types import SimpleNamespace

import pytest

from xtreemos.node.images import cache as cache_module
from xtreemos.node.images.cache import BLOCK_BYTES, Cache
from xtreemos.xtreemfs.model import free_beside_servers

PIECES = {hashlib.sha256(piece).digest(): piece for piece in (b"a", b"b", b"c")}
A, B, C = PIECES


def test_the_least_recently_used_piece_goes_first_and_the_next_process_keeps_the_bound(tmp_path):
    cache = Cache(tmp_path, 2 * BLOCK_BYTES)
    cache.put("v", A, b"a")
    cache.put("v", B, b"b")
    assert cache.get("v", A, 1) == b"a"
    cache.put("v", C, b"c")
    assert [cache.get("v", key, 1) for key in PIECES] == [b"a", None, b"c"]
    assert Cache(tmp_path, BLOCK_BYTES).used_bytes == BLOCK_BYTES
    assert len(list(tmp_path.glob("v/*"))) == 1


def test_the_cache_gives_way_to_the_reserve_of_a_metadata_server(tmp_path, monkeypatch):
    cache = Cache(tmp_path, 1 << 30)
    for key, piece in PIECES.items():
        cache.put("v", key, piece)
    disk = SimpleNamespace(total=1 << 34, free=-free_beside_servers(1 << 34, BLOCK_BYTES))
    monkeypatch.setattr(cache_module.shutil, "disk_usage", lambda _folder: disk)
    cache.limit(1 << 30)
    assert [cache.get("v", key, 1) for key in PIECES] == [None, b"b", b"c"]


def test_the_number_of_pieces_is_bounded(tmp_path, monkeypatch):
    monkeypatch.setattr(cache_module, "PIECES_MAX", 2)
    cache = Cache(tmp_path, 1 << 30)
    for key, piece in PIECES.items():
        cache.put("v", key, piece)
    assert [cache.get("v", key, 1) for key in PIECES] == [None, b"b", b"c"]


def test_a_piece_of_another_volume_or_a_damaged_one_is_a_miss(tmp_path):
    cache = Cache(tmp_path, BLOCK_BYTES)
    cache.put("v", A, b"a")
    assert cache.get("w", A, 1) is None
    (tmp_path / "v" / A.hex()).write_bytes(b"x")
    assert cache.get("v", A, 1) is None


@pytest.mark.log_warnings("takes no pieces")
def test_a_disk_that_takes_nothing_is_no_error(tmp_path):
    (tmp_path / "v").touch()
    cache = Cache(tmp_path, BLOCK_BYTES)
    cache.put("v", A, b"a")
    assert (cache.get("v", A, 1), cache.used_bytes) == (None, 0)
