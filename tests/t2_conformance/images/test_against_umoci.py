"""The converter makes the same tree as umoci, the reference implementation, of generated images."""

from __future__ import annotations

import random
import stat
import subprocess
from pathlib import Path

import pytest

from kits import images
from kits.images import MTIME, file, folder, hard_link, link
from xtreemos.images.layout import ETC_FILES


def generated(chance: random.Random) -> list[bytes]:
    """Return four layers that add, replace and remove names, also through links. Each is valid on top of the ones before."""
    layers: list[bytes] = []
    for _layer in range(4):
        entries: list[images.Entry] = []
        _fill(chance, entries, "", 0)
        files = [info.name for info, _data in entries if info.isreg() and ".wh." not in info.name]
        entries += [hard_link(f"hard{len(layers)}", chance.choice(files))] if files else []
        layers.append(images.layer(entries))
    return layers


def _fill(chance: random.Random, entries: list[images.Entry], spelt: str, depth: int) -> None:
    """Add the entries of a directory, whose path in the layer is `spelt`."""
    if depth and chance.random() < 0.15:
        entries.append(file(f"{spelt}/.wh..wh..opq"))
    for name in chance.sample("abcdefé", chance.randint(2, 5)):
        path, what = f"{spelt}/{name}", chance.random()
        if what < 0.15:
            entries.append(file(f"{spelt}/.wh.{name}"))
        elif what < 0.25:
            entries.append(link(path, chance.choice(["../a", "/b/c", "nowhere"])))
        elif what < 0.55 or depth == 3:
            entries.append(
                file(path, chance.randbytes(chance.randrange(99)), chance.choice([0o644, 0o755]), MTIME + chance.randrange(99))
            )
        else:
            entries.append(folder(path, chance.choice([0o755, 0o775])))
            if not depth and chance.random() < 0.5:
                entries.append(link(f"/to-{name}", chance.choice([f"/{name}", f"../../{name}"])))
                path = f"/to-{name}"
            _fill(chance, entries, path, depth + 1)


def on_disk(root: Path, above: str = "") -> dict[str, tuple]:
    found: dict[str, tuple] = {}
    for path in root.iterdir():
        name, status = f"{above}/{path.name}", path.lstat()
        if path.is_symlink():
            found[name] = "link", str(path.readlink())
        elif path.is_dir():
            found |= {name: ("dir", stat.S_IMODE(status.st_mode)), **on_disk(path, name)}
        else:
            found[name] = "file", stat.S_IMODE(status.st_mode), int(status.st_mtime), path.read_bytes()
    return found


@pytest.mark.parametrize("seed", [*range(6), *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(6, 100))])
def test_the_converter_agrees_with_umoci(seed, tmp_path):
    layers = generated(random.Random(seed))
    images.write_layout(tmp_path / "oci", "1", layers)
    subprocess.run([images.tool("umoci"), "raw", "unpack", "--rootless", "--image", "oci:1", "tree"], cwd=tmp_path, check=True)
    ours = images.listing(*images.converted(*layers))
    for added in ("/etc", *(f"/etc/{name}" for name in ETC_FILES)):
        del ours[added]
    assert len(ours) > 3
    assert ours == on_disk(tmp_path / "tree")
