"""A lab's Slurm cluster: the host's own Slurm packages on a login node and two compute nodes, which reach only each other."""

from __future__ import annotations

import secrets
import shutil

from xtreemos.lab import product, store
from xtreemos.lab.model import GPUS, SLURM_LOGIN, SLURM_MACHINES, Lab, LabError, Node
from xtreemos.lab.view import search_path

_CONFIGURATION = """\
ClusterName=hpc
SlurmctldHost=login
SlurmUser=root
StateSaveLocation=/root/slurm
SlurmdSpoolDir=/run/slurmd
SlurmctldLogFile=/var/log/xtreemos/slurmctld.log
SlurmdLogFile=/var/log/xtreemos/slurmd.log
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MpiDefault=none
MailProg=/bin/true
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
ReturnToService=2
SlurmdParameters=config_overrides
NodeName=c[1-2] CPUs=4 RealMemory=2048
PartitionName=batch Nodes=ALL Default=YES DefaultTime=60 MaxTime=1-0
"""
# Slurm uses no control groups here. Its plug-in for version 2 would still want systemd at the start.
_COMMON = f"""
mkdir -p /etc/slurm /run/munge /run/slurmd /root/slurm
(umask 077; cat > /run/munge/key)
echo '{_CONFIGURATION}' > /etc/slurm/slurm.conf
echo CgroupPlugin=cgroup/v1 > /etc/slurm/cgroup.conf
munged --force --key-file=/run/munge/key --log-file=/var/log/xtreemos/munged.log --seed-file=/run/munge/seed
"""
_WITH_GPUS = """
sed -i 's/^NodeName=.*/GresTypes=gpu\\n& Gres=gpu:2/' /etc/slurm/slurm.conf
echo 'NodeName=c[1-2] Name=gpu File=/dev/nvidia[0-1]' > /etc/slurm/gres.conf
"""
_INSIDE = ", ".join(["127.0.0.0/8", *(one.address for one in SLURM_MACHINES)])
_COMPUTE = f"""
nft 'table ip cluster {{ chain output {{ type filter hook output priority 0; ip daddr != {{ {_INSIDE} }} drop; }}; }}'
slurmd
"""
_UNTIL_IDLE = 'until [ "$(sinfo -h -o %T)" = idle ]; do sleep 0.2; done'


def check_installed() -> None:
    """Raise LabError unless the host has Slurm."""
    for program in ("munged", "slurmctld", "slurmd", "sbatch"):
        if shutil.which(program, path=search_path()) is None:
            raise LabError(f"--with slurm needs {program}", "install it: apt-get install slurm-wlm munge")


def boot(lab: Lab, node: Node) -> None:
    """Start Slurm's daemons on a machine that was just switched on."""
    key = store.lab_dir(lab.name) / "munge.key"
    if not key.exists():
        key.write_text(secrets.token_hex(64))
    common = _COMMON + (_WITH_GPUS if GPUS in lab.unkind else "")
    _run(lab, node, common + ("slurmctld" if node.name == SLURM_LOGIN.name else _COMPUTE), key.read_text())


def wait_ready(lab: Lab) -> None:
    """Wait until the compute nodes take jobs."""
    _run(lab, SLURM_LOGIN, _UNTIL_IDLE)


def _run(lab: Lab, node: Node, script: str, stdin: str = "") -> None:
    done = product.run_in(lab, node, ["sh", "-ec", script], user="root", stdin=stdin)
    if done.returncode:
        raise LabError(f"{node.name}: Slurm does not start: {done.stderr.strip()}", f"see {store.node_dir(lab, node)}/log")
