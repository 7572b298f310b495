"""LAMMPS and PyTorch run on two nodes through a power cut, and their results equal those of undisturbed runs, byte for byte.

The jobs come from the laptop, with `--cwd copy` and `--keep`. Both programs pause in each step while `~/slow` exists, so that a
small computation lasts until the power cut on any machine.
"""

import json
import os
import shutil
import time

import pytest

from kits.grid import ROOT, own_lab, until
from kits.laptop import Laptop, added

pytestmark = [pytest.mark.soak(case="real-software"), pytest.mark.timeout(3000)]

STEPS = 400
TIMEOUT_S = 900
HOME = "/home/alice.demo"
MELT = f"""
shell "date +%s%N >>began"
lattice fcc 0.8442
region box block 0 4 0 4 0 4
create_box 1 box
create_atoms 1 box
mass 1 1.0
velocity all create 3.0 87287
pair_style lj/cut 2.5
pair_coeff 1 1 1.0 1.0
fix 1 all nve
fix 2 all print 2 "$(step) $(pe:%.17g) $(press:%.17g)" file steps screen no title ""
dump 1 all custom 4 state id proc x y z
dump_modify 1 format float %.17g
run {2 * STEPS} post no every 2 "shell 'test ! -e {HOME}/slow || sleep 1'"
"""
TRAINING = f"""
import os, time, torch
torch.distributed.init_process_group("gloo")
assert torch.distributed.get_world_size() == 2 and torch.__file__.startswith(("{HOME}", "/xos/"))
torch.manual_seed(rank := torch.distributed.get_rank())
layers = torch.nn.Sequential(torch.nn.Linear(8, 32), torch.nn.Tanh(), torch.nn.Dropout(0.1), torch.nn.Linear(32, 1))
model = torch.nn.parallel.DistributedDataParallel(layers)
optimizer = torch.optim.Adam(model.parameters())
batches = torch.utils.data.DataLoader(torch.randn(16 * {STEPS}, 8), batch_size=16, shuffle=True, num_workers=1)
with open("began", "a") as began:
    print(time.time_ns(), file=began)
with open("steps1" if rank else "steps", "a", buffering=1) as log:
    for step, batch in enumerate(batches):
        optimizer.zero_grad()
        loss = (model(batch) - batch.sin().sum(1, keepdim=True)).square().mean()
        loss.backward()
        optimizer.step()
        print(step, loss.item().hex(), file=log)
        time.sleep(os.path.exists("{HOME}/slow"))
if not rank:
    torch.save(layers.state_dict(), "state")
torch.distributed.destroy_process_group()
"""


@pytest.fixture(scope="module")
def researcher():
    with own_lab(f"software{os.getpid()}", "--nodes", "3", "--core", "1", timeout_s=400) as grid, added(grid) as laptop:
        laptop.login()
        yield laptop


class Run:
    """A job on two nodes that was submitted from a new folder of the laptop, whose only file is `input`."""

    def __init__(self, laptop: Laptop, folder: str, words: str, text: str) -> None:
        self.laptop, self.grid, self.folder = laptop, laptop.grid, folder
        submit = f"mkdir {folder}; cd {folder}; cat >input; xos sub --cwd copy --nodes 2 -e OMP_NUM_THREADS=1 {words}"
        self.job = laptop.out(submit, stdin=text.encode(), timeout_s=TIMEOUT_S).strip()

    def report(self) -> str:
        return self.grid.sh(f"exec 2>&1; xos stat {self.job}; xos logs {self.job} | tail -n 40").stdout.decode()

    def wait_until(self, condition, what: str) -> None:
        def check():
            assert not self.grid.row(self.job)["exit"], self.report()
            return condition()

        until(check, what, TIMEOUT_S)
        print(time.strftime("%X"), self.folder, what)

    def lines(self, name: str) -> list[bytes]:
        return self.grid.sh(f"cat .xos-copies/job-*/{self.folder}/{name}").stdout.splitlines()

    def wait_for_steps(self) -> None:
        before = len(self.lines("steps"))
        self.wait_until(lambda: len(self.lines("steps")) > before + 2, "further steps")

    def checkpoints(self) -> set[float]:
        return {row["made_at"] for row in json.loads(self.grid.out("xos checkpoint --json")) if not row.get("incomplete")}

    def finish(self) -> None:
        self.grid.out("rm -f slow")
        done = self.laptop.sh(f"xos wait {self.job}", timeout_s=TIMEOUT_S)
        print(time.strftime("%X"), self.folder, done.stderr.decode(), self.report())
        assert done.returncode == 0


def compare_runs(laptop: Laptop, name: str, command: str, text: str) -> None:
    grid = laptop.grid
    Run(laptop, f"{name}-calm", f"-- {command}", text).finish()

    grid.out("touch slow")
    run = Run(laptop, f"{name}-cut", f"--keep 30s -- {command}", text)
    run.wait_for_steps()
    began, computes_at = run.lines("began"), time.time()
    run.wait_until(lambda: max(run.checkpoints(), default=0) > computes_at, "a checkpoint of the computation")
    run.wait_for_steps()  # the restore must take these back
    victim = max(row["node"] for row in grid.ps() if row.get("part_of") and not row["exit"])  # never the core node, n1
    grid.lab("kill", victim)
    try:
        run.wait_until(lambda: "resumes from the checkpoint" in grid.out(f"xos stat {run.job}"), "the restore")
        run.finish()
    finally:
        grid.lab("start", victim)

    assert began == laptop.out(f"cat {name}-cut/began").encode().splitlines() != [], "the program began anew"
    assert int(laptop.out(f"test -s {name}-cut/state && wc -l <{name}-cut/steps")) >= STEPS
    laptop.out(f"diff -rq -x began -x .xos {name}-calm {name}-cut")


def test_pytorch_from_the_grid_home_gives_the_same_weights_after_a_power_cut(researcher):
    grid = researcher.grid
    shutil.copytree(ROOT / "build/torch-wheels", grid.file("n1", "/tmp/wheels"))
    install = "/usr/bin/python3 -m venv env && env/bin/pip install -q --no-compile --no-index --no-deps /tmp/wheels/*"
    grid.out(install, timeout_s=2 * TIMEOUT_S)
    compare_runs(researcher, "training", f"{HOME}/env/bin/torchrun input", TRAINING)


def test_lammps_gives_the_same_trajectory_after_a_power_cut(researcher):
    command = "mpirun.openmpi -N 1 --bind-to none --mca mpi_yield_when_idle 1 lmp -in input -log none"
    compare_runs(researcher, "melt", command, MELT)
