"""Turns `.xosignore` and `--back` into rules. `.gitignore` is not obeyed: it usually names the data that a job needs."""

from __future__ import annotations

import fnmatch
import os
import re
import unicodedata
from collections.abc import Sequence
from typing import Final

from pathspec import PathSpec

from xtreemos.errors import UsageError
from xtreemos.foundation import documents
from xtreemos.transfer import guard
from xtreemos.transfer.copies.tree import Rules
from xtreemos.transfer.wire import shown

FILE: Final = ".xosignore"
_SSH_KEYS: Final = ("id_rsa", "id_dsa", "id_ecdsa", "id_ecdsa_sk", "id_ed25519", "id_ed25519_sk")
CREDENTIALS: Final = (".env", ".env.*", ".ssh", ".aws", ".gnupg", ".netrc", ".pypirc", ".git-credentials", *_SSH_KEYS)
PROTECTED: Final = tuple(sorted({*guard.REFUSED, *CREDENTIALS}))
is_protected: Final = re.compile("|".join(map(fnmatch.translate, PROTECTED)), re.IGNORECASE).match
_NAMES: Final = "|".join(map(re.escape, (*CREDENTIALS, "__pycache__", ".DS_Store"))).replace(r"\*", "[^/]*")
_USUAL: Final = rf"(?i:(^|/)(?!\.env/)({_NAMES})/?$)"  # a folder .env is a virtual environment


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


def _narrowed(regex: str, line: str, *, ignores: bool) -> str:
    """Match only the named entry, as git does. pathspec also matches all below it, so `!src/` would send every secret in there."""
    line = line.strip()
    if regex.endswith("(?:/|$)"):
        regex = regex.removesuffix("(?:/|$)") + "/?$"
    elif regex.endswith("/") and regex != "/" and line.endswith(("/**", "/**/")):
        regex += ".+/$" if line.endswith("/") else "."
    elif regex.endswith("/"):
        regex += "$"
    is_broad = not ignores and re.search(r"[!/][*?][^/]*/?$", line)
    return f"(?s)^(?!.*{_USUAL}).*?{regex}" if is_broad else f"(?s){regex}"


def _protecting_target(root: str) -> list[tuple[str, bool]]:
    """Leave out the file to which `.xosignore` is linked: a job that could change it would choose the files of the next run."""
    path = os.path.join(root, FILE)
    target = os.path.realpath(path)
    if os.path.normpath(os.path.join(root, os.readlink(path))) != target:
        raise UsageError(f"{FILE} leads through a further link", f"link it directly to {shown(target)}")
    forms = {unicodedata.normalize(form, os.path.relpath(target, root)) for form in ("NFC", "NFD")}
    return [(f"(?i)^{re.escape(form)}$", True) for form in forms]


def refuse_nested(left: Sequence[str]) -> None:
    """Raise UsageError if a subfolder has rules of its own, because the files that they name would be sent."""
    for path in left:
        if path.endswith(f"/{FILE}"):
            raise UsageError(f"{shown(path)} would not be obeyed", f"move its lines to the top folder's {FILE}, and remove it")


def rules_of(root: str, *, with_software: bool = False, back: Sequence[str] = ()) -> Rules:
    """Return the rules of a folder. Raises UsageError: nothing is sent by a file that cannot be understood."""
    path, ignored = os.path.join(root, FILE), [(_USUAL, True)]
    if os.path.lexists(path):
        for number, line in enumerate(documents.text_of(documents.read(path, FILE), FILE).splitlines(), 1):
            ignored += [(_narrowed(regex, line, ignores=said), said) for regex, said in patterns(line, f"{FILE}:{number}")]
    if os.path.islink(path):
        ignored += _protecting_target(os.path.realpath(root))
    return Rules(ignored, with_software, [row for line in back for row in patterns(line, "--back")])
