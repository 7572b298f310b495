"""The calls to Slurm at a centre with several clusters and `PrivateData=nodes`. A script plays its commands."""

import pytest

from xtreemos.node.slurm.commands import Slurm

CENTRE = """#!/bin/sh
[ "$1" = --clusters=north ] || exit 1
cd "${0%/*}"
case ${0##*/} in
sbatch) for word; do case $word in --job-name=*) echo "${word#*=}" >name; esac; done
        echo 'sbatch: Job 7 to start at noon using 2 processors on nodes c1 in partition batch' >&2; echo '7;north';;
scontrol) echo "JobName=$(cat name) QOS=normal TimeLimit=01:00:00 MinMemoryNode=4G";;
squeue) echo 'CLUSTER: north'; echo 'xos-ab|7|RUNNING|None';;
sinfo) echo 'slurm_load_node: Access/permission denied' >&2; exit 1;;
esac
"""


@pytest.mark.parametrize("options", ["-M north", "-Mnorth", "--clusters=north -c2", "--cluster north"])
def test_every_command_goes_to_the_named_cluster_and_sinfo_is_optional(tmp_path, options):
    for name in ("sbatch", "scontrol", "scancel", "squeue", "sinfo"):
        (tmp_path / name).write_text(CENTRE)
        (tmp_path / name).chmod(0o755)
    slurm = Slurm(str(tmp_path), options.split())
    assert slurm.shape().partition_memory_bytes == 4 << 30
    assert slurm.submit(tmp_path, "ab", "") == slurm.queue(["ab"])["ab"].job == "7"
