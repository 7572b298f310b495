"""Tells the name of a stored image from a reference to a registry or a file, and gives each reference one spelling."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass
from typing import Final
from urllib.parse import quote

from xtreemos.errors import UsageError
from xtreemos.images.errors import ImageUnknown
from xtreemos.images.model import MINE, NAME_CHARS_MAX, NODE

_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.+-]*(:[A-Za-z0-9_][A-Za-z0-9_.-]*)?")
_REMOTE: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.:/@-]*")
_HOST: Final = re.compile(r"(localhost|[^:]+\.[^:]+)(:\d+)?|[^:]+:\d+")
_OF_FILES: Final = ("oci", "oci-archive", "docker-archive", "sif")
_FORMS: Final = "write HOST/REPOSITORY:TAG, oci:DIRECTORY:TAG, oci-archive:FILE, docker-archive:FILE or FILE.sif"


@dataclass(frozen=True, slots=True)
class Source:
    """Where an image comes from. `name` is its default name; `reference` is skopeo's argument; `path` is the file that changes with it."""

    name: str
    reference: str
    path: str = ""

    @property
    def is_sif(self) -> bool:
        """Tell whether the source is a file of Apptainer or Singularity."""
        return self.reference.startswith("sif:")

    def stamp(self) -> str:
        """Return a word that changes when the image's file does; "" for a registry. Raises ImageUnknown."""
        if not self.path:
            return ""
        try:
            found = os.stat(self.path)
        except OSError as error:
            raise ImageUnknown(f"cannot read the image {self.path}: {error.strerror}") from error
        return f"{found.st_size}-{found.st_mtime_ns}"


def source_of(text: str, cwd: str) -> Source | None:
    """Return the source that a reference means; None for the name of a stored image. It opens no file.

    A word without a host is never sent to a default registry: a misspelt name would run a stranger's image.

    Raises:
        UsageError: it is neither a name nor a reference.
    """
    kind, colon, rest = (f"sif:{text}" if text.endswith(".sif") and ":" not in text else text).partition(":")
    if colon and kind in _OF_FILES and rest and text.isprintable():
        path, colon, tag = rest.partition(":")
        path = os.path.normpath(os.path.join(cwd, path))
        if not path.startswith("/") or ":" in path:
            raise UsageError(f"the image's path {path[:100]!r} is not absolute or has a colon", "move it, or give its whole path")
        name = f"{kind}:{path}{colon}{tag}"
        return Source(name, name, f"{path}/index.json" if kind == "oci" else path)
    if "/" in text.partition("@")[2]:  # the reference would reach skopeo's arguments, messages and logs
        raise UsageError("the reference of an image must not contain a user name or password", "use `skopeo login HOST`")
    remote = text.removeprefix("docker://")
    host, slash, repository = remote.partition("/")
    has_host = bool(slash and repository) and bool(_HOST.fullmatch(host))
    if _REMOTE.fullmatch(remote) and (has_host or remote != text):
        tagged = remote if ":" in remote.rpartition("/")[2] else f"{remote}:latest"
        pinned = re.sub(r":[^/:@]+@", "@", tagged)  # skopeo refuses a tag beside a digest
        return Source(tagged if has_host else f"docker://{tagged}", f"docker://{pinned}")
    if _NAME.fullmatch(text):
        return None
    raise UsageError(f"{text[:100]!r} is neither the name of an image nor a reference", _FORMS)


def name_of(text: str, cwd: str) -> str:
    """Return the name under which the store has a name or a reference. Raises UsageError."""
    source = source_of(text, cwd)
    return text if source is None else source.name


def check_name(name: str) -> str:
    """Return a name that a user has chosen for an image. Raises UsageError."""
    refusal = f"{name[:100]!r} cannot be the name of an image"
    if not _NAME.fullmatch(name):
        raise UsageError(refusal, "begin with a letter or digit, use letters, digits and _.+-, and perhaps :TAG")
    if name == NODE or name.endswith(".sif") or name.partition(":")[0] in (MINE, *_OF_FILES):
        raise UsageError(refusal, f"choose another: {', '.join((NODE, MINE, *_OF_FILES))} and names that end in .sif are reserved")
    return name


def file_name(name: str) -> str:
    """Return the name of an image as the name of a file. Raises UsageError."""
    quoted = quote(name, safe=":@+")
    if len(quoted) > NAME_CHARS_MAX:
        raise UsageError(f"the name of the image {name[:60]}... is too long", "choose one: xos image add REF NAME")
    return quoted
