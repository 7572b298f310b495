"""The values of software images: how a job names one, and what an image says about its programs."""

from __future__ import annotations

import re
from typing import Final, Literal

import msgspec

FACT: Final = "images"
"""The attribute of nodes that run jobs in images. A job asks for it, since an earlier version would ignore the job's image."""
VARIABLE: Final = "XOS_IMAGE"
NODE: Final = "node"
"""In place of an image: the node's own software."""
MINE: Final = "mine"
"""In place of an image: the software of the machine where the command is typed."""
LOCAL_PATHS: Final = "/dev/shm/.xos"  # noqa: S108  # the job's own
"""In a laptop's capture, /home/NAME is a link to this folder's home/NAME, where a job links its project's path to its copy."""
VO_VOLUME: Final = "images"
"""The volume with the images that a VO offers to all members. A capture may have pieces in its packs."""
CAPTURE_SCANNED_S: Final = 3600.0
"""An older capture is made again even if it has the present stamp, which misses files that are edited in place."""
PIECE_BYTES: Final = 1 << 20
NAME_CHARS_MAX: Final = 255
DIGEST: Final = re.compile(r"[0-9a-f]{64}")
ARCH: Final = re.compile(r"[a-z0-9_]{1,16}")
MACHINES: Final = {"amd64": "x86_64", "arm64": "aarch64", "386": "i686"}
"""The kernel's names of processors, by those of OCI where the two differ."""
_VOLUME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,127}")


def volume_of(user: str) -> str:
    """Return the name of the volume that stores a user's images."""
    return f"images-{user}"


def remark_on_missing_program(image: str, node: str) -> str:
    """Return the line for a user whose program was not found. The image may be a default that the user does not know of."""
    return f"the job ran in image {image} on node {node}; `--image {NODE}` uses the node's own programs"


def query_for(arch: str) -> str:
    """Return the query for the nodes that can run images of an architecture."""
    return f"{FACT} and arch=={arch}"


def name_of_capture(machine: str) -> str:
    """Return the name under which a store has the software of a machine."""
    return f"{MINE}:{re.sub(r'[^A-Za-z0-9_.-]', '_', machine).lstrip('.-')[:100] or '_'}"


class ImageRef(msgspec.Struct, frozen=True):
    """The image of a job, resolved at submission. `name` is only for messages: the user may give any name to any image."""

    volume: str
    digest: str
    arch: str
    name: str
    stamp: str = ""
    """Of a capture: see `stamps`. A node that has this stamp runs the job on its own software, which is the same."""

    def __post_init__(self) -> None:
        is_valid = _VOLUME.fullmatch(self.volume) and DIGEST.fullmatch(self.digest) and ARCH.fullmatch(self.arch)
        if not (is_valid and max(len(self.name), len(self.stamp)) <= NAME_CHARS_MAX and self.name.isprintable()):
            raise ValueError("the job's image is not named by a volume, a digest and an architecture")

    @property
    def query(self) -> str:
        """The query for the nodes that can run it."""
        return query_for(self.arch)


class Config(msgspec.Struct, frozen=True):
    """What jobs use of an OCI configuration. `command` is ENTRYPOINT and CMD; `size_bytes` is the sum of the files' sizes."""

    arch: str
    env: tuple[tuple[str, str], ...] = ()
    command: tuple[str, ...] = ()
    has_sh: bool = False
    size_bytes: int = 0
    is_capture: bool = False
    """It is a machine's software, so a job keeps the caller's variables, and gets from the node the directories that it lacks."""
    sif_shell: Literal["", "/bin/bash", "/bin/sh"] = ""
    """In an image that Apptainer has built, the shell that reads its environment scripts before each program."""

    def __post_init__(self) -> None:
        if not ARCH.fullmatch(self.arch):
            raise ValueError("it names no architecture")
        words = (*self.command, *(word for pair in self.env for word in pair))
        if any("\0" in word for word in words) or any(not name or "=" in name for name, _value in self.env):
            raise ValueError("a variable or the command has a NUL byte or a malformed name")
