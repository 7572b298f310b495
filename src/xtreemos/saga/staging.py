"""The directives of `FileTransfer` (GFD.90, section 4.1.3) as JSDL's `DataStaging`, which the job carries out itself."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Sequence

from xtreemos.aem import jsdl
from xtreemos.foundation.paths import GRID_FILES
from xtreemos.saga.errors import BadParameter, NotThere
from xtreemos.saga.url import as_url, file_path, of_path

_DIRECTIVE = re.compile(r"\s*([^<>]*[^<>\s])\s*(>>?|<<?)\s*([^<>\s][^<>]*?)\s*")
Reaches = Callable[[str], bool]
"""Tells whether a path of this machine is the same file in a job."""


def staged(directives: Sequence[str], *, cleanup: bool, reaches: Reaches, folder: str) -> tuple[jsdl.Staged, ...]:
    """Return the transfers, those before the job first. With `cleanup`, the job's files are deleted after all transfers.

    Raises:
        BadParameter, IncorrectURL: a directive is wrong. NotThere: the job cannot reach a local file.
    """
    return tuple(sorted((_staged(one, cleanup, reaches, folder) for one in directives), key=lambda one: not one.source))


def _staged(directive: str, cleanup: bool, reaches: Reaches, folder: str) -> jsdl.Staged:
    found = _DIRECTIVE.fullmatch(directive) if isinstance(directive, str) and directive.isprintable() else None
    if found is None:
        raise BadParameter(f"{directive!r:.80} is no file transfer", "write LOCAL > REMOTE, with one of >, >>, < and <<")
    local, operator, remote = found.groups()
    url, name = _local_url(local, reaches, folder), file_path(remote, str(GRID_FILES))
    flag = "append" if len(operator) == 2 else "overwrite"
    if operator == "<<" and url.startswith("http"):
        raise BadParameter("nothing can be appended by HTTP", "write <")
    return jsdl.Staged(name, flag, cleanup, *((url, "") if ">" in operator else ("", url)))


def _local_url(name: str, reaches: Reaches, folder: str) -> str:
    """Return the URL by which the job reaches the submitter's file."""
    url = as_url(name)
    if url.scheme != "file" and url.scheme in jsdl.SCHEMES and url.host:
        return url.scheme + name[len(url.scheme) :].replace(" ", "%20")
    path = os.path.realpath(os.path.join(folder, file_path(name, str(GRID_FILES))))
    if not reaches(path):
        raise NotThere(f"a job cannot reach {path}, which only this machine has", "keep the file in your grid home or in a volume")
    return str(of_path(path, "file:"))
