"""Turns a prepared process into a machine of the lab: namespaces, mounts, host name, init.

What a node sees: the host's file system read-only, with its own /proc, /sys, cgroups, /dev/pts, /dev/shm, /run, /tmp, /var/tmp;
overlays of /etc and /var whose changes last as long as the power; and its own folders (LAB/nodes/N/...), which outlive it:
/var/lib/xtreemos (state), /var/log/xtreemos (log), /home, /root. The checkout and its Python keep their paths, also where the
host hides them from other users (a clone in /root): grid users must be able to run `xos`.

Everything mounted here is private to the node's mount namespace and goes with its last process. Source: namespaces(7),
mount_namespaces(7), Documentation/filesystems/overlayfs.rst.
"""

from __future__ import annotations

import contextlib
import os
import socket
import stat
import subprocess
import sys
import uuid
from dataclasses import dataclass
from pathlib import Path

from xtreemos.foundation import batchfiles
from xtreemos.foundation.paths import GRID_FILES
from xtreemos.lab import directory, gpus, groups, laptop, linux, software
from xtreemos.lab.launch import launch
from xtreemos.lab.model import FORGETFUL, GPUS, SLURM, SLURM_LOGIN, Lab, Node, Running, hosts_file, laptop_uid, slurm_uid
from xtreemos.lab.view import BATCH_COMMANDS, search_path, visible_trees

_PERSISTENT = {"state": "/var/lib/xtreemos", "log": "/var/log/xtreemos", "home": "/home", "root": "/root"}
_FRESH_TMPFS = {"/tmp": "mode=1777", "/var/tmp": "mode=1777", "/run": "mode=0755", "/dev/shm": "mode=1777"}  # noqa: S108
PLACES = (str(GRID_FILES),)
"""Folders that a node's software makes on a machine's root. A lab's root is the host's, read-only, so these stand there while there is a lab."""
_HIDDEN = ("/home", "/root", "/tmp", "/run", "/var/tmp", "/var/lib/xtreemos", "/var/log/xtreemos")  # noqa: S108


@dataclass(frozen=True, slots=True)
class Machine:
    """What the set-up of one node needs: its lab, itself, and the folder whose parts outlive a power cut."""

    lab: Lab
    node: Node
    folder: Path


def power_on(machine: Machine) -> Running:
    """Start the node's init in fresh namespaces and return it; raise LabError with the step that failed.

    The network is plugged in afterwards.
    """
    lab, node = machine.lab, machine.node
    groups.make(lab.name, node.name)
    return launch(lab.name, node.name, linux.NODE_NAMESPACES, lambda: _prepare(machine))


def _prepare(machine: Machine) -> None:
    socket.sethostname(machine.node.name)
    build_root(machine)
    if "owners-socket" in machine.lab.unkind:
        _listen_as_owner("/var/lib/owners.sock")


def _listen_as_owner(path: str) -> None:
    """Leave a socket to which everybody may connect, as SSSD and databases do."""
    with socket.create_server(path, family=socket.AF_UNIX) as listener:
        os.chmod(path, 0o666)  # noqa: S103
        quiet = subprocess.DEVNULL
        subprocess.run(
            ["setsid", "--fork", "sleep", "infinity"], stdin=listener.fileno(), stdout=quiet, stderr=quiet, cwd="/", check=True
        )


def build_root(machine: Machine) -> None:
    """Give the calling process, alone in its mount namespace, the node's view of the file system."""
    own = {target: _path_handle(machine.folder / part) for part, target in _PERSISTENT.items()}
    if machine.node.is_of_slurm:
        own["/home"] = _path_handle(machine.folder.with_name(SLURM_LOGIN.name) / "home")
    trees = {path: _path_handle(path) for path in visible_trees()}
    v1 = [tree for tree in groups.trees() if not tree.is_v2]
    machine_id = _machine_id(machine.folder)
    for place in PLACES:
        os.makedirs(place, exist_ok=True)
    linux.mount("", "/", "", flags=linux.MS_REC | linux.MS_PRIVATE)
    linux.set_read_only("/", recursive=True)
    driver = {name: (machine.folder / name).read_bytes() for name in gpus.BUILT if GPUS in machine.lab.unkind}
    if driver:
        gpus.overlay_dev()
    _mount_kernel_trees()
    interpreter = Path(sys.executable).resolve()
    layer = _path_handle(software.layer()) if machine.lab.has_other_software(machine.node) else None
    targets = ("/etc", "/var", *(("/usr/local",) if "software-disk" in machine.lab.unkind else ()))
    _mount_overlays(targets if layer is None else ("/usr", *targets), usr_layer=layer)
    if layer is not None:
        software.remove_what_it_lacks(Path(f"/proc/self/fd/{layer}"))
        linux.set_read_only("/usr")
    for target, options in {**_FRESH_TMPFS, **dict.fromkeys(PLACES, "mode=0755")}.items():
        linux.mount("tmpfs", target, "tmpfs", flags=linux.MS_NOSUID | linux.MS_NODEV, data=options)
    for target, handle in own.items():
        Path(target).mkdir(parents=True, exist_ok=True)
        linux.bind(handle, target)
    for path, handle in trees.items():
        _show(path, handle)
    if layer is not None and sys.prefix != sys.base_prefix:
        _mount_overlays((f"{sys.prefix}/bin",))
        software.keep_interpreter(interpreter)
        linux.set_read_only(f"{sys.prefix}/bin")
    _mount_v1(v1)
    _write_identity(machine, machine_id)
    if SLURM not in machine.lab.unkind:
        _install_batch_commands()
    if "directory" in machine.lab.unkind:
        directory.install()
    if machine.node.is_laptop:
        laptop.furnish(laptop_uid(machine.lab.name))
    if machine.node.is_of_slurm:
        laptop.furnish(slurm_uid(machine.lab.name))
    if driver:
        gpus.install(machine.node.name, driver)
    if FORGETFUL in machine.lab.unkind:
        _show_new_boot()


def _install_batch_commands() -> None:
    """Put our `sbatch`, `qsub` and their relatives before the host's, which would look for a cluster that the lab cannot reach."""
    for system in ("slurm", "pbs"):
        for name in batchfiles.SYSTEMS[system]:
            batchfiles.write(BATCH_COMMANDS / name, f'#!/bin/sh\nexec xos batch {system} {name} "$@"\n'.encode(), 0o755)
    for folder in (BATCH_COMMANDS, *BATCH_COMMANDS.parents[:-2]):  # whatever the caller's umask is
        folder.chmod(0o755)


def _show_new_boot() -> None:
    """Let the node have a boot id of its own: by another one its servers know that what was not synced may be gone."""
    file = Path("/run/boot_id")
    file.write_text(f"{uuid.uuid4()}\n")
    linux.bind(os.open(file, os.O_PATH | os.O_CLOEXEC), "/proc/sys/kernel/random/boot_id", read_only=True)


def _path_handle(path: Path) -> int:
    return os.open(path, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)


def _mount_kernel_trees() -> None:
    """Own /proc, /sys with a v2-only cgroup tree (crun refuses a hybrid one), terminals and message queues."""
    plain = linux.MS_NOSUID | linux.MS_NODEV | linux.MS_NOEXEC
    for target in ("/proc", "/sys", "/dev/pts", "/dev/shm", "/dev/mqueue"):  # noqa: S108
        with contextlib.suppress(OSError):  # not mounted (any more): mounts may be stacked
            while True:
                linux.detach(target)
    linux.mount("proc", "/proc", "proc", flags=plain)
    linux.mount("sysfs", "/sys", "sysfs", flags=plain)
    linux.mount("cgroup2", "/sys/fs/cgroup", "cgroup2", flags=plain)
    options = "newinstance,gid=5,mode=620,ptmxmode=666"
    linux.mount("devpts", "/dev/pts", "devpts", flags=linux.MS_NOSUID | linux.MS_NOEXEC, data=options)
    if os.path.isdir("/dev/mqueue"):
        linux.mount("mqueue", "/dev/mqueue", "mqueue", flags=plain)


def _mount_overlays(targets: tuple[str, ...], *, usr_layer: int | None = None) -> None:
    """Make folders of the shared root writable for this node alone. The changes live in a tmpfs: no trace on the host."""
    staging = "/dev/pts"  # exists on every machine, and no target lies below it; covered only until the end of this function
    below = {target: [_path_handle(Path(target))] for target in targets}  # opened first: the kernel stacks only two overlays
    if usr_layer is not None:
        below["/usr"].insert(0, usr_layer)
    linux.mount("tmpfs", staging, "tmpfs", data="mode=0700")
    for target in targets:
        upper, work = (f"{staging}/{part}{target}" for part in ("upper", "work"))
        os.makedirs(upper)
        os.makedirs(work)
        lower = ":".join(f"/proc/self/fd/{handle}" for handle in below[target])
        linux.mount("overlay", target, "overlay", data=f"lowerdir={lower},upperdir={upper},workdir={work}")
    linux.detach(staging)


def _show(path: Path, handle: int) -> None:
    """Let everybody in the node reach `path`, read-only, where the node's own folders or the host's modes hide it."""
    closed = not os.fstat(handle).st_mode & 0o001
    hidden_by = next((Path(top) for top in _HIDDEN if path.is_relative_to(top)), None) or _closed_ancestor(path)
    if hidden_by is None and not closed:
        return
    if hidden_by is not None and str(hidden_by) not in _HIDDEN:
        linux.mount("tmpfs", str(hidden_by), "tmpfs", data="mode=0711")
    elif hidden_by is not None and hidden_by != path:
        hidden_by.chmod(hidden_by.stat().st_mode | 0o011)
    path.mkdir(parents=True, exist_ok=True)
    if not closed:
        linux.bind(handle, str(path), read_only=True)
        return
    linux.mount("tmpfs", str(path), "tmpfs", data="mode=0755")
    for name in os.listdir(f"/proc/self/fd/{handle}"):  # a clone into a private folder: what is in it is open
        _show_entry(handle, name, path / name)


def _show_entry(folder: int, name: str, target: Path) -> None:
    entry = os.open(name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=folder)
    mode = os.fstat(entry).st_mode
    if stat.S_ISLNK(mode):
        target.symlink_to(os.readlink(name, dir_fd=folder))
    elif stat.S_ISDIR(mode) or stat.S_ISREG(mode):
        target.mkdir() if stat.S_ISDIR(mode) else target.touch()
        linux.bind(entry, str(target), read_only=True)
    os.close(entry)


def _closed_ancestor(path: Path) -> Path | None:
    """The topmost folder above `path` that strangers may not pass through."""
    return next((top for top in reversed(path.parents) if not top.stat().st_mode & 0o001), None)


def _mount_v1(trees: list[groups.Tree]) -> None:
    """Show the node its own v1 groups at /run/cgroup1/CONTROLLER, for the controllers that v2 does not hold here."""
    for tree in trees:
        for name in tree.controllers.split(","):
            if name in groups.WANTED:
                target = f"/run/cgroup1/{name}"
                os.makedirs(target)
                linux.mount("cgroup", target, "cgroup", data=tree.controllers)


def _machine_id(folder: Path) -> str:
    """The node's /etc/machine-id, made once and kept through power cuts."""
    file = folder / "machine-id"
    if not file.exists():
        file.write_text(os.urandom(16).hex() + "\n")
    return file.read_text()


_WITH_SYNC = """for _f in /run/xos/app/overrides /run/xtreemos/app/*/overrides; do
[ "$(id -u)" = 0 ] || [ ! -x "$_f/sync" ] || PATH=$_f:$PATH
done; unset _f"""
"""Gives a login the grid's `sync`, as packaging/profile.sh does on a real node."""


def _write_identity(machine: Machine, machine_id: str) -> None:
    """Who this machine is, and nobody to ask for other names: outside the lab there is nothing to reach."""
    for name, text in {
        "hosts": hosts_file(machine.lab, machine.node),
        "hostname": machine.node.name + "\n",
        "resolv.conf": "# no name server: an unknown name is refused at once\n",
        "machine-id": machine_id,
        "profile.d/xtreemos.sh": f"PATH={search_path()}\n{_WITH_SYNC}\nexport PATH\n",  # login shells set PATH anew
    }.items():
        file = Path("/etc") / name
        file.unlink(missing_ok=True)  # it may be a link to somewhere in the host's /run
        file.write_text(text)
    if "stub-resolver" in machine.lab.unkind:
        _resolve_by_stub(f"10.78.{machine.node.site}.1")
    for folder in ("/run/lock", "/run/user"):
        os.makedirs(folder, exist_ok=True)


def _resolve_by_stub(uplink: str) -> None:
    """Leave /etc/resolv.conf as systemd-resolved(8) does: a link to a file in /run that names its stub on loopback, beside the uplinks' file."""
    folder = Path("/run/systemd/resolve")
    folder.mkdir(parents=True)
    (folder / "stub-resolv.conf").write_text("nameserver 127.0.0.53\noptions edns0 trust-ad\nsearch .\n")
    (folder / "resolv.conf").write_text(f"nameserver {uplink}\nsearch .\n")
    Path("/etc/resolv.conf").unlink()
    Path("/etc/resolv.conf").symlink_to("../run/systemd/resolve/stub-resolv.conf")
