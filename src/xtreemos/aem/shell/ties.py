"""What ties a command to this machine and shows only in files: symbolic links, response files and the text of scripts. Blocks."""

from __future__ import annotations

import os
import posixpath
import re
import shlex
import stat
from collections.abc import Callable, Iterator

from xtreemos.aem.shell import rules
from xtreemos.foundation.words import bytes_of, text_of

TEXT_BYTES_MAX = 1 << 20
RESPONSE_FILES_MAX = 32
_RESPONSE_FILE = re.compile(r"(?:^|,)@([^,]+)")
_ABSOLUTE = re.compile(r"""(?<![\w./$)}\]~*-])(/[\w.+-]+)(/[^\s"'`;:,(){}<>|&]*)?""")


class _Unreadable(Exception):
    """A file that may name paths cannot be checked."""


def tie(command: rules.Command, is_shared: Callable[[str], bool]) -> str:
    """Say what in its files ties a command to this machine; "" if nothing does. `rules.binding` has found nothing in its words."""
    try:
        return next(_ties(command, is_shared), "")
    except _Unreadable as error:
        return f"{error} cannot be checked for paths of this machine"


def _ties(command: rules.Command, is_shared: Callable[[str], bool]) -> Iterator[str]:
    words, response_count = list(command.argv[1:]), 0
    for word in words:  # grows by the words of response files, which may name further ones
        for name in _RESPONSE_FILE.findall(word):
            if (response_count := response_count + 1) > RESPONSE_FILES_MAX:
                raise _Unreadable(name)
            more = _words(_text(posixpath.join(command.cwd, name)))
            if why := rules.tied_word(more, command.cwd, is_shared):
                yield f"@{name}: {why}"
            words += more
    for path in dict.fromkeys(
        rules.named_paths([command.path, *words, *rules.checked_variables(command.env).values()], command.cwd)
    ):
        if is_shared(posixpath.normpath(path)) and rules.is_local(real := text_of(os.path.realpath(bytes_of(path))), is_shared):
            yield f"{posixpath.normpath(path)} leads to {real}, which is on this machine only"
    script = rules.script_of(command)
    text = _text(script) if script else _text(command.path, magic=b"#!") if is_shared(command.path) else ""
    for top, rest in dict.fromkeys(_ABSOLUTE.findall(text)):
        if rules.is_local(posixpath.normpath(top + rest), is_shared) and os.path.isdir(bytes_of(top)):
            yield f"its script names {top}{rest}, which is on this machine only"


def _words(text: str) -> list[str]:
    try:
        return shlex.split(text)
    except ValueError:  # an open quote
        return text.split()


def _text(path: str, magic: bytes = b"") -> str:
    """Return the content of a file that begins with `magic`; "" of any other file, of a folder, and of a missing file."""
    try:
        status = os.stat(bytes_of(path))
        if stat.S_ISDIR(status.st_mode):
            return ""
        if not stat.S_ISREG(status.st_mode):
            raise _Unreadable(path)
        with open(bytes_of(path), "rb") as file:
            if file.read(len(magic)) != magic:
                return ""
            if status.st_size > TEXT_BYTES_MAX:
                raise _Unreadable(path)
            return text_of(file.read(TEXT_BYTES_MAX))
    except (FileNotFoundError, NotADirectoryError):
        return ""
    except (OSError, ValueError) as error:
        raise _Unreadable(path) from error
