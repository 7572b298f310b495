"""Four nodes, of which two are behind routers at the same private address; for `make soak`: XOS_ROUTERS=1.

Programs that are not installed are skipped: `tools/parallel-clients.sh` fetches them.
"""

from __future__ import annotations

import os
import shutil

import pytest

from kits.grid import ROOT, Grid, until

CLIENTS = ROOT / "build" / "parallel-clients"
RING = r"""
#include <mpi.h>
#include <stdio.h>
int main(int argc, char **argv) {
    int rank, size, token = 0;
    MPI_Init(&argc, &argv), MPI_Comm_rank(MPI_COMM_WORLD, &rank), MPI_Comm_size(MPI_COMM_WORLD, &size);
    if (rank) MPI_Recv(&token, 1, MPI_INT, rank - 1, 0, MPI_COMM_WORLD, MPI_STATUS_IGNORE);
    token++, MPI_Send(&token, 1, MPI_INT, (rank + 1) % size, 0, MPI_COMM_WORLD);
    if (!rank) MPI_Recv(&token, 1, MPI_INT, size - 1, 0, MPI_COMM_WORLD, MPI_STATUS_IGNORE), printf("%d\n", token);
    return MPI_Finalize();
}
"""
TORCH = """
import torch, torch.distributed as dist
dist.init_process_group("gloo")
dist.all_reduce(total := torch.ones(1))
dist.get_rank() or print(int(total))
dist.destroy_process_group()
"""
DASK = """
import socket
from dask.distributed import Client
with Client() as client:
    client.wait_for_workers(2)
    print(client.submit(sum, client.map(abs, range(100))).result(), *sorted(client.run(socket.gethostname).values()))
"""
THREE = "xos run --nodes 3 --on 'node!=n1' --"

pytestmark = [pytest.mark.skipif(not os.environ.get("XOS_ROUTERS"), reason="a lab of four nodes: make soak"), pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def four():
    kept = os.environ.get("XOS_T5_LAB")
    grid = Grid(kept or f"routers{os.getpid()}")
    try:
        if not kept:
            grid.lab("up", "--nodes", "4", "--core", "1", "--with", "routers", timeout_s=400)
        yield grid
    finally:
        if not kept:
            grid.lab("down")


def client(grid: Grid, name: str) -> str:
    """Show the fetched programs as site software; return the words that run one."""
    if not (CLIENTS / "bin" / name).exists():
        pytest.skip(f"no {name}: tools/parallel-clients.sh")
    for node in ("n2", "n3", "n4"):
        grid.out(f"mountpoint -q /opt || mount --bind {CLIENTS} /opt", user=None, node=node)
    return f"{THREE.removesuffix('--')} -e PATH=/opt/bin:/usr/bin --"


def test_machines_behind_routers_run_each_others_programs_on_the_same_files(four):
    script = "echo $(hostname) >from; xos run --node n4 -- sh -c 'hostname >>from'; cat from; xos ssh-config >/tmp/config; ssh -F /tmp/config n4 hostname"
    assert four.out(script, node="n3").split() == ["n3", "n4", "n4"]


@pytest.mark.parametrize(("kind", "ranks"), [("openmpi", 6), ("mpich", 3)])
def test_a_token_goes_round_a_ring(four, kind, ranks):
    """Debian 12's MPICH hangs in MPI_Finalize with six ranks over TCP, also without a grid."""
    if not shutil.which(f"mpicc.{kind}"):
        pytest.skip(f"no {kind}: tools/parallel-clients.sh")
    assert four.out(f"mpicc.{kind} -x c - -o ring; {THREE} mpirun.{kind} -n {ranks} ./ring", stdin=RING.encode(), timeout_s=300) == f"{ranks}\n"


@pytest.mark.parametrize("benchmark", ["helloworld", "ringtest -n 1000000 -l 5"])
def test_mpi4py_runs_its_benchmarks(four, benchmark):
    said = four.out(f"{THREE} mpirun.openmpi -N 1 /usr/bin/python3 -m mpi4py.bench {benchmark}", timeout_s=300)
    assert "of 3 on p2" in said or "(3 processes" in said


def test_torchrun_sums_over_its_parts(four):
    assert four.out(f"cat >sum.py; {client(four, 'torchrun')} torchrun sum.py", stdin=TORCH.encode(), timeout_s=600) == "3\n"


def test_dask_computes_on_its_parts(four):
    start = "dask scheduler --host p0 & for part in p1 p2; do $XOS_RSH $part dask worker --no-nanny & done"
    script = f"cat >compute.py; {client(four, 'dask')} sh -c '({start}) >/dev/null 2>&1; python compute.py'"
    assert four.out(script, stdin=DASK.encode(), timeout_s=600) == "4950 p1 p2\n"


def test_fifty_jobs_that_each_want_all_nodes_all_end(four):
    script = "for n in $(seq 50); do xos run --nodes 4 -- sh -c 'sleep 3; $XOS_RSH p3 hostname' & done; wait"
    assert four.out(script, timeout_s=600) == "p3\n" * 50


def test_a_job_ends_with_the_reason_when_a_node_is_cut_off_in_a_barrier(four):
    program = "from mpi4py import MPI\nopen('in-barrier', 'w')\nwhile True: MPI.COMM_WORLD.Barrier()"
    four.out(f'rm -f code in-barrier; ({THREE} nice mpirun.openmpi -N 1 /usr/bin/python3 -c "{program}" 2>err; echo $? >code) </dev/null &>/dev/null &')
    until(lambda: four.home("n1", "in-barrier").exists(), "it runs", 200)
    four.lab("cut", "n4")
    try:
        until(lambda: four.home("n1", "code").exists(), "it ends", 200)
    finally:
        four.lab("heal", "n4")
    assert four.out("cat code") == "75\n"
    assert "part p2 on node n4 has ended" in four.out("cat err")
