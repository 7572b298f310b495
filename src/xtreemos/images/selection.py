"""Which files of a machine a capture takes. Pure.

It takes the directories of software whole. Directories of settings may hold passwords and tokens, even in files that everybody may
read. Of those it takes links, a few generated files, and packaged files that still have the package's content.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable
from typing import Final

from xtreemos.errors import UsageError

RULES_FILE: Final = "/etc/xtreemos/capture.conf"
"""The owner's lines `- PATH` and `+ PATH`. The longest PATH that covers a file decides."""
SOFTWARE: Final = ("/usr", "/bin", "/sbin", "/lib", "/lib32", "/lib64", "/libx32", "/etc")
OPTIONAL: Final = ("/opt",)
"""Taken only where the owner says so, since such software often has a licence for one machine."""
_SETTINGS: Final = re.compile(r"(/usr|/usr/local)?/etc(/|$)")
_GENERATED: Final = re.compile(
    r"/etc/(ld\.so\.(cache|conf)|ld\.so\.conf\.d/[^/]+\.conf|nsswitch\.conf|localtime|timezone|os-release|locale\.conf|papersize"
    r"|shells|services|protocols|mime\.types|ssl/certs/.+|pki/ca-trust/extracted/.+|ca-certificates/extracted/.+)"
)
_DIGESTS: Final = re.compile(r"^ (/.+?) ([0-9a-f]{32})(?: [a-z-]+)*$|^([0-9a-f]{32}) +(/.+)$", re.MULTILINE)


class Selection:
    """The rules of one machine."""

    def __init__(self, lines: Iterable[str] = ()) -> None:
        """`lines`: of RULES_FILE. Raises UsageError."""
        self._owners = dict(
            _rule(number, line.strip()) for number, line in enumerate(lines, 1) if line.strip()[:1] not in ("", "#")
        )
        self._rules = dict.fromkeys(SOFTWARE, True) | self._owners
        self._ways = {path[: cut.start()] for path, takes in self._rules.items() if takes for cut in re.finditer("/", path)}

    def added(self) -> list[str]:
        """Return the paths of the owner's `+` lines."""
        return [path for path, takes in self._owners.items() if takes]

    def takes(self, path: str, *, takes_parent: bool) -> bool:
        """Tell whether the rules cover a path."""
        return self._rules.get(path, takes_parent)

    def covers(self, path: str) -> bool:
        """Tell the same of a path whose parent has not been looked at."""
        return path != "/" and self.takes(path, takes_parent=self.covers(posixpath.dirname(path)))

    def leads_on(self, path: str) -> bool:
        """Tell whether a rule takes something below a directory."""
        return path in self._ways or path == "/etc"

    def is_setting(self, path: str) -> bool:
        """Tell whether a file lies in a directory of settings, and the owner has not released it."""
        if not _SETTINGS.match(path):
            return False
        return not any(takes and _SETTINGS.match(one) and f"{path}/".startswith(f"{one}/") for one, takes in self._owners.items())


def is_generated(path: str) -> bool:
    """Tell whether programs need a file of /etc that no package contains, and that is not meant for secrets."""
    return bool(_GENERATED.fullmatch(path))


def packaged(text: str) -> set[tuple[str, str]]:
    """Return rows of (path, MD5) of the settings that dpkg's `status` or ucf's `hashfile` lists, as their packages have them."""
    return {(one[1] or one[4], one[2] or one[3]) for one in _DIGESTS.finditer(text)}


def _rule(number: int, line: str) -> tuple[str, bool]:
    path = posixpath.normpath(line[1:].strip())
    if line[0] not in "+-" or not any(f"{path}/".startswith(f"{top}/") for top in (*SOFTWARE, *OPTIONAL)):
        raise UsageError(f"{RULES_FILE}, line {number}: write + PATH or - PATH, with a path in /usr, /etc or /opt")
    return path, line[0] == "+"
