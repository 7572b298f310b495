"""Random work on folders, with an account of the versions of files that must not be lost.

Each write adds a line that occurs nowhere else. Whoever overwrites or deletes a file has seen its lines, and gives them up.
A database's log begins with the content of its main file, and is valid only beside a file with that content.
"""

from __future__ import annotations

import contextlib
import os
import random
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

IGNORED = "*.ckpt"
NAMES = ("a", "b.csv", ".c", "w.ckpt", "out", "run", "out/a", "out/a", "out/w.ckpt", "out/w.ckpt", "out/d/b.csv", "run/a")
DATABASE, LOG = "base", "-wal"
RESERVED = "own-"
"""Random work leaves the files alone whose names begin so."""


def seeds(default: int) -> range:
    """XOS_SEEDS is a number of seeds, and XOS_SEED the first one."""
    first = int(os.environ.get("XOS_SEED", "0"))
    return range(first, first + int(os.environ.get("XOS_SEEDS", default)))


def files_in(top: Path, hidden: tuple[str, ...] = ()) -> dict[str, str]:
    """Return the contents of files by path, without the names that begin like one of `hidden`."""
    found: dict[str, str] = {}
    for above, folders, names in os.walk(top):
        folders[:] = [name for name in folders if not name.startswith(hidden)]
        paths = [Path(above, name) for name in names if not name.startswith(hidden)]
        found |= {str(path.relative_to(top)): path.read_text() for path in paths if not path.is_symlink()}
    return found


def _header(main: str) -> str:
    return f"log of {main.split()}\n"


class Versions:
    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.story = [f"XOS_SEED={seed} XOS_SEEDS=1"]
        self._needed: set[str] = set()
        self._open: dict[str, BinaryIO] = {}

    @contextlib.contextmanager
    def reporting(self) -> Iterator[None]:
        """Add the seed and the steps to a failure."""
        try:
            yield
        except Exception as error:
            error.add_note("\n".join(self.story))
            raise
        finally:
            for who in list(self._open):
                self.close(who)

    def check(self, *tops: Path, hidden: tuple[str, ...] = (), is_midway: bool = False) -> None:
        """`is_midway`: an interrupted merge may have brought only some members of a database."""
        files = {f"{top}/{path}": text for top in tops for path, text in files_in(top, hidden).items()}
        for log in [path for path in files if path.endswith(LOG) and not is_midway]:
            if (main := files.get(log.removesuffix(LOG))) is None:
                del files[log]
            else:
                assert files[log].startswith(_header(main)), f"{log} lies beside another version of its database"
        found = {line for text in files.values() for line in text.splitlines()}
        assert not self._needed - found, "these versions are lost"

    def work(self, who: str, top: Path) -> None:
        """Write, append to, rename or delete a few entries."""
        for _ in range(self.random.randint(1, 4)):
            existing = sorted(name for name in os.listdir(top) if not name.startswith((".xos", ".unison", DATABASE, RESERVED)))
            path, target = top / self.random.choice([*NAMES, *existing]), top / self.random.choice(NAMES)
            action = self.random.choice(("rename", "delete") if path.is_dir() else ("write", "write", "append", "rename", "delete"))
            if action == "rename" and path.exists() and not (path.is_relative_to(target) or target.is_relative_to(path)):
                self._delete(target)
                path.rename(self._with_parents(target))
                self.story.append(f"{who}: mv {path.relative_to(top)} {target.relative_to(top)}")
            elif action == "delete" and path.exists():
                self._delete(path)
                self.story.append(f"{who}: rm -r {path.relative_to(top)}")
            elif not path.is_dir():
                if action != "append":
                    self._delete(path)
                with self._with_parents(path).open("ab") as file:
                    self._write(file, f"{who}: {'>>' if action == 'append' else '>'}{path.relative_to(top)}")

    def use_database(self, who: str, top: Path) -> None:
        """Commit to a database and leave the log behind or close it, or delete the database."""
        main = top / self.random.choice((DATABASE, DATABASE, f"out/{DATABASE}"))
        log, action = main.with_name(DATABASE + LOG), self.random.choice(("leaves", "leaves", "closes", "closes", "deletes"))
        step = f"{who}: {action} {main.relative_to(top)}"
        if not main.exists() and log.exists():  # SQLite discards such a log unread
            log.unlink()
        if action == "deletes":
            self._delete(main)
            self._delete(log)
            self.story.append(step)
            return
        self._with_parents(main).open("ab").close()
        if not log.exists():
            log.write_text(_header(main.read_text()))
        with log.open("ab") as file:
            self._write(file, step)
        if action == "closes":
            main.write_text(main.read_text() + log.read_text().partition("\n")[2])
            log.unlink()

    def keep_open(self, who: str, top: Path) -> None:
        """Open a file, to which `close` will append."""
        if names := sorted(files_in(top, (DATABASE, RESERVED))):
            self._open[who] = (top / (name := self.random.choice(names))).open("ab")
            self.story.append(f"{who}: opens {name}")

    def close(self, who: str) -> None:
        if who in self._open:
            with self._open.pop(who) as file:
                self._write(file, f"{who}: >>its open file")

    def _write(self, file: BinaryIO, step: str) -> None:
        self._needed.add(line := f"v{len(self.story)}")
        self.story.append(f"{step} {line}")
        file.write(f"{line}\n".encode())

    def _with_parents(self, path: Path) -> Path:
        for above in filter(Path.is_file, path.parents):
            self._delete(above)
        path.parent.mkdir(parents=True, exist_ok=True)
        return path

    def _delete(self, path: Path) -> None:
        for one in list(filter(Path.is_file, (path, *path.rglob("*")))):
            for who in [who for who, file in self._open.items() if os.path.samestat(os.fstat(file.fileno()), one.stat())]:
                self._open.pop(who).close()
            self._needed -= set(one.read_text().splitlines())
            one.unlink()
        if path.is_dir():
            shutil.rmtree(path)
