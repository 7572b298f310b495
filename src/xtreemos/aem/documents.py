"""Files in which people describe jobs, as their editors save them: read with a bound, and made text."""

from __future__ import annotations

import codecs
import os
import stat

from xtreemos.errors import UsageError

BYTES_MAX = 256 * 1024
_MARKS = (
    (codecs.BOM_UTF32_LE, "utf-32"), (codecs.BOM_UTF32_BE, "utf-32"), (codecs.BOM_UTF16_LE, "utf-16"), (codecs.BOM_UTF16_BE, "utf-16"),
    (codecs.BOM_UTF8, "utf-8-sig"),
)  # fmt: skip


class BadDocument(UsageError):
    """A JSDL document or the file of a flow has a mistake; the text names file and line. Nothing was submitted."""

    code = "bad-document"


def read(path: bytes, name: str) -> bytes:
    """Return what is in a file that its user calls `name`. Blocks. Raises UsageError."""
    try:
        with open(path, "rb", opener=lambda one, flags: os.open(one, flags | os.O_NONBLOCK | os.O_NOCTTY)) as file:
            if not stat.S_ISREG(os.fstat(file.fileno()).st_mode):
                raise UsageError(f"{name} is no plain file")
            data = file.read(BYTES_MAX + 1)
    except OSError as error:
        raise UsageError(f"{name} cannot be read: {error.strerror}") from error
    if len(data) > BYTES_MAX:
        raise UsageError(f"{name} is larger than {BYTES_MAX >> 10} KiB")
    return data


def text_of(data: bytes, name: str, declared: str = "utf-8") -> str:
    """Return the text of a document, lines ended by LF. A byte order mark counts more than what it has `declared`; nothing is guessed.

    Raises:
        BadDocument: it is not in that encoding.
    """
    unmarked = "utf-16-le" if data[1:4:2] == b"\0\0" else "utf-16-be" if data[0:3:2] == b"\0\0" else declared
    encoding = next((one for mark, one in _MARKS if data.startswith(mark)), unmarked)
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        line = data[: error.start].decode(encoding, errors="replace").count("\n") + 1
        raise BadDocument(
            f"{name}:{line}: this line is no {encoding.removesuffix('-sig').upper()}", "save the file as UTF-8"
        ) from error
    except (LookupError, UnicodeError) as error:
        raise BadDocument(f"{name}:1: the encoding {encoding} is not known", "save the file as UTF-8") from error
    return text.replace("\r\n", "\n").replace("\r", "\n")
