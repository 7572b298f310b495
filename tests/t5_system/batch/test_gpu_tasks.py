"""The real torchrun on stand-in cards, and the real Slurm's answers to options for GPUs: the soak case `gpu-tasks`."""

from __future__ import annotations

import os

import pytest

from kits import slurm_gpus
from kits.grid import ROOT, own_lab, until

pytestmark = [pytest.mark.soak(case="gpu-tasks"), pytest.mark.timeout(900)]
TRAINING = b"""
import os, torch, torch.distributed as dist
dist.init_process_group("gloo")
index = int(os.environ["CUDA_VISIBLE_DEVICES"].split(",")[int(os.environ["LOCAL_RANK"])])
card = int(os.environ["XOS_GPUS"].split(",")[index][-12:], 16)
rows = [torch.zeros(2, dtype=torch.long) for _ in range(dist.get_world_size())]
dist.all_gather(rows, torch.tensor([card, int(os.environ.get("OMP_NUM_THREADS", 0))]))
cards, threads = map(set, zip(*(row.tolist() for row in rows)))
dist.get_rank() or print(len(rows), "workers,", len(cards), "cards, threads", *threads)
dist.destroy_process_group()
"""


@pytest.fixture(scope="module")
def grid():
    options = ("--nodes", "2", "--core", "1", "--with", "gpus", "--with", "slurm")
    with own_lab(f"gpu-tasks-{os.getpid()}", *options, timeout_s=300) as one:
        for node in ("n1", "n2"):
            one.out(f"test -e /opt/bin/torchrun || mount --bind {ROOT}/build/torchrun /opt", user=None, node=node)
        one.out("cat >~/train.py", stdin=TRAINING)
        yield one


@pytest.mark.parametrize(
    ("command", "said"),
    [
        ("xos run --gpus 2 --cpus 2 -- torchrun train.py", "2 workers, 2 cards, threads 1"),
        ("xos run --gpus 2 -- torchrun --nproc-per-node 1 train.py", "1 workers, 1 cards, threads 0"),
        ("xos logs -f $(xos sub --nodes 2 --gpus 2 -- torchrun train.py)", "4 workers, 4 cards, threads 1"),
        ("xos batch srun -N2 --gres=gpu:2 torchrun train.py", "4 workers, 4 cards, threads 1"),
        ("xos batch srun --gpus=4 --gpus-per-task=1 torchrun train.py", "4 workers, 4 cards, threads 1"),
        ("xos batch srun -n2 --gres=gpu:2 torchrun train.py", "2 workers, 2 cards, threads 1"),
        ("xos batch salloc -N2 --gres=gpu:2 srun -N1 -r1 torchrun train.py", "2 workers, 2 cards, threads 1"),
    ],
)
def test_torchrun_starts_one_worker_for_each_card(grid, command, said):
    assert said in grid.out(f"cd; PATH=/opt/bin:$PATH; {command}", timeout_s=300).splitlines()


def test_slurm_gives_the_answers_of_the_table(grid):
    def as_root(node: str, script: str) -> str:
        return grid.out(script, node=node, user="root")

    as_root("login", "scontrol shutdown")
    for node, daemon in (("login", "slurmctld"), ("c1", "slurmd"), ("c2", "slurmd")):
        until(lambda node=node: not as_root(node, "ss -Hltn '( sport = 6817 or sport = 6818 )'"), f"{daemon} has ended")
        as_root(node, f"{slurm_gpus.LIKE_NODES}\n{daemon} -c")
    until(lambda: as_root("login", "sinfo -h -o '%T %G'") == "idle gpu:4\n", "Slurm has the larger nodes")
    cases = slurm_gpus.cases()
    asked = "".join(f"{case.options}\n" for case in cases)
    output = grid.out(slurm_gpus.ON_SLURM, stdin=asked.encode(), node="login", user=None, timeout_s=700)
    answers = dict(zip(asked.splitlines(), slurm_gpus.answers_of_slurm(output), strict=True))
    assert answers == {case.options: case.on_slurm for case in cases}
