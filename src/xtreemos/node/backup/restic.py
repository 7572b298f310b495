"""The only module that runs restic. Secrets reach it by its environment, which is built from nothing, and are removed from its messages."""

from __future__ import annotations

import math
import os
import re
import subprocess
import tempfile
from collections.abc import Sequence
from datetime import datetime
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from xtreemos.errors import NotFound, XosError
from xtreemos.foundation import tools
from xtreemos.node.backup import watchdog
from xtreemos.node.backup.repository import Repository, require_roots

INCOMPLETE_EXIT: Final = 3
"""Of `restic backup`: a snapshot was stored, but some files could not be read."""
OPEN_S: Final = 90.0
"""For the first contact with a repository. Since 0.17 restic retries a missing bucket or a dead server for 15 minutes."""
SPARSE_SINCE: Final = (0, 15)
RAW_LINKS_SINCE: Final = (0, 16)
"""Older versions change the targets of symbolic links that are not UTF-8."""
_IDS_AT_ONCE: Final = 1000
_STDERR_BYTES: Final = 64 << 20
_RESTORED_IN_PART: Final = re.compile(r"Fatal: There were \d+ errors")
_LINES_SHOWN: Final = 3
_LINE_LETTERS: Final = 1000
_NOT_RESTORED: Final = "ignoring error for "
_UNREADABLE: Final = " cannot be read"


class ResticFailed(XosError):
    """restic could not open, read or write the repository of backups; its own words follow. Earlier backups are unharmed."""

    fault = "environment"
    code = "restic-failed"


class TimeIsUp(ResticFailed):
    """The backup of a volume has reached its time limit. The next one stores only the data that the repository still lacks."""

    code = "backup-time-limit"


class Snapshot(msgspec.Struct, frozen=True):
    """A snapshot in a repository, as `restic snapshots` lists it."""

    id: str
    time: datetime
    hostname: str = ""
    tags: tuple[str, ...] | None = None


class Summary(msgspec.Struct, frozen=True):
    """The last line of `restic backup --json`."""

    snapshot_id: str
    files_new: int = 0
    files_changed: int = 0
    files_unmodified: int = 0
    data_added: int = 0
    total_bytes_processed: int = 0

    @property
    def files(self) -> int:
        """How many files the snapshot has."""
        return self.files_new + self.files_changed + self.files_unmodified


class _Ended(NamedTuple):
    code: int
    stdout: bytes
    messages: list[str]
    verdict: watchdog.Verdict


class Restic:
    """One repository. `cache` is a folder of root's in which restic keeps metadata between runs. Raises ToolMissing."""

    def __init__(self, repository: Repository, cache: Path) -> None:
        repository.check()
        self._repository, self._cache = repository, cache
        self._program = str(tools.restic_path())

    def create(self) -> bool:
        """Make the repository unless it exists; return whether it was made. ResticFailed, NotFound, PermissionRefused."""
        self._check_folder(create=True)
        made = self._open(["init"])
        if any("already" in line for line in made.messages):  # restic refuses to make a repository that exists
            return False
        self._output(made)
        return True

    def probe(self) -> None:
        """Open the repository. ResticFailed, NotFound, PermissionRefused."""
        self._check_folder(create=False)
        self._output(self._open(["cat", "config", "--no-lock"]))

    def _open(self, words: Sequence[str]) -> _Ended:
        ended = self._run(words, limit_s=OPEN_S)
        if ended.verdict == "late":
            ended.messages.append(f"it could not be opened within {OPEN_S:g} s")
        return ended

    def snapshots(self) -> list[Snapshot]:
        """List the snapshots. ResticFailed, NotFound, PermissionRefused."""
        if self._repository.folder is None:
            self.probe()
        self._check_folder(create=False)
        return msgspec.json.decode(self._output(self._run(["snapshots", "--json", "--no-lock"])), type=list[Snapshot] | None) or []

    def _check_folder(self, *, create: bool) -> None:
        folder = self._repository.folder
        if folder is None:
            return
        try:
            if create and not os.path.lexists(folder):
                require_roots(folder.parent, is_parent=True)
                folder.mkdir(mode=0o700)
            require_roots(folder)
        except OSError as error:
            raise NotFound(f"the repository {folder} cannot be used: {error.strerror}", "is its disk mounted?") from error

    def back_up(
        self, folder: Path, name: str, *, host: str, tags: Sequence[str], parent: str, limit_s: float, without: Sequence[str] = ()
    ) -> tuple[Summary, list[str]]:
        """Store the entry `name` of a folder. Returns the summary, and a line for each file that could not be read.

        The snapshot `parent` ("": none) says which files are unchanged. Restic's own search for it would read all snapshots.
        The paths `without`, relative to the folder, are left out.

        Raises:
            ResticFailed: no snapshot was stored; TimeIsUp if the reason is `limit_s`.
        """
        words = [*_backup_words(host, tags), *(["--parent", parent] if parent else ["--force"])]
        words += [*_excludes(folder.resolve(), without), "--", name]
        ended = self._run(words, cwd=folder, limit_s=limit_s)
        if ended.verdict == "late":
            raise TimeIsUp(
                f"its backup did not end within {limit_s:g} s", "raise --time-limit, or look for huge sparse files in it"
            )
        if ended.code != INCOMPLETE_EXIT:
            return self._summary(self._output(ended)), []
        unread = [line for line in ended.messages if line.endswith(_UNREADABLE)]
        return self._summary(ended.stdout), list(dict.fromkeys(unread)) or ended.messages or ["some files could not be read"]

    def put(self, name: str, data: bytes, *, host: str, tags: Sequence[str]) -> str:
        """Store a snapshot of one small file; return its id. ResticFailed."""
        words = [*_backup_words(host, tags), "--force", "--stdin", "--stdin-filename", name]
        return self._summary(self._output(self._run(words, data=data))).snapshot_id

    def get(self, snapshot: str, name: str) -> bytes:
        """Return the file that `put` has stored. ResticFailed."""
        return self._output(self._run(["dump", "--no-lock", snapshot, f"/{name}"]))

    def restore(self, snapshot: str, folder_fd: int, name: str, without: Sequence[str] = ()) -> list[str]:
        """Restore a snapshot as the folder `name` within an open folder, whatever becomes of that one's path.

        The paths `without`, relative to the snapshot's top, are left out.

        Returns restic's messages if it has reached the end, but some files are missing or damaged. ResticFailed: it has not.
        """
        sparse = ["--sparse"] if self.version() >= SPARSE_SINCE else []
        words = [
            "restore",
            "--no-lock",
            *sparse,
            *_excludes(Path("/"), without),
            "--target",
            f"/proc/self/fd/{folder_fd}/{name}",
            snapshot,
        ]
        ended = self._run(words, fds=[folder_fd], watch=False)
        if ended.code == 1 and len(ended.messages) > 1 and _RESTORED_IN_PART.fullmatch(ended.messages[-1]):
            files_first = sorted(ended.messages[:-1], key=lambda line: not line.startswith(_NOT_RESTORED))
            return [line.removeprefix(_NOT_RESTORED) for line in files_first]
        self._output(ended)
        return []

    def forget(self, snapshots: Sequence[str]) -> None:
        """Remove snapshots, and the data that no other one needs. ResticFailed, also while a backup is running."""
        self._output(self._run(["unlock"]))  # removes only the locks of runs that have died
        for start in range(0, len(snapshots), _IDS_AT_ONCE):
            self._output(self._run(["forget", *snapshots[start : start + _IDS_AT_ONCE]], watch=False))
        try:
            self._output(self._run(["prune"], watch=False))
        except ResticFailed:  # repacking needs free space, and deleting the packs that are wholly unused makes some
            self._output(self._run(["prune", "--max-repack-size", "0"], watch=False))
            self._output(self._run(["prune"], watch=False))

    def version(self) -> tuple[int, ...]:
        """Return the major and minor number of restic's version."""
        found = re.search(rb"restic (\d+)\.(\d+)", self._output(self._run(["version"])))
        return tuple(map(int, found.groups())) if found else ()

    def _summary(self, stdout: bytes) -> Summary:
        for line in reversed(stdout.splitlines()):
            if b'"message_type":"summary"' in line:
                return msgspec.json.decode(line, type=Summary)
        raise ResticFailed("restic has ended without a summary", "see `restic version`: 0.14 or newer is needed")

    def _output(self, ended: _Ended) -> bytes:
        if ended.verdict == "stalled":
            raise ResticFailed(f"{self._repository.location}: restic has made no progress for {watchdog.STALL_S:g} s")
        if ended.code:
            complaint = "; ".join(line[-_LINE_LETTERS:] for line in ended.messages[-_LINES_SHOWN:])
            raise ResticFailed(f"{self._repository.location}: {complaint or f'restic has ended with {ended.code}'}")
        return ended.stdout

    def _run(
        self,
        words: Sequence[str],
        *,
        cwd: Path = Path("/"),
        data: bytes = b"",
        fds: Sequence[int] = (),
        limit_s: float = math.inf,
        watch: bool = True,
    ) -> _Ended:
        """Run restic. `watch` is off for commands that can work for long without reading; only operators type those."""
        environment = {
            "PATH": tools.SYSTEM_PATH,
            "RESTIC_REPOSITORY": self._repository.location,
            "RESTIC_CACHE_DIR": str(self._cache),
            "RESTIC_PROGRESS_FPS": "0.02",
            **self._repository.secrets,
        }
        argv = [*tools.ending_with_us("INT"), self._program, *words]  # at SIGINT restic removes its lock
        with tempfile.TemporaryFile() as stdin, tempfile.TemporaryFile() as stdout, tempfile.TemporaryFile() as stderr:
            stdin.write(data)
            stdin.seek(0)
            process = subprocess.Popen(argv, stdin=stdin, stdout=stdout, stderr=stderr, env=environment, cwd=cwd, pass_fds=fds)
            verdict = watchdog.wait(process, stdout.fileno(), limit_s, watch=watch)
            skipped = stderr.seek(max(0, stderr.seek(0, os.SEEK_END) - _STDERR_BYTES))
            said = self._repository.without_secrets(stderr.read().decode(errors="replace"))
            messages = [f"{skipped} bytes of earlier messages are left out"] * bool(skipped) + messages_of(said)
            stdout.seek(0)
            return _Ended(process.returncode if verdict == "ended" else 1, stdout.read(), messages, verdict)


def _excludes(top: Path, paths: Sequence[str]) -> list[str]:
    """Return the options that leave out exactly these paths; restic takes patterns."""
    return ["--exclude=" + re.sub(r"([\\*?\[])", r"\\\1", str(top / path)) for path in paths]


def _backup_words(host: str, tags: Sequence[str]) -> list[str]:
    return ["backup", "--json", "--host", host, *(f"--tag={tag}" for tag in tags)]


class _Message(msgspec.Struct, frozen=True):
    """An unreadable `item`, or the `message` with which a newer restic exits."""

    item: str | None = None
    message: str = ""


def messages_of(stderr: str) -> list[str]:
    """Return restic's messages. Members choose the names in them, so control characters are replaced."""
    lines = []
    for line in filter(None, map(str.strip, stderr.split("\n"))):
        try:
            said = msgspec.json.decode(line, type=_Message)
            lines.append(" ".join(said.message.split()) or line if said.item is None else f"{said.item}{_UNREADABLE}")
        except (msgspec.DecodeError, RecursionError):
            lines.append(line)
    return [line if line.isprintable() else "".join(letter if letter.isprintable() else "?" for letter in line) for line in lines]
