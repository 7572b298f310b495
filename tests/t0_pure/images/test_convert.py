"""The converter and the catalog take a stranger's bytes: they give a valid tree, or BadImage."""

from __future__ import annotations

import io
import random
import stat
import tarfile

import pytest

from kits.images import MTIME, converted, entry, file, folder, hard_link, layer, link, listing
from xtreemos.images import catalog, convert, packs
from xtreemos.images.catalog import Catalog, Node
from xtreemos.images.errors import BadImage
from xtreemos.images.layout import layout_of
from xtreemos.images.model import PIECE_BYTES, Config

SAMPLE = [file("usr/bin/a", b"a" * 9, 0o755), file("usr/bin/b", b"b"), link("bin", "usr/bin"), folder("var/lib"), file("top", b"t")]


def tree(*layers) -> dict[str, tuple]:
    return {path: what for path, what in listing(*converted(*map(layer, layers))).items() if not path.startswith("/etc")}


@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.parametrize("whiteout", ["d/.wh..wh..opq", ".wh.d"])
def test_a_whiteout_hides_only_earlier_layers_wherever_it_stands(whiteout, is_first):
    upper = [folder("d"), file("d/sub/new")]
    upper.insert(0 if is_first else 2, file(whiteout))
    assert set(tree([file("d/old"), file("d/sub/old")], upper)) == {"/d", "/d/sub", "/d/sub/new"}


def test_links_lead_nowhere_but_into_the_image():
    found = tree([link("up", "../../.."), link("abs", "/usr"), file("up/a", b"1"), file("abs/b", b"2")])
    assert (found["/a"][3], found["/usr/b"][3]) == (b"1", b"2")


def test_everybody_can_read_everything_and_nothing_is_special():
    found = tree([folder("root", 0o700), file("root/su", b"x", 0o6700), file("key", b"", 0o600), entry("null", tarfile.CHRTYPE)])
    assert found == {"/root": ("dir", 0o755), "/root/su": ("file", 0o755, MTIME, b"x"), "/key": ("file", 0o644, MTIME, b"")}


def test_files_are_cut_into_pieces_that_are_stored_once_and_deleted_files_not_at_all():
    data, secret = random.Random(1).randbytes(2 * PIECE_BYTES + 1), random.Random(2).randbytes(PIECE_BYTES)
    made, stored = converted(layer([file("a", data), file("b", data), file("secret", secret)]), layer([file(".wh.secret")]))
    assert listing(made, stored)["/b"][3] == data
    assert sum(map(len, stored.values())) < 2.5 * PIECE_BYTES


def test_images_with_one_base_share_its_pack():
    one, other = (converted(layer(SAMPLE), layer([file("own", text)]))[1] for text in (b"1", b"2"))
    assert len(one.keys() & other.keys()) == 1


def test_the_digest_depends_on_the_content_and_not_on_the_packs():
    whole, split = converted(layer(SAMPLE))[0], converted(layer(SAMPLE[:1]), layer(SAMPLE[1:]))[0]
    assert whole != split
    assert Catalog(whole).digest() == Catalog(split).digest()
    for changed in (file("top", b"T"), file("top", b"t", 0o755), file("top", b"t", mtime=1)):
        assert Catalog(converted(layer([*SAMPLE, changed]))[0]).digest() != Catalog(whole).digest()


def _with_pax(**headers: str):
    made = file("a")
    made[0].pax_headers = headers
    return made


@pytest.mark.parametrize(
    ("data", "words"),
    [
        (layer([file("a/../../b")]), "has .. in its path"),
        (layer([file("a"), hard_link("b", "../a")]), "has .. in its path"),
        (layer([link("a", "b"), link("b", "a"), file("a/c")]), "loop of links"),
        (layer([hard_link("a", "none")]), "hard link to no file"),
        (layer([folder("d"), hard_link("d/a", "d")]), "hard link to no file"),
        (layer([file("a"), file("a/b")]), "below a file"),
        (layer([file("n" * 256)]), "more than 255 bytes"),
        (layer([file("d/" * 129 + "a")]), "deeper than"),
        (layer([link("a", "t" * 4096)]), "valid target"),
        (layer([_with_pax(comment="c" * (2 << 20))]), "header is too large"),
        (layer([_with_pax(size=str(1 << 50))]), "larger than"),
        (layer([file("a", b"x" * 5000)])[:2048], "no valid tar"),
        (layer([file("a")])[:512] + b"x" * 1024, "damaged header"),
        (b"no archive" * 100, "no valid tar"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_bad_layer_is_refused_before_anything_is_stored(data, words):
    written = []
    with pytest.raises(BadImage, match=words):
        convert.convert(
            [io.BytesIO(layer(SAMPLE)), io.BytesIO(data)], Config("x86_64"), packs.Packer(lambda *pack: written.append(pack))
        )
    assert not written


@pytest.mark.parametrize(("limit", "value"), [("ENTRIES_MAX", 4), ("IMAGE_BYTES_MAX", 10)])
def test_the_number_of_names_and_the_size_are_bounded(monkeypatch, limit, value):
    monkeypatch.setattr(convert, limit, value)
    with pytest.raises(BadImage):
        converted(layer(SAMPLE))


def test_a_damaged_layer_gives_a_valid_tree_or_a_refusal():
    chance, whole, refused = random.Random(3), layer([*SAMPLE, _with_pax(mtime="1.5", path="long")]), 0
    for _round in range(300):
        data = bytearray(whole)
        at = chance.randrange(len(whole.rstrip(b"\0")))
        data[at] = chance.randrange(256)
        block = at // 512 * 512
        if data[block + 257 : block + 262] == b"ustar":  # else the checksum would find every change
            data[block + 148 : block + 156] = b" " * 8
            data[block + 148 : block + 155] = b"%06o\0" % sum(data[block : block + 512])
        try:
            listing(*converted(bytes(data)))
        except BadImage:
            refused += 1
    assert 0 < refused < 300


def test_a_damaged_catalog_is_a_valid_tree_or_is_refused():
    chance, (whole, stored), refused = random.Random(4), converted(layer(SAMPLE)), 0
    for _round in range(2000):
        data = bytearray(whole)
        data[chance.randrange(len(data) - catalog.HASH_BYTES)] = chance.choice([0, 1, 2, 47, 255, chance.randrange(256)])
        try:
            checked = Catalog(bytes(data))
            checked.check()
            layout_of(checked)
        except BadImage:
            refused += 1
            continue
        for index in range(1, checked.row_count):
            row = checked.row(index)
            assert checked.find(checked.row(row.parent), checked.name(row)) == index
            if stat.S_ISREG(row.mode):
                assert all(checked.piece(row, number)[1].pack in stored for number in range(row.length))
    assert 0 < refused < 2000


@pytest.mark.parametrize(
    ("name", "node"),
    [
        (b"..", Node(stat.S_IFDIR)),
        (b"a/b", Node(stat.S_IFDIR)),
        (b"", Node(stat.S_IFDIR)),
        (b"su", Node(stat.S_IFREG | 0o4755)),
        (b"disk", Node(stat.S_IFBLK | 0o666)),
        (b"short", Node(stat.S_IFREG, size=1)),
    ],
)
def test_a_forged_catalog_is_refused(name, node):
    with pytest.raises(BadImage, match="malformed"):
        Catalog(catalog.encode(Node(stat.S_IFDIR, children={name: node}), Config("x86_64"), {})).check()


def test_a_catalog_whose_etc_is_a_link_is_refused():
    root = Node(stat.S_IFDIR, children={b"etc": Node(stat.S_IFLNK, target=b"/etc")})
    with pytest.raises(BadImage, match="/etc/passwd"):
        layout_of(Catalog(catalog.encode(root, Config("x86_64"), {})))


def test_a_piece_is_checked_and_inflated_only_to_its_size():
    stored: dict[bytes, bytes] = {}
    packer = packs.Packer(stored.__setitem__)
    key = packer.add(bytes(PIECE_BYTES))
    packer.flush()
    (packed,) = stored.values()
    assert packs.unpack(packed, key, PIECE_BYTES) == bytes(PIECE_BYTES)
    for wrong in ((packed, key, 10), (packed, bytes(32), PIECE_BYTES), (b"", key, PIECE_BYTES), (b"garbage" * 9, key, PIECE_BYTES)):
        with pytest.raises(BadImage):
            packs.unpack(*wrong)


def test_no_link_or_file_of_an_image_is_on_the_way_to_a_mount_point():
    ours = [
        link(name, "/out") for name in ("proc", "sys", "dev", "run", "tmp", "xos", "var/tmp", "var/run", "home/alice.demo", "data")
    ]
    layout = layout_of(Catalog(converted(layer([*SAMPLE, *ours, link("etc", "usr"), folder("home/app")]))[0]))
    shown = layout.clear_of(["/home/alice.demo", "/data/sets"])
    assert (shown.folders, shown.files, shown.links) == (
        ("/etc", "/home/app", "/usr", "/var/lib"),
        ("/top",),
        (("/bin", "usr/bin"),),
    )


def test_the_number_of_mounts_is_bounded():
    with pytest.raises(BadImage, match="more than 64"):
        layout_of(Catalog(converted(layer([folder(f"var/{number}") for number in range(64)]))[0]))
