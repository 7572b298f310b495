"""Calls a function of this package where the volumes are mounted: in a thread of the console, or in a far end.

Like all that it calls, this module needs only the standard library. A far end takes calls only from the console that started
it. A call is JSON, with its texts and bytes beside it; a result is JSON or plain bytes.
"""

from __future__ import annotations

import base64
import dataclasses
import errno
import functools
import io
import json
import sys
from collections.abc import Callable, Iterator
from typing import Any, Final, TypeVar

from xtreemos.console.files.places import Place, Status
from xtreemos.console.files.sharing import Party
from xtreemos.errors import NotFound, PermissionRefused, TryLater, Unreachable, UsageError, XosError
from xtreemos.transfer.wire import DATA_BYTES_MAX, Frame

NO_ANSWER: Final = "the grid's files do not answer"
_ERRORS: Final[dict[int | None, tuple[type[XosError], str]]] = {
    errno.ENOENT: (NotFound, "there is no such file or folder"),
    errno.ENOTDIR: (NotFound, "there is no such folder"),
    errno.EACCES: (PermissionRefused, "you have no permission for that; ask the owner"),
    errno.EPERM: (PermissionRefused, "only the owner may do that"),
    errno.ELOOP: (PermissionRefused, "the path leads through a symbolic link; open that link first"),
    errno.EROFS: (PermissionRefused, "this is read-only"),
    errno.EEXIST: (XosError, "that name is taken; choose another one"),
    errno.EXDEV: (UsageError, "that is another volume; use mv in a terminal"),
    errno.EDQUOT: (XosError, "the quota is used up; delete files, or ask for more"),
    errno.ENOSPC: (XosError, "the grid's disks are full; delete files or snapshots, or tell an administrator"),
    errno.EAGAIN: (TryLater, "another program has locked the file; try again"),
    errno.ETIMEDOUT: (Unreachable, NO_ANSWER),
    errno.ENOTCONN: (Unreachable, NO_ANSWER),
}
T = TypeVar("T")


def carry_out(work: Callable[[], T]) -> T:
    """Return the result of `work`, or raise its OSError as an XosError."""
    try:
        return work()
    except OSError as error:
        kind, message = _ERRORS.get(error.errno, (XosError, str(error.strerror or error)))
        raise kind(message) from error


def _plain(value: Any) -> object:
    return base64.b64encode(value).decode() if isinstance(value, bytes) else dataclasses.asdict(value)


def request_for(work: functools.partial[Any]) -> Frame:
    """Return the arguments of the operation `console`."""
    data = io.BytesIO()

    def pack(value: Any) -> object:
        if isinstance(value, bytes | str):
            return [type(value).__name__, data.write(value.encode(errors="surrogatepass") if isinstance(value, str) else value)]
        if isinstance(value, Place | list | tuple):
            return [type(value).__name__, *map(pack, (value.root, value.names) if isinstance(value, Place) else value)]
        return value

    call = pack((work.func.__module__, work.func.__name__, work.args, list(work.keywords.items())))
    return Frame({"call": call}, data.getvalue())


def _unpack(value: Any, data: io.BytesIO) -> Any:
    if not isinstance(value, list):
        return value
    kind, *rest = value
    if kind in ("bytes", "str"):
        return data.read(*rest) if kind == "bytes" else data.read(*rest).decode(errors="surrogatepass")
    fields = tuple(_unpack(one, data) for one in rest)
    return fields if kind in ("list", "tuple") else {"Place": Place, "Status": Status, "Party": Party}[kind](*fields)


def _serve(data: bytes, call: object) -> Iterator[Frame]:
    module, name, args, keywords = _unpack(call, io.BytesIO(data))
    function = getattr(sys.modules.get(module), name, None)
    if function is None or not getattr(function, "__module__", "").startswith(f"{__package__}."):  # see `transfer.sealed`
        raise PermissionRefused(f"{module}.{name} is no file operation")
    try:
        result, has_failed = carry_out(lambda: function(*args, **dict(keywords))), False
    except XosError as error:
        result, has_failed = error.to_wire(), True
    data = result if isinstance(result, bytes) else json.dumps(result, default=_plain).encode()
    for offset in range(0, len(data), DATA_BYTES_MAX):
        yield Frame({"failed": has_failed}, data[offset : offset + DATA_BYTES_MAX])


OPERATIONS: Final = {"console": _serve}
