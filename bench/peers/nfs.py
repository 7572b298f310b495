"""NFS as a contender where the kernel has neither client nor server: NFS-Ganesha serves, and `nfsmount.c` mounts, both as plain processes."""

from __future__ import annotations

import subprocess
from pathlib import Path

from packages import compile_program
from peers.filesystems import SERVER, Boxed

SOURCE = Path(__file__).with_name("nfsmount.c")
CONFIG = """
NFS_CORE_PARAM {{ Protocols = 3; Enable_UDP = false; Enable_NLM = false; Enable_RQUOTA = false; }}
NFSv4 {{ RecoveryRoot = {work}/recovery; }}
EXPORT {{ Export_Id = 1; Path = {work}/export; Pseudo = /export; Access_Type = RW; Squash = None; Protocols = 3; Transports = TCP;
         SecType = sys; FSAL {{ Name = VFS; }} }}
LOG {{ Default_Log_Level = WARN; }}
"""


class Nfs(Boxed):
    """NFSv3, one export."""

    name = "NFS"

    def serve(self) -> None:
        """NFS-Ganesha, and the port mapper that its mount protocol needs."""
        for folder in ("export", "recovery"):
            (self.work / folder).mkdir()
        config = self.work / "ganesha.conf"
        config.write_text(CONFIG.format(work=self.work))
        self.server.call(["mkdir", "/run/rpcbind"])
        self.server.spawn(["rpcbind", "-f"], self.work / "rpcbind.log")
        self.server.wait_can(["rpcinfo", "-p"])
        log = self.work / "ganesha.log"
        self.server.spawn(["ganesha.nfsd", "-F", "-f", str(config), "-L", str(log), "-p", "/run/ganesha.pid"], log)
        self.server.wait_can(["rpcinfo", "-T", "tcp", SERVER, "nfs", "3"])
        compile_program(SOURCE, self.work / "nfsmount", "libnfs", "fuse3")

    def mount(self) -> None:
        """The client; its process goes on for as long as the mount."""
        self.client.spawn([str(self.work / "nfsmount"), SERVER, str(self.work / "export"), str(self.mounted)], self.work / "nfsmount.log")
        self.client.wait_can(["mountpoint", "-q", str(self.mounted)])

    def facts(self) -> str:
        """Its version."""
        version = subprocess.run(["dpkg-query", "-W", "-f", "${Version}", "nfs-ganesha"], check=True, capture_output=True, text=True)
        return f"NFS: version 3, NFS-Ganesha {version.stdout}, client libnfs on FUSE; caches of 3 s; creates are not durable when they return"
