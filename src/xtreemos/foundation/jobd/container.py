"""Starting, saving, restoring and burying one container with crun. Knows folders and descriptors; no streams, no states.

crun runs detached and ends when the container runs; its first process is then jobd's child (jobd is a subreaper). Burying is
done by hand: the container is dead, what is left is a small folder of crun's and an empty control group, and another run of
crun per job would cost more than the job.

To save, crun calls CRIU, with `native/preload/criu.c` in it. Both run as root with the group of the job's user: to the grid's files
they are that user then. A restore is a start with another configuration (see `checkpoint_restore.py`).
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import re
import socket
import sys
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from xtreemos.foundation.ipc.frames import CHUNK_BYTES
from xtreemos.foundation.ipc.socketpaths import bind_path
from xtreemos.foundation.ipc.untrusted_sockets import GuestSocket, discard
from xtreemos.foundation.jobd.model import (
    FDS_FROM,
    LINKS_NAME,
    RESET_NAME,
    RESTORE_CONFIG,
    SOFTWARE,
    SYSTEM,
    StartFailed,
    StartRequest,
    Stdio,
)
from xtreemos.foundation.jobd.sealed import SealedProgram

PROGRAM_FD = 15  # the runtime's program in the child
SAFE_FD = 16  # sources of dup2 in the child lie above its targets
COMPLAINT_BYTES = 65536  # more than it ever says
PRELOAD = "libxoscriu.so"  # beside init
DUMP_LOG = "dump.log"  # CRIU's
REFUSAL_NAME = "refusal.log"  # why that library has stopped a save
# The control groups are ours to make. The job's network has nobody in it who could send while it is saved.
CRIU_WORDS = ("--manage-cgroups-mode=ignore", "--network-lock", "skip", "--file-locks", "--tcp-established")
GHOST_BYTES_MAX = 1 << 30  # of a deleted file that is open
NO_PLUGINS = b"/proc/self/fdinfo"
"""A folder without libraries. CRIU's plug-in for CUDA would thaw the job, and a restore would need that plug-in too."""
CRUN_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


@dataclass(frozen=True, slots=True)
class Runtime:
    """crun's program, where it keeps its state, and our native init (used outside to launch crun)."""

    crun: SealedProgram
    init: Path
    state_dir: Path

    def argv(self, request: StartRequest, *, join: Sequence[str], console: str | None) -> list[str]:
        """Return the command line that starts the container of `request`. `join`: v1 group folders."""
        launch = ["--keep", str(FDS_FROM - 1 + _handed_on(request)), *(word for group in join for word in ("--group", group))]
        return self._words(request, launch, ["run", *self.run_options(request, console)])

    def run_options(self, request: StartRequest, console: str | None) -> list[str]:
        """Return the options of `crun run`."""
        run = ["--detach", "--bundle", request.bundle, "--pid-file", str(job_folder(request) / "pid")]
        if console:
            run += ["--console-socket", console]
        if request.restore is not None:
            run += ["--config", f"{request.bundle}/{RESTORE_CONFIG}"]
        if handed_on := _handed_on(request):
            run += ["--preserve-fds", str(handed_on)]
        return run

    def follow(self, request: StartRequest, init: int) -> int:  # noqa: ARG002  # a node without root needs it
        """Return the child of jobd whose end is that of a container which has just started."""
        return init

    def program_fds(self) -> dict[int, int]:
        """Return the descriptors that a command gets beside the job's, by their numbers there."""
        return {PROGRAM_FD: self.crun.open()}

    def save_argv(self, request: StartRequest, images: str, uid: int, pid: int) -> list[str]:
        """Return the command line that saves the container of `request`, whose user is `uid` and init `pid`, and leaves it as it is."""
        # A released node gives the terminal to all processes of the restored job only if the terminal is mounted somewhere.
        console = ["--console", str(pid)] if request.spare and request.stdio is Stdio.PTY else []
        places = ["--image-path", images, "--work-path", str(job_folder(request))]
        return self._words(request, [*console, "--gid", str(uid)], ["checkpoint", "--leave-running", *places, *CRIU_WORDS])

    def exec_argv(self, request: StartRequest, process: Path, pid_file: Path, join: Sequence[str]) -> list[str]:
        """Return the command line that runs a further process in the container of `request`, and waits for its end."""
        groups = [word for group in join for word in ("--group", group)]
        return self._words(request, groups, ["exec", "--process", str(process), "--pid-file", str(pid_file)])

    def _words(self, request: StartRequest, launch: list[str], command: list[str]) -> list[str]:
        log = str(job_folder(request) / "crun.log")
        crun = [*self.crun.words, "--root", str(self.state_dir), "--log", log, "--cgroup-manager", "cgroupfs"]
        return [str(self.init), "--launch", "--program", str(PROGRAM_FD), *launch, "--", *crun, *command, request.container]

    def save_env(self, request: StartRequest, pid: int, reserve_bytes: int) -> dict[str, str]:
        """Return the environment in which crun saves the container of `request`, whose init is `pid`.

        The save fails rather than leave less than `reserve_bytes` free on the disk.
        """
        config = job_folder(request) / "criu.conf"
        mounts = [] if request.spare else msgspec.json.decode(Path(request.bundle, "config.json").read_bytes())["mounts"]
        trees = {*SOFTWARE, *(one["destination"] for one in mounts if "rbind" in one["options"])}
        external = external_mounts(Path(f"/proc/{pid}/mountinfo").read_bytes(), trees)
        config.write_bytes(b"ghost-limit %d\nlibdir %b\n" % (GHOST_BYTES_MAX, NO_PLUGINS) + external)
        for name in DUMP_LOG, REFUSAL_NAME, LINKS_NAME, RESET_NAME:
            config.with_name(name).unlink(missing_ok=True)
        return {
            "PATH": f"{self.crun.folder}:{CRUN_PATH}",
            "LD_PRELOAD": str(self.init.with_name(PRELOAD)),
            "CRIU_CONFIG_FILE": str(config),
            "CRIU_REFUSAL": str(config.with_name(REFUSAL_NAME)),
            "CRIU_LINKS": str(config.with_name(LINKS_NAME)),
            "CRIU_RESET": str(config.with_name(RESET_NAME)),
            "CRIU_JOB_ROOT": f"/proc/{pid}/root",
            "CRIU_JOB_IDS": _ids_of(pid),
            "CRIU_DISK_RESERVE": f"{config.stat().st_dev} {reserve_bytes}",
            "CRIU_REFUSED_COMPONENTS": os.environ.get("CRIU_REFUSED_COMPONENTS", "0"),
            # CRIU archives file systems in memory with tar, whose default format has whole seconds and no attributes.
            "TAR_OPTIONS": "--format=posix --xattrs --sparse-version=0.1 --atime-preserve=system",
        }

    def spawn(self, argv: list[str], fds: Sequence[int], env: dict[str, str] | None = None, *, is_new: bool = False) -> int:
        """Start `argv` with `fds` as 0, 1, 2, ... and crun's program open; return its process id. `fds` stay open here.

        `is_new`: the command makes a new container. crun 1.8 makes the folders above mount points, such as /run/xos, under its umask,
        and under jobd's the job could not enter them.
        """
        raised: list[int] = []
        before = os.umask(0o022 if is_new else 0o077)  # no other thread of jobd makes files
        try:
            given = dict(enumerate(fds)) | self.program_fds()
            raised += [fcntl.fcntl(fd, fcntl.F_DUPFD_CLOEXEC, SAFE_FD) for fd in given.values()]
            actions = [(os.POSIX_SPAWN_DUP2, fd, number) for number, fd in zip(given, raised, strict=True)]
            return os.posix_spawn(argv[0], argv, env or {"PATH": CRUN_PATH}, file_actions=actions, setsid=False)
        except OSError as cause:
            raise StartFailed(f"cannot start {argv[0]}: {cause.strerror}", "see `xos doctor`") from cause
        finally:
            os.umask(before)
            discard(raised[: len(fds)])  # they may be a user's
            for fd in raised[len(fds) :]:
                os.close(fd)

    def bury(self, job: str) -> None:
        """Remove what crun keeps of a dead container."""
        remove_tree(self.state_dir / job)

    def bury_all(self) -> None:
        """Remove everything crun keeps; only when no container lives, at the start of a jobd."""
        with os.scandir(self.state_dir) as entries:
            for entry in list(entries):
                self.bury(entry.name)


def _ids_of(pid: int) -> str:
    """Return the uid, the gid and the further groups of a process, separated by spaces."""
    status = dict(line.partition(b":")[::2] for line in Path(f"/proc/{pid}/status").read_bytes().split(b"\n"))
    return b" ".join([status[b"Uid"].split()[0], status[b"Gid"].split()[0], *status[b"Groups"].split()]).decode()


def _handed_on(request: StartRequest) -> int:
    return 3 if request.stdio is Stdio.FDS else 1 if request.with_stderr_pipe or request.stdio is Stdio.TASKS else 0


@contextlib.contextmanager
def pinned(cores: Sequence[int]) -> Iterator[None]:
    """Let the processes that are started meanwhile inherit this affinity. Cores that jobd has lost since xosd chose them are left out."""
    own = os.sched_getaffinity(0)
    if not (usable := own.intersection(cores)):
        yield
        return
    os.sched_setaffinity(0, usable)
    try:
        yield
    finally:
        os.sched_setaffinity(0, own)


def listen_in(folder: Path, name: str, backlog: int, kind: int = socket.SOCK_SEQPACKET) -> socket.socket:
    """Return a new socket in a folder that a job's sandbox has mounted, to which the job's processes can connect. Raises OSError."""
    (folder / name).unlink(missing_ok=True)
    with GuestSocket(socket.AF_UNIX, kind | socket.SOCK_NONBLOCK) as listener:
        bind_path(listener, folder / name)
        (folder / name).chmod(0o666)
        listener.listen(backlog)
        return listener.dup()


def job_folder(request: StartRequest) -> Path:
    """The folder around a request's bundle: exit.json, crun.log, pid, fifo."""
    return Path(request.bundle).parent


def plumbing(request: StartRequest, given: list[int]) -> tuple[list[int], list[int]]:
    """Return (descriptors for the runtime's 0, 1, 2, ...; our own ends). All are ours to close.

    The last of our ends is always that of the runtime's standard error: without a reader it would die of its first complaint.
    """
    pairs = [os.pipe2(os.O_CLOEXEC) for _ in range(3)]
    if request.stdio is Stdio.PIPES:
        for read_end, _write_end in pairs:
            with contextlib.suppress(OSError):  # over the user's share of pipe memory: the usual 64 KiB work too
                fcntl.fcntl(read_end, fcntl.F_SETPIPE_SZ, CHUNK_BYTES)
    inner = [pairs[0][0], pairs[1][1], pairs[2][1]]
    outer = [pairs[0][1], pairs[1][0], pairs[2][0]]
    if request.stdio is Stdio.PIPES and request.merged:
        os.dup2(inner[1], inner[2], inheritable=False)
        os.close(outer.pop())
    if request.stdio in (Stdio.PIPES, Stdio.SPOOL):
        return inner, outer
    os.close(outer[0])
    os.close(outer[1])
    if request.with_stderr_pipe:
        return [*inner, os.dup(inner[2])], [outer[2]]
    # the runtime changes the owner of what it gets as 0, 1, 2: never give it a caller's file or the machine's /dev/null
    return [*inner, *given], [outer[2]]


def plumbing_of_spare(request: StartRequest, given: list[int], terminal: tuple[int, int] | None, uid: int) -> tuple[list[int], list[int]]:
    """As `plumbing`, for an init that waits already; `terminal`: master and slave. The streams become the user's, as crun makes them: else /dev/stdout could not be opened."""
    if terminal is not None:
        master, slave = terminal
        inner, outer = [slave, os.dup(slave), os.dup(slave)], [master]
        if request.with_stderr_pipe:
            read_end, write_end = os.pipe2(os.O_CLOEXEC)
            inner, outer = [*inner, write_end], [master, read_end]
    elif request.stdio is Stdio.FDS:
        return [*(os.open(os.devnull, os.O_RDWR | os.O_CLOEXEC) for _ in range(FDS_FROM)), *given], []
    else:
        inner, outer = plumbing(request, given)
    for fd in inner:
        os.fchown(fd, uid, uid)
    return inner, outer


def read_pid(folder: Path) -> int:
    """Process id of the container's first process, as crun wrote it."""
    return int((folder / "pid").read_text())


def complaint(stderr: int, status: int) -> str:
    """Why a runtime did not start its container, in one line: its last words in the pipe `stderr`, and how it ended."""
    os.set_blocking(stderr, False)
    try:
        lines = os.read(stderr, COMPLAINT_BYTES).decode(errors="replace").strip().splitlines()
    except BlockingIOError:  # it said nothing, and something of the container still has the pipe
        lines = []
    code = os.waitstatus_to_exitcode(status)
    end = f"exit code {code}" if code >= 0 else f"killed by signal {-code}"
    return f"{lines[-1][:300]} ({end})" if lines else f"the container runtime gave no reason ({end})"


def external_mounts(mountinfo: bytes, trees: Iterable[str] = SOFTWARE) -> bytes:
    """Return the lines of CRIU's configuration for a job's overlays, and for the mounts below its folders. crun declares only binds."""
    places = {row.split(b" ")[4] for row in mountinfo.split(b"\n") if row}
    below = tuple(f"{folder}/".encode() for folder in trees)
    # The kernel escapes white space with a backslash, and CRIU 4.2 misreads quoted values in a file of several lines.
    plain = sorted(place for place in places if place.startswith(below) and set(place).isdisjoint(b'\\"#]\r\v\f'))
    lines = [b"external mnt[%b]:below%d\n" % (place, number) for number, place in enumerate(plain)]
    # A released node that restores mounts has a bind in place of each overlay, which crun knows by its path.
    of_overlays = {row.split(b" ")[4] for row in mountinfo.split(b"\n") if b" - overlay " in row}
    overlays = (place for place in map(str.encode, SYSTEM) if place in of_overlays)
    return b"".join([*lines, *(b"external mnt[%b]:%b\n" % (place, place) for place in overlays)])


def remove_tree(folder: Path) -> None:
    """Remove a folder that only root writes to; absent is fine; shutil would bring in every compressor."""
    if not folder.is_dir():
        return
    with os.scandir(folder) as entries:
        for entry in list(entries):
            if entry.is_dir(follow_symlinks=False):
                remove_tree(Path(entry.path))
            else:
                os.unlink(entry.path)
    folder.rmdir()


class Console:
    """The socket on which crun hands over the terminal's master end."""

    def __init__(self, path: Path) -> None:
        self.path = str(path)
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_CLOEXEC)
        path.unlink(missing_ok=True)
        bind_path(self._listener, path)
        self._listener.listen(1)
        self._listener.setblocking(False)

    def receive(self) -> int:
        """Return the master end; call after crun ended well. Raises StartFailed when it was not sent."""
        try:
            connection, _ = self._listener.accept()
        except BlockingIOError as cause:
            raise StartFailed("the container runtime sent no terminal") from cause
        with connection:
            connection.setblocking(False)
            _, ancillary, _, _ = connection.recvmsg(4096, socket.CMSG_SPACE(16), socket.MSG_CMSG_CLOEXEC)
        for level, kind, data in ancillary:
            if level == socket.SOL_SOCKET and kind == socket.SCM_RIGHTS:
                return int.from_bytes(data[:4], "little")
        raise StartFailed("the container runtime sent no terminal")

    def close(self) -> None:
        """Close and remove the socket."""
        self._listener.close()
        Path(self.path).unlink(missing_ok=True)


# -- CRIU's errors in a user's terms ---------------------------------------------------------------------------------------
# Its messages (here those of 4.2) name options that `xos` does not have, and numbers that mean nothing to a user.

MESSAGE_CHARS_MAX = 400
OWNERS_LOG = "/var/log/xtreemos/jobd.log"
OWN_SOURCES = ("images", "memory", "amx")
"""Our code in and around CRIU reports in CRIU's format, with one of these words in place of a source file."""
REWORDED_LATER = (
    r"File .+ has bad (size|build-ID)|Can't open file .+ on restore: (No such file or directory|Not a directory|Permission denied)"
)
"""xosd rewords these with the node's name, and nodes of all releases decide by them: see `node/checkpoint/image/program_copies.py`."""

_CLOSE_IT = "it can be saved once it has closed that"
_LATER = "try again"

CRIU_ERRORS = (
    # The machine. xosd recognises the first reason by its last words.
    (r"No space left on device", "its state cannot be written: No space left on device", "the node's owner can free some space"),
    (r"Disk quota exceeded", "its files exceed your quota on the node", "remove some of your files in /tmp there"),
    (r"Cannot allocate memory", "there is not enough memory to copy its state", "try again when the node has more free memory"),
    (r"Too many open files|Too big FD number", "it has more files open than the node allows", "the node's owner can raise that limit"),
    # Files
    (
        r"Can't create link remap for (.+)\. Use",
        "it uses {0}, which was removed or renamed, and no other name of that file was found nearby",
        _CLOSE_IT,
    ),
    (r"Can't dump ghost file (.+) of \d+ size", "it uses the deleted file {0}, which is too large to be saved", _CLOSE_IT),
    (r"Unaccessible path opened", "another program has just replaced a file that it uses", _LATER),
    (
        r"Can't dump that handle",
        "it has an inotify watch on a file whose path cannot be found, such as a system file that was replaced",
        "it can be saved once it has removed that watch",
    ),
    (
        r"Can't lookup mount=\d+ for fd=-3 path=(.+)",  # -3 stands for a mapping
        "it has mapped a file on a mount outside the job, as some kernels report for a node that runs from an overlay ({0})",
        "run it on another node",
    ),
    (r"Can't lookup mount=\d+ for fd=-?\d+ path=(.+)", "it uses {0}, a message queue or a file on a mount outside the job", _CLOSE_IT),
    (r"overmounted mounts.* path=(.+)", "it uses {0}, which a later mount hides", _CLOSE_IT),
    (r"Can't dump file \d+ of that type \[\d+\] \(anon (?:anon_inode:)?\[?([^])]+)", "it has a descriptor of the kind {0}", _CLOSE_IT),
    (r"Can't dump file \d+ of that type", "it has a device or a special file open", _CLOSE_IT),
    (r"Can't handle non-regular mapping|Unsupported mapping found", "it has mapped a device or a buffer of the kernel", _CLOSE_IT),
    (r"packetized mode for pipes", "it has a pipe in packet mode", _CLOSE_IT),
    (r"Can't dump tmpfs content", "its files in memory, such as those in /dev/shm, cannot be archived", _LATER),
    (r"File (.+) has bad mode", "the type or mode of /{0} has changed", "put the old file back"),
    (r"Can't open file (.+) on restore: (.+)", "/{0} cannot be opened: {1}", "check that file, and try again"),
    (r"Can not set (?:flock|posix lock)", "another program holds one of its file locks", "try again when that program has finished"),
    # Sockets
    (r"In-flight connection|in-flight socket", "it has a connection that it has not accepted yet", _LATER),
    (r"Unsupported proto 262 ", "it has a Multipath TCP socket", "start a Go program with GODEBUG=multipathtcp=0"),
    (r"Unsupported proto|Unsupported socket (?:family|type)|Unknown socket|Only stream, dgram and raw", "it has a socket of a kind that cannot be saved", _CLOSE_IT),
    (r"corked dgram socket", "it has a UDP socket with an unfinished datagram", _LATER),
    (r"Control messages in queue", "it has unread control messages in a socket", _LATER),
    (r"netlink: The socket has data to read", "it has unread messages in a netlink socket", _LATER),
    (r"[Ee]xternal socket|half of stream unix connection", "it is connected to a Unix socket outside the job", _CLOSE_IT),
    (
        r"Can't bind inet socket.*Cannot assign requested address",
        "it has a socket that is bound to the address of the node on which it was saved",
        "continue it on that node, or let the program bind to 0.0.0.0 or localhost",
    ),
    (r"Can't bind inet socket.*Address already in use", "one of its ports is in use", _LATER),
    # Processes
    (r"Can't dump nested (\w+) namespace", "one of its processes has its own {0} namespace", "it can be saved once that process has ended"),
    (r"Zombies with threads|Zombie thread", "the main thread of one of its processes has ended before the others", "it can be saved once that process has ended"),
    (r"unsupported stop signal|Individually stopped threads", "one of its processes is stopped", "continue that process, and try again"),
    (r"running in 32-bit mode|with LDT descriptors", "it runs a 32-bit program", "use a 64-bit build"),
    (r"Sysv shmem \w+ with .*hole", "it has unmapped a part of a System V segment", "it can be saved once it has detached that segment"),
    (r"cpu: |FPU feature", "the node's processor lacks features that it uses", "use a node with the same kind of processor"),
)  # fmt: skip
"""Rows of (pattern of CRIU's message, reason, remedy). The first match counts, and its groups fill the reason."""


def _first_error(log: Iterable[str]) -> tuple[str, str]:
    """Return the source and the text of the first error in a log, since the others follow from it; ("", "") if it has none."""
    for line in log:
        _before, found, said = line.partition("Error (")
        if found:
            source, _bracket, text = said.partition("): ")
            return source, "".join(filter(str.isprintable, text.strip()[:MESSAGE_CHARS_MAX]))
    return "", ""


def _explain(source: str, text: str, *, job: str) -> str:
    """Return the reason and the remedy for a `_first_error`. `job`: the attempt, as jobd's log names it."""
    if source in OWN_SOURCES or re.match(REWORDED_LATER, text):
        return text
    for pattern, reason, remedy in CRIU_ERRORS:
        if found := re.search(pattern, text):
            return f"{reason.format(*found.groups())}; {remedy}"
    return (
        f"CRIU has failed for a reason that XtreemOS cannot explain; the node's owner finds its message under {job} in {OWNERS_LOG}"
    )


def criu_complaint(job: str, log: Iterable[str], otherwise: str = "") -> str:
    """Return why CRIU gave up, for the job's user. Its own words, or `otherwise`, go to jobd's log, which outlasts the job's folder."""
    source, text = _first_error(log)
    with contextlib.suppress(OSError):  # a full disk must not keep the job frozen
        print(f"jobd: CRIU has failed for {job}: {text or otherwise or 'it gave no reason'}", file=sys.stderr, flush=True)
    return _explain(source, text, job=job)
