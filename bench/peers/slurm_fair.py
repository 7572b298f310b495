"""Slurm with multifactor priority. Its fair share factor needs slurmdbd and a database, which run in the same box."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

from box import Box
from peers.slurm import COMMON, PARTITION, Slurm

FIRST_UID = 61001
FAIR = """\
AccountingStorageType=accounting_storage/slurmdbd
AccountingStorageHost=localhost
AccountingStoragePass=/run/munge.sock
AccountingStorageEnforce=associations
PriorityType=priority/multifactor
PriorityWeightFairshare=100000
PriorityWeightAge=1000
PriorityDecayHalfLife=1-0
PriorityCalcPeriod=1
SchedulerType=sched/backfill
SchedulerParameters=batch_sched_delay=0,sched_min_interval=0,sched_interval=1,default_queue_depth=1000,bf_interval=1,bf_resolution=1
SlurmdParameters=config_overrides
NodeName=s[1-{nodes}] NodeHostname={hosts} Port=[17001-{last_port}] CPUs={cpus} RealMemory=2000 State=UNKNOWN
"""
DBD = """\
AuthType=auth/munge
AuthInfo=socket=/run/munge.sock
DbdHost=localhost
SlurmUser=root
StorageType=accounting_storage/mysql
StorageHost=127.0.0.1
StorageUser=root
PidFile=/run/slurmdbd.pid
LogFile=DIR/dbd.log
"""


class FairSlurm(Slurm):
    """Users with equal shares in one account, and a scheduler that runs as often as Slurm allows."""

    def __init__(self, *, nodes: int, cpus: int, users: Sequence[str]) -> None:
        super().__init__(tuned=True, nodes=nodes)
        self.cpus = cpus
        self.uids = {user: FIRST_UID + number for number, user in enumerate(users)}
        self.kind, self.name = "multifactor", "Slurm, multifactor"

    def configuration(self) -> dict[str, str]:
        count = len(self.nodes)
        text = re.sub(r"AccountingStorageType=.*\n", "", COMMON) + FAIR + PARTITION
        hosts = ",".join(["localhost"] * count)
        slurm_conf = text.format(work="DIR", cpus=self.cpus, nodes=count, hosts=hosts, last_port=17000 + count)
        return super().configuration() | {"slurm.conf": slurm_conf, "slurmdbd.conf": DBD}

    def start_accounting(self, box: Box) -> None:
        work = self.work
        self._add_unix_users(box)
        (work / "slurmdbd.conf").chmod(0o600)
        database = ["--no-defaults", f"--datadir={work}/database", "--user=root"]
        box.call(["mariadb-install-db", *database, "--auth-root-authentication-method=normal"])
        box.spawn(["mariadbd", *database, "--socket=/run/mariadb.sock", "--bind-address=127.0.0.1"], work / "mariadb.log")
        self._repeat(box, "mariadb --no-defaults --host=127.0.0.1 --user=root --execute='select 1'")
        box.call(["env", f"SLURM_CONF={work}/slurm.conf", "slurmdbd"])
        self._repeat(box, "sacctmgr -i add cluster peer")
        for words in (["account", "all"], ["user", ",".join(self.uids), "account=all"]):
            box.call(["env", f"SLURM_CONF={work}/slurm.conf", "sacctmgr", "-i", "add", *words])

    def _add_unix_users(self, box: Box) -> None:
        """Give the box its own /etc/passwd, which has our users, and each user a home."""
        lines = [
            line for line in Path("/etc/passwd").read_text(encoding="utf-8").splitlines() if line.split(":")[0] not in self.uids
        ]
        for user, uid in self.uids.items():
            lines.append(f"{user}:x:{uid}:{uid}::{self.work / user}:/bin/sh")
            box.call(["install", "-d", "-o", str(uid), str(self.work / user)])
        (self.work / "passwd").write_text("\n".join(lines) + "\n", encoding="utf-8")
        box.call(["mount", "--bind", str(self.work / "passwd"), "/etc/passwd"])

    def _repeat(self, box: Box, command: str) -> None:
        """Repeat a command until its server has started."""
        box.wait_can(["env", f"SLURM_CONF={self.work}/slurm.conf", "sh", "-c", command])

    def as_user(self, user: str) -> list[str]:
        """Return the prefix of a command that runs as a user, in the user's home."""
        assert self.box is not None
        ids = [f"--reuid={self.uids[user]}", f"--regid={self.uids[user]}", "--clear-groups"]
        return self.box.inside(["env", "-C", str(self.work / user), f"SLURM_CONF={self.work}/slurm.conf", "setpriv", *ids])

    def fair_shares(self) -> dict[str, float]:
        """Return each user's fair share factor, as of the controller's last calculation."""
        text = self.drivers[0].ask("text", argv=["sshare", "--all", "--noheader", "--parsable2", "--format=User,FairShare"])["text"]
        rows = (line.split("|") for line in text.splitlines())
        return {user: float(factor or 0) for user, factor in rows if user in self.uids}
