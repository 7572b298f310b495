"""Detects processes that have exited or are exiting, and reaps children. Imports only `os`: the supervisor must stay tiny."""

from __future__ import annotations

import os
from collections.abc import Iterator

_KILLED = 1 << 8  # SIGKILL in a mask of signals
_BRIEF_NS = 100_000  # a thread that was given a processor for less may still be at what it did before, in the kernel
_STOPPED = 1 << 18  # SIGSTOP, which only the kernel's own threads can ignore


def is_ending(pid: int) -> bool:
    """Whether a process does nothing of its own any more: it has ended, or was killed, though the kernel may still hold a thread of it.

    Such a thread may wait for what only the process's successor can bring about (see `xtreemfs.client.takeover`).
    """
    try:
        facts = status_fields(pid)
    except (FileNotFoundError, ProcessLookupError):
        return True
    return facts["State"].split()[0] in {"Z", "X"} or bool(int(facts["SigPnd"], 16) & _KILLED)


def status_fields(tid: int) -> dict[str, str]:
    """Return the lines of a thread's `status` by their names. ProcessLookupError, FileNotFoundError: it is gone."""
    with open(f"/proc/{tid}/status", encoding="utf-8", errors="replace", newline="\n") as file:
        return dict(line.split(":", 1) for line in file)


def stat_fields(pid: int) -> list[str]:
    """Return what the kernel's `stat` of a process says behind its name: the state first. ProcessLookupError, FileNotFoundError: it is gone.

    A mount's event loop must use `status_fields` instead. Since Linux commit 6650527444da this read waits for an execve of the
    process, and before e780259b54e6 execve waits meanwhile for the mount to flush its close-on-exec files.
    """
    with open(f"/proc/{pid}/stat", encoding="utf-8", errors="replace") as file:
        return file.read().rpartition(")")[2].split()


def run_ns(tid: int) -> int:
    """Return how long a thread has had a processor, as of the last tick, or of when it paused; -1: it is gone."""
    try:
        with open(f"/proc/{tid}/schedstat", encoding="ascii") as file:
            return int(file.read().split()[0])
    except (FileNotFoundError, ProcessLookupError):
        return -1


def has_run(tid: int, since_ns: int) -> bool:
    """Whether a thread has run on since `run_ns` said that, and not just begun to. True also where the kernel does not count it."""
    ran_ns = run_ns(tid) - since_ns
    return since_ns <= 0 or ran_ns < 0 or ran_ns >= _BRIEF_NS or (ran_ns > 0 and not _is_ready(tid))


def waits_in_kernel(tid: int) -> bool:
    """Whether a thread waits for something that is not to be interrupted, such as a page of a file."""
    return _state(tid) == "D"


def _is_ready(tid: int) -> bool:
    """Whether a thread has a processor, or only waits for one."""
    return _state(tid) == "R"


def _state(tid: int) -> str:
    try:
        return status_fields(tid)["State"].split()[0]
    except (FileNotFoundError, ProcessLookupError):
        return ""


def start_ticks(pid: int) -> int | None:
    """Start time of a process in clock ticks after boot; None if it is gone or a zombie."""
    try:
        fields = stat_fields(pid)
    except (FileNotFoundError, ProcessLookupError):
        return None
    return None if fields[0] in {"Z", "X"} else int(fields[19])


def machine_life() -> str:
    """Return a word that changes when all processes of this machine have ended: at a reboot, or at the restart of its container."""
    with open("/proc/sys/kernel/random/boot_id", encoding="ascii") as file:
        return f"{file.read().strip()}.{start_ticks(1) if os.access('/proc/1/stat', os.R_OK) else None}"


def began_s(tid: int) -> float:
    """When the process of a thread began, in seconds of CLOCK_BOOTTIME; 0 if that is not to be seen."""
    try:
        ticks = [start_ticks(int(thread)) for thread in os.listdir(f"/proc/{tid}/task")]
    except FileNotFoundError:
        return 0.0
    return min((one for one in ticks if one is not None), default=0) / os.sysconf("SC_CLK_TCK")


def is_exiting(pid: int) -> bool:
    """Whether a process is ending, by itself or killed: what the kernel does for it now, such as closing its files, nobody hears of. 0, one that is not seen here: no."""
    if not pid:
        return False
    try:
        facts = status_fields(pid)
    except (FileNotFoundError, ProcessLookupError):
        return True
    # A thread gives up its memory before it closes its files (do_exit in kernel/exit.c). The kernel's own threads never have any.
    return "VmSize" not in facts and not int(facts["SigIgn"], 16) & _STOPPED


def ended_children() -> Iterator[tuple[int, int]]:
    """Reap every child that has ended, without waiting: (pid, wait status) of each, orphans that came to us included.

    One is reaped only when the one before was dealt with, so that who is asked in between may look it up.
    """
    while True:
        try:
            pid, status = os.waitpid(-1, os.WNOHANG)
        except ChildProcessError:
            return
        if pid == 0:
            return
        yield pid, status
