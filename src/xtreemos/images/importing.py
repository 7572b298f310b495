"""Imports an image with its user's rights: skopeo fetches the layers into a temporary directory, and `convert` reads them there."""

from __future__ import annotations

import contextlib
import gzip
import hashlib
import os
import platform
import re
import subprocess
import tempfile
import time
import zlib
from collections.abc import Callable
from io import BufferedReader
from pathlib import Path
from typing import Annotated, Final, TypeVar

import msgspec

from xtreemos.foundation import tools
from xtreemos.images.catalog import Catalog
from xtreemos.images.convert import IMAGE_BYTES_MAX, convert
from xtreemos.images.errors import BadImage, ImportFailed
from xtreemos.images.layout import layout_of
from xtreemos.images.model import MACHINES, PIECE_BYTES, Config
from xtreemos.images.packs import Packer
from xtreemos.images.sources import Source, file_name
from xtreemos.images.store import Named, Store

LAYERS_MAX: Final = 256
JSON_BYTES_MAX: Final = 4 << 20
PROGRESS_S: Final = 2.0
_GZIP: Final = b"\x1f\x8b\x08"
_POLICIES: Final = ("~/.config/containers/policy.json", "/etc/containers/policy.json")
_FULL: Final = re.compile("no space left on device|disk quota exceeded", re.IGNORECASE)
_HINTS: Final = {
    "x509:": "put the registry's CA certificate into ~/.config/containers/certs.d/HOST:PORT/ca.crt",
    "unauthorized": "log in to the registry: skopeo login HOST",
    "invalid tar header": "if the archive is compressed, decompress it first",
}

T = TypeVar("T")
Say = Callable[[str], None]
_Digest = Annotated[str, msgspec.Meta(pattern=r"\Asha256:[0-9a-f]{64}\Z")]


class _Blob(msgspec.Struct):
    digest: _Digest


class _Manifest(msgspec.Struct):
    config: _Blob
    layers: Annotated[list[_Blob], msgspec.Meta(max_length=LAYERS_MAX)] | None = None


class _Process(msgspec.Struct, rename="pascal"):
    env: list[str] | None = None
    entrypoint: list[str] | None = None
    cmd: list[str] | None = None


class _Rootfs(msgspec.Struct):
    diff_ids: list[_Digest] | None = None


class _Configuration(msgspec.Struct):
    architecture: str
    os: str
    rootfs: _Rootfs
    config: _Process | None = None


def add(store: Store, source: Source, name: str, *, say: Say, arch: str = "", if_missing: bool = False) -> Named:
    """Import an image under a name. `arch` chooses among the variants of a multi-platform image; the default is this machine's.

    With `if_missing`, an image that has the name is kept, unless the file from which it came has changed.

    Raises:
        ImportFailed, BadImage, ImageUnknown, ToolMissing: the name means what it meant before.
    """
    file_name(name)
    temporary = os.environ.get("TMPDIR") or "/var/tmp"  # noqa: S108  # /tmp is often memory
    try:
        with store.importing(name, lambda: say(f"waiting for another import of {name}")):
            stamp = source.stamp()
            if if_missing and (found := store.find(name)) is not None and found.stamp == stamp:
                return found
            with _scratch(temporary) as scratch:
                _fetch(source, Path(scratch), arch or platform.machine(), say)
                data = _convert(Path(scratch, "image"), store, say, arch)
            made = Catalog(data)
            made.check()
            layout_of(made)
            named = Named(name, made.config.arch, made.digest(), stamp, time.time())
            store.put_catalog(named.digest, data)
            store.put_name(named)
            return named
    except OSError as error:
        raise ImportFailed(
            f"cannot store the image in {store.folder}: {error.strerror}", "see `xos fs quota` and `xos fs osds`"
        ) from error


def _scratch(temporary: str) -> tempfile.TemporaryDirectory[str]:
    try:
        return tempfile.TemporaryDirectory(prefix="xos-image-", dir=os.path.abspath(temporary))
    except OSError as error:
        raise ImportFailed(
            f"cannot use the temporary directory {temporary}: {error.strerror}", "set TMPDIR to another one"
        ) from error


def _fetch(source: Source, scratch: Path, machine: str, say: Say) -> None:
    """Let skopeo write the manifest, the configuration and the uncompressed layers into `scratch`/image."""
    arch = next((oci for oci, name in MACHINES.items() if name == machine), machine)
    argv = [*tools.ending_with_us("KILL"), str(tools.skopeo_path()), f"--tmpdir={scratch}", f"--override-arch={arch}"]
    if not any(os.path.exists(os.path.expanduser(path)) for path in _POLICIES):
        argv.append(
            "--insecure-policy"
        )  # skopeo needs a policy for signatures; the distributions' default accepts every image, too
    argv += ["copy", "--quiet", "--remove-signatures", "--dest-decompress", source.reference, f"dir:{scratch}/image"]
    if source.is_sif:
        _check_sif()
    say(f"fetching {source.name}")
    with subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE) as process:
        try:
            while (said := _end_of(process)) is None:
                say(f"fetched {_bytes_in(scratch / 'image') >> 20} MiB")
        finally:
            process.kill()
    if process.returncode and _FULL.search(said):
        raise ImportFailed(
            f"the temporary directory {scratch.parent} is full", "set TMPDIR to one with room for the unpacked image"
        )
    if process.returncode:
        last = said.strip().rpartition("\n")[2]
        reason = found[1].replace('\\"', '"') if (found := re.search(r'msg="(.*)"', last)) else last
        printable = "".join(filter(str.isprintable, reason))[-400:]
        hint = next((hint for word, hint in _HINTS.items() if word in reason), "")
        raise ImportFailed(f"cannot fetch {source.name}: {printable or f'skopeo ended with {process.returncode}'}", hint)


def _check_sif() -> None:
    """Raise ImportFailed or ToolMissing unless skopeo may unpack a SIF file into the temporary directory."""
    if os.geteuid() == 0:
        raise ImportFailed("root does not import a SIF file, because the file has to be unpacked", "log in as an ordinary user")
    tools.check_sif_tools()


def _end_of(process: subprocess.Popen[bytes]) -> str | None:
    """Return a process's standard error if it ends within PROGRESS_S."""
    try:
        return process.communicate(timeout=PROGRESS_S)[1].decode(errors="replace")
    except subprocess.TimeoutExpired:
        return None


def _bytes_in(folder: Path) -> int:
    total = 0
    for path in folder.glob("*"):
        with contextlib.suppress(FileNotFoundError):  # skopeo has just renamed it
            total += path.stat().st_size
    return total


def _read_json(path: Path, kind: type[T], what: str) -> T:
    try:
        with path.open("rb") as file:
            return msgspec.json.decode(file.read(JSON_BYTES_MAX), type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError, FileNotFoundError) as error:
        raise BadImage(f"the image's {what} is malformed or too large: {str(error)[:100]!a}") from error


def _config_of(said: _Configuration) -> Config:
    if said.os != "linux":
        raise BadImage(f"the image is for {said.os[:20]!a}, not for Linux")
    process = said.config or _Process()
    try:
        return Config(
            arch=MACHINES.get(said.architecture, said.architecture),
            env=tuple(row.partition("=")[::2] for row in process.env or ()),
            command=(*(process.entrypoint or ()), *(process.cmd or ())),
        )
    except ValueError as error:
        raise BadImage(f"the image's configuration is malformed: {error}") from error


def _convert(folder: Path, store: Store, say: Say, arch: str) -> bytes:
    manifest = _read_json(folder / "manifest.json", _Manifest, "manifest")
    said = _read_json(folder / manifest.config.digest.removeprefix("sha256:"), _Configuration, "configuration")
    config, next_s = _config_of(said), time.monotonic() + PROGRESS_S
    if arch and config.arch != MACHINES.get(arch, arch):  # skopeo copies an image with a single variant whatever is asked for
        raise ImportFailed(
            f"the image has no variant for {arch[:40]}, only for {config.arch}", "leave out --arch to import that one"
        )

    def progress(done: int, total: int) -> None:
        nonlocal next_s
        if done == total or time.monotonic() >= next_s:
            next_s = time.monotonic() + PROGRESS_S
            say(f"stored {done >> 20} of {total >> 20} MiB")

    with contextlib.ExitStack() as opened:
        paths = [folder / blob.digest.removeprefix("sha256:") for blob in manifest.layers or ()]
        layers = [opened.enter_context(_uncompressed(path).open("rb")) for path in paths]
        if [_digest_of(layer) for layer in layers] != (said.rootfs.diff_ids or []):
            raise BadImage("the image's layers are not those that its configuration names")
        return convert(layers, config, Packer(store.put_pack), progress)


def _uncompressed(path: Path) -> Path:
    """Return a layer's tar file. Skopeo leaves a layer compressed if it has Docker's type in an OCI manifest."""
    with path.open("rb") as layer:
        if layer.read(len(_GZIP)) != _GZIP:
            return path
    try:
        with gzip.open(path) as packed, path.with_suffix(".tar").open("wb") as plain:
            while piece := packed.read(PIECE_BYTES):
                plain.write(piece)
                if plain.tell() > IMAGE_BYTES_MAX:
                    raise BadImage(f"a layer of the image is larger than {IMAGE_BYTES_MAX >> 30} GiB")
    except (gzip.BadGzipFile, EOFError, zlib.error) as error:
        raise BadImage("a layer of the image is no valid gzip file") from error
    except OSError as error:
        raise ImportFailed(
            f"cannot unpack a layer in {path.parent}: {error.strerror}", "set TMPDIR to another directory"
        ) from error
    return path.with_suffix(".tar").replace(path)


def _digest_of(layer: BufferedReader) -> str:
    summed = hashlib.file_digest(layer, "sha256")
    layer.seek(0)
    return f"sha256:{summed.hexdigest()}"
