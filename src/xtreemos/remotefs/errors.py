"""The errors of copies, mounts and synchronized folders on a machine that is no node."""

from xtreemos.errors import XosError


class UserMountFailed(XosError):
    """sshfs or rclone could not mount or unmount the folder; the message has the reason."""

    fault = "environment"
    code = "user-mount-failed"


class SyncIncomplete(XosError):
    """`xos fs sync` did not merge everything. No version of a file was lost; the same command continues."""

    fault = "environment"
    code = "sync-incomplete"


class TransferIncomplete(XosError):
    """`xos fs cp` did not copy everything; the lines before name the files. The same command resumes the copy."""

    fault = "environment"
    code = "transfer-incomplete"
