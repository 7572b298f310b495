"""The sandbox of a job: an OCI bundle for crun made out of a `SandboxSpec`.

`bundle_config` is pure; `probe_system` looks at the machine once per node; `write_bundle` makes the folder that jobd starts.

What a job sees: the machine's programs and libraries read-only, its own /tmp, /run and /dev (with the GPUs that it has booked), its home and working folders, its
own PID, mount, IPC, UTS, network and cgroup namespaces, no capability, no way to gain one, the filter of `seccomp`, a filter for devices.
There is **no user namespace**: a grid user has a uid of its own per VO and node, which keeps people apart, and a job is refused to
make user namespaces of its own unless it has `containers`. PID 1 is `native/init.c`; the job is its child (see there why).
A job may write to the FIFO of its own init: what comes through it is the job's word about itself, never more.

Layout of a job's folder: `bundle/` (config.json, rootfs/), `fifo/events`, later `exit.json`, `crun.log`, `spool/`.
"""

from __future__ import annotations

import enum
import os
import stat
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import msgspec

from xtreemos.errors import UsageError
from xtreemos.foundation.gpus import Device
from xtreemos.foundation.jobd import model
from xtreemos.foundation.jobd.model import FDS_FROM, FIFO_NAME, PARK_NAME, SOFTWARE
from xtreemos.foundation.jobd.seccomp import seccomp_profile
from xtreemos.foundation.network.resolver import ResolverFile, find_resolver
from xtreemos.foundation.util.argument_encoding import bytes_of

INNER_INIT = "/run/xos/init"
INNER_FIFO_DIR = "/run/xos/events"
OOM_SCORE = 300  # the node's own processes outlive its jobs
TMP_BYTES = 2 << 30
MACHINE = os.uname().machine

_MASKED = (
    "/proc/acpi", "/proc/kcore", "/proc/keys", "/proc/latency_stats", "/proc/timer_list", "/proc/sched_debug", "/proc/scsi",
    "/sys/firmware", "/sys/devices/virtual/powercap",
)  # fmt: skip
_USUAL_DEVICES = (
    (1, 3),
    (1, 5),
    (1, 7),
    (1, 8),
    (1, 9),
    (5, 0),
    (5, 2),
    (136, None),
)  # null zero full random urandom tty ptmx pts/*
_READ_ONLY = ("/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger")
_ANY_LOCKED = {"type": "RLIMIT_MEMLOCK", "soft": 2**64 - 1, "hard": 2**64 - 1}
SYSTEM = model.SYSTEM
FOLDERS_NOTE, MOUNTS_NOTE = "xtreemos.system.folders", "xtreemos.system.mounts"
"""Annotations of a bundle: the machine's system folders, and how many of the first mounts make them up."""
RUN_LINKS = (("/var/run", "/run"), ("/var/lock", "/run/lock"))

RLIMITS = {
    "RLIMIT_CPU": 0, "RLIMIT_FSIZE": 1, "RLIMIT_DATA": 2, "RLIMIT_STACK": 3, "RLIMIT_CORE": 4, "RLIMIT_NPROC": 6,
    "RLIMIT_NOFILE": 7, "RLIMIT_MEMLOCK": 8, "RLIMIT_AS": 9,
}  # fmt: skip


class BadSandbox(UsageError):
    """A sandbox was described that cannot be: the text names the part. Nothing was made."""

    code = "bad-sandbox"


class Way(enum.Enum):
    """How a sandbox shows a system folder, or a mount in one."""

    OVERLAY = enum.auto()
    BIND = enum.auto()
    EMPTY = enum.auto()
    """A directory that holds only the mount points of the mounts below it."""
    MASK = enum.auto()
    """An empty directory or /dev/null, whichever fits."""


@dataclass(frozen=True, slots=True)
class SystemTree:
    """What of the machine every job sees: `folders` read-only, `links` (path, target) and `devices` made again.

    With `source`, the folders are those of the image that is mounted there, and `files` are those of them that are regular files.
    `of_node` are then further folders, which the machine supplies.
    """

    folders: tuple[str, ...]
    links: tuple[tuple[str, str], ...]
    devices: tuple[Device, ...] = ()
    source: str = ""
    files: tuple[str, ...] = ()
    of_node: tuple[str, ...] = ()
    empty: str = ""
    """An empty folder, which overlays need as a second layer. Without it, the machine's folders are plain binds."""
    ways: tuple[tuple[str, Way], ...] = ()
    """With `empty`: the mounts that make up the machine's folders, outer ones first (see `host_sockets.py`)."""

    @property
    def of_machine(self) -> tuple[str, ...]:
        """The folders that do not come from an image."""
        return self.of_node if self.source else self.folders


class Submounts(enum.Enum):
    """Which mounts below a bind a job sees: those that exist at its start, or later ones too. The value is the propagation."""

    PRESENT = "rprivate"
    FOLLOWED = "rslave"


@dataclass(frozen=True, slots=True)
class Bind:
    """A host path shown inside. `target` None: at the same path."""

    source: str
    target: str | None = None
    writable: bool = True
    submounts: Submounts | None = None
    """Set only for a folder of the node's owner."""


@dataclass(frozen=True, slots=True)
class SandboxSpec:
    """One job's sandbox. Paths are absolute; `argv` non-empty; `rlimits` rows of (RLIMIT_X, soft, hard), -1 is unlimited.
    `argv`, `env` and `cwd` are texts of `foundation.util.argument_encoding`.

    `home` must exist on the host and is shown writable at the same path. `netns` None is a network with nothing but loopback.
    `terminal` is (rows, columns) or None. `stderr_apart`: beside the terminal
    jobd gives a pipe for standard error. `stdio_fds`: jobd passes the caller's own descriptors. `input`: a file in the sandbox,
    and the offset from which the program reads it as its standard input. `serves_tasks`: init starts `argv`
    once for each order of jobd's, and not before (the tasks of an array). `outlives`: the job lives as long as any of its processes.
    `shown`: outputs that the caller has on a terminal. `root` is a folder that `make_root` made, for jobs of one
    user in one VO only (mount points stay in it, and tell names); None: one of the job's own. `cwd` missing inside: the
    program is not started; with `own_folder` it starts in a new folder below `cwd`, which is made, and goes at the end if it is empty. `hidden` paths show as empty. `nice` below 0 needs a privilege no job has: 0 then.
    """

    uid: int
    gid: int
    hostname: str
    argv: tuple[str, ...]
    env: tuple[tuple[str, str], ...]
    home: str
    cwd: str
    fifo_dir: str
    init_path: str
    cgroup_path: str
    system: SystemTree
    groups: tuple[int, ...] = ()
    umask: int = 0o022
    nice: int = 0
    rlimits: tuple[tuple[str, int, int], ...] = ()
    ignored_signals: tuple[int, ...] = ()
    terminal: tuple[int, int] | None = None
    stderr_apart: bool = False
    own_folder: bool = False
    same_folder: bool = False
    """With `own_folder`: the folder of an earlier attempt is used again."""
    keep_folder: bool = False
    """With `own_folder`: the folder stays even if it is empty, and a later attempt then uses it."""
    file_timeouts: bool = False
    """The start does not wait for the servers of `cwd`."""
    stdio_fds: bool = False
    input: tuple[str, int] | None = None
    serves_tasks: bool = False
    outlives: bool = False
    has_grace: bool = False
    """The other processes get time to handle a SIGTERM that has killed the program, as the steps of a batch script need."""
    lingers: bool = False
    """The job is an ssh session, whose background processes outlive its connection."""
    check: tuple[str, float] | None = None
    """A health check: a command of sh, and every how many seconds."""
    shown: tuple[int, ...] = ()
    root: str | None = None
    work: tuple[Bind, ...] = ()
    userdb_dir: str | None = None
    netns: str | None = None
    hidden: tuple[str, ...] = ()
    tmp_bytes: int = TMP_BYTES
    beside: tuple[tuple[str, str], ...] = ()
    """Namespaces of another job that it joins, rows of (kind, path); one of them is that of the processes."""
    containers: bool = False
    """The job may create user namespaces and mount in them. Nothing covers its /proc, or the kernel would refuse it a new one."""
    locks_memory: bool = False
    """RLIMIT_MEMLOCK is unlimited. Locked pages still count against the limits of the job's control groups."""
    oom_score: int = OOM_SCORE
    allows_root: bool = False
    is_spare: bool = False
    """Its init waits for jobs (see `spare_of`)."""

    def __post_init__(self) -> None:
        if not self.argv or any(b"\0" in bytes_of(word) for word in (*self.argv, self.cwd)):
            raise BadSandbox("a job needs a program", "give PROG [ARG]...")
        for path in (self.home, self.fifo_dir, self.init_path, self.root or "/", *[bind.source for bind in self.work]):
            if not path.startswith("/") or "\0" in path or "/../" in f"{path}/":
                raise BadSandbox(f"{path[:80]!r} is not an absolute path without ..")
        for name, _, _ in self.rlimits:
            if name not in RLIMITS:
                raise BadSandbox(f"unknown resource limit {name[:40]!r}")
        if self.uid == 0 and not self.allows_root:
            raise BadSandbox("a job never runs as root", "log in as a member of the VO")


def mount(kind: str, target: str, *options: str, source: str | None = None) -> dict[str, Any]:
    """Return an entry of `mounts`."""
    return {"destination": target, "type": kind, "source": source or kind, "options": list(options)}


def bind(source: str, target: str, *, writable: bool = False) -> dict[str, Any]:
    """Show a host path. Without a word on propagation it is as private as all of the container's mounts are (crun's default)."""
    return mount("bind", target, "bind", "nosuid", "nodev", "rw" if writable else "ro", source=source)


def _system_mounts(system: SystemTree) -> list[dict[str, Any]]:
    """Show the machine's system folders read-only."""
    if not system.empty:
        recursive = ("rbind", "rro", "rnosuid", "rnodev")
        return [
            mount("bind", path, *recursive, source=path) if path in SOFTWARE else bind(path, path) for path in system.of_machine
        ]
    return [_system_mount(path, way, system.empty) for path, way in _shown_ways(system) if way is not Way.MASK]


def _shown_ways(system: SystemTree) -> list[tuple[str, Way]]:
    shown = tuple(f"{folder}/" for folder in system.of_machine)
    return [(path, way) for path, way in system.ways if f"{path}/".startswith(shown)]


def _system_mount(path: str, way: Way, empty: str) -> dict[str, Any]:
    if way is Way.OVERLAY:
        return mount("overlay", path, "nosuid", "nodev", "ro", "xino=off", f"lowerdir={path}:{empty}")
    return bind(path, path) if way is Way.BIND else mount("tmpfs", path, "nosuid", "nodev", "mode=755", "size=64k")


def _bind_work(one: Bind, target: str) -> dict[str, Any]:
    if one.submounts is None:
        return bind(one.source, target, writable=one.writable)
    access = () if one.writable else ("rro",)
    return mount("bind", target, "rbind", *access, "rnosuid", "rnodev", one.submounts.value, source=one.source)


def _with_propagation(config: dict[str, Any]) -> dict[str, Any]:
    """Let later mounts reach the binds that follow them, and no others: a later mount is writable even below a read-only bind."""
    if any("rslave" in one["options"] for one in config["mounts"]):
        config["linux"]["rootfsPropagation"] = "rslave"
        for one in config["mounts"]:
            if one["type"] == "bind" and not {"rslave", "rprivate"} & set(one["options"]):
                # For crun, "rprivate" would also make a plain bind recursive.
                one["options"].append("rprivate" if "rbind" in one["options"] else "private")
    return config


def _mounts(spec: SandboxSpec, resolver: ResolverFile | None) -> list[dict[str, Any]]:
    quiet = ("nosuid", "nodev", "noexec")
    image = spec.system.source
    mounts = _system_mounts(spec.system)  # first: see MOUNTS_NOTE
    mounts += [bind(image + path, path) for path in spec.system.folders if image]
    mounts += [
        mount("proc", "/proc", *quiet),
        mount("tmpfs", "/dev", "nosuid", "strictatime", "mode=755", "size=65536k"),
        mount("devpts", "/dev/pts", "nosuid", "noexec", "newinstance", "ptmxmode=0666", "mode=0620"),
        mount("tmpfs", "/dev/shm", *quiet, "mode=1777", f"size={spec.tmp_bytes}"),  # noqa: S108  # the job's own
        mount("mqueue", "/dev/mqueue", *quiet),
        mount("sysfs", "/sys", *quiet, "ro"),
        # The job's own group only: runtimes size their heaps and thread pools by its limits.
        mount("cgroup", "/sys/fs/cgroup", *quiet, "ro"),
        mount("tmpfs", "/run", "nosuid", "nodev", "mode=755", "size=64m"),
        bind(spec.init_path, INNER_INIT),
        bind(spec.fifo_dir, INNER_FIFO_DIR, writable=True),
    ]
    if spec.userdb_dir:
        mounts.append(bind(spec.userdb_dir, "/run/systemd/userdb"))
    if resolver:
        mounts.append(bind(resolver.source, resolver.place))  # after the tmpfs on /run, which would cover it
    binds = {(one.target or one.source): one for one in (Bind(spec.home), *spec.work)}
    own = [place for place in ("/tmp", "/var/tmp") if place not in binds]  # noqa: S108  # the job's own, where it is given none
    mounts += [mount("tmpfs", place, "nosuid", "nodev", "mode=1777", f"size={spec.tmp_bytes}") for place in own]
    # outer folders first: a bind below another must not be covered by it
    mounts += [_bind_work(one, target) for target, one in sorted(binds.items())]
    return mounts


def with_devices(spec: SandboxSpec, devices: tuple[Device, ...]) -> SandboxSpec:
    """Return the sandbox with further devices."""
    return replace(spec, system=replace(spec.system, devices=(*spec.system.devices, *devices)))


def spare_of(spec: SandboxSpec) -> SandboxSpec:
    """Return the sandbox of a job without the job: all with the same one can run in it, one after the other. It has no name, folder or network yet."""
    return SandboxSpec(
        uid=spec.uid, gid=spec.gid, groups=spec.groups, hostname=spec.hostname, home=spec.home, init_path=spec.init_path, system=spec.system, root=spec.root,
        work=spec.work, userdb_dir=spec.userdb_dir, hidden=spec.hidden, tmp_bytes=spec.tmp_bytes, argv=("",), env=(), cwd="/", fifo_dir="/", cgroup_path="", is_spare=True,
        containers=spec.containers, locks_memory=spec.locks_memory, oom_score=spec.oom_score,
    )  # fmt: skip


def order_of(spec: SandboxSpec) -> bytes:
    """Return what makes the init of a spare sandbox that of this job."""
    argv = _init_argv(spec)
    words = (str(len(argv)), *argv, *map("=".join, spec.env), "")
    return b"\0".join(map(bytes_of, words)) if "\0" in "".join(words) else "\0".join(words).encode()


def _init_argv(spec: SandboxSpec) -> list[str]:
    if spec.is_spare:
        return [INNER_INIT, "--park", f"{INNER_FIFO_DIR}/{PARK_NAME}", f"{INNER_FIFO_DIR}/{FIFO_NAME}"]
    argv = [INNER_INIT, "--fifo", f"{INNER_FIFO_DIR}/{FIFO_NAME}", "--umask", f"{spec.umask & 0o777:o}"]
    argv += ["--own-folder"] if spec.own_folder else []
    argv += ["--same-folder"] if spec.same_folder else []
    argv += ["--keep-folder"] if spec.keep_folder else []
    argv += ["--file-timeouts"] if spec.file_timeouts else []
    argv += ["--cwd", spec.cwd]
    if spec.input:
        argv += ["--input", spec.input[0], "--input-at", str(spec.input[1])]
    if spec.nice > 0:
        argv += ["--nice", str(min(spec.nice, 19))]
    for name, soft, hard in spec.rlimits:
        argv += ["--rlimit", f"{RLIMITS[name]}={soft}:{hard}"]
    for number in spec.ignored_signals:
        argv += ["--ignore", str(number)]
    if spec.terminal:
        argv += ["--tty", "--winsize", f"{spec.terminal[0]}x{spec.terminal[1]}"]
        argv += ["--stderr-from", str(FDS_FROM)] if spec.stderr_apart else []
    elif spec.serves_tasks:
        argv += ["--serve", str(FDS_FROM)]
    elif spec.stdio_fds:
        argv += ["--stdio-from", str(FDS_FROM)]
    if spec.check:
        argv += ["--check", spec.check[0], "--check-ms", str(round(spec.check[1] * 1000))]
    if spec.outlives:
        argv += ["--outlive"]
    if spec.has_grace:
        argv += ["--grace"]
    if spec.lingers:
        argv += ["--linger"]
    if spec.beside:
        argv += ["--beside"]
    for number in spec.shown:
        argv += ["--shown", str(number)]
    return [*argv, "--", *spec.argv]


def _for_crun(args: list[str], env: list[str]) -> tuple[list[str], list[str]]:
    """Return init's words as crun takes them, which is UTF-8 without NUL: if some are not, init gets each byte as the character with its number."""
    if not any("\0" in word for word in (*args, *env)):
        return args, env
    args, env = ([bytes_of(word).decode("latin-1") for word in words] for words in (args, env))
    return [args[0], "--latin-1", *args[1:]], env


def _device_filter(devices: tuple[Device, ...]) -> list[dict[str, Any]]:
    """Return rules under which a job opens its own devices and terminals, and no other device whatever file leads to it."""
    numbers = [*_USUAL_DEVICES, *((one.major, one.minor) for one in devices)]
    rules = [{"type": "c", "major": major} | ({} if minor is None else {"minor": minor}) for major, minor in numbers]
    return [{"allow": False, "access": "rwm"}, *({"allow": True, "access": "rw"} | rule for rule in rules)]


def bundle_config(spec: SandboxSpec, resolver: ResolverFile | None = None) -> dict[str, Any]:
    """Return the OCI `config.json` of the job. Limits are not in it: jobd's groups keep them (see `cgroups`)."""
    empty: list[str] = []
    args, env = _for_crun(_init_argv(spec), [f"{name}={value}" for name, value in spec.env])
    network = {"type": "network", "path": spec.netns} if spec.netns else {"type": "network"}
    spaces: list[dict[str, str]] = [{"type": kind} for kind in ("pid", "mount", "ipc", "uts", "cgroup")]
    spaces = [space | {"path": path} if (path := dict(spec.beside).get(space["type"])) else space for space in spaces]
    hidden = [*spec.hidden, *(path for path, way in _shown_ways(spec.system) if way is Way.MASK)]
    config = {
        "ociVersion": "1.0.0",
        "process": {
            "terminal": spec.terminal is not None,
            "user": {"uid": spec.uid, "gid": spec.gid, "additionalGids": list(spec.groups), "umask": 0o022},
            "args": args,
            "env": env,
            "cwd": "/",
            "capabilities": dict.fromkeys(("bounding", "effective", "inheritable", "permitted", "ambient"), empty),
            "noNewPrivileges": True,
            "oomScoreAdj": spec.oom_score,
            **({"rlimits": [_ANY_LOCKED]} if spec.locks_memory else {}),
        },
        "root": {"path": spec.root or "rootfs", "readonly": True},
        "hostname": spec.hostname,
        "mounts": _mounts(spec, resolver),
        "annotations": {FOLDERS_NOTE: " ".join(spec.system.of_machine), MOUNTS_NOTE: str(len(_system_mounts(spec.system)))},
        "hooks": {"createRuntime": [] if spec.beside else [{"path": spec.init_path, "args": ["init", "--scatter"]}]},
        "linux": {
            "namespaces": [*spaces, network],
            "devices": [
                {"type": "c", "path": one.path, "major": one.major, "minor": one.minor, "fileMode": 0o666, "uid": 0, "gid": 0}
                for one in spec.system.devices
            ],
            "resources": {"devices": _device_filter(spec.system.devices)},
            "cgroupsPath": spec.cgroup_path,
            "maskedPaths": [*(path for path in _MASKED if not (spec.containers and path.startswith("/proc/"))), *hidden],
            "readonlyPaths": [] if spec.containers else list(_READ_ONLY),
            "seccomp": seccomp_profile(MACHINE, containers=spec.containers),
        },
    }
    return _with_propagation(config)


def probe_system() -> SystemTree:
    """Look which system folders this machine has; once per node, the answer serves every job."""
    folders, links = [], []
    for path in SYSTEM:
        if os.path.islink(path):
            links.append((path, os.readlink(path)))
        elif os.path.isdir(path):
            folders.append(path)
    return SystemTree(tuple(folders), (*links, *RUN_LINKS))


def make_root(root: Path, system: SystemTree) -> None:
    """Make the folder `root` and the links of `system` in it; what is there already stays."""
    root.mkdir(parents=True, exist_ok=True)
    for path, target in system.links:
        link = root / path[1:]
        if not link.is_symlink():
            link.parent.mkdir(parents=True, exist_ok=True)
            link.symlink_to(target)


def mount_points(config: dict[str, Any]) -> list[str]:
    """Return the destinations that lie in the root itself, not in something that was mounted before."""
    found: list[str] = []
    for entry in config["mounts"]:
        target = entry["destination"]
        if not any(target.startswith(f"{outer}/") for outer in found):
            found.append(target)
    return found


def make_mount_point(path: Path, *, file: bool) -> None:
    """Make the folder or the empty file on which something is mounted; it may be there."""
    (path.parent if file else path).mkdir(parents=True, exist_ok=True)
    if file:
        path.touch()


def write_bundle(folder: Path, spec: SandboxSpec) -> Path:
    """Make `folder/bundle` and the FIFO folder named in `spec`; return the bundle's path.

    `folder` must exist, 0700 and root's. Making it again over an old one is allowed.
    """
    bundle = folder / "bundle"
    bundle.mkdir(parents=True, exist_ok=True)
    if spec.root is None:
        make_root(bundle / "rootfs", spec.system)
    make_fifo(Path(spec.fifo_dir), spec.uid)
    resolver = None if spec.system.source else find_resolver()  # an image gets the file as a bind of `work`
    config = bundle_config(spec, resolver)
    for point in mount_points(config):  # crun would make them, but fails if another job of the user's makes one at that moment
        if spec.system.source and any(f"{point}/".startswith(f"{link}/") for link, _target in spec.system.links):
            raise BadSandbox(f"a link of the image is on the way to {point}")  # root would follow it
        if not os.access(path := (spec.root or f"{bundle}/rootfs") + point, os.F_OK):  # the user's earlier jobs have made most
            make_mount_point(Path(path), file=point in spec.system.files or (resolver is not None and point == resolver.place))
    (bundle / "config.json").write_bytes(msgspec.json.encode(config))  # ten times as fast as the json module
    return bundle


def make_fifo(folder: Path, uid: int) -> None:
    """Make the folder and FIFO through which the job's init (uid `uid`) reports; only that user and root may use it."""
    folder.mkdir(exist_ok=True, mode=0o755)
    path = f"{folder}/{FIFO_NAME}"
    try:
        os.mkfifo(path, 0o600)
    except FileExistsError:
        if not stat.S_ISFIFO(os.lstat(path).st_mode):
            raise
    os.chown(path, uid, -1)
