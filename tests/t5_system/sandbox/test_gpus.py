"""GPUs in a lab with stand-ins: n1 and n2 have a small card, /dev/nvidia0, and a large one, /dev/nvidia1, which NVML lists first."""

from __future__ import annotations

import json
import os
import re
import stat
from pathlib import Path

import pytest

from kits import console, images
from kits.grid import own_lab, until
from kits.images import file, layer, link
from xtreemos.lab.gpus import FOLDER, LIBRARIES, MAJOR, VERSION
from xtreemos.names import job_number

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(Path("/proc/driver/nvidia").exists(), reason="the stand-ins would be real"),
    pytest.mark.story,
]

CARDS = "sh -c 'echo $XOS_GPUS /dev/nvidia[0-9]'"
HOLD = "sh -c 'echo $XOS_GPUS /dev/nvidia[0-9]; exec sleep 1000'"
TRY = """sh -c 'echo ready; until test -e /dev/planted1; do sleep 0.1; done; cat /dev/planted0 /dev/planted1 2>&1; true' trial"""
FILTERED, ALLOWED = "Operation not permitted", "No such device or address"


@pytest.fixture(scope="module")
def lab():
    with own_lab(f"t5-{os.getpid()}-gpus", "--nodes", "2", "--core", "1", "--with", "gpus") as made:
        yield made


@pytest.fixture
def grid(lab):
    yield lab
    lab.kill_all()
    until(lambda: not any(row["gpus_busy"] for row in nodes(lab).values()), "all cards are free")


def nodes(grid):
    return {row["node"]: row for row in json.loads(grid.out("xos nodes --json"))}


def uuids(grid, node="n2"):
    """Return the UUIDs by the N of /dev/nvidiaN, as the stand-in knows them."""
    rows = grid.file(node, f"{FOLDER}/cards").read_text().splitlines()[1:]
    return [row.split()[0] for row in sorted(rows, key=lambda row: row.split()[1])]


def gpu_hours(grid):
    return sum(row["gpu_hours"] for row in json.loads(grid.out("xos usage --here --json", user=None, node="n2"))["rows"])


def sub(grid, words, **how):
    return grid.out(f"xos sub --cwd home {words}", **how).split()


def first_line(grid, job):
    return until(lambda: grid.sh(f"xos logs {job}").stdout.decode().partition("\n")[0], f"{job} has printed")


def opened(grid, node, job):
    """Put files for both cards into the sandbox of a job that runs TRY, and return what it gets for each."""
    pid = grid.out("pgrep -of '^sh -c echo ready.* trial$'", user=None, node=node).strip()
    grid.out(f"for n in 0 1; do mknod -m 666 /proc/{pid}/root/dev/planted$n c {MAJOR} $n; done", user=None, node=node)
    grid.out(f"xos wait {job}")
    return [line.rpartition(": ")[2] for line in grid.out(f"xos logs {job}").splitlines() if "/dev/planted" in line]


def test_jobs_get_different_cards_wait_for_them_across_a_restart_and_are_charged(grid):
    (small, large), hours_before = uuids(grid), gpu_hours(grid)
    (first,) = sub(grid, f"--node n2 --gpus 1 -- {HOLD}")
    assert first_line(grid, first) == f"{small} /dev/nvidia0"
    grid.out(f"kill -9 {(before := grid.pid('n2', 'xosd'))}", user=None, node="n2")
    until(lambda: grid.pid("n2", "xosd") not in (0, before) and "n2" in nodes(grid), "xosd is back")
    (second,) = sub(grid, f"--node n2 --on 'gpus>=1' -- {HOLD}")
    assert first_line(grid, second) == f"{large} /dev/nvidia1"
    (third,) = sub(grid, f"--node n2 --gpus 'memory>=40G' -- {CARDS}")
    until(lambda: "has booked 2 of its 2 GPUs" in grid.out(f"xos ps --why {third}"), "the third job says why it waits")
    assert grid.out(f"xos run --into {second} -- {CARDS}") == f"{large} /dev/nvidia1\n"
    grid.out(f"xos kill -9 {first}")
    until(lambda: "has booked 1 of its 1 GPU with memory>=40G" in grid.out(f"xos ps --why {third}"), "the small card is no help")
    grid.out(f"xos kill -9 {second}")
    assert first_line(grid, third) == f"{large} /dev/nvidia1"
    until(lambda: gpu_hours(grid) > hours_before, "GPU time is counted")
    until(lambda: json.loads(grid.out("xos usage --json"))["total"]["gpu_hours"], "the VO has it, too")


def test_a_job_cannot_open_another_card_even_by_a_file_of_its_own(grid):
    (job,) = sub(grid, f"--node n2 --gpus '1:model==large' -- {TRY}")
    first_line(grid, job)
    moved = grid.sh(f"xos migrate {job} n1")
    assert moved.returncode
    assert b"holds a GPU" in moved.stderr
    assert opened(grid, "n2", job) == [FILTERED, ALLOWED]


@pytest.mark.guard
def test_a_job_without_a_card_has_none(grid):
    assert grid.out(f"XOS_GPUS=GPU-1 r --cwd home -- {CARDS}") == "/dev/nvidia[0-9]\n"
    assert grid.out("CUDA_VISIBLE_DEVICES=0 r --cwd home -- sh -c 'echo $CUDA_VISIBLE_DEVICES'") == "\n"


def test_tasks_parts_and_workers_book_their_own_cards_and_drivers_none(grid):
    tasks = sub(grid, f"--node n2 --count 2 --gpus 1 -- {HOLD}")
    assert {first_line(grid, task).split()[0] for task in tasks} == set(uuids(grid))
    (job,) = sub(grid, f"--nodes 2 --each --gpus '2:vendor==nvidia' -- {CARDS}")
    until(lambda: "has booked 2 of its 2 GPUs" in grid.out(f"xos ps --why {job}"), "the parallel job waits")
    grid.out(f"xos kill -9 {' '.join(tasks)}; xos wait {job}")
    assert grid.out(f"xos logs {job}").count("/dev/nvidia0 /dev/nvidia1") == 2
    assert grid.out(f"r --cwd home --gpus 2 -- xos run --node n2 -- {CARDS}") == "/dev/nvidia[0-9]\n"
    batch = "cd; sbatch --wait -o gres.out --gres=gpu:1 --wrap 'srun ls /dev/nvidia[0-9]' >/dev/null; cat gres.out"
    assert grid.out(f"PATH=$(xos batch path):$PATH; {batch}") == "/dev/nvidia0\n"
    assert grid.out(f"PATH=$(xos batch path):$PATH; {batch.replace('gpu:1', 'gpu:large:1')}") == "/dev/nvidia1\n"
    saga = "job = saga.job.Service().create_job(saga.job.Description(executable='ls', arguments=['/dev'], gpus=1))"
    saga = f"from xtreemos import saga\n{saga}\njob.run(); job.wait(); print(job.stdout)"
    assert re.findall(r"nvidia\d", grid.out(f"cd; {grid.python} -", stdin=saga.encode())) == ["nvidia0"]
    script = (
        "import glob, xtreemos.futures as f\nwith f.Grid(1, gpus=2) as g: print(len(g.submit(glob.glob, '/dev/nvidia?').result()))"
    )
    assert grid.out(f"cd; {grid.python} -", stdin=script.encode()) == "2\n"


def test_people_see_the_free_cards_and_what_a_job_does_with_its_own(grid):
    def stat(job):
        return json.loads(grid.out(f"xos stat --json {job}"))

    (small, large), use = uuids(grid), grid.file("n2", f"{FOLDER}/cards-use")
    use.write_text(f"{small} 80 2048\n{large} -3 1024\n")  # the large card does not support the first figure
    (job,) = sub(grid, "--node n2 --gpus 1 -- sleep 1000")
    (both,) = sub(grid, f"--node n1 --gpus 2 -- {HOLD}")
    until(lambda: (stat(job)["gpu_use"] or {}).get("busy") == 0.8, "the card has been read")
    cards = until(lambda: stat(both)["gpu_cards"], "both cards have been read")
    assert ",".join(card["uuid"] for card in cards) == first_line(grid, both).split()[0]
    assert [line.split()[5] for line in grid.out("xos nodes").splitlines()] == ["GPUS", "0/2", "1/2"]
    grid.out(f"xos kill -9 {both}")
    (parallel,) = sub(grid, "--nodes 2 --each --gpus 1 -- sleep 1000")
    with console.running(grid) as web:
        assert "now 80%, mean 80%, peak 80%" in web.get(f"/jobs/{job}").text
        assert "of 2 booked" in web.get("/machines").text
    until(lambda: (stat(parallel)["gpu_use"] or {}).get("memory_bytes") == 1 << 30, "the cards of both parts have been read")
    grid.out(f"xos kill {job} {parallel}; xos wait {job} {parallel}; true")
    use.unlink()
    assert "2 booked; busy: unknown\n         memory: mean 1.0G, peak 1.0G of" in grid.out(f"xos stat {parallel}")
    assert "GPU Utilization: mean 80%, peak 80%" in grid.out(f"xos batch slurm seff {job_number(job)}")
    until(lambda: grid.sh("pgrep -f 'nvml[.]py --use'", user=None, node="n2").returncode, "NVML's process has ended")


def test_each_task_of_srun_is_told_the_cards_of_its_own_node(grid):
    said = grid.out("cd; xos batch slurm srun -N2 --gres=gpu:1 sh -c 'echo $XOS_NODE $XOS_GPUS'")
    assert dict(line.split() for line in said.splitlines()) == {node: uuids(grid, node)[0] for node in ("n1", "n2")}


def test_gpus_per_task_gives_each_task_its_own_card(grid):
    srun = "cd; xos batch slurm srun --gpus-per-task=1 {} sh -c 'echo $XOS_NODE:$CUDA_VISIBLE_DEVICES:$PET_NPROC_PER_NODE'"
    assert sorted(grid.out(srun.format("--gpus=4")).split()) == ["n1:0:1", "n1:1:1", "n2:0:1", "n2:1:1"]
    assert grid.out(srun.format("-w n2 -n2 --gpu-bind=none")).split() == ["n2:0,1:1"] * 2


def test_steps_side_by_side_get_different_cards_and_a_third_waits(grid):
    script = """cd /tmp; mkfifo "$SLURM_TMPDIR/up"; exec 3<>"$SLURM_TMPDIR/up"; echo $SLURM_JOB_GPUS
    hold() { exec srun -n1 -G1 sh -c 'echo $CUDA_VISIBLE_DEVICES; echo >&3; exec sleep 100'; }
    hold & read <&3; first=$!; hold & read <&3; second=$!
    srun -n1 -G1 printenv CUDA_VISIBLE_DEVICES 2>&3 & read said <&3; echo $said; kill $second; wait $!; kill $first"""
    said = grid.out("cd; cat >steps.sh; xos batch slurm salloc -Q --gres=gpu:2 bash steps.sh", stdin=script.encode())
    assert said.splitlines() == ["0,1", "0", "1", "srun: waiting for other steps of the job; --overlap shares their GPUs", "1"]


def test_a_job_is_told_one_worker_for_each_card_and_keeps_the_path_of_cuda(grid):
    show = "printenv PET_NPROC_PER_NODE OMP_NUM_THREADS NCCL_MNNVL_ENABLE"
    run = "PATH=/usr/local/cuda/bin:$PATH xos run --cwd home --gpus 2 --cpus 2"
    *told, path = grid.out(f"unset OMP_NUM_THREADS; {run} -- {show} PATH").split()
    assert told == ["2", "1", "0"]
    assert "/usr/local/cuda/bin" in path.split(":")
    assert grid.out(f"PET_NPROC_PER_NODE=1 OMP_NUM_THREADS=2 {run} -- {show}").split() == ["1", "2", "0"]


def test_what_cannot_be_had_is_said_at_submission(grid):
    refused = grid.sh("xos run --cwd home --gpus 'memory>=100G' -- true")
    assert refused.returncode
    assert b"1 x Stand-in Large with 80G" in refused.stderr
    assert b"no node that is up can take the job" in grid.sh("xos sub --cwd home --gpus '2:memory>=40G' -- true").stderr
    for command in ("run", "sub", "run --nodes 2"):
        kept = grid.sh(f"xos {command} --cwd home --gpus 1 --keep -- true")
        assert not kept.returncode
        assert b"--checkpoint-every acts as --retry" in kept.stderr


def test_a_child_does_not_wait_for_the_cards_of_its_parent(grid):
    parent = "r --cwd home --gpus 1 -- xos"
    assert grid.out(f"{parent} run --node n2 --gpus 1 -- {CARDS}").endswith(" /dev/nvidia1\n")
    for where in ("--node n2", "--nodes 2"):
        refused = grid.sh(f"{parent} run {where} --gpus 2 -- true", timeout_s=40)
        assert refused.returncode
        assert b"which waits for this job" in refused.stderr
    later = grid.sh(f"{parent} sub --node n2 --gpus 2 -- true")
    assert b"lends no GPU to its children" in later.stderr
    grid.out(f"xos wait {later.stdout.decode().strip()}")


def test_the_child_of_a_job_with_cards_needs_no_node_with_cards(grid):
    script = "sh -ec 'xos run true; xos run --why true'"
    said = grid.out(f"r --cwd home --gpus 2 -- {script} && xos logs -f $(xos sub --cwd home --gpus 2 -- {script})")
    assert (said.count("--cpus"), said.count("gpus>=")) == (2, 0)


def test_a_sif_file_keeps_both_its_own_libraries_and_the_driver(grid):
    script = b'export PATH="/usr/bin"\nexport LD_LIBRARY_PATH="${LD_LIBRARY_PATH:-"/opt/torch"}"\n'
    entries = [*images.programs("dash"), link("bin", "usr/bin"), link("usr/bin/sh", "dash"), file(".singularity.d/runscript", b"")]
    images.write_sif(grid.file("n1", "/var/tmp/a.sif"), [*entries, file(".singularity.d/env/10-docker2singularity.sh", script)])
    said = grid.out("r --cwd home --image /var/tmp/a.sif --gpus 1 -- sh -c 'echo $LD_LIBRARY_PATH'")
    assert said == "/run/xos/driver/lib:/opt/torch\n"


@pytest.mark.timeout(400)
def test_a_personal_grid_gives_each_task_one_of_the_cards_that_its_person_has_named(grid):
    def anna(script):
        become = "cd /home/anna; HOME=$PWD setpriv --reuid anna --regid anna --clear-groups"
        return grid.out(f'{become} bash -ec "$(cat)" 2>&1', node="n2", user=None, stdin=script.encode(), timeout_s=200)

    grid.out("useradd -m -u 47124 anna; test -e /dev/nvidia-uvm || nvidia-modprobe", node="n2", user=None)
    see, (small, _large) = "sh -c 'echo ${CUDA_VISIBLE_DEVICES-unset}/$CUDA_DEVICE_ORDER/$XOS_GPUS'", uuids(grid)
    try:
        anna("xos personal up --gpus 1")
        assert "does not change that earlier choice" in anna("CUDA_VISIBLE_DEVICES=0 xos personal up")
        assert anna(f"xos run -- {see}; CUDA_VISIBLE_DEVICES=0 xos run -- {see}") == "//\n0//\n"
        holder = anna("xos sub --gpus 1 -- sh -c 'touch holds; exec sleep 1000'").strip()
        until(lambda: anna("ls") == "holds\n", "the first job has the card")
        anna("kill -9 $(pgrep -u anna -f 'xos[d] --dir .*/n1$')")
        waiter = anna(f"CUDA_VISIBLE_DEVICES=0 CUDA_DEVICE_ORDER=FASTEST_FIRST xos sub --gpus 1 -- {see}").split()[-1]
        until(lambda: "has booked 1 of its 1 GPU" in anna(f"xos ps --why {waiter}"), "the second job waits for the card")
        assert anna(f"xos kill -9 {holder}; xos wait {waiter}; xos logs {waiter}").endswith(f"1/PCI_BUS_ID/{small}\n")
        assert json.loads(anna("xos personal status --json"))["nodes"][0]["gpus"] == [{"uuid": small, "number": 1}]
    finally:
        anna("xos personal remove --yes")


def test_the_owner_chooses_the_cards(grid):
    small, large = uuids(grid)
    refused = grid.sh("xos up --gpus GPU-0", user=None, node="n2")
    assert refused.returncode
    assert large in refused.stderr.decode()
    try:
        grid.out(f"xos up --gpus {large}", user=None, node="n2")
        until(lambda: nodes(grid)["n2"]["gpus"] == 1, "n2 lends one card")
        assert grid.out(f"r --cwd home --gpus 1 -- {CARDS}") == f"{large} /dev/nvidia1\n"
        rows = json.loads(grid.sh("xos doctor --json", user=None, node="n2").stdout)
        said = {row["detail"].partition(":")[0]: row["detail"] for row in rows if row["name"] == "gpu"}
        assert said[small].endswith("/dev/nvidia0; not lent")
        assert said[large].endswith(f"cannot be opened: {ALLOWED}")
    finally:
        grid.out("xos up --gpus auto", user=None, node="n2")
        until(lambda: nodes(grid)["n2"]["gpus"] == 2, "n2 lends both cards")


def test_an_image_gets_the_present_driver_and_nothing_else_of_the_node(grid):
    """The CDI file also names a library of the distribution and a hook, and is stale after the upgrade."""
    own = [file("usr/lib/x/libcuda.so.1", b"old"), link("bin", "usr/bin"), link("usr/bin/sh", "dash")]
    top = layer([*images.programs("dash", "ls", "cat"), *own, file("etc/ld.so.cache", Path("/etc/ld.so.cache").read_bytes())])
    images.write_layout(grid.file("n1", "/var/tmp/oci"), "1", [top], Env=["LD_LIBRARY_PATH=/usr/lib/x", "PATH=/usr/bin"])
    grid.out("xos image add oci:/var/tmp/oci:1 cuda")
    driver, path = grid.file("n2", str(FOLDER)), grid.file("n2", "/etc/cdi/nvidia.json")
    (driver / "libEGL.so.1").write_text("needs a new C library")
    cdi = json.loads(path.read_text())
    cdi["containerEdits"]["mounts"].append({"hostPath": f"{FOLDER}/libEGL.so.1", "containerPath": "/usr/lib/libEGL.so.1"})
    cdi["containerEdits"]["hooks"] = [{"hookName": "createContainer", "path": "/bin/touch", "args": ["touch", "/run/hook"]}]
    path.write_text(json.dumps(cdi))
    grid.out("ldconfig -X", user=None, node="n2")

    def seen(version):
        grid.file("n2", "/dev/nvidia-uvm").unlink(missing_ok=True)
        script = "echo $LD_LIBRARY_PATH; ls /dev/nvidia* /run/xos/driver/lib"
        assert set(grid.out(f"r --cwd home --image cuda --gpus 1 -- sh -c '{script}'").split()) == {
            "/run/xos/driver/lib:/usr/lib/x", "/dev/nvidia-uvm", "/dev/nvidia0", "/dev/nvidiactl", "/run/xos/driver/lib:",
            *(f"{name}.{ending}" for name in LIBRARIES for ending in ("1", version)), "libcuda.so",
        }  # fmt: skip
        assert stat.S_ISCHR(grid.file("n2", "/dev/nvidia-uvm").stat().st_mode)

    seen(VERSION)
    loaded = grid.out("r --cwd home --image cuda --gpus 1 -- sh -c 'LD_LIBRARY_PATH= LD_PRELOAD=libcuda.so.1 cat /proc/self/maps'")
    assert "/run/xos/driver/lib/libcuda.so.1" in loaded
    for name in LIBRARIES:
        (driver / f"{name}.{VERSION}").rename(driver / f"{name}.570.1")
        (driver / f"{name}.1").unlink()
        (driver / f"{name}.1").symlink_to(f"{name}.570.1")
    (driver / "cards").write_text((driver / "cards").read_text().replace(VERSION, "570.1"))
    grid.out("ldconfig -X", user=None, node="n2")
    seen("570.1")
    assert not grid.file("n2", "/run/hook").exists()
    assert (
        grid.out("r --cwd home --image cuda -- sh -c 'echo $LD_LIBRARY_PATH /run/xos/driver/*'") == "/usr/lib/x /run/xos/driver/*\n"
    )
