"""The only module that runs restic. Secrets reach it by its environment, which is built from nothing, and are removed from its messages."""

from __future__ import annotations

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
from xtreemos.node.backup.repository import Repository, require_roots

INCOMPLETE_EXIT: Final = 3
"""Of `restic backup`: a snapshot was stored, but some files could not be read."""
OPEN_S: Final = 90.0
"""For the first contact with a repository. Since 0.17 restic retries a missing bucket or a dead server for 15 minutes."""
SPARSE_SINCE: Final = (0, 15)
_STDERR_BYTES: Final = 4096
_LINES_SHOWN: Final = 3


class ResticFailed(XosError):
    """restic could not open, read or write the repository of backups; its own words follow. Earlier backups are unharmed."""

    fault = "environment"
    code = "restic-failed"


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


class _Ended(NamedTuple):
    code: int
    stdout: bytes
    complaint: str


class Restic:
    """One repository. `cache` is a folder of root's in which restic keeps metadata between runs. Raises ToolMissing."""

    def __init__(self, repository: Repository, cache: Path) -> None:
        repository.check()
        self._repository, self._cache = repository, cache
        self._program = str(tools.restic_path())

    def snapshots(self, *, create: bool = False) -> list[Snapshot]:
        """List the snapshots; with `create`, make the repository if it does not exist. ResticFailed, NotFound, PermissionRefused."""
        self._check_folder(create=create)
        if create:
            made = self._run(["init"], limit_s=OPEN_S)
            if "already" not in made.complaint:  # restic refuses to make a repository that exists
                self._output(made)
                return []
        elif self._repository.folder is None:
            self._output(self._run(["cat", "config", "--no-lock"], limit_s=OPEN_S))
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

    def back_up(self, folder: Path, name: str, *, host: str, tags: Sequence[str]) -> tuple[Summary, str]:
        """Store the entry `name` of a folder. Returns the summary, and what could not be read ("" if all could). ResticFailed.

        The previous snapshot of the same host and path says which files are unchanged.
        """
        ended = self._run(["backup", "--json", "--host", host, "--tag", ",".join(tags), "--", name], cwd=folder)
        is_incomplete = ended.code == INCOMPLETE_EXIT
        summary = self._summary(ended.stdout if is_incomplete else self._output(ended))
        return summary, (ended.complaint or "some files could not be read") if is_incomplete else ""

    def put(self, name: str, data: bytes, *, host: str, tags: Sequence[str]) -> str:
        """Store a snapshot of one small file; return its id. ResticFailed."""
        words = ["backup", "--json", "--host", host, "--tag", ",".join(tags), "--stdin", "--stdin-filename", name]
        return self._summary(self._output(self._run(words, data=data))).snapshot_id

    def get(self, snapshot: str, name: str) -> bytes:
        """Return the file that `put` has stored. ResticFailed."""
        return self._output(self._run(["dump", "--no-lock", snapshot, f"/{name}"]))

    def restore(self, snapshot: str, folder_fd: int, name: str) -> None:
        """Restore a snapshot as the folder `name` within an open folder, whatever becomes of that one's path. ResticFailed."""
        sparse = ["--sparse"] if self._version() >= SPARSE_SINCE else []
        words = ["restore", "--no-lock", *sparse, "--target", f"/proc/self/fd/{folder_fd}/{name}", snapshot]
        self._output(self._run(words, fds=[folder_fd]))

    def _version(self) -> tuple[int, ...]:
        found = re.search(rb"restic (\d+)\.(\d+)", self._output(self._run(["version"])))
        return tuple(map(int, found.groups())) if found else ()

    def _summary(self, stdout: bytes) -> Summary:
        for line in reversed(stdout.splitlines()):
            if b'"message_type":"summary"' in line:
                return msgspec.json.decode(line, type=Summary)
        raise ResticFailed("restic has ended without a summary", "see `restic version`: 0.14 or newer is needed")

    def _output(self, ended: _Ended) -> bytes:
        if ended.code:
            raise ResticFailed(f"{self._repository.location}: {ended.complaint or f'restic has ended with {ended.code}'}")
        return ended.stdout

    def _run(
        self,
        words: Sequence[str],
        *,
        cwd: Path = Path("/"),
        data: bytes = b"",
        fds: Sequence[int] = (),
        limit_s: float | None = None,
    ) -> _Ended:
        environment = {
            "PATH": tools.SYSTEM_PATH,
            "RESTIC_REPOSITORY": self._repository.location,
            "RESTIC_CACHE_DIR": str(self._cache),
            "RESTIC_PROGRESS_FPS": "0.001",
            **self._repository.secrets,
        }
        argv = [*tools.ending_with_us("INT"), self._program, *words]  # at SIGINT restic removes its lock
        with tempfile.TemporaryFile() as stderr:
            try:
                ran = subprocess.run(
                    argv,
                    input=data,
                    stdout=subprocess.PIPE,
                    stderr=stderr,
                    env=environment,
                    cwd=cwd,
                    pass_fds=fds,
                    timeout=limit_s,
                    check=False,
                )
                code, stdout, late = ran.returncode, ran.stdout, ""
            except subprocess.TimeoutExpired:
                code, stdout, late = 1, b"", f"\nit could not be opened within {limit_s:g} s"
            stderr.seek(max(0, stderr.tell() - _STDERR_BYTES))
            said = self._repository.without_secrets(stderr.read().decode(errors="replace"))
        return _Ended(code, stdout, complaint_of(said + late))


class _Unreadable(msgspec.Struct, frozen=True):
    item: str


def complaint_of(stderr: str) -> str:
    """Return restic's last messages as one line. Members choose the names in them, so control characters are replaced."""
    lines = []
    for line in filter(None, map(str.strip, stderr.splitlines())):
        try:
            lines.append(f"{msgspec.json.decode(line, type=_Unreadable).item} cannot be read")
        except msgspec.DecodeError:
            lines.append(line)
    return "".join(letter if letter.isprintable() else "?" for letter in "; ".join(lines[-_LINES_SHOWN:]))
