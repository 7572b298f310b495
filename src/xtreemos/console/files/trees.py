"""Copies entries with everything below them, and lists them for an archive. No link is followed."""

from __future__ import annotations

import itertools
import os
import secrets
import stat
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from xtreemos.console.files import changing
from xtreemos.console.files.places import Place, Status, shown
from xtreemos.console.files.reading import NAMES_MAX, Row
from xtreemos.console.files.uploads import umask
from xtreemos.errors import PermissionRefused, UsageError, XosError
from xtreemos.xtreemfs.copying.copier import Copier, CopyIncomplete
from xtreemos.xtreemfs.copying.entry import Entries, Entry, Folder

DRAFT_START: Final = b".unfinished-copy-"
PATH_BYTES_MAX: Final = 4096
LISTED_BYTES_MAX: Final = 16 << 20
"""For the paths and link targets of an archive, which stay in memory until its end."""


@dataclass(frozen=True, slots=True)
class Member(Row):
    """An entry of an archive. `link` is the target of a symbolic link."""

    link: bytes


def members_of(places: Sequence[Place]) -> list[Member]:
    """Return these entries and all below them, except FIFOs, sockets and devices. Raises XosError unless all can be read."""
    found, pending, entries = list[Member](), list(reversed(places)), Entries()
    entry_count, listed_bytes = len(places), sum(len(place.path) for place in places)
    while pending:
        if len(path := (place := pending.pop()).path) > PATH_BYTES_MAX:
            raise UsageError(f"a path in a download has at most {PATH_BYTES_MAX:,} bytes", "use tar in a terminal")
        entry, names = entries.at(path), list[bytes]()
        with entry.handle() as handle:
            status = Status.of(os.stat(handle))
            member = Member(place, status, entry.words() if stat.S_ISLNK(status.st_mode) else b"")
            if (needed := {"file": os.R_OK, "folder": os.R_OK | os.X_OK}.get(member.kind)) and not os.access(handle, needed):
                raise PermissionRefused(f"you may not read {shown(place.path)}", "select only the other entries")
            if member.kind == "folder":
                with os.scandir(handle) as inside:
                    names = [one.name for one in itertools.islice(inside, NAMES_MAX)]
        if member.kind != "special":
            found.append(member)
        entry_count += len(names)
        listed_bytes += len(member.link) + sum(len(path) + len(name) for name in names)
        if entry_count > NAMES_MAX or listed_bytes > LISTED_BYTES_MAX:
            limit = f"{NAMES_MAX:,} entries, whose paths have at most {LISTED_BYTES_MAX >> 20} MiB together"
            raise UsageError(f"a download has at most {limit}", "select fewer, or use tar in a terminal")
        pending += [place / name for name in sorted(names, reverse=True)]
    return found


def targets_of(places: Sequence[Place], folder: Place) -> list[Place]:
    """Return a free place in `folder` for each entry. Beside itself, `a.txt` becomes `a-copy.txt`. Raises XosError."""
    opened, targets = Folder(folder.path), list[Place]()

    def is_free(target: Place) -> bool:
        return target not in targets and Entry(opened, target.path).look_if_there() is None

    for place in places:
        if place in (*folder.above, folder):
            raise UsageError(f"the folder {place.title} cannot be put into itself")
        if (target := folder / place.names[-1]) == place:
            stem, suffix = os.path.splitext(place.names[-1])
            marks = (b"-copy-%d" % number if number > 1 else b"-copy" for number in itertools.count(1))
            target = next(filter(is_free, (folder / (stem + mark + suffix) for mark in marks)))
        elif not is_free(target):
            raise XosError(
                f"nothing was changed, because {folder.title} already has {target.title}", "rename or delete one of them"
            )
        targets.append(target)
    return targets


def copy(place: Place, target: Place) -> None:
    """Copy an entry, with the permissions that plain `cp` gives. The copy gets its name only when it is complete, and replaces nothing."""
    made = draft = target.parent / (DRAFT_START + secrets.token_hex(8).encode())
    if not stat.S_ISDIR(place.entry().look().st_mode):  # the copier's partial file must go with the draft
        draft.entry().make_folder(0o700)
        made = draft / target.names[-1]
    try:
        paths = os.fsdecode(place.path), os.fsdecode(made.path)
        copier = Copier(*paths, threads=changing.COPY_THREADS, verify=False, owners=False, umask=umask())
        copier.run()
        if copier.fatal or copier.tally.problems:
            problem = str(copier.fatal or copier.tally.problems[0]).replace(os.fsdecode(made.path), place.title)
            raise CopyIncomplete(problem, "")
        changing.rename(made, target)
    finally:
        _discard(draft)


def _discard(draft: Place) -> None:
    """Remove a draft, also if it has copies of read-only folders."""
    if (entry := draft.entry()).look_if_there() is not None:
        for _path, _folders, _files, descriptor in os.fwalk(entry.name, dir_fd=entry.folder.fd):
            os.fchmod(descriptor, 0o700)
        changing.delete(draft)
