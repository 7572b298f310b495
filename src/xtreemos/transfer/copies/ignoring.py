"""Turns `.xosignore` and `--back` into rules. `.gitignore` is not obeyed: it usually names the data that a job needs."""

from __future__ import annotations

import os
import re
import unicodedata
from collections.abc import Sequence
from typing import Final

from pathspec import PathSpec

from xtreemos.errors import UsageError
from xtreemos.foundation import documents
from xtreemos.transfer.copies.tree import Rules

FILE: Final = ".xosignore"
_USUAL: Final = (r"(?i)(^|/)(\.env(\.[^/]*)?|(\.ssh|\.aws|\.gnupg|__pycache__)/|\.netrc|\.DS_Store)$", True)


def patterns(line: str, where: str) -> list[tuple[str, bool]]:
    """Translate one line in the syntax of `.gitignore`, for both Unicode forms of its names. Raises UsageError."""
    line = line.strip("\ufeff\u200b").lstrip()
    line = re.sub(r"(?<!\\)\s+$", "", line)
    if not line.startswith("#") and re.search(r"\\(\w|\.|$)|\w\\\*", line):
        raise UsageError(f"{where}: {line[:80]} has a backslash", "separate folders with /")
    line = re.sub(r"^(!?)\./", r"\1/", line)
    forms = {line, unicodedata.normalize("NFC", line), unicodedata.normalize("NFD", line)}
    try:
        spec = PathSpec.from_lines("gitignore", forms | {os.fsdecode(form.encode()) for form in forms})  # in any locale
    except (ValueError, re.error) as error:
        raise UsageError(f"{where}: {line[:80]} is no pattern", "write it as in .gitignore") from error
    return [(one.regex.pattern, bool(one.include)) for one in spec.patterns if one.regex is not None]


def rules_of(root: str, *, with_software: bool = False, back: Sequence[str] = ()) -> Rules:
    """Return the rules of a folder. Raises UsageError: nothing is sent by a file that cannot be understood."""
    path, ignored = os.path.join(root, FILE), [_USUAL]
    if os.path.lexists(path):
        for number, line in enumerate(documents.text_of(documents.read(path, FILE), FILE).splitlines(), 1):
            ignored += patterns(line, f"{FILE}:{number}")
    return Rules(ignored, with_software, [row for line in back for row in patterns(line, "--back")])
