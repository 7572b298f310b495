"""A node opens only the catalog that a job names, and makes no mount point through an image's link."""

from __future__ import annotations

import asyncio
import os
import threading

import pytest

from kits.damage import damage
from kits.images import converted, file, layer
from xtreemos.errors import TryLater
from xtreemos.foundation.jobd.sandbox import BadSandbox, SandboxSpec, SystemTree, write_bundle
from xtreemos.images.catalog import Catalog
from xtreemos.images.errors import BadImage, ImageUnknown
from xtreemos.images.model import ImageRef
from xtreemos.node.images import slots as slots_module
from xtreemos.node.images.service import Places
from xtreemos.node.images.slots import Slots

ROOM = 1 << 20


def stored(folder, text: bytes) -> ImageRef:
    data = converted(layer([file("a", text)]))[0]
    image = ImageRef("v", Catalog(data).digest(), "x86_64", "name")
    (folder / "v/catalogs").mkdir(parents=True, exist_ok=True)
    (folder / "v/catalogs" / image.digest).write_bytes(data)
    return image


def slots_in(folder, *, is_resumed: bool = False) -> Slots:
    return Slots(Places(folder / "run", folder / "state"), folder, pytest.fail, is_resumed=is_resumed)


def opened(slots: Slots, image: ImageRef, room: int = ROOM) -> str:
    return asyncio.run(slots.open(os.getuid(), image, room)).record.name


def test_a_node_opens_only_a_catalog_that_has_the_digest_and_is_no_link(tmp_path):
    slots, image, other = slots_in(tmp_path), stored(tmp_path, b"1"), stored(tmp_path, b"2")
    path = tmp_path / "v/catalogs" / image.digest
    path.rename(tmp_path / "right")
    with pytest.raises(ImageUnknown):
        opened(slots, image)
    path.symlink_to(tmp_path / "right")
    with pytest.raises(BadImage, match="link"):
        opened(slots, image)
    path.with_name(other.digest).replace(path)
    with pytest.raises(BadImage, match="digest"):
        opened(slots, image)
    assert not slots.by_number


def test_the_next_process_has_the_same_slots_and_closes_only_idle_ones(tmp_path, monkeypatch):
    slots, images = slots_in(tmp_path), [stored(tmp_path, b"%d" % number) for number in range(3)]
    names = [opened(slots, image) for image in images]
    with pytest.raises(TryLater, match="no room"):
        opened(slots, stored(tmp_path, b"more"), slots.size_bytes)
    monkeypatch.setattr(slots_module, "IDLE_MAX", 0)
    slots.close_idle((), ROOM)  # their jobs may be starting
    resumed = slots_in(tmp_path, is_resumed=True)
    resumed.close_idle(names[:1], ROOM)
    assert [opened(resumed, image) == name for image, name in zip(images, names, strict=True)] == [True, False, True]
    assert not slots_in(tmp_path).by_number


@pytest.mark.log_warnings("slot 1 is damaged")
@pytest.mark.parametrize("name", ["1.catalog", "1.json"])
@pytest.mark.parametrize("how", ["flip", "truncate", "delete"])
def test_the_next_process_serves_no_damaged_slot(tmp_path, name, how):
    slots, images = slots_in(tmp_path), [stored(tmp_path, text) for text in (b"1", b"2")]
    names = [opened(slots, image) for image in images]
    damage(tmp_path / "state/slots" / name, how)
    resumed = slots_in(tmp_path, is_resumed=True)
    assert [opened(resumed, image) == name for image, name in zip(images, names, strict=True)] == [False, True]
    assert sorted(resumed.by_number) == [2, 3]


def test_a_user_has_a_bounded_number_of_slots(tmp_path, monkeypatch):
    monkeypatch.setattr(slots_module, "SLOTS_PER_USER", 1)
    slots, image = slots_in(tmp_path), stored(tmp_path, b"1")
    name = opened(slots, image)
    with pytest.raises(TryLater, match="images open"):
        opened(slots, stored(tmp_path, b"2"))
    assert opened(slots, image) == name


def test_a_cancelled_start_leaves_no_catalog_without_a_slot(tmp_path, monkeypatch):
    slots, image = slots_in(tmp_path), stored(tmp_path, b"1")
    is_writing, may_write, write = threading.Event(), threading.Event(), slots_module.write_atomically

    def held(path, data):
        is_writing.set()
        may_write.wait()
        write(path, data)

    async def cancel_and_repeat():
        first = asyncio.create_task(slots.open(os.getuid(), image, ROOM))
        await asyncio.to_thread(is_writing.wait)
        first.cancel()
        await asyncio.wait([first])
        may_write.set()
        await slots.open(os.getuid(), image, ROOM)

    monkeypatch.setattr(slots_module, "write_atomically", held)
    asyncio.run(cancel_and_repeat())
    assert len(list(tmp_path.glob("state/slots/*.catalog"))) == len(slots.by_number) == 1


def test_no_mount_point_is_made_through_a_link_of_an_image(tmp_path):
    (outside := tmp_path / "outside").mkdir()
    system = SystemTree((), (("/home", str(outside)),), source="/image")
    spec = SandboxSpec(
        uid=os.getuid() or 1000, gid=1000, hostname="n", argv=("true",), env=(), home="/home/alice.demo", cwd="/",
        fifo_dir=str(tmp_path / "fifo"), init_path="/init", cgroup_path="", system=system,
    )  # fmt: skip
    with pytest.raises(BadSandbox, match="link of the image"):
        write_bundle(tmp_path, spec)
    assert not list(outside.iterdir())
