"""Errors of XtreemFS. Those that a program must see as an errno carry its name as `code`, also over the wire."""

from __future__ import annotations

import errno
from typing import ClassVar, Final

from xtreemos.errors import Fault, TryLater, XosError

WORDS = {
    errno.EACCES: "permission denied", errno.EAGAIN: "try again", errno.EBADF: "the file is not open for that", errno.EBUSY: "in use",
    errno.EDEADLK: "that would wait for ever", errno.EDQUOT: "the quota is used up", errno.EEXIST: "it exists already",
    errno.EFBIG: "the file would be too large", errno.EINVAL: "an argument is not valid", errno.EIO: "the data cannot be read or written",
    errno.EISDIR: "it is a folder", errno.ELOOP: "too many symbolic links", errno.EMLINK: "too many links",
    errno.ENAMETOOLONG: "the name is too long", errno.ENODATA: "there is no such attribute", errno.ENOENT: "no such file or folder",
    errno.ENOSPC: "no space is left", errno.ENOTDIR: "it is no folder", errno.ENOTEMPTY: "the folder is not empty",
    errno.ENXIO: "there is nothing behind", errno.EOPNOTSUPP: "that is not supported", errno.EPERM: "not permitted",
    errno.ERANGE: "it does not fit", errno.EROFS: "it is read-only", errno.ESTALE: "it is gone, or somebody else's by now",
    errno.ETIMEDOUT: "no answer came in time", errno.EXDEV: "that is another volume",
}  # fmt: skip
"""What a user reads where no better line is given."""
LOST: Final = errno.ENOMEDIUM
"""What an OSD says of a column that it lacks and may have had on disks that are gone. A mount tries once more with fresh rights; programs hear EIO."""


class FsError(XosError):
    """A file system operation failed; `code` is the errno's name (EIO, ENOSPC, ...). Nothing was changed."""

    fault: ClassVar[Fault] = "caller"
    code: ClassVar[str] = "EIO"

    def __init__(self, number: int, message: str = "", hint: str = "", *, retry: bool = False) -> None:
        super().__init__(message or WORDS.get(number, errno.errorcode[number]), hint)
        self.retry = retry or self.retry
        self.errno = number
        self.code = errno.errorcode[number]  # type: ignore[misc]  # per instance: the errno's name
        if number in (errno.EIO, errno.ENOSPC, errno.EDQUOT, errno.ETIMEDOUT):
            self.fault = "environment"  # type: ignore[misc]  # per instance


class VolumeLost(XosError):
    """The metadata server that had a volume has left the VO, or has lost its disk. `xos fs rmvol --force` gives the volume up, and its name is free again."""

    fault = "environment"
    code = "volume-lost"

    def __init__(self, name: str, node: str, site: str = "") -> None:
        """Make it for volume `name`, whose metadata server was on `node`, a head of `site` or a core node."""
        remedy = "bring that machine back with its disk"
        if site:
            remedy = f"have {node} made a head again (xos site create {site}, or xos site replace)"
        super().__init__(
            f"the names in volume {name} were kept on {node} and cannot be had any more",
            f"{remedy}, or give the volume up: xos fs rmvol --force {name}",
        )


class VolumePending(TryLater):
    """A volume is assigned to a site whose heads have not created it yet. They do so as soon as they reach the core nodes."""

    definite = False
    code = "volume-pending"

    def __init__(self, name: str, site: str) -> None:
        """Make it for volume `name`."""
        super().__init__(
            f"volume {name} is assigned to site {site}, whose heads have not created it yet",
            f"wait until the site is reachable, or give the volume up: xos fs rmvol --force {name}",
        )


class VolumeMoving(TryLater):
    """A volume is paused because it moves to another site, or has just left this metadata server. Nothing was done; mounts ask again by themselves."""

    code = "volume-moving"

    def __init__(self) -> None:
        super().__init__("the volume is moving to another site", "try again soon; `xos fs site VOLUME` shows the progress")


class MoveRefused(XosError):
    """A volume cannot move to that site as things are; the text gives the reason. It stays where it was, and works on."""

    fault = "environment"
    code = "volume-move-refused"


class HomeCutOff(XosError):
    """The user's home is at another site, which this node does not reach. `--files none` runs a job without a home."""

    fault = "environment"
    code = "home-cut-off"

    def __init__(self, site: str) -> None:
        """Make it for a home at `site`; "": at the core nodes."""
        super().__init__(
            f"its metadata is on the {f'heads of site {site}' if site else 'core nodes'}, which do not answer",
            "run without a home by `--files none` or `--files VOLUME:rw`; `xos fs home` chooses the site of a home",
        )


class Untold(TryLater):
    """A change of a volume is done, but the VO's directory cannot be told of it yet, as while most core nodes are away. It hears of it by itself."""

    definite = False
    code = "untold"

    def __init__(self, done: str) -> None:
        """Make it. `done`: what is done."""
        super().__init__(f"{done}, but the VO's directory cannot be told now", "all see it as soon as most core nodes are back; do not repeat it")


class HostileRequest(FsError):
    """A file server was asked for what no honest client sends: a name with a slash, an offset below 0, a message that is none. Nothing was done; it is audited."""

    fault = "peer"
    code: ClassVar[str] = "EINVAL"

    def __init__(self, message: str) -> None:
        """Make it. `message` must not begin with what was sent: the audit writes once a minute what begins alike, and others at once."""
        super().__init__(errno.EINVAL, message)


def errno_of(error: XosError) -> int:
    """Return the errno for a program: from the error's code if that is an errno's name, else what fits its meaning."""
    number = getattr(errno, error.code, None) if error.code.startswith("E") else None
    if isinstance(number, int):
        return number
    return _BY_CODE.get(error.code) or _BY_EXIT_CODE.get(error.exit_code, errno.EIO)


_BY_CODE = {"volume-unknown": errno.ENOENT}
_BY_EXIT_CODE = {69: errno.ETIMEDOUT, 75: errno.EAGAIN, 77: errno.EACCES}


class CapabilityRefused(XosError):
    """A capability or session token is forged, expired, of an older epoch or for something else. Nothing was done; it is audited."""

    fault = "peer"
    code = "capability-refused"
    exit_code = 77


class SignerUnknown(CapabilityRefused):
    """A capability, session token or fence comes from an MRC that the directory does not know, or not yet. Nothing was done; it is audited."""

    code = "signer-unknown"


class SessionEnded(CapabilityRefused):
    """The metadata server has not heard of this client lately, or the clocks of its node and the object server's differ by more than 60 s. Nothing was done; it is audited."""

    code = "session-ended"


class TicketRefused(XosError):
    """A ticket (a user's permission for a node to act for them) is forged, expired, revoked or for another node. Nothing was done."""

    fault = "peer"
    code = "ticket-refused"
    exit_code = 77


class ActorUnknown(XosError):
    """The metadata server knows this actor no more: its ticket has ended or was withdrawn. Nothing was done; show a ticket again."""

    fault = "caller"
    code = "actor-unknown"
    exit_code = 77


class NoFilesHere(XosError):
    """The owner of this node keeps homes on the node itself: it has no files of the grid. Ask another node."""

    fault = "environment"
    code = "no-files-here"


class VolumeUnknown(XosError):
    """There is no such volume in this VO; `xos fs volumes` lists them."""

    fault = "caller"
    code = "volume-unknown"
