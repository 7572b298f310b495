"""Which parts of an image a sandbox shows. Pure.

The root directory of a sandbox is the node's own, and root makes mount points in it. The image supplies its top-level names and the
children of /var and /home, but never a name on the way to a mount point: root would follow such a link out of the directory.
"""

from __future__ import annotations

import stat
from collections.abc import Iterator
from typing import Final

import msgspec

from xtreemos.images.catalog import Catalog, Row
from xtreemos.images.errors import BadImage

BINDS_MAX: Final = 64
LINKS_MAX: Final = 128
ETC_FILES: Final = ("passwd", "group", "hosts", "resolv.conf")
"""The node mounts its own over these, so each must be a regular file in the image's /etc."""
_MERGED: Final = (b"/var", b"/home")
_OURS: Final = frozenset({b"/proc", b"/sys", b"/dev", b"/run", b"/tmp", b"/xos", b"/var/tmp", b"/var/run", b"/var/lock"})


class Layout(msgspec.Struct, frozen=True):
    """Absolute paths in the sandbox: directories and files that are bound from the image, and links as (path, target)."""

    folders: tuple[str, ...]
    files: tuple[str, ...]
    links: tuple[tuple[str, str], ...]

    def clear_of(self, mount_points: list[str]) -> Layout:
        """Return the layout without the files and links that are one of these mount points, or lie on the way to one."""

        def is_clear(path: str) -> bool:
            return not any(f"{point}/".startswith(f"{path}/") for point in mount_points)

        return Layout(self.folders, tuple(filter(is_clear, self.files)), tuple(link for link in self.links if is_clear(link[0])))


def layout_of(catalog: Catalog) -> Layout:
    """Return what a sandbox shows of a checked catalog. Raises BadImage."""
    _check_etc(catalog)
    folders, files, links = list[str](), list[str](), list[tuple[str, str]]()
    try:
        for path, row in _shown(catalog, b"", catalog.row(0)):
            if stat.S_ISLNK(row.mode):
                links.append((path.decode(), catalog.target(row).decode()))
            else:
                (folders if stat.S_ISDIR(row.mode) else files).append(path.decode())
            if len(folders) + len(files) > BINDS_MAX or len(links) > LINKS_MAX:
                raise BadImage(
                    f"the image has more than {BINDS_MAX} files and directories, or {LINKS_MAX} links, directly in /, /var and /home",
                    "move some into a subdirectory",
                )
    except UnicodeDecodeError:
        raise BadImage("a name or link directly in the image's /, /var or /home is not UTF-8") from None
    return Layout(tuple(folders), tuple(files), tuple(links))


def _shown(catalog: Catalog, above: bytes, directory: Row) -> Iterator[tuple[bytes, Row]]:
    for row in map(catalog.row, catalog.children(directory)):
        path = above + b"/" + catalog.name(row)
        if path in _MERGED:
            yield from _shown(catalog, path, row)
        elif path not in _OURS:
            yield path, row


def _check_etc(catalog: Catalog) -> None:
    etc = catalog.find(catalog.row(0), b"etc")
    for name in ETC_FILES:
        found = None if etc is None else catalog.find(catalog.row(etc), name.encode())
        if found is None or not stat.S_ISREG(catalog.row(found).mode):
            raise BadImage(f"the image's catalog has no regular file /etc/{name}", "add the image again")
