"""Converts the layers of an OCI image into a catalog and packs. It touches no file system: the tree exists only in memory.

The first pass reads the headers of all layers and checks every limit. The second reads only the files that have survived.
Source: OCI Image Format Specification, "Image Layer Filesystem Changeset".
"""

from __future__ import annotations

import os
import stat
import tarfile
from collections.abc import Callable, Iterator, Sequence
from decimal import Decimal
from typing import IO, Final, cast

import msgspec

from xtreemos.images import catalog
from xtreemos.images.catalog import DEPTH_MAX, NAME_BYTES_MAX, NAMES_MAX, TARGET_BYTES_MAX, Node
from xtreemos.images.errors import BadImage
from xtreemos.images.layout import ETC_FILES
from xtreemos.images.model import PIECE_BYTES, Config
from xtreemos.images.packs import Packer

IMAGE_BYTES_MAX: Final = 128 << 30
ENTRIES_MAX: Final = 2 * NAMES_MAX
HOPS_MAX: Final = 40
SIF_RUNSCRIPT: Final = "/.singularity.d/runscript"
_WHITEOUT: Final = b".wh."
_OPAQUE: Final = b".wh..wh..opq"
_TIME_S_MAX: Final = 1 << 33
_FOLDER_MODE: Final = stat.S_IFDIR | 0o755
_EXTENDED_HEADERS: Final = (
    tarfile.XHDTYPE,
    tarfile.XGLTYPE,
    tarfile.SOLARIS_XHDTYPE,
    tarfile.GNUTYPE_LONGNAME,
    tarfile.GNUTYPE_LONGLINK,
)
_TAR_ERRORS: Final = (tarfile.TarError, ValueError, ArithmeticError, RecursionError, IndexError)

Progress = Callable[[int, int], None]
"""Hears how many bytes of how many are done."""


class _BoundedInfo(tarfile.TarInfo):
    """Refuses a large extended header, which `tarfile` would read whole. `_proc_member` is its hook for subclasses."""

    __slots__ = ()

    def _proc_member(self, tar: tarfile.TarFile) -> object:
        if self.type in _EXTENDED_HEADERS and not 0 <= self.size <= PIECE_BYTES:
            raise tarfile.ReadError("a header is too large")
        return super()._proc_member(tar)  # type: ignore[misc]


def _bytes(name: str) -> bytes:
    return name.encode("utf-8", "surrogateescape")


def _refusal(member: tarfile.TarInfo, why: str) -> BadImage:
    return BadImage(f"the image is refused: {member.name[:80]!a} {why}")


def _parts(member: tarfile.TarInfo, path: str) -> list[bytes]:
    parts = [part for part in _bytes(path).split(b"/") if part not in (b"", b".")]
    if b".." in parts:
        raise _refusal(member, "has .. in its path")
    return parts


def _mode(kind: int, member: tarfile.TarInfo) -> int:
    """Everything belongs to root and no job is root, so everybody gets the owner's right to read and execute."""
    is_executable = kind == stat.S_IFDIR or member.mode & 0o111
    return kind | member.mode & 0o777 | (0o555 if is_executable else 0o444)


def _mtime_ns(member: tarfile.TarInfo) -> int:
    seconds = Decimal(member.pax_headers.get("mtime", member.mtime))
    return int(max(Decimal(0), min(seconds, Decimal(_TIME_S_MAX))) * 10**9)


class Tree:
    """The names of an image, to which layers are applied in order."""

    def __init__(self) -> None:
        self.root = Node(_FOLDER_MODE)
        self._tars: list[tarfile.TarFile] = []
        self._content: dict[Node, tuple[int, tarfile.TarInfo]] = {}
        self._entries = 0
        self._dropped: set[tuple[Node, bytes]] = set()
        """The names of devices and FIFOs, by directory."""
        self._upper: set[tuple[Node, bytes]] = set()
        """The names that the present layer has made or passed, by directory. Its whiteouts spare them."""

    def apply(self, layer: IO[bytes]) -> None:
        """Apply an uncompressed layer, which must stay open until `pack` has returned. Raises BadImage."""
        self._upper = set()
        if not (size_bytes := layer.seek(0, os.SEEK_END)):
            return
        layer.seek(0)
        try:
            tar = tarfile.TarFile(fileobj=layer, tarinfo=_BoundedInfo, encoding="utf-8")
            self._tars.append(tar)
            for member in tar:
                self._count()
                self._take(member)
                if tar.offset <= member.offset or len(tar.pax_headers) > NAME_BYTES_MAX:
                    raise _refusal(member, "has a malformed header")
                if member.offset_data + member.size <= size_bytes < tar.offset:
                    break  # `umoci insert` does not pad the last file
            layer.seek(tar.offset)
            if any(layer.read(tarfile.BLOCKSIZE)):  # `tarfile` takes a damaged header for the end
                raise BadImage("a layer of the image has a damaged header")
        except _TAR_ERRORS as error:
            raise BadImage(f"a layer of the image is no valid tar archive: {str(error)[:80]!a}") from error

    def _count(self) -> None:
        self._entries += 1
        if self._entries > ENTRIES_MAX:
            raise BadImage(f"the layers of the image have more than {ENTRIES_MAX} entries")

    def _take(self, member: tarfile.TarInfo) -> None:
        parts = _parts(member, member.name)
        if not parts:
            return
        *above, name = parts
        if name.startswith(_WHITEOUT):
            if (folder := self._walk(member, above, make=False)) is not None:
                self._hide(folder, list(folder.children) if name == _OPAQUE else [name.removeprefix(_WHITEOUT)])
            return
        folder = self._walk(member, above, make=True)
        if folder is None:
            raise _refusal(member, "lies below a file")
        _check_name(member, name)
        self._upper.add((folder, name))
        node, before = self._node(member), folder.children.get(name)
        if node is None:
            self._dropped.add((folder, name))
            folder.children.pop(name, None)
            return
        if before is not None and stat.S_ISDIR(before.mode) and stat.S_ISDIR(node.mode):
            before.take_status(node)
        else:
            folder.children[name] = node

    def _node(self, member: tarfile.TarInfo) -> Node | None:
        """Return what an entry makes; None for a device, a FIFO or a hard link to one."""
        if member.isdir():
            return Node(_mode(stat.S_IFDIR, member), _mtime_ns(member))
        if member.issym():
            target = _bytes(member.linkname)
            if not 0 < len(target) <= TARGET_BYTES_MAX or b"\0" in target:
                raise _refusal(member, "is a link without a valid target")
            return Node(stat.S_IFLNK | 0o777, _mtime_ns(member), target=target)
        if member.islnk():
            *above, name = _parts(member, member.linkname) or [b""]
            folder = self._walk(member, above, make=False)
            if folder is not None and name not in folder.children and (folder, name) in self._dropped:
                return None
            if folder is None or name not in folder.children or stat.S_ISDIR(folder.children[name].mode):
                raise _refusal(member, "is a hard link to no file")
            return folder.children[name]
        if not member.isreg():
            return None
        if not 0 <= member.size <= IMAGE_BYTES_MAX:
            raise _refusal(member, f"is larger than {IMAGE_BYTES_MAX >> 30} GiB")
        node = Node(_mode(stat.S_IFREG, member), _mtime_ns(member), member.size)
        self._content[node] = len(self._tars) - 1, member
        return node

    def _hide(self, folder: Node, names: list[bytes]) -> None:
        """Remove what earlier layers have put at and below these names."""
        for name in names:
            self._count()
            if (folder, name) not in self._upper:
                folder.children.pop(name, None)
            elif (child := folder.children.get(name)) is not None:
                self._hide(child, list(child.children))

    def _walk(self, member: tarfile.TarInfo, parts: list[bytes], *, make: bool) -> Node | None:
        found = self._resolve(member, parts, make=make)
        return found if found is not None and stat.S_ISDIR(found.mode) else None

    def _resolve(self, member: tarfile.TarInfo, parts: list[bytes], *, make: bool) -> Node | None:
        """Follow a path, and its links, inside the image. With `make`, create the directories that are missing."""
        path, left, hops = [self.root], parts[::-1], 0
        while left:
            name, folder = left.pop(), path[-1]
            if not stat.S_ISDIR(folder.mode):
                return None
            if name == b"..":
                path = path[:-1] or path
                continue
            if make:
                self._upper.add((folder, name))
                if name not in folder.children:
                    self._count()
                    folder.children[_check_name(member, name)] = Node(_FOLDER_MODE)
            if (child := folder.children.get(name)) is None:
                return None
            if stat.S_ISLNK(child.mode):
                hops += 1
                path = path[:1] if child.target.startswith(b"/") else path
                left += [part for part in child.target.split(b"/")[::-1] if part not in (b"", b".")]
            else:
                path.append(child)
            if hops > HOPS_MAX or len(path) > DEPTH_MAX or len(left) > 2 * DEPTH_MAX:
                raise _refusal(member, f"lies behind a loop of links, or deeper than {DEPTH_MAX} directories")
        return path[-1]

    def find(self, path: str) -> Node | None:
        """Return what a path leads to in the image. Raises BadImage for a loop of links."""
        member = tarfile.TarInfo(path)
        return self._resolve(member, _parts(member, path), make=False)

    def has_file(self, path: str) -> bool:
        """Tell whether a path leads to a regular file."""
        return (found := self.find(path)) is not None and stat.S_ISREG(found.mode)

    def provide_etc(self) -> None:
        """Make /etc a directory with the regular files over which a node mounts its own."""
        found = self.find("/etc")
        if found is None or found is self.root or not stat.S_ISDIR(found.mode):
            found = Node(_FOLDER_MODE)
        etc = self.root.children[b"etc"] = Node(found.mode, found.mtime_ns, children=dict(found.children))
        for name in map(str.encode, ETC_FILES):
            if name not in etc.children or not stat.S_ISREG(etc.children[name].mode):
                etc.children[name] = Node(stat.S_IFREG | 0o644)

    def files(self) -> list[Node]:
        """Return the files that have content, each once, in the order of the layers."""
        found = {node for node in _below(self.root) if node.size}
        return [node for node in self._content if node in found]

    def pack(self, files: Sequence[Node], packer: Packer, progress: Progress) -> None:
        """Give the content of files to `packer`. A pack holds one layer only, so images with the same base share its packs."""
        done, total, last = 0, sum(node.size for node in files), 0
        for node in files:
            layer, member = self._content[node]
            if layer != last:
                packer.flush()
                last = layer
            for piece in _pieces(self._tars[layer], member):
                node.hashes.append(packer.add(piece))
                done += len(piece)
                progress(done, total)
        packer.flush()


def _check_name(member: tarfile.TarInfo, name: bytes) -> bytes:
    if len(name) > NAME_BYTES_MAX or b"\0" in name:
        raise _refusal(member, f"has a name of more than {NAME_BYTES_MAX} bytes, or with a NUL byte")
    return name


def _below(folder: Node) -> Iterator[Node]:
    for node in folder.children.values():
        yield node
        yield from _below(node)


def _pieces(tar: tarfile.TarFile, member: tarfile.TarInfo) -> Iterator[bytes]:
    try:
        with cast("IO[bytes]", tar.extractfile(member)) as content:
            for _offset in range(0, member.size, PIECE_BYTES):
                yield content.read(PIECE_BYTES)
    except _TAR_ERRORS as error:
        raise _refusal(member, "is truncated") from error


def convert(layers: Sequence[IO[bytes]], config: Config, packer: Packer, progress: Progress = lambda _done, _total: None) -> bytes:
    """Return the catalog of an image with these uncompressed layers, lowest first. Raises BadImage."""
    tree = Tree()
    for layer in layers:
        tree.apply(layer)
    tree.provide_etc()
    files = tree.files()
    size_bytes = sum(node.size for node in files)
    if size_bytes > IMAGE_BYTES_MAX:
        raise BadImage(f"the image is larger than {IMAGE_BYTES_MAX >> 30} GiB")
    config = msgspec.structs.replace(config, has_sh=tree.has_file("/bin/sh"), size_bytes=size_bytes)
    if config.has_sh and tree.has_file(SIF_RUNSCRIPT):
        shell: Final = "/bin/bash" if tree.has_file("/bin/bash") else "/bin/sh"
        config = msgspec.structs.replace(config, command=(SIF_RUNSCRIPT,), sif_shell=shell)
    tree.pack(files, packer, progress)
    return catalog.encode(tree.root, config, packer.places)
