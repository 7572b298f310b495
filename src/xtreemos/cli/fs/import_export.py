"""`xos fs import` and `export`: resolves VOLUME:DIR to a folder, copies (`copying.copier`), and prints progress and a summary."""

from __future__ import annotations

import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

from rich.console import Console
from rich.progress import BarColumn, DownloadColumn, Progress, TextColumn, TimeRemainingColumn, TransferSpeedColumn

from xtreemos.cli.common import context, fs_sockets, text_formats
from xtreemos.cli.fs import stat
from xtreemos.errors import PermissionRefused, UsageError
from xtreemos.foundation.filescope import home_of
from xtreemos.foundation.identity.own_account import own_name
from xtreemos.foundation.terminal_text import unfiltered
from xtreemos.remotefs.model import HOME, parse
from xtreemos.xtreemfs.copying.copier import Copier, CopyIncomplete
from xtreemos.xtreemfs.copying.entry import Entries

LOOK_S = 0.1
LINE_S = 30.0  # without a terminal a line is written so often
PROBLEMS_SHOWN = 20
STOPPED_EXIT = 130


def place_of(vo: str | None, words: str, *, follow: bool = False) -> Path:
    """Return the folder that VOLUME[:DIR] means, or a path in the grid's files; for root the one of a mount as root of the volume.

    There are no links on the way to it; `follow`: nor is it one itself.

    Raises:
        UsageError: no such volume, DIR leads out of it, or the path is not in the grid. PermissionRefused: it cannot be entered.
    """
    if words.startswith("/"):
        path = _real(Path(words), follow=follow)
        stat.look(next(Path(os.path.realpath(folder)) for folder in (path, *path.parents) if folder.exists()))
        return path
    volume, _colon, inside = words.partition(":")
    place = fs_sockets.choose(vo)
    if not place.is_mounted:
        raise PermissionRefused(
            f"the files of VO {place.vo} cannot be entered from this account",
            "use `xos fs cp`, or copy by scp or rsync to a node: see `xos ssh-config`",
        )
    if volume == HOME and (name := own_name()):  # root has no home, and may mean a volume of that name
        meant = parse(f"{HOME}:{inside}")
        assert meant is not None
        volume, inside = home_of(name.rpartition(".")[0]), meant.inside
    relative = os.path.normpath(inside.lstrip("/") or ".")
    if relative == ".." or relative.startswith("../"):
        raise UsageError(f"{inside[:80]!r} leads out of the volume")
    top = place.mountpoint / volume
    if os.geteuid() == 0:
        top = _root_mount(place.vo, volume)
    try:
        os.stat(f"{top}/.")  # needs the right to enter; a Path would drop the dot
    except FileNotFoundError:
        raise UsageError(f"there is no volume {volume[:64]!r} in VO {place.vo}", "`xos fs volumes` lists them") from None
    except OSError as error:
        raise PermissionRefused(f"you may not enter volume {volume}: {(error.strerror or '').lower()}", stat.ASK_OWNER) from error
    top = Path(os.path.realpath(top))
    path = _real(top / relative, follow=follow)
    if not path.is_relative_to(top):
        raise UsageError(f"a link in {words[:80]!r} leads out of the volume")
    return path


def _real(path: Path, *, follow: bool) -> Path:
    """Return a path without links on the way; `follow`: nor at its end."""
    if follow or path.name in ("", ".."):
        return Path(os.path.realpath(path))
    return Path(os.path.realpath(path.parent)) / path.name


def _root_mount(vo: str, volume: str) -> Path:
    from xtreemos.node.volumes import mounts

    for record in mounts.records(context.node_paths()):
        if (record.vo, record.volume) == (vo, volume) and record.owner and record.is_alive() and record.is_mounted():
            return Path(record.dir)
    raise PermissionRefused(
        "root of this machine is a stranger in the grid's files",
        f"mount the volume as its root first (xos fs mount --root {volume} DIR), or do it as the volume's owner",
    )


def transfer(word: str, source: Path, target: Path, *, threads: int, verify: bool, follow: bool = False) -> None:
    """Copy a folder's contents into `target`, or a file to below it, and say how it went.

    `follow`: into a volume, not out of it. That one of the two that is in the volume is from `place_of`, and no link is followed there any more:
    whoever made it could have root copy files of this machine, or into its folders. The other one may be a link, as for `cp -H`.

    Raises:
        UsageError: there is nothing to copy, or one lies in the other. CopyIncomplete: something is missing, or its server is away.
    """
    try:
        os.lstat(source)
    except (FileNotFoundError, NotADirectoryError):
        raise UsageError(f"there is no {source}") from None
    except OSError as error:
        raise CopyIncomplete(f"{source} cannot be read: {(error.strerror or '').lower()}", "see `xos fs top`") from error
    name = source.name
    if follow:
        source = _real(source, follow=os.path.exists(source))
    else:
        target = _real(target, follow=True)
    if _lies_in(target, source):
        raise UsageError(f"{target} lies in {source}", "copy to somewhere else")
    if os.path.lexists(target) and (target.is_symlink() or not target.is_dir()):
        raise UsageError(f"{target} is no folder")
    if source.is_symlink() or not source.is_dir():
        target /= name
    _make(target.parent)
    copier = Copier(str(source), str(target), threads=threads, verify=verify, owners=os.geteuid() == 0)
    began = time.monotonic()
    _watch(copier, word)
    _tell(copier, word, time.monotonic() - began)


def _lies_in(target: Path, source: Path) -> bool:
    """Tell whether `target`, which need not exist, is the folder `source` or below it. Names do not tell: a home is seen at /home and below /xos."""
    real = Path(os.path.realpath(target))
    return os.path.isdir(source) and any(
        os.path.exists(folder) and os.path.samefile(folder, source) for folder in (real, *real.parents)
    )


def _make(target: Path) -> None:
    """Make a folder and those above it that are missing."""
    entries = Entries()
    try:
        for folder in (*reversed(target.parents), target):
            entries.at(os.fsencode(folder)).make_folder(0o777)
    except OSError as error:
        raise PermissionRefused(
            f"{target} cannot be made: {(error.strerror or '').lower()}", "ask the owner of the folder above it"
        ) from error


def _watch(copier: Copier, word: str) -> None:
    """Run the copy in a thread and show it from here; Ctrl-C ends it."""
    columns = (
        TextColumn("{task.description}"), BarColumn(), DownloadColumn(binary_units=True), TransferSpeedColumn(), TimeRemainingColumn(),
        TextColumn("{task.fields[files]}"),
    )  # fmt: skip
    live = sys.stderr.isatty()
    told = time.monotonic()
    with (
        ThreadPoolExecutor(1, thread_name_prefix="copier") as pool,
        Progress(*columns, console=Console(file=unfiltered(sys.stderr)), disable=not live, transient=True) as progress,
    ):
        task = progress.add_task(word, total=None, files="")
        copy = pool.submit(copier.run)
        try:
            while not wait([copy], LOOK_S).done:
                tally = copier.tally
                files = f"{tally.files} of {tally.files_total} files"
                progress.update(task, completed=tally.bytes, total=max(1, tally.bytes_total), files=files)
                if not live and time.monotonic() - told >= LINE_S:
                    told = time.monotonic()
                    text_formats.note(
                        f"{word} {files}, {text_formats.size(tally.bytes)}B of {text_formats.size(tally.bytes_total)}B"
                    )
        except KeyboardInterrupt:
            copier.stop()
        copy.result()
    if copier.stopped and not copier.fatal:
        text_formats.note(f"stopped after {copier.tally.files} files; the same command resumes")
        sys.exit(STOPPED_EXIT)


def _tell(copier: Copier, word: str, took_s: float) -> None:
    tally = copier.tally
    for line in tally.problems[:PROBLEMS_SHOWN]:
        text_formats.note(line)
    for what, count in sorted(tally.unkept.items()):
        text_formats.note(f"not kept: {what} ({count} times)")
    there = f", {tally.skipped} were there already" if tally.skipped else ""
    compared = f"; {tally.compared} compared byte by byte" if tally.compared else ""
    rate = text_formats.size(tally.moved / max(took_s, 0.001))
    copied = tally.good - min(tally.skipped, tally.good)
    print(f"{word}: {copied} files, {text_formats.size(tally.moved)}B in {took_s:.1f} s ({rate}B/s){there}{compared}", flush=True)
    if copier.fatal:
        raise CopyIncomplete(f"given up: {copier.fatal}", "fix that; the same command then resumes")
    if tally.problem_count:
        more = tally.problem_count - PROBLEMS_SHOWN
        shown = f" ({more} more are not shown)" if more > 0 else ""
        raise CopyIncomplete(f"{tally.problem_count} could not be copied{shown}", "fix that and run the same command again")
