"""Takes Linux's own calls from the Python that imports it at start-up, as a sitecustomize would; `kits.foreign` installs it.

`like_macos` and `like_android` follow those systems' manuals. The kernel stays Linux, and programs such as `ps` see all of it.
"""

# mypy: ignore-errors
import builtins
import ctypes
import errno
import fcntl
import io
import os
import re
import resource
import select
import signal
import socket
import struct
import sys
import termios
import time

LINUX_NAMES = {
    os: r"memfd_create|pidfd_open|P_PIDFD|MFD_.*|RWF_.*|EFD_.*|eventfd.*|copy_file_range|splice|pipe2|.*xattr|sched_.etaffinity|waitid"
    r"|posix_fa.*|POSIX_FADV_.*|fdatasync|.etres.id|getrandom|setns|unshare|O_(PATH|TMPFILE|NOATIME|DIRECT|LARGEFILE)",
    socket: r"SOCK_(CLOEXEC|NONBLOCK)|MSG_(CMSG_CLOEXEC|NOSIGNAL|MORE)|SO_(PEERCRED|PASSCRED|DOMAIN|PROTOCOL|MARK|BINDTODEVICE)"
    r"|TCP_(KEEPIDLE|USER_TIMEOUT|QUICKACK|CORK|INFO|CONGESTION)|AF_(NETLINK|PACKET)|NETLINK_.*|SCM_CREDENTIALS",
    signal: r"pidfd_send_signal|sigtimedwait|sigwaitinfo|SIG(RTMIN|RTMAX|PWR|STKFLT|POLL|CLD)",
    select: r"e?poll|E?POLL.*",
    time: r"CLOCK_(BOOTTIME|TAI)",
    termios: r"TC[GS]ETS.?|TIOCINQ",
    fcntl: r"F_.*(SEAL|PIPE_SZ|OFD|LEASE).*|FICLONE.*",
    resource: r"prlimit|RLIMIT_(MSGQUEUE|NICE|RTPRIO|RTTIME|SIGPENDING)",
    errno: r"EUCLEAN|EREMOTEIO|ENOKEY|EKEY.*|ENONET|EBADFD",
}
LINUX_FUNCTIONS = r"fallocate|mallopt|malloc_trim|prctl|statx|renameat2|memfd_create|setns|unshare|syncfs|sync_file_range|inotify.*"


def _error(number):
    return OSError(number, os.strerror(number))


def _hide(pattern, number):
    """Let paths that match fail with this errno."""

    class Guarded:  # no function, which a class attribute would bind
        def __init__(self, real):
            self.real = real

        def __call__(self, *words, **how):
            if words and isinstance(words[0], str | bytes | os.PathLike) and re.match(pattern, os.fsdecode(words[0])):
                if self.real.__name__ == "access":
                    return False
                raise _error(number)
            return self.real(*words, **how)

    for name in ("open", "stat", "lstat", "listdir", "scandir", "readlink", "access", "mkdir"):
        guarded = Guarded(getattr(os, name))
        setattr(os, name, guarded)
        for able in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
            able.update([guarded] if guarded.real in able else [])
    builtins.open = io.open = Guarded(io.open)


def _restrict_libc(missing):
    """A system call by number ends the process, as Android's filter may."""
    find = ctypes.CDLL.__getitem__

    def restricted(library, name):
        if re.fullmatch(missing, name):
            raise AttributeError(name)
        return (lambda *_: os.abort()) if name == "syscall" else find(library, name)

    ctypes.CDLL.__getitem__ = restricted


def _bsd_sockets():
    """No SOCK_SEQPACKET; LOCAL_PEERCRED and LOCAL_PEERPID; buffers of 8 KiB, so that messages arrive in pieces."""
    make, option, peercred = socket.socket.__init__, socket.socket.getsockopt, socket.SO_PEERCRED

    def init(self, *words, **how):
        make(self, *words, **how)
        if self.type == socket.SOCK_SEQPACKET:
            self.close()
            raise _error(errno.EPROTONOSUPPORT)
        if self.family == socket.AF_UNIX:
            self.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)  # Linux doubles it

    def getsockopt(self, level, name, *size):
        if self.family != socket.AF_UNIX or level:
            return option(self, level, name, *size)
        pid, uid, gid = struct.unpack("iII", option(self, socket.SOL_SOCKET, peercred, 12))
        return {1: struct.pack("IIh16I", 0, uid, 1, *[gid] * 16), 2: pid}[name]

    socket.socket.__init__, socket.socket.getsockopt = init, getsockopt
    socket.TCP_KEEPALIVE = socket.TCP_KEEPIDLE


def like_macos():
    _bsd_sockets()
    _restrict_libc(LINUX_FUNCTIONS)
    _hide(r"/(proc|sys|run/user|dev/shm)(/|$)", errno.ENOENT)
    for module, pattern in LINUX_NAMES.items():
        for name in list(filter(re.compile(pattern).fullmatch, vars(module))):
            delattr(module, name)
    del sys.modules["selectors"]  # it has chosen epoll
    signal.SIGUSR1, signal.SIGUSR2 = signal.SIGUSR2, signal.SIGUSR1  # other numbers than the node's
    limit = resource.getrlimit
    resource.getrlimit = lambda number: limit(number if number < 10 else -1)


def like_android():
    sys.getandroidapilevel = lambda: 24
    _restrict_libc("memfd_create|statx|renameat2")
    _hide(r"/(tmp|sys|run/user|dev/shm|proc/(stat|loadavg|uptime|sys|([\w-]+/)?net))(/|$)", errno.EACCES)
    os.memfd_create = os.pidfd_open = lambda *_: os.abort()
