"""A checkpoint keeps exactly the layers that it names."""

import contextlib
import time

import msgspec
import pytest

from xtreemos.aem.jobspec import JobSpec
from xtreemos.foundation.criu import fitness
from xtreemos.foundation.criu.wire import BadImage
from xtreemos.node.checkpoint.image.model import LAYERED_FORMAT, Image, Layers, read_image
from xtreemos.node.checkpoint.incremental.writer import Writer
from xtreemos.node.checkpoint.precopy.model import PrecopyFailed
from xtreemos.node.checkpoint.store import ORPHANED_S, CheckpointStore, Label
from xtreemos.node.volumes.checkpoint_volume import Whose

JOB = "jaaaaaaaaaaaa"

pytestmark = pytest.mark.root


@pytest.fixture
def place(tmp_path):
    return CheckpointStore(tmp_path, Whose("root", "vo", 0, ()))


def write(place):
    with contextlib.closing(Writer(place, JOB, record_bytes=7, disk=place.folder)) as writer:
        writer.write(b"records")
        return writer.finish()[0]


def put(place, *layers):
    spec, machine = JobSpec(job=JOB, user="alice", vo="demo", argv=["true"]), fitness.this_machine()
    image = Image(format=LAYERED_FORMAT, spec=spec, sid="", uid=0, machine=machine, places=frozenset(), layers=Layers(1, layers, 0))
    label = Label(id=JOB, job=JOB, attempt=1, user="alice", vo="demo", command="", node="n1", made_at=0, size_bytes=0, moment=b"")
    place.put(label, image, place.folder, bytes)
    return image


def stored(place):
    return {path.name for path in place.folder.glob("*.layers/*")}


def test_a_sweep_spares_the_layers_of_a_save_under_way_and_deletes_orphans(place):
    named, unnamed = write(place), write(place)
    put(place, named)
    place.sweep(time.time())
    assert stored(place) == {named.name, unnamed.name}
    place.sweep(time.time() + 2 * ORPHANED_S)
    assert stored(place) == {named.name}
    (place.folder / f"{JOB}.image").unlink()  # as release 0.3 removes a checkpoint
    place.sweep(time.time() + 2 * ORPHANED_S)
    assert not any(place.folder.iterdir())


def test_an_image_whose_layer_is_gone_does_not_replace_the_last_one(place):
    first, second = write(place), write(place)
    put(place, first)
    place.prune(JOB)
    with pytest.raises(PrecopyFailed, match="removed meanwhile"):
        put(place, first, second)
    assert place.describe(JOB).layers.files == (first,)
    place.remove(JOB)
    assert not any(place.folder.iterdir())


def test_a_reader_of_the_first_format_refuses_layers(place):
    with pytest.raises(BadImage, match="newer version"):
        read_image(msgspec.msgpack.encode(put(place, write(place))))


def test_no_link_is_followed(place):
    layer, folder = write(place), place.folder / f"{JOB}.layers"
    folder.symlink_to(folder.rename(place.folder / "other"))
    place.remove(JOB)
    assert (place.folder / "other" / layer.name).exists()
    with pytest.raises(BadImage, match="missing"):
        place.layers(JOB).probe([layer])
