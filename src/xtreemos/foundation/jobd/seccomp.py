"""The system call filter of every job, as the `linux.seccomp` section of an OCI configuration. Pure.

A deny list: programs of the node run unchanged, and what is denied is what a job without capabilities could still use against
the kernel (bpf, io_uring, userfaultfd, keyrings), to leave its namespaces (user namespaces, setns, mounts), or to type into
somebody's terminal (TIOCSTI). io_uring would also make a job immovable: CRIU cannot dump its descriptors.
A long allow list was rejected: it takes crun milliseconds to compile and breaks programs with every new libc.
Socket families are the exception, and have an allow list: the rare ones have a long record of flaws (AF_ALG: CVE-2026-31431),
and AF_VSOCK reaches the hypervisor past the network namespace and the firewall.
Source: Docker's default profile for the list of calls.
"""

from __future__ import annotations

from typing import Any

EPERM = 1
ENOSYS = 38
EAFNOSUPPORT = 97
CLONE_NEWUSER = 0x10000000
TIOCSTI = 0x5412
TIOCLINUX = 0x541C
KEYCTL_JOIN_SESSION_KEYRING = 1
SYS_SOCKET, SYS_SOCKETPAIR = 1, 8  # operations of socketcall

SOCKET_FAMILIES = {"AF_UNIX": 1, "AF_INET": 2, "AF_INET6": 10, "AF_NETLINK": 16}
"""The C library, RDMA's libraries and CRIU ask the kernel about interfaces and sockets through netlink."""

# The filter always covers the native system calls. A program of any other architecture is killed unless that one is listed.
ARCHITECTURES = {
    "x86_64": ("SCMP_ARCH_X86_64", "SCMP_ARCH_X86", "SCMP_ARCH_X32"),
    "aarch64": ("SCMP_ARCH_AARCH64", "SCMP_ARCH_ARM"),
}

# ENOSYS where the C library or programs then take another way; EPERM where the answer is simply no.
ABSENT = ("clone3", "io_uring_setup", "io_uring_enter", "io_uring_register", "userfaultfd", "perf_event_open")
REFUSED = (
    # keys of the machine
    "add_key", "request_key",
    # kernel code and kernel life
    "bpf", "init_module", "finit_module", "delete_module", "create_module", "kexec_load", "kexec_file_load", "reboot",
    # mounts and name spaces
    "mount", "umount", "umount2", "mount_setattr", "move_mount", "open_tree", "fsopen", "fsconfig", "fsmount", "fspick",
    "pivot_root", "chroot", "setns", "open_by_handle_at", "name_to_handle_at", "swapon", "swapoff", "quotactl",
    "quotactl_fd",
    # machine-wide state
    "acct", "settimeofday", "clock_settime", "clock_settime64", "clock_adjtime", "adjtimex", "syslog", "lookup_dcookie",
    "nfsservctl", "vhangup", "iopl", "ioperm", "uselib", "fanotify_init",
)  # fmt: skip
FOR_CONTAINERS = (
    "mount", "umount2", "mount_setattr", "move_mount", "open_tree", "fsopen", "fsconfig", "fsmount", "fspick", "pivot_root", "chroot",
    "setns",
)  # fmt: skip
"""Allowed, with user namespaces, to jobs that may run containers. The kernel still refuses them outside a new user namespace."""


def _rule(names: tuple[str, ...], errno: int, *args: dict[str, Any]) -> dict[str, Any]:
    rule: dict[str, Any] = {"names": list(names), "action": "SCMP_ACT_ERRNO", "errnoRet": errno}
    if args:
        rule["args"] = list(args)
    return rule


def _masked(index: int, mask: int, value: int) -> dict[str, Any]:
    """True when `argument & mask == value`."""
    return {"index": index, "value": mask, "valueTwo": value, "op": "SCMP_CMP_MASKED_EQ"}


def _compared(index: int, operator: str, value: int) -> dict[str, Any]:
    return {"index": index, "value": value, "op": f"SCMP_CMP_{operator}"}


def _socket_rules() -> list[dict[str, Any]]:
    """Refuse the other families as a kernel without them does, so that programs fall back.

    A filter cannot read the family in x86's 32-bit socketcall, which any 64-bit program can reach, too. So that call creates
    no socket at all, and a 32-bit x86 program gets sockets only from the direct calls of Linux 4.3.
    """
    allowed = SOCKET_FAMILIES.values()
    others = [_compared(0, "EQ", family) for family in range(max(allowed)) if family not in allowed]
    others.append(_compared(0, "GT", max(allowed)))  # also a family with high bits, which the kernel would cut off
    return [
        *(_rule(("socket", "socketpair"), EAFNOSUPPORT, family) for family in others),
        *(_rule(("socketcall",), EAFNOSUPPORT, _compared(0, "EQ", operation)) for operation in (SYS_SOCKET, SYS_SOCKETPAIR)),
    ]


def seccomp_profile(machine: str, *, containers: bool = False) -> dict[str, Any]:
    """Return the filter for a processor as `uname -m` names it: everything is allowed but what the module's header names."""
    if containers:
        refusals = [_rule(tuple(name for name in REFUSED if name not in FOR_CONTAINERS), EPERM)]
    else:
        refusals = [_rule(REFUSED, EPERM), _rule(("clone", "unshare"), EPERM, _masked(0, CLONE_NEWUSER, CLONE_NEWUSER))]
    return {
        "defaultAction": "SCMP_ACT_ALLOW",
        "architectures": list(ARCHITECTURES.get(machine, ())),
        "syscalls": [
            _rule(ABSENT, ENOSYS),
            *refusals,
            *_socket_rules(),
            # the request is 32 bits wide in the kernel: high bits set by a caller must not slip past the comparison
            _rule(("ioctl",), EPERM, _masked(1, 0xFFFFFFFF, TIOCSTI)),
            _rule(("ioctl",), EPERM, _masked(1, 0xFFFFFFFF, TIOCLINUX)),
            # container init joins a fresh anonymous session keyring; nothing else of keyctl is open
            _rule(("keyctl",), EPERM, _compared(0, "NE", KEYCTL_JOIN_SESSION_KEYRING)),
            _rule(("keyctl",), EPERM, _compared(1, "NE", 0)),
        ],
    }
