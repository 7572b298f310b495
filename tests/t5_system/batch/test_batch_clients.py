"""Programs for clusters pass their own tests on the grid, as they are; `make soak` fetches them (tools/fetch/batch-clients.sh)."""

from __future__ import annotations

import pytest

from kits.grid import ROOT

CLIENTS = ROOT / "build" / "clients"
pytestmark = [
    pytest.mark.soak(case="batch-clients"),
    pytest.mark.timeout(900),
]
PYTEST = "/usr/bin/python3 -m pytest -c /dev/null --rootdir . -q -p no:cacheprovider"
SNAKEFILE = """
rule all:
    input: "out.txt"
rule part:
    output: "p{n}.txt"
    shell: "echo {wildcards.n} > {output}"
rule join:
    input: "p1.txt", "p2.txt"
    output: "out.txt"
    shell: "cat {input} > {output}"
"""
OURS = ROOT / "tests" / "clients"
KERNEL = f"""
export PYTHONPATH=$PYTHONPATH:{ROOT}/src:$PWD JUPYTER_DATA_DIR=$PWD XOS_NODE=n1
mkdir xtreemos-0.dist-info && printf 'Name: xtreemos\\nVersion: 0\\n' > xtreemos-0.dist-info/METADATA
echo '[jupyter_client.kernel_provisioners]
xos = xtreemos.adapters.jupyter.provisioner:GridProvisioner' > xtreemos-0.dist-info/entry_points.txt
/usr/bin/python3 -m xtreemos.adapters.jupyter --on node==n2 > /dev/null || exit"""
"""Adds the kernel, by the entry point that the package has where it is installed."""
RADICAL = f"export PYTHONPATH=$PYTHONPATH:{ROOT}/src; /usr/bin/python3 -m xtreemos.adapters.radical || exit"
JUPYTER = """
import os, threading, time
from jupyter_client.manager import start_new_kernel

def run(code, **how):
    heard = []
    answer = client.execute_interactive(code, timeout=60, output_hook=lambda message: heard.append(message["content"]), **how)
    return answer["content"].get("ename", "ok"), heard

manager, client = start_new_kernel(kernel_name="xos-python-on-the-grid", startup_timeout=120)
print(run("import os; x = os.environ['XOS_NODE']; print(x)")[1][2]["text"].strip(), os.environ["XOS_NODE"])
print(run("print(input())", allow_stdin=True, stdin_hook=lambda _: client.input("typed"))[1][2]["text"].strip())
print([*run("from IPython.display import Image, display; display(Image(data=b'GIF89a', format='gif'))")[1][2]["data"]][0])
threading.Timer(1.0, manager.interrupt_kernel).start()
print(run("import time; time.sleep(60)")[0])
print(sum(len(one.get("text", "")) for one in run("print('x' * 20_000_000)")[1]))
manager.restart_kernel()
client.wait_for_ready(timeout=60)
print(run("x")[0])
manager.shutdown_kernel()
print(manager.is_alive())
"""


@pytest.fixture(scope="module")
def home(grid):
    """The clients are in alice's home, as if she had installed them: jobs find them there, too."""
    unpack = f"xos fs ahead home-alice on; tar -xf {CLIENTS}/site.tar; mkdir -p bin; ln -sf /usr/bin/python3 bin/python"
    grid.out(f"set -e; cmp -s {CLIENTS}/stamp site/stamp && exit; {unpack}; cp {CLIENTS}/stamp site", timeout_s=600)
    return grid


def run(grid, system: str, script: str) -> str:
    paths = f"export PYTHONPATH=$HOME/site PATH=$(xos batch path {system}):$HOME/site/bin:$HOME/bin:$PATH DRMAA_LIBRARY_PATH=$(xos batch path drmaa)"
    done = grid.sh(f"{paths}\nrm -rf ~/clients && mkdir ~/clients && cd ~/clients\n({script}\n) 2>&1", timeout_s=850)
    text = done.stdout.decode()
    assert done.returncode == 0, text
    return text


def test_python_drmaa_s_tests_pass(home):
    assert "19 passed" in run(home, "sge", f"cp {CLIENTS}/drmaa/* . && {PYTEST} -W ignore testwrap.py testmisc.py testcontext.py")


@pytest.mark.parametrize(
    ("system", "executor", "options", "passed"),
    [
        ("slurm", "xos", "", 22),
        ("slurm", "slurm", "", 22),
        ("pbs", "pbs", "--deselect test_executor.py::test_list", 21),
    ],  # which wants a log-in's terminal
)
def test_psij_s_tests_pass(home, system, executor, options, passed):
    """With our executor, and with PSI/J's own for other systems over the commands of `xos batch`."""
    helpers = f"export PYTHONPATH={ROOT}/tests/clients/psij:$PYTHONPATH:{ROOT}/src"
    tests = "test_executor.py test_issue_435.py test_resources.py"
    assert f"{passed} passed" in run(
        home, system, f"{helpers}; cp {CLIENTS}/psij/* . && {PYTEST} -p psij_on_grid --executors {executor} {options} {tests}"
    )


@pytest.mark.parametrize("plug_in", ["TestDrmaa", "TestSlurm"])
def test_snakemake_s_tests_pass(home, plug_in):
    assert "2 passed" in run(home, "slurm", f"{PYTEST} --noconftest --basetemp work {OURS}/snakemake_on_grid.py -k {plug_in}")


def test_snakemake_s_plug_in_for_slurm_runs_a_workflow(home):
    """By its command line, which its tests do not use."""
    options = "--executor slurm --slurm-init-seconds-before-status-checks 3 --jobs 2 --default-resources mem_mb=500 runtime=10"
    script = f"cat > Snakefile <<'E'\n{SNAKEFILE}\nE\n/usr/bin/python3 -m snakemake {options} && cat out.txt"
    assert run(home, "slurm", script).endswith("1\n2\n")


def test_parsl_s_tests_pass_with_workers_in_jobs(home):
    """Without those that fetch files from the internet."""
    tests = " ".join(f"~/site/parsl/tests/test_{name}" for name in ("python_apps", "bash_apps", "error_handling", "staging", "regression"))
    options = f"--config {OURS}/parsl_on_grid.py -k 'not cleannet' --random-order-bucket=none --basetemp work"
    assert "128 passed" in run(home, "slurm", f"{PYTEST} {tests} {options}")


def test_fsspec_s_tests_pass_on_a_volume(home):
    assert "137 passed" in run(home, "slurm", f"PYTHONPATH=$PYTHONPATH:{ROOT}/src {PYTEST} --noconftest {OURS}/fsspec_on_grid.py")


def test_jupyter_s_tests_for_kernels_pass(home):
    """By unittest: pytest would end the test of the history at its part on ranges, which is skipped."""
    told = run(home, "slurm", f"{KERNEL}\ncp {OURS}/jupyter_on_grid.py . && /usr/bin/python3 -m unittest jupyter_on_grid")
    assert "Ran 12 tests" in told
    assert "OK (skipped=1)" in told


def test_jupyter_s_client_has_a_kernel_on_another_machine(home):
    script = f"""{KERNEL}
/usr/bin/python3 - 2> log <<'E' || {{ cat log; exit 1; }}
{JUPYTER}
E
until ! xos ps | grep -q Jupyter; do :; done"""
    lines = run(home, "slurm", script).splitlines()
    assert lines == ["n2 n1", "typed", "image/gif", "KeyboardInterrupt", "20000001", "NameError", "False"]


@pytest.mark.parametrize(("example", "printed", "count"), [("localjob", "Job State   : Done", 100), ("localjobcontainer", "'Canceled'", 20)])
def test_radical_saga_s_examples_run_with_another_url(home, example, printed, count):
    script = f"{RADICAL}\nsed 's,fork://[a-z]*,xos://demo,' {CLIENTS}/radical/{example}.py | /usr/bin/python3"
    assert run(home, "slurm", script).count(printed) == count


def test_radical_saga_has_output_callbacks_and_errors(home):
    assert "4 passed" in run(home, "slurm", f"{RADICAL}\n{PYTEST} --noconftest {OURS}/radical_on_grid.py")
