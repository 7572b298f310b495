"""Builds OCI images for tests, as layers in memory and as layouts on disk."""

from __future__ import annotations

import contextlib
import gzip
import hashlib
import io
import json
import platform
import re
import shutil
import stat
import subprocess
import tarfile
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

import pytest

from kits.grid import Grid, until
from xtreemos.images.catalog import Catalog
from xtreemos.images.convert import convert
from xtreemos.images.model import MACHINES, Config
from xtreemos.images.packs import Packer, unpack

Entry = tuple[tarfile.TarInfo, bytes]
MTIME = 1_600_000_000
ARCH = next((oci for oci, name in MACHINES.items() if name == platform.machine()), platform.machine())
_TOOLS = Path(__file__).parents[2] / "build/images/usr/bin"


def tool(name: str) -> str:
    """Return skopeo, umoci, siftool or docker-registry; skip the test if set-up has not got it."""
    return shutil.which(name, path=str(_TOOLS)) or pytest.skip(f"{name} is not in build/images: run `make dev`")


def entry(name: str, kind: bytes, *, data: bytes = b"", mode: int = 0o755, target: str = "", mtime: int = MTIME) -> Entry:
    info = tarfile.TarInfo(name)
    info.type, info.size, info.mode, info.linkname, info.mtime = kind, len(data), mode, target, mtime
    return info, data


def file(name: str, data: bytes = b"", mode: int = 0o644, mtime: int = MTIME) -> Entry:
    return entry(name, tarfile.REGTYPE, data=data, mode=mode, mtime=mtime)


def folder(name: str, mode: int = 0o755) -> Entry:
    return entry(name, tarfile.DIRTYPE, mode=mode)


def link(name: str, target: str) -> Entry:
    return entry(name, tarfile.SYMTYPE, target=target)


def hard_link(name: str, target: str) -> Entry:
    return entry(name, tarfile.LNKTYPE, target=target)


def layer(entries: Iterable[Entry]) -> bytes:
    """Return an uncompressed layer."""
    made = io.BytesIO()
    with tarfile.open(fileobj=made, mode="w") as tar:
        for info, data in entries:
            tar.addfile(info, io.BytesIO(data))
    return made.getvalue()


def programs(*names: str) -> list[Entry]:
    """Return this machine's programs as /usr/bin/NAME, with their libraries."""
    paths = [f"/usr/bin/{name}" for name in names]
    return [*(file(path, Path(path).read_bytes(), 0o755) for path in paths), *libraries(*paths)]


def libraries(*paths: str) -> list[Entry]:
    """Return the libraries that these files of this machine load."""
    needed = subprocess.run(["ldd", *paths], capture_output=True, text=True, check=True).stdout
    return [file(path, Path(path).read_bytes(), 0o755) for path in dict.fromkeys(re.findall(r"(/\S+) \(0x", needed))]


@contextlib.contextmanager
def registry(lab: Grid, place: str) -> Iterator[None]:
    """Run a registry on n1's loopback, which alice may use without TLS. Its files and `registry.log` are in `place`."""
    storage = f"storage: {{filesystem: {{rootdirectory: {place}/registry}}}}"
    lab.file("n1", f"{place}/registry.yml").write_text(f"version: 0.1\n{storage}\nhttp: {{addr: '127.0.0.1:5000'}}\n")
    argv, log = lab.inside("n1", tool("docker-registry"), "serve", f"{place}/registry.yml"), lab.file("n1", f"{place}/registry.log")
    with log.open("w") as output:
        server = subprocess.Popen(argv, env=lab.env, stdout=output, stderr=output)
    try:
        until(lambda: "listening on" in log.read_text(), "the registry listens")
        insecure = b'[[registry]]\nlocation = "127.0.0.1:5000"\ninsecure = true\n'
        lab.out("mkdir -p ~/.config/containers; cat >~/.config/containers/registries.conf", stdin=insecure)
        yield
    finally:
        server.terminate()
        server.wait()


def write_layout(
    place: Path, tag: str, layers: Sequence[bytes], *, arch: str = ARCH, layer_type: str = "", **config: list[str]
) -> None:
    """Add an image to the OCI layout in `place`, or move its tag. `config`: Env, Entrypoint, Cmd."""
    (place / "blobs/sha256").mkdir(parents=True, exist_ok=True)

    def blob(kind: str, data: bytes) -> dict:
        digest = hashlib.sha256(data).hexdigest()
        (place / "blobs/sha256" / digest).write_bytes(data)
        return {"mediaType": f"application/vnd.oci.image.{kind}", "digest": f"sha256:{digest}", "size": len(data)}

    rootfs = {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(one).hexdigest()}" for one in layers]}
    manifest = {
        "schemaVersion": 2,
        "config": blob(
            "config.v1+json", json.dumps({"architecture": arch, "os": "linux", "config": config, "rootfs": rootfs}).encode()
        ),
        "layers": [
            blob("layer.v1.tar+gzip", gzip.compress(one, 1, mtime=0)) | ({"mediaType": layer_type} if layer_type else {})
            for one in layers
        ],
    }
    named = {"org.opencontainers.image.ref.name": tag}
    index = place / "index.json"
    others = [one for one in json.loads(index.read_text())["manifests"] if one["annotations"] != named] if index.exists() else []
    manifests = [*others, blob("manifest.v1+json", json.dumps(manifest).encode()) | {"annotations": named}]
    index.write_text(json.dumps({"schemaVersion": 2, "manifests": manifests}))
    (place / "oci-layout").write_text('{"imageLayoutVersion": "1.0.0"}')


def write_sif(path: Path, entries: Iterable[Entry]) -> None:
    """Write a SIF file as Apptainer does: a squashfs as its primary system partition."""
    squashfs, siftool = path.with_suffix(".squashfs"), tool("siftool")
    subprocess.run(["mksquashfs", "-", squashfs, "-tar", "-quiet", "-no-progress"], input=layer(entries), check=True)
    subprocess.run([siftool, "new", path], check=True)
    partition = ["--datatype=4", "--partfs=1", "--parttype=2", f"--partarch={ {'amd64': 2, 'arm64': 4}[ARCH] }"]
    subprocess.run([siftool, "add", *partition, path, squashfs], check=True)
    path.chmod(0o644)


def converted(*layers: bytes) -> tuple[bytes, dict[bytes, bytes]]:
    """Return the catalog of an image, and its packs by hash."""
    packs: dict[bytes, bytes] = {}
    return convert([io.BytesIO(one) for one in layers], Config("x86_64"), Packer(packs.__setitem__)), packs


def listing(data: bytes, packs: dict[bytes, bytes]) -> dict[str, tuple]:
    """Check a catalog; return by path ("dir", mode), ("link", target) or ("file", mode, mtime in seconds, content)."""
    catalog, paths = Catalog(data), [""]
    catalog.check()
    found: dict[str, tuple] = {}
    for row in map(catalog.row, range(1, catalog.row_count)):
        paths.append(path := f"{paths[row.parent]}/{catalog.name(row).decode(errors='surrogateescape')}")
        if stat.S_ISDIR(row.mode):
            found[path] = "dir", stat.S_IMODE(row.mode)
        elif stat.S_ISLNK(row.mode):
            found[path] = "link", catalog.target(row).decode(errors="surrogateescape")
        else:
            pieces = (catalog.piece(row, number) for number in range(row.length))
            content = b"".join(unpack(packs[at.pack][at.offset :][: at.length], key, size) for key, at, size in pieces)
            found[path] = "file", stat.S_IMODE(row.mode), row.mtime_ns // 10**9, content
    return found
