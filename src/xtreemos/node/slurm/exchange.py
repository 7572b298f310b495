"""The private folder in the cluster's shared home, through which a login node and its pilots talk. Everything here blocks."""

from __future__ import annotations

import logging
import shutil
from pathlib import Path
from typing import Final, TypeVar

import msgspec

from xtreemos.foundation.paths import NodePaths
from xtreemos.foundation.util import formats
from xtreemos.foundation.util.atomic_files import write_atomically
from xtreemos.node.pools.supply import Report
from xtreemos.node.slurm.model import Door, Order

log = logging.getLogger(__name__)

LOGS_MAX: Final = 100
T = TypeVar("T")


def _read(path: Path, kind: type[T]) -> T | None:
    try:
        return formats.from_json(path, path.read_bytes(), kind)
    except FileNotFoundError:
        return None
    except msgspec.DecodeError as error:
        log.warning("%s is damaged: %s", path, error)
        return None


def end_mark(paths: NodePaths) -> Path:
    """Return the file on a pilot's local disk that exists once the pilot is ending, and says why."""
    return paths.dir / "ending"


class Exchange:
    """A pilot's folder exists from before its submission until it is out of the VO. Each method may raise OSError."""

    def __init__(self, folder: str) -> None:
        self.folder = Path(folder)
        self._pilots = self.folder / "pilots"

    def make(self) -> None:
        """Create the folder, closed to other users."""
        self._pilots.mkdir(parents=True, exist_ok=True, mode=0o700)
        self.folder.chmod(0o700)

    def pilots(self) -> list[str]:
        """Return the keys of all pilots."""
        return sorted(one.name for one in self._pilots.glob("*"))

    def add(self, key: str, order: Order) -> None:
        """Prepare a pilot, and delete the oldest logs."""
        (self._pilots / key).mkdir()
        write_atomically(self._pilots / key / "order.json", formats.to_json(order))
        for old in sorted(self.folder.glob("slurm-*.log"), key=lambda one: one.stat().st_mtime)[:-LOGS_MAX]:
            old.unlink()

    def remove(self, key: str) -> None:
        """Delete a pilot's folder."""
        if (self._pilots / key).exists():
            shutil.rmtree(self._pilots / key)

    def order(self, key: str) -> Order | None:
        """Return a pilot's order; None if it was withdrawn."""
        return _read(self._pilots / key / "order.json", Order)

    def reports(self, keys: list[str]) -> dict[str, Report]:
        """Return the reports of those pilots that have made one."""
        return {key: report for key in keys if (report := _read(self._pilots / key / "report.json", Report))}

    def report(self, key: str, report: Report) -> None:
        """Replace a pilot's report; it keeps `has_worked`. A full home must not stop the pilot, so a failure is only logged."""
        try:
            has_worked = report.has_worked or self.reports([key]).get(key, report).has_worked
            data = formats.to_json(msgspec.structs.replace(report, has_worked=has_worked))
            if (self._pilots / key).exists():  # else the pilot was removed, and writing would make its folder again
                write_atomically(self._pilots / key / "report.json", data)
        except OSError as error:
            log.warning("the login node gets no report: %s", error)

    def door(self) -> Door | None:
        """Return the gateway, if it has been opened before."""
        return _read(self.folder / "gateway.json", Door)

    def set_door(self, door: Door) -> None:
        """Tell pilots of the gateway."""
        write_atomically(self.folder / "gateway.json", formats.to_json(door))
