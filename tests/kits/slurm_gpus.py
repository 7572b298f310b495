"""The table `tests/slurm_gpu_options.txt`, and how Debian's Slurm and our commands answer its cases."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from xtreemos.adapters.batch import slurm, slurm_options, steps, words
from xtreemos.aem.jobspec import card_variables
from xtreemos.errors import UsageError
from xtreemos.foundation.gpus import indexes

TABLE = Path(__file__).parents[1] / "slurm_gpu_options.txt"
COMPLAINS = "complains"
NODES = [{"node": name, "cpus": 8, "gpus": 4} for name in ("c1", "c2")]
GRID = words.Grid(lambda _where: NODES)
LIKE_NODES = """
sed -i 's/CPUs=4/Sockets=2 CoresPerSocket=4/; s/Gres=gpu:2/Gres=gpu:4/; s/CR_CPU/CR_Core/' /etc/slurm/slurm.conf
echo SchedulerParameters=batch_sched_delay=0,sched_interval=1,bf_interval=2 >> /etc/slurm/slurm.conf
sed -i 's/0-1/0-3/' /etc/slurm/gres.conf
mknod /dev/nvidia2 c 195 2; mknod /dev/nvidia3 c 195 3
"""
"""Makes the Slurm of a lab `--with gpus` like NODES, from its next start on."""
ON_SLURM = r"""
rm -rf ~/gpus; mkdir ~/gpus; cd ~/gpus; cat >cases
cat >job <<'END'
#!/bin/sh
env | grep ^SLURM_ | xargs -d '\n'
srun $1 sh -c 'echo task $(env | grep -E "^(CUDA_VIS|SLURM_(PROCID|NODEID|STEP_GPUS|GPUS_ON))")'
END
at=0
while IFS=';' read -r job step; do
  at=$((at + 1)); sbatch -Q --dependency=singleton --open-mode=append -o $at.out $job job "$step" 2>>$at.out
done <cases
while [ -n "$(squeue -h)" ]; do sleep 1; done
for at in $(seq $at); do cat $at.out; echo ====; done
"""
"""Reads cases, and runs them one at a time, so that each finds all cards free."""
_COMPARED = re.compile(r"SLURM_(\w*GPU\w*|NTASKS|JOB_CPUS_PER_NODE|CPUS_PER_TASK)")


@dataclass(frozen=True)
class Case:
    """The options of sbatch and, after a semicolon, of srun; and the two answers."""

    options: str
    on_slurm: str
    on_grid: str


def cases() -> list[Case]:
    found = re.findall(r"(?m)^(-.*)\n  slurm (.*)(?:\n  grid  (.*))?", TABLE.read_text())
    return [Case(options, real, ours or real) for options, real, ours in found]


def _answer(job: Mapping[str, str], tasks: Sequence[Mapping[str, str]]) -> str:
    hosts: dict[str, list[str]] = {}
    for task in sorted(tasks, key=lambda task: int(task["SLURM_PROCID"])):
        own = task.get("CUDA_VISIBLE_DEVICES", "")
        assert task.get("SLURM_STEP_GPUS", "") == own
        hosts.setdefault(task["SLURM_NODEID"], [f"({task.get('SLURM_GPUS_ON_NODE', 0)})"]).append(own or "-")
    told = [f"{name[6:]}={value}" for name, value in sorted(job.items()) if _COMPARED.fullmatch(name)]
    return " | ".join(map(" ".join, [told, *hosts.values()]))


def answers_of_slurm(output: str) -> list[str]:
    """Understand the output of ON_SLURM."""
    answers = []
    for text in output.split("====\n")[:-1]:
        rows = [dict(re.findall(r"(\w+)=(\S*)", line)) for line in text.splitlines() if line.startswith(("SLURM_", "task "))]
        answers.append(COMPLAINS if re.search("error:|fatal:", text) else _answer(rows[0], rows[1:]))
    return answers


def job_of(options: str) -> tuple[dict[str, str], tuple[str, ...]]:
    """Return the variables that the script of `sbatch OPTIONS` finds on its first node, and the warnings."""
    order = slurm.sbatch([*options.split(), "job"], "#!/bin/sh\n", "/work", {}, GRID)
    env = {name: value.replace("$XOS_NODE", "c1") for name, value in order.wanted.env.items()}
    if count := int(env.get("SLURM_GPUS_ON_NODE", 0)):
        assert f"gpus>={count}" in (order.wanted.where or "")
        env |= {"CUDA_VISIBLE_DEVICES": indexes(count), "XOS_GPUS": ",".join(f"GPU-{at}" for at in range(count))}
        env |= card_variables(count, 0)
        env = {name: value.replace('"$CUDA_VISIBLE_DEVICES"', indexes(count)) for name, value in env.items()}
    if (nodes := order.wanted.nodes) > 1:
        env |= {"XOS_PARTS": str(nodes), "XOS_PART": "0", "PET_NNODES": str(nodes), "PET_NODE_RANK": "0", "PET_MASTER_ADDR": "p0"}
    return env, order.notes


def step_in(env: Mapping[str, str], command: str) -> tuple[list[dict[str, str]], tuple[str, ...]]:
    """Return the variables of each task of `srun COMMAND` as the only step of a job, and the warnings."""
    chosen, job = slurm_options.SRUN.parse(command.split()), steps.Allocation.of(env)
    step = steps.step_of(chosen, job, env)
    claims = steps.place(step, job, [])
    assert claims is not None
    return [task.env for task in steps.tasks_of(step, job, claims, 0, env)], chosen.notes()


def answer_of_grid(options: str) -> str:
    of_job, _, of_step = options.partition(";")
    try:
        env, warnings = job_of(of_job)
        tasks, more = step_in(env, f"{of_step} true")
    except UsageError:
        return COMPLAINS
    return COMPLAINS if warnings or more else _answer(env, tasks)
