"""Four nodes, of which two are behind routers at the same private address.

The soak case `routers` fetches the parallel programs with `tools/fetch/parallel-clients.sh`.
"""

from __future__ import annotations

import itertools
import os

import pytest

from kits.grid import ROOT, Grid, own_lab, until
from kits.services import WEB, furnish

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
JOBQUEUE = """
import socket
from dask.distributed import Client
from dask_jobqueue import SLURMCluster
with SLURMCluster(cores=1, memory="1GB", n_workers=3) as cluster, Client(cluster) as client:
    client.wait_for_workers(3)
    ones = [client.submit(bytes, 10**6, workers=[worker], pure=False) for worker in client.nthreads()]
    print(client.submit(lambda parts: sum(map(len, parts)), ones).result(), len(client.run(socket.gethostname)))
"""
THREE = "xos run --nodes 3 --on 'node!=n1' --"

pytestmark = pytest.mark.timeout(900)


@pytest.fixture(scope="module")
def four():
    with own_lab(f"routers{os.getpid()}", "--nodes", "4", "--core", "1", "--with", "routers", timeout_s=400) as grid:
        yield grid


def client(grid: Grid, name: str) -> str:
    """Show the fetched programs as site software; return the words that run one."""
    for node in ("n2", "n3", "n4"):
        grid.out(f"mountpoint -q /opt || mount --bind {CLIENTS} /opt", user=None, node=node)
    return f"{THREE.removesuffix('--')} -e PATH=/opt/bin:/usr/bin --"


@pytest.mark.story
def test_machines_behind_routers_run_each_others_programs_on_the_same_files(four):
    script = "echo $(hostname) >from; xos run --node n4 -- sh -c 'hostname >>from'; cat from; xos ssh-config >/tmp/config; ssh -F /tmp/config n4 hostname"
    assert four.out(script, node="n3").split() == ["n3", "n4", "n4"]


@pytest.mark.parametrize(("kind", "ranks"), [("openmpi", 6), ("mpich", 2)])
@pytest.mark.soak(case="routers")
def test_a_token_goes_round_a_ring(four, kind, ranks):
    """Debian 12's MPICH often hangs in MPI_Finalize with three ranks or more over TCP, also without a grid."""
    assert four.out(f"mpicc.{kind} -x c - -o ring; {THREE} mpirun.{kind} -n {ranks} ./ring", stdin=RING.encode(), timeout_s=300) == f"{ranks}\n"


@pytest.mark.parametrize("benchmark", ["helloworld", "ringtest -n 1000000 -l 5"])
@pytest.mark.soak(case="routers")
def test_mpi4py_runs_its_benchmarks(four, benchmark):
    said = four.out(f"{THREE} mpirun.openmpi -N 1 /usr/bin/python3 -m mpi4py.bench {benchmark}", timeout_s=300)
    assert "of 3 on p2" in said or "(3 processes" in said


@pytest.mark.soak(case="routers")
def test_torchrun_sums_over_its_parts(four):
    assert four.out(f"cat >sum.py; {client(four, 'torchrun')} torchrun sum.py", stdin=TORCH.encode(), timeout_s=600) == "3\n"


@pytest.mark.soak(case="routers")
def test_dask_jobqueue_computes_on_workers_in_separate_jobs_behind_routers(four):
    client(four, "dask")
    four.out(f"mountpoint -q /opt || mount --bind {CLIENTS} /opt", user=None)
    script = "cat >cluster.py; PATH=$(xos batch path):$PATH timeout 500 /opt/bin/python cluster.py"
    assert four.out(script, stdin=JOBQUEUE.encode(), timeout_s=600) == "3000000 3\n"


@pytest.mark.soak(case="routers")
def test_dask_computes_on_its_parts(four):
    start = "dask scheduler --host p0 & for part in p1 p2; do $XOS_RSH $part dask worker --no-nanny & done"
    script = f"cat >compute.py; {client(four, 'dask')} sh -c '({start}) >/dev/null 2>&1; python compute.py'"
    assert four.out(script, stdin=DASK.encode(), timeout_s=600) == "4950 p1 p2\n"


@pytest.mark.soak(case="routers")
def test_fifty_jobs_that_each_want_all_nodes_all_end(four):
    script = "for n in $(seq 50); do xos run --nodes 4 -- sh -c 'sleep 3; $XOS_RSH p3 hostname' & done; wait"
    assert four.out(script, timeout_s=600) == "p3\n" * 50


def cut_n4_until_the_job_ends(four: Grid) -> None:
    four.lab("cut", "n4")
    try:
        until(lambda: four.home("n1", "code").exists(), "it ends", 200)
    finally:
        four.lab("heal", "n4")
    four.wait_takes_jobs("n4")


@pytest.mark.soak(case="routers")
def test_a_job_ends_with_the_reason_when_a_node_is_cut_off_in_a_barrier(four):
    program = "from mpi4py import MPI\nopen('in-barrier', 'w')\nwhile True: MPI.COMM_WORLD.Barrier()"
    four.out(f'rm -f code in-barrier; (XOS_LOST_AFTER=30 {THREE} nice mpirun.openmpi -N 1 /usr/bin/python3 -c "{program}" 2>err; echo $? >code) </dev/null &>/dev/null &')
    until(lambda: four.home("n1", "in-barrier").exists(), "it runs", 200)
    cut_n4_until_the_job_ends(four)
    assert four.out("cat code") == "75\n"
    assert "part p2 on node n4 was lost" in four.out("cat err")


def configure(grid: Grid, node: str, **settings: object) -> None:
    change = f"import json; path = '/var/lib/xtreemos/node/node.json'; text = json.dumps(json.load(open(path)) | {settings!r}); open(path, 'w').write(text)"
    grid.out("python3 - && xos up --restart", stdin=change.encode(), user=None, node=node, timeout_s=200)


@pytest.mark.soak(case="routers")
def test_the_others_hear_that_a_part_is_lost_and_go_on(four):
    program = """
import os, socket, time
if os.environ["XOS_PART"] == "0":
    line = socket.create_server(("", 5000)).accept()[0]
    open("waits", "w")
    for ask in (lambda: line.recv(1), lambda: socket.create_connection(("p2", 5000))):
        try: ask()
        except OSError as error: print(type(error).__name__)
    print(*open(os.environ["XOS_HOSTFILE"]).read().split())
while os.environ["XOS_PART"] == "2" and (line := socket.socket()).connect_ex(("p0", 5000)):
    time.sleep(0.05)
while os.environ["XOS_PART"] != "0" and not os.path.getsize("heard"):
    time.sleep(0.2)
"""
    start = THREE.removesuffix("--") + "--each --lose-part -- python3 lose.py"
    four.out(f"cat >lose.py; rm -f code waits; ({start} >heard 2>err; echo $? >code) </dev/null &>/dev/null &", stdin=program.encode())
    until(lambda: four.home("n1", "waits").exists() or four.home("n1", "code").exists(), "it runs", 200)
    assert four.home("n1", "waits").exists(), four.out("cat err")
    cut_n4_until_the_job_ends(four)
    assert four.out("cat code heard").split() == ["0", "ConnectionResetError", "ConnectionRefusedError", "p0", "p1"]


@pytest.mark.soak(case="routers")
def test_parts_speak_by_vxlan_where_both_owners_call_their_network_private(four):
    talk = "head -c 50M /dev/zero | $XOS_RSH p1 cat | wc -c; $XOS_RSH -n p2 hostname; ip -o route get 10.245.0.2; ip -o route get 10.245.0.3"
    for node, devices in (("n1", ["xg0", "xg0"]), ("n2", ["xv0", "xg0"])):
        configure(four, node, private_networks=["10.78.0.0/16"])
        until(lambda: four.out("xos nodes").count("by relay") == 2, "all are back", 100)
        count, name, *routes = four.out(f"xos run --nodes 3 --on 'node!=n4' -- sh -c '{talk}'").splitlines()
        assert (count, name, [route.split()[2] for route in routes]) == (str(50 << 20), "p2", devices)


@pytest.mark.soak(case="routers")
def test_a_machine_behind_a_router_keeps_files_if_its_owner_says_so(four):
    def write(name: str) -> str:
        return four.out(f"head -c 20M /dev/urandom >{name}; sync {name}; xos fs stat {name}", node="n3")

    assert "n3" not in write("far")
    configure(four, "n3", stores_by_relay=True)
    names = (f"near{number}" for number in itertools.count())
    name = until(lambda: "n3" in write(one := next(names)) and one, "it gets files", 100)
    assert len({four.out(f"sha256sum {name}", node=node) for node in ("n2", "n3", "n4")}) == 1
    assert "n1 relays for n3: " in four.out("xos top -n 1")


@pytest.mark.soak(case="routers")
def test_ray_computes_on_its_parts(four):
    start = "ray get-auth-token --generate && ray start --head --disable-usage-stats --node-ip-address p0 --num-cpus 0 --include-dashboard false"
    start += " && for part in p1 p2; do $XOS_RSH -n $part ray start --address p0:6379 --num-cpus 1 || exit; done"
    program = "import ray, socket\nray.init(logging_level=40)\nname = ray.remote(lambda: socket.gethostname())\n"
    program += "print(*sorted(ray.get([name.options(resources={f'node:10.245.0.{n}': 0.1}).remote() for n in (2, 3)])))"
    script = f"cat >rays.py; {client(four, 'ray')} sh -c '({start}) >ray.log 2>&1 && python rays.py'"
    assert four.out(script, stdin=program.encode(), timeout_s=600).splitlines()[-1] == "p1 p2"


@pytest.mark.soak(case="routers")
def test_a_notebook_starts_once_opens_in_the_browser_and_tells_what_it_lacks(four):
    assert b"pip install jupyterlab" in four.sh("xos notebook --on 'node!=n1'", timeout_s=200).stderr
    client(four, "jupyter")
    browser = '#!/bin/sh\nurl=$(grep -om1 "http://[^\\"]*" "${1#file://}"); curl -sS "${url%%\\?*}api/status" "${url%%\\?*}api/status?${url#*\\?}" >~/said 2>&1; mv ~/said ~/seen'
    script = """
        cat >browser; chmod +x browser; export BROWSER=$PWD/browser
        for time in 1 2; do rm -f ~/seen; xos notebook --on 'node!=n1' --env PATH=/opt/bin:/usr/bin </dev/null &
            until [ -s ~/seen ] || ! kill -0 $!; do sleep 0.1; done; kill $!; wait; grep -o 'kernels\\|Forbidden' ~/seen; done
    """
    said = four.out(script, stdin=browser.encode(), timeout_s=400)
    four.kill_all()
    assert [said.count(words) for words in ("starts as job", "runs as job", "Forbidden", "kernels")] == [1, 1, 2, 2]


def test_the_world_reaches_a_service_only_while_its_user_and_the_owner_both_say_so(four):
    certificate = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=localhost -keyout /root/key -out /root/chain 2>/dev/null"
    ask = "curl -sS --max-time 30 --cacert /root/chain https://localhost:8443"
    furnish(four)
    exposed = [{"service": name, "user": user, "port": port, "certificate": "/root/chain", "key": "/root/key"}
               for name, user, port in (("wiki", "alice@demo", 8443), ("wiki", "bob@demo", 8444))]  # fmt: skip
    configure(four, "n2", exposed=exposed)
    assert "service wiki is not exposed at port 8443 with /root/chain: No such file" in four.out("xos status", user=None, node="n2")
    four.out(certificate, user=None, node="n2")
    configure(four, "n2")
    four.out(f"xos sub --node n3 --name wiki --share vo {WEB}; xos run -- curl -sS wiki:8080")
    assert four.sh(ask, user=None, node="n2").stdout == b""
    four.out(f"xos sub --node n3 --name wiki --share world {WEB}")
    until(lambda: four.sh(ask, user=None, node="n2").stdout == b"n3\n", "it answers")
    assert four.sh(ask.replace("8443", "8444"), user=None, node="n2").stdout == b""
    assert four.out(f"{certificate}; {ask}", user=None, node="n2") == "n3\n", "a renewed certificate is shown at once"
    four.kill_all()
