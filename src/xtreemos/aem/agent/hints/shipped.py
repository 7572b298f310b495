"""Reads the `needs` lines of all catalogues: those that packages ship, the VO's, and the user's own."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any, Final

from xtreemos.aem.jobspec import Expected
from xtreemos.aem.shell import catalogue
from xtreemos.errors import XosError
from xtreemos.foundation import documents

FILES_MAX: Final = 1000
Settings = Callable[[], Awaitable[dict[str, Any]]]


def folders(home: Path) -> list[Path]:
    """Return the folders in which packages put their catalogues. A later one takes precedence."""
    return [base / "xtreemos" / "catalogue.d" for base in (Path("/usr/share"), Path("/usr/local/share"), home / ".local" / "share")]


def _read_files(paths: Sequence[Path]) -> tuple[dict[str, Expected], list[str]]:
    found: dict[str, Expected] = {}
    problems: list[str] = []
    for path in paths:
        try:
            data = documents.read(path, str(path), optional=True)
            needs, bad_lines = catalogue.parse_needs(documents.text_of(data, str(path), comment="#"), str(path))
            found |= needs
            problems += bad_lines
        except XosError as error:
            problems.append(error.message)
    return found, problems


class Catalogues:
    """The needs by name of program or script. `settings` are the VO's."""

    def __init__(self, home: Path, vo: str, settings: Settings) -> None:
        self._home, self._vo, self._settings = home, vo, settings
        self._of_packages: dict[str, Expected] = {}
        self._of_vo: dict[str, Expected] = {}
        self._of_user: dict[str, Expected] = {}
        self.needs: dict[str, Expected] = {}

    async def read_files(self) -> list[str]:
        """Read this machine's catalogues anew; return what is wrong with them."""

        def of_packages() -> tuple[dict[str, Expected], list[str]]:
            return _read_files([path for folder in folders(self._home) for path in sorted(folder.glob("[!.]*"))[:FILES_MAX]])

        try:
            self._of_packages, problems = await asyncio.to_thread(of_packages)
        except OSError as error:
            problems = [str(error)]
        self._of_user, more = await asyncio.to_thread(_read_files, [self._home / ".config" / "xtreemos" / "catalogue"])
        self.needs = self._of_packages | self._of_vo | self._of_user
        return problems + more

    async def read_vo(self) -> list[str]:
        """Read the VO's catalogue anew; return what is wrong with it. If it cannot be fetched, the earlier one stays."""
        try:
            text = (await self._settings()).get("catalogue") or ""
        except XosError as error:
            return [error.message]
        self._of_vo, problems = catalogue.parse_needs(text, f"the catalogue of VO {self._vo}")
        self.needs = self._of_packages | self._of_vo | self._of_user
        return problems
