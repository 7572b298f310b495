"""Network file systems as contenders: a server and a client in two boxes joined by a cable, each with its package's defaults."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import time
from abc import ABC, abstractmethod
from pathlib import Path
from typing import ClassVar

import daemons
import progress
from box import Box
from daemons import Daemons
from packages import self_signed
from peers.ssh import PORT, SSHD_CONFIG

LOAD = Path(__file__).resolve().parents[1] / "fsload.py"
LOOK = [sys.executable, "-I", daemons.__file__]
OURS = {"xtreemos.xtreemfs.mrc": "MRC", "xtreemos.xtreemfs.osd": "OSD", "xtreemos.xtreemfs.client": "mount process"}
SERVER, CLIENT = "10.79.0.2", "10.79.0.1"
CHUNK_PORT = 9422


class FileSystem(ABC):
    """One contender. `open` leaves `mounted` usable; `close` leaves nothing."""

    name = ""
    groups: tuple[str, ...] = ("mdtest", "small", "write", "read", "programs")
    """Loads that tell something of it."""
    mounted: Path

    @abstractmethod
    def open(self, work: Path) -> None:
        """Set it up, with its state below `work`."""

    @abstractmethod
    def run(self, argv: list[str]) -> str:
        """Run a command where the file system is mounted; RuntimeError with its words if it fails."""

    @abstractmethod
    def close(self) -> None:
        """Take everything down; also after a failed `open`."""

    @abstractmethod
    def facts(self) -> str:
        """One line: version, what is durable when."""

    def load(self, folder: str, group: str, scale: float) -> dict[str, float]:
        """Run one group of loads in `folder`."""
        argv = [sys.executable, "-I", str(LOAD), folder, "--only", group, "--scale", str(scale), *self.load_options()]
        said = self.run(argv)
        rates: dict[str, float] = json.loads(said.strip().splitlines()[-1])
        return rates

    def load_elsewhere(self, folder: str, group: str) -> dict[str, float]:
        """Run one group of loads on a client that has nothing of `folder` cached. A local disk has no such client."""
        return self.load(folder, group, 1.0)

    def load_options(self) -> list[str]:
        """What `fsload.py` has to know of it."""
        return []

    def fresh_folder(self) -> str:
        """Make a folder for one turn."""
        folder = f"{self.mounted}/turn-{time.time_ns()}"
        self.run(["mkdir", folder])
        return folder

    def remove_folder(self, folder: str) -> None:
        """Remove it."""
        self.run(["rm", "-rf", folder])

    def forget_caches(self) -> None:
        """Drop the page cache of the machine, all servers' included; those who cache elsewhere drop that too."""
        subprocess.run(["sync"], check=True)
        Path("/proc/sys/vm/drop_caches").write_text("3\n")

    def daemons(self) -> Daemons:
        """All its daemons as they are now."""
        return {}


class LocalDisk(FileSystem):
    """The disk that all the others store on."""

    name = "local"

    def open(self, work: Path) -> None:
        """A folder."""
        work.mkdir(parents=True)
        self.mounted = work

    def run(self, argv: list[str]) -> str:
        """Run it here."""
        return progress.run(argv)

    def facts(self) -> str:
        """Which file system."""
        kind = progress.run(["stat", "-f", "-c", "%T", str(self.mounted)]).strip()
        return f"local: {kind} of this machine; what the others store on"

    def close(self) -> None:
        """Nothing stays but `work`, which the caller removes."""


class Boxed(FileSystem):
    """A peer with a server box and a client box."""

    def open(self, work: Path) -> None:
        """Make the boxes, then the peer's own `serve` and `mount`."""
        work.mkdir(parents=True)
        self.work = work
        self.boxes: list[Box] = []
        self.server, self.client = self._box("server"), self._box("client")
        self.client.join(self.server, f"{CLIENT}/24", f"{SERVER}/24")
        self.mounted = work / "mnt"
        self.mounted.mkdir()
        self.serve()
        self.mount()

    def _box(self, kind: str) -> Box:
        self.boxes.append(Box(f"{type(self).__name__.lower()}-{kind}"))
        return self.boxes[-1]

    @abstractmethod
    def serve(self) -> None:
        """Start the server's daemons."""

    @abstractmethod
    def mount(self) -> None:
        """Mount on the client."""

    def run(self, argv: list[str]) -> str:
        """Run it in the client's box."""
        return self.client.call(argv)

    def load_elsewhere(self, folder: str, group: str) -> dict[str, float]:
        """Mount again first; the servers keep their caches."""
        self.client.call(["umount", str(self.mounted)])
        self.mount()
        return self.load(folder, group, 1.0)

    def forget_caches(self) -> None:
        """Mount again, and drop the page cache."""
        self.client.call(["umount", str(self.mounted)])
        super().forget_caches()
        self.mount()

    def daemons(self) -> Daemons:
        """All processes in the two boxes."""
        found: Daemons = {}
        for box in self.boxes:
            found |= daemons.read(box.name, box.call(LOOK))
        return found

    def close(self) -> None:
        """The kernel ends what is in the boxes."""
        for box in reversed(getattr(self, "boxes", [])):
            box.close()


class Sshfs(Boxed):
    """sshfs with its defaults over one ssh connection."""

    name = "sshfs"

    def serve(self) -> None:
        """An sshd with a key for us."""
        work = self.work
        for key in ("host_key", "user_key"):
            progress.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(work / key)])
        (work / "known_hosts").write_text(f"[{SERVER}]:{PORT} {(work / 'host_key.pub').read_text()}")
        text = SSHD_CONFIG.format(work=work, port=PORT, address=SERVER) + "Subsystem sftp internal-sftp\n"
        (work / "sshd_config").write_text(text)
        (work / "export").mkdir()
        self.server.call(["mkdir", "-m", "755", "/run/sshd"])
        self.server.spawn(["/usr/sbin/sshd", "-D", "-e", "-f", str(work / "sshd_config")], work / "sshd.log")

    def mount(self) -> None:
        """Mount; the first try may come before sshd listens."""
        options = f"IdentityFile={self.work}/user_key,UserKnownHostsFile={self.work}/known_hosts,allow_other,Port={PORT}"
        argv = ["sshfs", "-o", options, f"root@{SERVER}:{self.work}/export", str(self.mounted)]
        self.client.wait_can(argv)

    def facts(self) -> str:
        """Its version."""
        return f"{progress.run(['sshfs', '--version']).splitlines()[0]}: defaults (caches up to 20 s old); creates are not durable when they return"


class Gluster(Boxed):
    """GlusterFS, one brick."""

    name = "GlusterFS"
    copies = 1

    def serve(self) -> None:
        """One glusterd with its state in `work`, one volume with a brick for each copy."""
        for place in ("/var/lib/glusterd", "/var/log/glusterfs"):
            own = self.work / place.replace("/", "_")
            own.mkdir()
            Path(place).mkdir(exist_ok=True)
            for box in self.boxes:
                box.call(["mount", "--bind", str(own), place])
        self.server.call(["mkdir", "-p", "/run/gluster"])
        self.server.spawn(["glusterd", "-N"], self.work / "glusterd.log")
        bricks = [self.work / f"brick{number}" for number in range(self.copies)]
        for brick in bricks:
            brick.mkdir()
        replica = ["replica", str(self.copies)] if self.copies > 1 else []
        gluster = ["gluster", "--mode=script"]
        self.server.wait_can([*gluster, "pool", "list"])
        self.server.call([*gluster, "volume", "create", "bench", *replica, *(f"{SERVER}:{brick}" for brick in bricks), "force"])
        for option in self.options():
            self.server.call([*gluster, "volume", "set", "bench", *option.split()])
        self.server.call([*gluster, "volume", "start", "bench"])

    def options(self) -> tuple[str, ...]:
        """What its volume has beside the defaults."""
        return ()

    def mount(self) -> None:
        """The FUSE client."""
        argv = ["glusterfs", f"--volfile-server={SERVER}", "--volfile-id=bench", str(self.mounted)]
        self.client.call(argv)
        self.client.wait_can(["mountpoint", "-q", str(self.mounted)])

    def facts(self) -> str:
        """Its version."""
        return (
            f"{progress.run(['gluster', '--version']).splitlines()[0]}: one brick, defaults; creates are not durable when they return"
        )


class GlusterReplica(Gluster):
    """The same with two copies."""

    name = "GlusterFS, replica 2"
    copies = 2

    def facts(self) -> str:
        """What differs."""
        return super().facts().replace("one brick", "two replicas, both at the other end of the cable")


class GlusterTls(Gluster):
    """The same, encrypted as ours is always."""

    name = "GlusterFS, TLS"
    groups = ("write", "read")

    def serve(self) -> None:
        """Both ends have one certificate, and trust it."""
        secrets = self.work / "ssl"
        secrets.mkdir()
        self_signed(secrets / "glusterfs.key", secrets / "glusterfs.pem")
        shutil.copy(secrets / "glusterfs.pem", secrets / "glusterfs.ca")
        for box in self.boxes:
            box.call(["mount", "--bind", str(secrets), "/usr/lib/ssl"])
        super().serve()

    def options(self) -> tuple[str, ...]:
        """Of the volume."""
        return ("client.ssl on", "server.ssl on", "auth.ssl-allow *")

    def facts(self) -> str:
        """What differs."""
        return "GlusterFS, TLS: the same with client.ssl and server.ssl"


class Moose(Boxed):
    """MooseFS, one master and one chunk server."""

    name = "MooseFS"
    copies = 1

    def serve(self) -> None:
        """Master and chunk server with their state in `work`."""
        for kind in ("master", *(f"{kind}{number}" for kind in ("chunk", "disk") for number in range(self.copies))):
            (self.work / kind).mkdir()
            shutil.chown(self.work / kind, "mfs", "mfs")
        (self.work / "master" / "metadata.mfs").write_bytes(b"MFSM NEW")  # what the package calls an empty file system
        shutil.chown(self.work / "master" / "metadata.mfs", "mfs", "mfs")
        for folder in (self.work, *self.work.parents):
            if folder.stat().st_mode & 0o001 == 0:
                folder.chmod(folder.stat().st_mode | 0o011)  # the daemons run as user mfs
        (self.work / "exports.cfg").write_text("* / rw,alldirs,admin,maproot=0:0\n* . rw\n")
        master = f"DATA_PATH={self.work}/master\nEXPORTS_FILENAME={self.work}/exports.cfg\nMATOML_LISTEN_HOST={SERVER}\n"
        (self.work / "master.cfg").write_text(master + "WORKING_USER=mfs\nWORKING_GROUP=mfs\n")
        self.server.call(["mfsmaster", "-c", f"{self.work}/master.cfg", "start"])
        for number in range(self.copies):
            (disks := self.work / f"hdd{number}.cfg").write_text(f"{self.work}/disk{number}\n")
            chunk = f"DATA_PATH={self.work}/chunk{number}\nHDD_CONF_FILENAME={disks}\nMASTER_HOST={SERVER}\n"
            chunk += f"CSSERV_LISTEN_PORT={CHUNK_PORT + number}\nWORKING_USER=mfs\nWORKING_GROUP=mfs\n"
            (config := self.work / f"chunk{number}.cfg").write_text(chunk)
            self.server.call(["mfschunkserver", "-c", str(config), "start"])

    def mount(self) -> None:
        """The FUSE client; retried until master and chunk server know each other."""
        argv = ["mfsmount", str(self.mounted), "-H", SERVER]
        self.client.wait_can(argv)
        probe = f"echo x > {self.mounted}/.probe && sync {self.mounted}/.probe && rm {self.mounted}/.probe"
        self.client.wait_can(["sh", "-c", probe])

    def facts(self) -> str:
        """Its version."""
        said = subprocess.run(["mfsmaster", "-v"], capture_output=True, text=True, check=False)
        version = (said.stdout + said.stderr).strip().splitlines()[0]
        return f"MooseFS {version}: one master, one chunk server, defaults; neither creates nor fsync are durable when they return"


class MooseCopied(Moose):
    """The same with two chunk servers. MooseFS's default is two replicas of each chunk."""

    name = "MooseFS, 2 copies"
    copies = 2

    def mount(self) -> None:
        """Mount, and wait until new chunks go to both servers."""
        super().mount()
        probe = f"cd {self.mounted} && echo x > .probe && mfsfileinfo .probe | grep -q 'copy 2'; found=$?; rm .probe; exit $found"
        self.client.wait_can(["sh", "-c", probe])


class MooseSynced(Moose):
    """The same with data on the disk when a sync is over, as it is with all others."""

    name = "MooseFS, synced"
    groups = ("write",)

    def load_options(self) -> list[str]:
        """Its own fsync leaves the chunk server's files in memory, also with HDD_FSYNC_BEFORE_CLOSE, which syncs them a moment later."""
        return ["--behind", str(self.work / "disk0")]

    def facts(self) -> str:
        """What differs."""
        return "MooseFS, synced: the same, its chunks synced with each fsync"


class Ours(FileSystem):
    """XtreemFS in a lab of three nodes, as alice on n1, in a volume that she made for it: one copy, as the peers have, which the OSD of n1 keeps."""

    name = "XtreemFS"
    options: tuple[str, ...] = ("--copies", "1")
    node = "n1"
    xos = str(Path(__file__).resolve().parents[2] / ".venv" / "bin" / "xos")
    lab = f"benchfs{os.getpid()}"  # of all contenders that are ours
    users: ClassVar[set[str]] = set()

    def open(self, work: Path) -> None:
        """Bring the lab up, if it is not, log in, make the volume."""
        first = not Ours.users
        Ours.users.add(self.name)
        if first:
            progress.run([self.xos, "lab", "up", "--name", self.lab, "--nodes", "3"])
        name = f"bench-{type(self).__name__.lower()}"
        self.mounted = Path(json.loads(progress.run(self._in(["xos", "fs", "mkvol", name, *self.options, "--json"])))["path"])
        del work

    def _in(self, argv: list[str], node: str | None = None) -> list[str]:
        return [self.xos, "lab", "exec", "--name", self.lab, node or self.node, "--user", "alice", "--", *argv]

    def run(self, argv: list[str]) -> str:
        """Run it as alice on the node."""
        return progress.run(self._in(argv))

    def load_elsewhere(self, folder: str, group: str) -> dict[str, float]:
        """Run it on n2."""
        self.node = "n2"
        try:
            return self.load(folder, group, 1.0)
        finally:
            del self.node

    def facts(self) -> str:
        """What is durable when."""
        return "XtreemFS: three nodes, one copy, TLS, names and data on disk at fsync; permission checked by the VO"

    def daemons(self) -> Daemons:
        """MRC, OSD and mount process of the three nodes."""
        found: Daemons = {}
        for node in ("n1", "n2", "n3"):
            said = progress.run([self.xos, "lab", "exec", "--name", self.lab, node, "--", *LOOK])
            found |= {key: one._replace(name=OURS[one.name]) for key, one in daemons.read(node, said).items() if one.name in OURS}
        return found

    def close(self) -> None:
        """Take the lab down, if nobody else uses it."""
        Ours.users.discard(self.name)
        if not Ours.users:
            progress.run([self.xos, "lab", "down", "--name", self.lab])


class OursCopied(Ours):
    """Each file is on two nodes."""

    name = "XtreemFS, 2 copies"
    options = ()

    def facts(self) -> str:
        """Where the data is."""
        return "XtreemFS, 2 copies: the same as homes and volumes are by default: one copy on the writer's node, one on another"


class OursSync(Ours):
    """Names are on disk when they are made."""

    name = "XtreemFS, sync names"
    groups = ("mdtest", "small", "programs")
    options = (*Ours.options, "--sync-names")

    def facts(self) -> str:
        """What is durable when."""
        return (
            "XtreemFS, sync names: the same with `xos fs mkvol --sync-names`: every metadata change is on disk before it is answered"
        )


class OursStriped(Ours):
    """Each file is striped over the three nodes."""

    name = "XtreemFS, striped"
    groups = ("write", "read")
    options = (*Ours.options, "--width", "3")

    def facts(self) -> str:
        """Where the data is."""
        return "XtreemFS, striped: the same with `xos fs mkvol --width 3`: each file lies on three nodes in parts of 4 MiB"


class OursRemote(Ours):
    """The file's data is on another node."""

    name = "XtreemFS, remote"
    groups = ("write", "read")

    def load(self, folder: str, group: str, scale: float) -> dict[str, float]:
        """Let the other node make the file: it stays where it was made, whoever writes it."""
        if group == "write":
            progress.run(self._in(["sh", "-c", f"echo > {folder}/data"], "n2"))
        return super().load(folder, group, scale)

    def facts(self) -> str:
        """Where the data is."""
        return "XtreemFS, remote: the same for a file that lies on another node"


class OursEncrypted(Ours):
    """The volume is encrypted."""

    name = "XtreemFS, encrypted"
    options = (*Ours.options, "--encrypt")

    def facts(self) -> str:
        """What is stored."""
        return "XtreemFS, encrypted: the same as XtreemFS with `xos fs mkvol --encrypt`"


class OursCopiedEncrypted(OursCopied):
    """Each file is encrypted, and on two nodes."""

    name = "XtreemFS, 2 copies, encrypted"
    options = ("--encrypt",)


class OursRemoteEncrypted(OursRemote):
    """The file's data is encrypted, and on another node."""

    name = "XtreemFS, remote, encrypted"
    options = OursEncrypted.options

    def facts(self) -> str:
        """What is stored, and where."""
        return "XtreemFS, remote, encrypted: the same for an encrypted file that lies on another node"
