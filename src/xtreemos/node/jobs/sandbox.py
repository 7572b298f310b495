"""What the sandbox of a job is on this node: who it runs as, what it finds in its environment, which folders it sees.

`foundation.jobd.sandbox` knows how such a description becomes a container; what may run at all, and for how long, is the affair of `jobs`.
"""

from __future__ import annotations

import dataclasses
import errno
import functools
import logging
import math
import os
import stat
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path

from xtreemos.aem import folders
from xtreemos.aem.definition import legacy
from xtreemos.aem.definition.labels import BATCH_SYSTEMS, Label
from xtreemos.aem.jobspec import JobSpec, card_variables, carried_env, core_variables, is_everywhere
from xtreemos.foundation.jobd import sandbox
from xtreemos.foundation.jobd.sandbox import Bind, SandboxSpec
from xtreemos.foundation.network import job_namespaces
from xtreemos.foundation.network.address_ranges import Ranges
from xtreemos.foundation.paths import NodePaths, below
from xtreemos.foundation.tools import native
from xtreemos.foundation.util.argument_encoding import bytes_of, readable
from xtreemos.names import ENV_FILE_WORK, unix_name
from xtreemos.node.jobs import earlier_addresses
from xtreemos.node.jobs.app_folder import INNER_FOLDER, folder_of
from xtreemos.node.jobs.hooks import Start
from xtreemos.node.jobs.implicit_limits import probe_sizes
from xtreemos.node.jobs.refusals import FolderMissing
from xtreemos.node.volumes.mount_threads import in_mount_thread

log = logging.getLogger(__name__)

CHOOSE = "cd to your home or a volume, or write --cwd home (for all programs: export XOS_CWD=home)"
OWN_FOLDERS = "xos-jobs"
"""Where in the home `--cwd new` makes folders."""
_TEMPORARY = ("/tmp", "/var/tmp")  # noqa: S108  # the job's own, empty, where nothing of the machine is shown there
_MADE = ("/proc", "/sys", "/dev", "/run")
"""Made for each job: what is in them is not known before."""
INNER_INPUT = "/run/xos/input"
JOB_PATH = folders.with_overrides(f"/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:{INNER_FOLDER}/bin")
_INSTALLED = ("/usr", "/opt")
"""Software such as /usr/local/cuda lies here. An entry that the node lacks has no effect, so no network disk need be asked."""


@functools.lru_cache(maxsize=16)
def search_path(of_caller: str, user: str, vo: str, shown: tuple[str, ...] = (), installed: tuple[str, ...] = ()) -> str:
    """Return PATH for a program: the caller's folders that are the same on every node or lie in `shown`, then the node's own.

    The caller's folders in `installed` stay on their side of /usr/bin, so that they hide the same programs as for the caller.
    """
    entries, own = folders.kept_entries(of_caller, bool), JOB_PATH.split(":")
    further = [one for one in entries if folders.is_in(one, installed) and one.rstrip("/") not in own]
    before = entries[: entries.index("/usr/bin")] if "/usr/bin" in entries else entries
    last = max((at for at, one in enumerate(before) if one in further), default=-1)
    early = {one for one in before[: last + 1] if one in further or one in own}
    kept = [one for one in entries if one in early or is_everywhere(one, user, vo) or folders.is_in(one, shown)]
    return folders.with_overrides(":".join([*kept, JOB_PATH, *(one for one in further if one not in kept)]))


def _installed_for(spec: JobSpec) -> tuple[str, ...]:
    """An image has software of its own, and the search paths of modules are kept together or not at all."""
    return () if spec.image is not None or spec.env.get("LOADEDMODULES") else _INSTALLED


def missing_for_modules(spec: JobSpec, of_owner: Sequence[str]) -> str:
    """Return a path of the caller's modules that the job does not see, or ""."""
    paths, shown = folders.module_paths(spec.env), (*sandbox.SYSTEM, *of_owner)
    return next((one for one in paths if not (is_everywhere(one, spec.user, spec.vo) or folders.is_in(one, shown))), "")


def keeps_modules(spec: JobSpec, of_owner: Sequence[str]) -> bool:
    """Tell whether the caller has loaded modules, and the job sees all of them. An image has a PATH of its own."""
    if not folders.module_paths(spec.env) or (spec.image is not None and not spec.image.stamp):
        return False
    return not missing_for_modules(spec, of_owner)


def callers_variables(spec: JobSpec, of_owner: Sequence[str]) -> dict[str, str]:
    """Return the caller's variables for a job with these owner's folders. Modules come with their search paths, or not at all.

    A file transfer runs the node's own programs, and must open no volume but those that it names. Many variables name code or
    folders of code, so it gets only the time zone, besides the variables that the client has named with `--env`.
    """
    if ENV_FILE_WORK in spec.env:
        return {name: value for name, value in spec.env.items() if name == "TZ"} | {"PATH": JOB_PATH}
    env, has_modules = carried_env(spec.env), keeps_modules(spec, of_owner)
    shown = (*of_owner, *(sandbox.SYSTEM if has_modules else ()))
    if not has_modules and env.get("LOADEDMODULES"):
        env = folders.without_modules(env)
    installed = _installed_for(spec)
    takes_libraries = has_modules or spec.image is None
    libraries = folders.kept_entries(
        spec.env.get("LD_LIBRARY_PATH", "") if takes_libraries else "",
        lambda one: folders.is_in(one, (*shown, *installed)) or is_everywhere(one, spec.user, spec.vo),
    )
    env |= {"LD_LIBRARY_PATH": ":".join(libraries)} if libraries else {}
    return env | {"PATH": search_path(spec.env.get("PATH", ""), spec.user, spec.vo, shown, installed)}


def has_nodes_path(spec: JobSpec, of_owner: tuple[str, ...]) -> bool:
    """Tell whether a job's PATH certainly begins with JOB_PATH."""
    if "PATH" in spec.env_named or keeps_modules(spec, of_owner):
        return False
    return search_path(spec.env.get("PATH", ""), spec.user, spec.vo, of_owner, _installed_for(spec)).startswith(JOB_PATH)


def lacks(folder: str, shown: Mapping[str, str], links: Iterable[str]) -> bool:
    """Tell whether a job surely finds no such folder. `shown`: place in the sandbox -> what of this machine is there; `links`: of the root."""
    if ".." in folder.split("/") or any(f"{folder}/".startswith(f"{place}/") for place in (*links, *_MADE)):
        return False
    if any(f"{place}/".startswith(f"{folder.rstrip('/')}/") for place in (*shown, *_TEMPORARY)):
        return False  # it, or something below it, is mounted
    place = max((place for place in shown if folder.startswith(f"{place}/")), key=len, default=None)
    if place is None:
        return True
    at = shown[place]
    for name in folder[len(place) :].split("/"):
        at = f"{at}/{name}"
        try:
            mode = os.lstat(at).st_mode
        except OSError as error:
            return error.errno in (errno.ENOENT, errno.ENOTDIR)
        if not stat.S_ISDIR(mode):
            return not stat.S_ISLNK(mode)  # a link may lead elsewhere in there than here
    return False


def keeps_folder(spec: JobSpec) -> bool:
    """Tell whether a job drives parts with `--keep` in its folder of `--cwd new`. Their rollback would not bring that folder back."""
    return spec.own_folder and spec.drives_parts and legacy.has_keep(spec)


def continues_folder(spec: JobSpec) -> bool:
    """Tell whether such a job appends the output of its parts to a file in that folder."""
    if not keeps_folder(spec):
        return False
    output = legacy.definition_of(spec).output
    return output is not None and not os.path.normpath(output).startswith(("/", "../"))


def keep_input(folder: Path, data: bytes, uid: int) -> Bind:
    """Write what a job shall read into its folder on this node; return how the job sees it."""
    path = folder / "input"
    path.write_bytes(data)
    path.chmod(0o400)
    os.chown(path, uid, -1)
    return Bind(str(path), INNER_INPUT, writable=False)


def with_own_name(hosts: bytes, name: str, address: str) -> bytes:
    """Return a hosts file in which `name` has this address and no other. Pure."""
    lines, own = [f"{address} {name}".encode()], name.lower().encode()
    for line in hosts.splitlines():
        words = line.partition(b"#")[0].split() if own in line.lower() else []
        others = [word for word in words if word.lower() != own]
        if len(others) == len(words):
            lines.append(line)
        elif others[1:]:
            lines.append(b" ".join(others))
    return b"\n".join([*lines, b""])


class OwnHosts:
    """The /etc/hosts of each job network: its VO's file (`services.reaching`), in which the node's name has the network's address.

    A file is named `ADDRESS+SOURCE`, and serves all jobs that get its network in turn. So most starts write nothing. A restored
    job has a file `ADDRESS+ATTEMPT+SOURCE`, which also has its earlier host names.
    """

    def __init__(self, paths: NodePaths, node: str, ranges: Ranges) -> None:
        self._paths = paths
        self._run = paths.run
        self._folder = paths.run / "own-hosts"
        self._networks = paths.run / "netns"
        self._node = node
        self._ranges = ranges

    def applied(self, described: SandboxSpec, restored: str = "") -> SandboxSpec:
        """Return a sandbox whose host name leads to its own address. A part has a name and a file of its own already.

        `restored`: the key of the attempt that is restored in its network, if any.
        """
        shared = next((one for one in reversed(described.work) if one.target == "/etc/hosts"), None)
        if shared is None or Path(shared.source).parent != self._run or self._node == "localhost":
            return described
        try:
            if not (address := self._address_of(described.netns)):
                return described
            path = self._folder / "+".join(filter(None, (address, restored, Path(shared.source).name)))
            if not path.exists():
                self._create(path, self._text(path, Path(shared.source).read_bytes()))
            elif restored:
                self.refresh_job(restored)
        except OSError as error:
            log.warning("the host name of a job does not lead to it: %s", error)
            return described
        own = dataclasses.replace(shared, source=str(path))
        return dataclasses.replace(described, work=tuple(own if one is shared else one for one in described.work))

    def refresh(self, source: Path) -> None:
        """Follow a change of a VO's file. In place: running jobs have these very files. Raises OSError."""
        hosts = source.read_bytes()
        for path in self._folder.glob(f"*+{source.name}"):
            self._rewrite(path, hosts)

    def refresh_job(self, key: str) -> None:
        """Follow a change of an attempt's earlier addresses. Raises OSError."""
        for path in self._folder.glob(f"*+{key}+*"):
            self._rewrite(path, (self._run / path.name.rpartition("+")[2]).read_bytes())

    def _rewrite(self, path: Path, hosts: bytes) -> None:
        text = self._text(path, hosts)
        with path.open("r+b") as file:
            file.write(text)
            file.truncate()

    def _text(self, path: Path, hosts: bytes) -> bytes:
        """The node's name comes first, so that it is the name of the address."""
        address, *restored, _source = path.name.split("+")
        earlier = earlier_addresses.noted(self._paths.jobs / restored[0]) if restored else earlier_addresses.NONE
        for name in (*earlier.names, self._node):
            if name != "localhost":  # a machine may have that name
                hosts = with_own_name(hosts, name, earlier.listening or address)
        return hosts

    def _address_of(self, netns: str | None) -> str:
        """A program beside a job names that job's network by a descriptor."""
        if netns and Path(netns).parent != self._networks:
            netns = next((str(one) for one in self._networks.glob("*") if one.samefile(netns)), None)
        return self._ranges.job_address(job_namespaces.number_at(netns)) if netns else ""

    def _create(self, path: Path, hosts: bytes) -> None:
        """Remove the files of networks that are gone, and write a new one whole. A start does not wait for a sync."""
        self._folder.mkdir(exist_ok=True, mode=0o755)
        in_use = {self._ranges.job_address(job_namespaces.number_at(name)) for name in os.listdir(self._networks)}
        for name in os.listdir(self._folder):
            if name.partition("+")[0] not in in_use:
                (self._folder / name).unlink()
        fresh = self._folder / "new"
        fresh.write_bytes(hosts)
        fresh.chmod(0o644)
        fresh.replace(path)


class Sandboxes:
    """Describes the sandboxes of one node's jobs."""

    def __init__(self, paths: NodePaths, node: str, shown: Callable[[str, str], str]) -> None:
        """`shown`: what a member of a VO is called in jobs on this machine."""
        self.sizes = probe_sizes()
        self._paths = paths
        self._node = node
        self._system = sandbox.probe_system()
        self._init = str(native("init"))
        self._roots: set[int] = set()
        self._shown = shown

    def screen(self, system: sandbox.SystemTree) -> None:
        """Give later jobs this tree."""
        self._system = system

    def describe(self, start: Start, *, groups: tuple[int, ...], cgroup: str, stdio_fds: bool, serves_tasks: bool) -> SandboxSpec:
        """Make the folder of a job; return its sandbox with the mounts and variables of the hooks, and without a network."""
        spec, uid, work, folder = start.spec, start.uid, start.binds, start.make_folder()
        home = f"/home/{unix_name(spec.user, spec.vo)}"
        if spec.input is not None and not spec.input.path:
            work = (*work, keep_input(folder, spec.input.data, uid))
        if spec.env.get("LOADEDMODULES") and spec.image is None and not keeps_modules(spec, start.owner_folders):
            missing = readable(missing_for_modules(spec, start.owner_folders)) or "their folder"
            start.running.notes.append(f"your modules are not loaded in the job, since node {self._node} does not show {missing}")
        return SandboxSpec(
            uid=uid,
            gid=uid,
            allows_root=start.allows_root,
            groups=groups,
            hostname=self._node,
            argv=tuple(spec.argv),
            env=tuple((start.env | self.environment(spec, home, start.owner_folders)).items()),
            home=home,
            cwd=f"{home}/{OWN_FOLDERS}" if spec.own_folder else spec.cwd or home,
            own_folder=spec.own_folder,
            file_timeouts=spec.file_timeouts,
            same_folder=start.running.attempt > 1 and continues_folder(spec),
            keep_folder=keeps_folder(spec),
            fifo_dir=f"{folder}/fifo",
            init_path=self._init,
            root=self._root_of(uid),
            cgroup_path=cgroup,
            system=self._system,
            umask=spec.umask,
            nice=max(0, spec.nice),
            rlimits=tuple((f"RLIMIT_{name}", soft, hard) for name, (soft, hard) in spec.rlimits.items()),
            ignored_signals=tuple(spec.ignored_signals),
            terminal=(spec.tty.rows, spec.tty.cols) if spec.tty else None,
            stderr_apart=spec.stderr_apart,
            stdio_fds=stdio_fds,
            input=(spec.input.path or INNER_INPUT, spec.input.offset) if spec.input else None,
            serves_tasks=serves_tasks,
            outlives=spec.detached and not (spec.course and spec.course.always),
            has_grace=Label.of(spec.notes, " ".join(spec.argv), "").kind in (*BATCH_SYSTEMS, "srun"),
            check=(spec.course.check, spec.course.check_s) if spec.course and spec.course.check else None,
            shown=tuple(number for number in (1, 2) if number in spec.shown),
            work=(*work, Bind(str(folder_of(self._paths, spec.vo)), INNER_FOLDER, writable=False)),
            userdb_dir=str(below(self._paths.run, "userdb", spec.vo)),
            tmp_bytes=self.sizes.tmp_bytes(spec.memory_bytes),
            hidden=(str(self._paths.dir),),
        )

    async def check_folder(self, spec: JobSpec, work: tuple[Bind, ...]) -> None:
        """Refuse a job whose working folder this node surely lacks; what cannot be told from here init says when it cannot enter it.

        What is in the home or a volume is on every node: no file server is asked.

        Raises:
            FolderMissing: another node may have it.
        """
        if spec.own_folder or spec.cwd is None or is_everywhere(spec.cwd, spec.user, spec.vo):
            return
        home = f"/home/{unix_name(spec.user, spec.vo)}"
        shown = {folder: folder for folder in (home, *self._system.folders)} | {
            bind.target or bind.source: bind.source for bind in work
        }
        links = [path for path, _target in self._system.links]
        if await in_mount_thread(
            lacks, os.fsdecode(bytes_of(spec.cwd)), shown, links
        ):  # site software may lie on a disk of the network
            raise FolderMissing(f"programs on node {self._node} find no folder {readable(spec.cwd)}", CHOOSE)

    def environment(self, spec: JobSpec, home: str, of_owner: Sequence[str] = ()) -> dict[str, str]:
        """Return the variables that the program finds: its caller's, but for what is this node's to say; and whatever was named by `--env`."""
        name = self._shown(spec.user, spec.vo)
        ours = {
            "HOME": home,
            "USER": name,
            "LOGNAME": name,
            "SHELL": "/bin/bash",
        }
        named = {name: spec.env[name] for name in spec.env_named if name in spec.env}
        cores = math.ceil(spec.cpus or 0)
        booked = (core_variables(str(cores)) if cores else {}) | card_variables(spec.gpu_count, cores)
        told = {"XOS_JOB": spec.job, "XOS_NODE": self._node, "XOS_VO": spec.vo}
        return booked | callers_variables(spec, of_owner) | ours | named | told

    def _root_of(self, uid: int) -> str:
        """Return the folder that is the root of a user's sandboxes, all read-only: made once, it spares each job twenty folders."""
        root = below(self._paths.private, "roots", str(uid))
        if uid not in self._roots:
            root.parent.mkdir(exist_ok=True, mode=0o700)
            sandbox.make_root(root, self._system)
            self._roots.add(uid)
        return str(root)
