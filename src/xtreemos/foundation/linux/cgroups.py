"""Control groups of jobs: limits, statistics, who is inside, freeze and kill. Knows nothing of jobs but a name.

Every current distribution mounts cgroup v2 alone; there v2 does it all. Older and odd machines are *hybrid*: v1 holds the
controllers and v2 has none. crun refuses such a tree, and a v1 freezer hangs checkpoints for ever. So in a node's private
mount namespace `/sys/fs/cgroup` is v2 (freeze, kill, membership, CPU time), and the v1 controllers are mounted elsewhere and
used for limits and shares (`make_private_view`). Callers see one `Group`. The machine's own groups are left alone: ours live in one
group of our own per node (`tag`), in the layout of `cgroup_paths.py`.

The groups of VOs and users are never removed. Their `cpu.stat` in v2 includes the jobs that have ended, and only grows until a reboot.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Container, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from xtreemos.errors import XosError
from xtreemos.foundation.linux.cgroup_paths import (
    ACCOUNTS_GLOB,
    Account,
    account_path,
    cgroup_path,
    node_path,
    parse_account,
    parse_path,
    vo_of_group,
)
from xtreemos.foundation.linux.mountinfo import mount_list, mount_rows

V2_MOUNT = Path("/sys/fs/cgroup")
CONTROLLERS = ("memory", "pids", "cpu")
CPU_PERIOD_US = 100_000
CPU_WEIGHT_LOW = 20
"""Of all jobs together, where each part of the machine's own programs (`system.slice`, `user.slice`) has 100."""
CHARGE_BYTES_MAX = 1 << 20
"""A group whose peak is this close to its limit has reached the limit: the kernel charges memory in batches."""
MIN_MEMORY_BYTES = 16 * 1024 * 1024
MIN_PIDS = 8


class CgroupError(XosError):
    """The machine's control groups cannot be used as asked. Nothing was started."""

    fault = "environment"
    code = "cgroup"


@dataclass(frozen=True, slots=True)
class Limits:
    """What a job may use; None is no limit. `cpus` in cores (0.5 is half a core). `cores`: the numbers of those on which it runs."""

    cpus: float | None = None
    memory_bytes: int | None = None
    pids_max: int | None = None
    cores: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class Stats:
    """What a job uses now. CPU times are totals since its start; `memory_bytes` is without the page cache."""

    cpu_s: float
    user_s: float
    system_s: float
    memory_bytes: int
    pids: int


@dataclass(frozen=True, slots=True)
class Holding:
    """What the kernel cannot take from a group without killing. `shared_bytes`, a part of `memory_bytes`, can outlive its processes."""

    memory_bytes: int = 0
    shared_bytes: int = 0
    threads: int = 0


@dataclass(frozen=True, slots=True)
class Group:
    """One job's groups: `v2` for membership, freezing and killing; `v1` where limits live on a hybrid machine."""

    path: str
    v2: Path
    v1: tuple[tuple[str, Path], ...] = ()

    def folder(self, controller: str) -> Path | None:
        """Folder where `controller` acts, v1 before v2; None when neither has it."""
        for name, folder in self.v1:
            if name == controller:
                return folder
        return self.v2 if os.access(f"{self.v2}/{controller}.max", os.F_OK) else None

    @property
    def join_folders(self) -> tuple[str, ...]:
        """v1 folders that the job's first process must join itself (crun knows only v2)."""
        return tuple(dict.fromkeys(str(folder) for _, folder in self.v1))


def _mounts(mountinfo: str) -> Iterator[tuple[str, Path, frozenset[str]]]:
    """Rows of (type, mount point, super options) for cgroup mounts. Pure."""
    for row in mount_rows(mountinfo):
        if row.kind in ("cgroup", "cgroup2"):
            yield row.kind, Path(row.place), frozenset(row.options.split(","))


def _write(path: Path, text: str) -> None:
    fd = os.open(path, os.O_WRONLY | os.O_CLOEXEC)
    try:
        os.write(fd, text.encode())
    finally:
        os.close(fd)


def _read(path: Path | str) -> str:
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        data = b""
        while page := os.read(fd, 1 << 16):  # a list of processes comes one page per read
            data += page
        return data.decode()
    finally:
        os.close(fd)


def _table(text: str) -> dict[str, int]:
    words = text.split()
    return dict(zip(words[::2], map(int, words[1::2]), strict=True))


def read_unless_gone(path: Path | str) -> str:
    """Return a file of a control group, or "" if the group was removed before or during the read."""
    try:
        return _read(path)
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.ENODEV):
            return ""
        raise


def _table_unless_gone(path: str) -> dict[str, int]:
    return _table(read_unless_gone(path))


class Cgroups:
    """The control groups that this process can see, and our part of them."""

    has_freezer = True

    def __init__(self, tag: str, v2: Path, v1: dict[str, Path]) -> None:
        self.tag = tag
        self._v2 = v2
        self._v1 = v1
        self._native: tuple[str, ...] = ()

    @classmethod
    def detect(cls, tag: str) -> Cgroups:
        """Find the hierarchies of this mount namespace and make our own group in each.

        Raises:
            CgroupError: there is no cgroup v2 at /sys/fs/cgroup (on a hybrid machine: call make_private_view first).
        """
        rows = list(_mounts(mount_list()))
        if not any(kind == "cgroup2" and point == V2_MOUNT for kind, point, _ in rows):
            raise CgroupError("no cgroup v2 at /sys/fs/cgroup", "start the node through its supervisor, which arranges it")
        native = set(_read(V2_MOUNT / "cgroup.controllers").split())
        v1 = {
            name: point
            for name in (*CONTROLLERS, "cpuacct")
            for kind, point, options in rows
            if kind == "cgroup" and name in options and name not in native
        }
        groups = cls(tag, V2_MOUNT, v1)
        groups._make_roots(native)
        return groups

    def _make_roots(self, native: set[str]) -> None:
        self._native = tuple(name for name in CONTROLLERS if name in native)
        self._hand_down(self._v2)
        for mount in {self._v2, *self._v1.values()}:
            (mount / node_path(self.tag)[1:]).mkdir(exist_ok=True)
        self._hand_down(self.all_jobs.v2)

    def _hand_down(self, folder: Path) -> None:
        """Enable the controllers of v2 for the children of `folder`."""
        if wanted := " ".join(f"+{name}" for name in self._native):
            try:
                _write(folder / "cgroup.subtree_control", wanted)
            except OSError as cause:
                raise CgroupError(f"cannot hand out {wanted} in {folder}", "delegate them to this node") from cause

    def _existing(self, path: str) -> Group:
        v1 = tuple((name, mount / path[1:]) for name, mount in self._v1.items() if (mount / path[1:]).exists())
        return Group(path, self._v2 / path[1:], v1)

    @property
    def all_jobs(self) -> Group:
        """The group that contains all jobs of the node."""
        return self._existing(node_path(self.tag))

    def yield_processors(self, *, is_dedicated: bool = False) -> None:
        """Let jobs have only the processor time that the machine's other processes leave.

        A machine that is a container, as in a lab, competes with its host's processes. On each processor its weight is in proportion
        to the weights of what runs there, so idle jobs would lose their time to the host. There the jobs get a low weight instead.
        So they do on a dedicated node: Linux regards a core with only idle tasks as free, and stacks threads on it.
        """
        group = self.all_jobs
        folder = group.folder("cpu")
        if folder is None:
            return
        is_v2 = folder == group.v2
        is_container = (folder.parent / "cgroup.type").exists() if is_v2 else not (folder.parent / "release_agent").exists()
        if not is_container and (folder / "cpu.idle").exists():  # Linux 5.15
            _write(folder / "cpu.idle", "0" if is_dedicated else "1")  # the group outlives a change of the setting
            if not is_dedicated:
                return
        weight = CPU_WEIGHT_LOW if is_container or is_dedicated else 1
        _write(folder / ("cpu.weight" if is_v2 else "cpu.shares"), str(weight if is_v2 else weight * 1024 // 100))

    def weigh_vos(self, shares: Mapping[str, float]) -> None:
        """Divide the jobs' processor time among the VOs that have a group, in the ratio of `shares`. The default share is 1."""
        group = self.all_jobs
        folder = group.folder("cpu")
        if folder is None:
            return
        name, default = ("cpu.weight", 100) if folder == group.v2 else ("cpu.shares", 1024)
        for child in folder.iterdir():
            if (vo := vo_of_group(child.name)) is not None:
                weight = str(round(default * shares.get(vo, 1.0)))
                if _read(child / name).strip() != weight:
                    _write(child / name, weight)

    def limit_all_memory(self, limit_bytes: int) -> None:
        """Limit the memory of all jobs together, if the machine has a memory controller. Jobs may still use swap."""
        if (file := self._memory_limit_file(self.all_jobs)) is not None:
            _write(file, str(limit_bytes))

    def threads_of_machine(self) -> int | None:
        """Return the `pids.max` of a machine that is a container, if it has one."""
        folder = self.all_jobs.folder("pids")
        limit = _read(file).strip() if folder and (file := folder.parent / "pids.max").exists() else ""
        return int(limit) if limit.isdigit() else None

    def limit_all_threads(self, count: int) -> None:
        """Limit the threads and processes of all jobs together, if the machine has that controller."""
        if (folder := self.all_jobs.folder("pids")) is not None:
            _write(folder / "pids.max", str(count))

    def limit_account(self, account: Account, limits: Limits) -> None:
        """Limit the memory and the threads of all jobs of a user, as far as the machine has these controllers.

        If the jobs hold more memory than the kernel can reclaim, v2 kills some of their processes, and v1 only stops their growth.
        """
        path = account_path(self.tag, account)
        if not (self._v1 or self._native):
            return
        for mount in {self._v2, *(self._v1[name] for name in CONTROLLERS if name in self._v1)}:
            (mount / path[1:]).mkdir(parents=True, exist_ok=True)
        group = self._existing(path)
        self._hand_down(group.v2.parent)
        if (folder := group.folder("pids")) is not None:
            _write(folder / "pids.max", str(limits.pids_max or "max"))
        if (file := self._memory_limit_file(group)) is None:
            return
        try:
            _write(file, str(limits.memory_bytes or ("max" if file.name == "memory.max" else -1)))
        except OSError as error:
            if error.errno == errno.EBUSY:
                _write(file, str(int(_read(file.with_name("memory.usage_in_bytes"))) + CHARGE_BYTES_MAX))
            raise

    def holding(self, account: Account) -> Holding:
        """Return what all jobs of a user hold; zeros where the group or a controller is missing."""
        return self.holding_of(self._existing(account_path(self.tag, account)))

    def holding_of(self, group: Group) -> Holding:
        """Return what one group holds; zeros where the group or a controller is missing."""
        memory, pids = group.folder("memory"), group.folder("pids")
        stat = _table_unless_gone(f"{memory}/memory.stat") if memory else {}
        shared_bytes = stat.get("total_shmem", stat.get("shmem", 0))
        memory_bytes = stat.get("total_rss", stat.get("anon", 0)) + shared_bytes
        return Holding(memory_bytes, shared_bytes, int(read_unless_gone(f"{pids}/pids.current") or 0) if pids else 0)

    def memory_fraction(self) -> float:
        """Return the part of their common limit that all jobs hold, without the page cache; 0 if there is no limit."""
        file = self._memory_limit_file(self.all_jobs)
        if file is None or (limit := _read(file).strip()) == "max":
            return 0.0
        return _held_bytes(_table(_read(file.with_name("memory.stat")))) / int(limit)

    def memory_limit(self, group: Group) -> int | None:
        """Return a group's own limit in bytes, if it has one."""
        file = self._memory_limit_file(group)
        limit = _read(file).strip() if file is not None and file.exists() else ""
        return int(limit) if limit.isdigit() else None

    def _memory_limit_file(self, group: Group) -> Path | None:
        folder = group.folder("memory")
        return folder and folder / ("memory.max" if folder == group.v2 else "memory.limit_in_bytes")

    def create(self, job: str, limits: Limits, account: Account | None = None) -> Group:
        """Make the groups of `job` with `limits`, empty, below those of `account`.

        Raises:
            CgroupError: a limit was asked for that no hierarchy here can keep, or the kernel refused it.
        """
        path = cgroup_path(self.tag, job, account)
        v1 = tuple((name, self._v1[name] / path[1:]) for name in CONTROLLERS if name in self._v1)
        group = Group(path, self._v2 / path[1:], v1)
        try:
            for folder in {group.v2, *(folder for _, folder in v1)}:
                folder.mkdir(parents=True, exist_ok=True)
            if account is not None:
                self._hand_down(group.v2.parent.parent)
                self._hand_down(group.v2.parent)
            group.v2.chmod(0o755)  # whatever the umask is: the job reads its limits there
            self._limit(group, limits)
        except OSError as cause:
            self.remove(group)
            raise CgroupError(f"the kernel refused limits of job {job}: {cause.strerror}") from cause
        except CgroupError:
            self.remove(group)
            raise
        return group

    def charge(self, account: Account, name: str, pid: int) -> None:
        """Count a process in the share and the usage of a user, in a group `name` that is no job's. Blocks. Raises CgroupError, OSError."""
        group = self.create(name, Limits(), account)
        for folder in (str(group.v2), *group.join_folders):
            _write(Path(folder, "cgroup.procs"), str(pid))

    def _limit(self, group: Group, limits: Limits) -> None:
        if limits.memory_bytes is not None:
            self._limit_memory(group, max(limits.memory_bytes, MIN_MEMORY_BYTES))
        if limits.pids_max is not None:
            _write(self._need(group, "pids") / "pids.max", str(max(limits.pids_max, MIN_PIDS)))
        if limits.cpus is not None:
            quota = max(1000, int(limits.cpus * CPU_PERIOD_US))
            folder = self._need(group, "cpu")
            if folder == group.v2:
                _write(folder / "cpu.max", f"{quota} {CPU_PERIOD_US}")
            else:
                _write(folder / "cpu.cfs_period_us", str(CPU_PERIOD_US))
                _write(folder / "cpu.cfs_quota_us", str(quota))
        if limits.cores:
            self._limit_cores(group, limits.cores)

    def _limit_cores(self, group: Group, cores: tuple[int, ...]) -> None:
        """Give the job a cpuset, which it cannot leave as it can its affinity, if v2 has that controller.

        crun enables all controllers from the root down, but too late for the first job. An inherited affinity is not enough: the move into
        a new cpuset resets it before Linux 6.2, and recent versions of crun always do.
        """
        if "cpuset" not in _read(self._v2 / "cgroup.controllers").split():
            return
        for parent in reversed(group.v2.parents):
            if parent.is_relative_to(self._v2):
                _write(parent / "cgroup.subtree_control", "+cpuset")
        _write(group.v2 / "cpuset.cpus", ",".join(map(str, cores)))

    def _limit_memory(self, group: Group, limit_bytes: int) -> None:
        folder = self._need(group, "memory")
        v2 = folder == group.v2
        _write(folder / ("memory.max" if v2 else "memory.limit_in_bytes"), str(limit_bytes))
        # without this the limit would only push the job out to swap; absent where the machine has no swap accounting
        swap, value = ("memory.swap.max", "0") if v2 else ("memory.memsw.limit_in_bytes", str(limit_bytes))
        if (folder / swap).exists():
            _write(folder / swap, value)

    def _need(self, group: Group, controller: str) -> Path:
        folder = group.folder(controller)
        if folder is None:
            raise CgroupError(f"this machine has no {controller} controller", f"ask for no {controller} limit, or another node")
        return folder

    def adopt(self, job: str, account: Account) -> Group:
        """Return the group of a job in either layout, whatever of it exists."""
        nested = cgroup_path(self.tag, job, account)
        return self._existing(nested if (self._v2 / nested[1:]).exists() else cgroup_path(self.tag, job))

    def each_job(self) -> list[Group]:
        """Return the groups of all jobs and spare sandboxes, in both layouts."""
        top = self.all_jobs.v2
        folders = (one for parent in (top, *top.glob(ACCOUNTS_GLOB)) for one in parent.iterdir() if one.is_dir())
        return [self._existing(path) for one in folders if parse_path(path := f"/{one.relative_to(self._v2)}")]

    def each_account(self) -> dict[Account, Group]:
        """Return the group of each user who has had a job in the nested layout since the boot."""
        found = (parse_account(f"/{one.relative_to(self._v2)}") for one in self.all_jobs.v2.glob(ACCOUNTS_GLOB))
        return {account: self._existing(account_path(self.tag, account)) for account in found if account}

    def remove_other_vos(self, kept: Container[str]) -> None:
        """Remove the groups of VOs that are not `kept`, with those of their users. Raises OSError if one still has processes."""
        for mount in {self._v2, *self._v1.values()}:
            for folder in list((mount / node_path(self.tag)[1:]).iterdir()):
                if (vo := vo_of_group(folder.name)) is not None and vo not in kept:
                    for group, _children, _files in os.walk(folder, topdown=False):
                        os.rmdir(group)

    def stats(self, group: Group) -> Stats:
        """Read what the job uses; a job that is gone uses nothing more (zeros)."""
        if not (cpu := _table_unless_gone(f"{group.v2}/cpu.stat")):
            return Stats(0.0, 0.0, 0.0, 0, 0)
        pids, memory_bytes = len(self.pids(group)), self.held_bytes(group)
        return Stats(cpu["usage_usec"] / 1e6, cpu["user_usec"] / 1e6, cpu["system_usec"] / 1e6, memory_bytes, pids)

    def cpu_times_s(self, group: Group) -> tuple[float, float]:
        """Return the user and system time of all processes that have been in a group; zeros if it is gone."""
        cpu = _table_unless_gone(f"{group.v2}/cpu.stat")
        return cpu.get("user_usec", 0) / 1e6, cpu.get("system_usec", 0) / 1e6

    def held_bytes(self, group: Group) -> int:
        """Return the memory that a group's processes hold together, without the page cache; 0 if it is gone."""
        if (memory := group.folder("memory")) is None:
            return resident_bytes(self.pids(group))
        stat = _table_unless_gone(f"{memory}/memory.stat")
        return _held_bytes(stat) if stat else 0

    def oom_kills(self, group: Group) -> int:
        """How many processes the kernel killed for lack of memory, whichever limit was reached."""
        folder = group.folder("memory")
        if folder is None:
            return 0
        name = "memory.events" if folder == group.v2 else "memory.oom_control"
        return _table(_read(f"{folder}/{name}")).get("oom_kill", 0)

    def thread_refusals(self, group: Group) -> int:
        """How many threads and processes the kernel has refused. Most kernels also count refusals by a limit above the job's."""
        folder = group.folder("pids")
        return 0 if folder is None else _table(_read(f"{folder}/pids.events")).get("max", 0)

    def reached_threads_max(self, group: Group, refusals_before: int = 0) -> int:
        """Return the job's `pids.max` if there are new `thread_refusals`, or else 0."""
        if self.thread_refusals(group) <= refusals_before:
            return 0
        limit = _read(f"{group.folder('pids')}/pids.max").strip()
        return 0 if limit == "max" else int(limit)

    def has_reached_memory_limit(self, group: Group) -> bool:
        """Tell whether the job has run into its own limit. On v1 it counts, too, if its page cache has filled the limit."""
        folder = group.folder("memory")
        if folder is None:
            return False
        if folder == group.v2:
            return _table(_read(folder / "memory.events"))["oom"] > 0
        counter = "memory.memsw" if (folder / "memory.memsw.limit_in_bytes").exists() else "memory"
        peak_bytes, limit_bytes = (int(_read(folder / f"{counter}.{name}_in_bytes")) for name in ("max_usage", "limit"))
        return peak_bytes + CHARGE_BYTES_MAX >= limit_bytes

    def pids(self, group: Group) -> list[int]:
        """Process ids of the job's whole tree as seen from here; [] when the group is gone."""
        return [int(pid) for pid in read_unless_gone(f"{group.v2}/cgroup.procs").split()]

    def kill(self, group: Group) -> None:
        """KILL every process of the group at once; nothing can fork away from it."""
        if group.v2.exists():
            _write(group.v2 / "cgroup.kill", "1")

    def freeze(self, group: Group) -> None:
        """Ask that the tree stands still; `frozen` tells when it does."""
        _write(group.v2 / "cgroup.freeze", "1")

    def thaw(self, group: Group) -> None:
        """Let the tree run again."""
        _write(group.v2 / "cgroup.freeze", "0")

    def is_to_freeze(self, group: Group) -> bool:
        """Whether the tree was last asked to stand still; one that is gone was not."""
        try:
            return _read(group.v2 / "cgroup.freeze").strip() == "1"
        except FileNotFoundError:
            return False

    def frozen(self, group: Group) -> bool:
        """Whether the whole tree stands still."""
        return _table(_read(group.v2 / "cgroup.events")).get("frozen") == 1

    def is_populated(self, group: Group) -> bool:
        """Whether the group has a process, even a killed one whose memory the kernel is still freeing."""
        return _table_unless_gone(f"{group.v2}/cgroup.events").get("populated") == 1

    def remove(self, group: Group) -> bool:
        """Remove empty groups. False: something still lives in one (or is being buried); ask again."""
        done = True
        for folder in {group.v2, *(folder for _, folder in group.v1)}:
            try:
                folder.rmdir()
            except FileNotFoundError:
                continue
            except OSError as error:
                if error.errno not in (errno.EBUSY, errno.ENOTEMPTY):
                    raise
                done = False
        return done


def _held_bytes(stat: dict[str, int]) -> int:
    """Return a group's memory without the page cache, from `memory.stat` of v2 or v1: anonymous, shared and mapped pages, as in a resident set.

    The kernel counts mapped shared memory as shared and as mapped, and does not say how much that is; so the larger figure stands for both.
    """
    anonymous, shared, mapped = (
        ("anon", "shmem", "file_mapped") if "anon" in stat else ("total_rss", "total_shmem", "total_mapped_file")
    )
    return stat[anonymous] + max(stat[shared], stat[mapped])


def resident_bytes(pids: list[int]) -> int:
    """Return the memory of processes for which no memory controller counts. It never waits for a process.

    They mostly map the same files and shared memory, so the largest such part stands for all. Pages that a fork shares with its
    parent count for both.
    """
    anonymous = mapped = 0
    for pid in pids:
        try:
            resident, shared = map(int, _read(f"/proc/{pid}/statm").split()[1:3])
        except (FileNotFoundError, ProcessLookupError):
            continue
        anonymous, mapped = anonymous + resident - shared, max(mapped, shared)
    return (anonymous + mapped) * os.sysconf("SC_PAGESIZE")


def make_private_view(v1_dir: Path) -> None:
    """Make `/sys/fs/cgroup` pure v2 for this process and its children, v1 controllers mounted below `v1_dir`.

    The caller must have its own mount namespace (`unshare -m`); its mounts stay in there. On a pure v2 machine nothing is
    changed. Raises CgroupError when a mount fails.
    """
    import subprocess  # here: jobd, which also imports this module, starts nothing this way and stays small

    rows = list(_mounts(mount_list()))
    if rows and all(kind == "cgroup2" for kind, _, _ in rows):
        return
    commands = [["mount", "--make-rslave", "/"]]  # the owner's later mounts must still arrive
    sets = {options & {*CONTROLLERS, "cpuacct"}: options for kind, _, options in rows if kind == "cgroup"}
    for controllers in sets:
        if controllers & set(CONTROLLERS):
            names = ",".join(sorted(controllers))
            (v1_dir / names).mkdir(parents=True, exist_ok=True)
            commands.append(["mount", "-t", "cgroup", "-o", names, "none", str(v1_dir / names)])
    commands += [["umount", "-R", "-l", str(V2_MOUNT)], ["mount", "-t", "cgroup2", "none", str(V2_MOUNT)]]
    for command in commands:
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        if result.returncode:
            raise CgroupError(f"{' '.join(command)}: {result.stderr.strip()}", "the node needs a mount namespace of its own")
