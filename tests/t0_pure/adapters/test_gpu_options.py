"""Tasks, cards and torchrun's workers by Slurm's options for GPUs. The nodes are two, with 8 CPUs and 4 cards each."""

from __future__ import annotations

import pytest

from kits.slurm_gpus import GRID, NODES, answer_of_grid, cases, job_of, step_in
from xtreemos.adapters.batch import slurm, steps, words
from xtreemos.adapters.batch.slurm_options import SRUN
from xtreemos.errors import UsageError

CARDS, WORKERS = "CUDA_VISIBLE_DEVICES", "PET_NPROC_PER_NODE"


def seen(options, command, *names, **changed):
    """Return the values of some variables in each task."""
    tasks, _ = step_in(job_of(options)[0] | changed, command)
    return [" ".join(task.get(name, "-") for name in names) for task in tasks]


def test_the_options_give_the_answers_of_the_table():
    assert {case.options: answer_of_grid(case.options) for case in cases()} == {case.options: case.on_grid for case in cases()}
    assert sum(case.on_grid == case.on_slurm for case in cases()) >= 85


@pytest.mark.parametrize(
    ("newer", "older"),
    [
        ("-n2 --tres-per-task=cpu=2,gres/gpu=2", "-n2 -c2 --gpus-per-task=2"),
        ("-G2 --tres-per-task=gres/gpu:1", "-G2 --gpus-per-task=1"),
        ("-n2 -G4;--tres-per-task=gres:gpu:2", "-n2 -G4;--gpus-per-task=2"),
    ],
)
def test_tres_per_task_means_what_the_older_options_mean(newer, older):
    assert answer_of_grid(newer) == answer_of_grid(older) != "complains"


@pytest.mark.parametrize("command", [slurm.srun, slurm.salloc])
def test_srun_and_salloc_book_what_sbatch_books(command):
    job = command(["-G8", "--gpus-per-task=2", "--cpus-per-gpu=2", "--mem-per-gpu=1G", "prog"], "/work", {}, GRID).wanted
    assert (job.nodes, job.where, job.cpus, job.memory_bytes, job.env["SLURM_NTASKS"]) == (2, "gpus>=4", 8, 4 << 30, "4")


def test_only_cards_of_the_type_count_for_the_number_of_nodes():
    facts = [f"GPU-{at} nvidia 32768M 550.1 {model}" for at, model in enumerate(["A100", "A100", "T4", "T4"])]
    grid = words.Grid(lambda _where: [node | {"gpu_cards": facts} for node in NODES])
    assert [slurm.salloc([count], "/work", {}, grid).wanted.nodes for count in ("-G4", "-Ga100:4")] == [1, 2]


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ("--gpus-per-socket=1", "requires --sockets-per-node"),
        ("--tres-per-task=license/x=1", "not possible on the grid"),
        ("--tres-per-task=cpu=2 -c3", "contradicts --cpus-per-task=3"),
        ("-G2 --gpu-bind=mask_gpu:0", "hexadecimal masks"),
        ("-G2 --gpu-bind=map_gpu:0*0", "a repetition"),
        ("-G2 --gpu-bind=single", "takes a number"),
    ],
)
def test_a_wrong_value_fails_the_submission(options, said):
    with pytest.raises(UsageError, match=said):
        job_of(options)


def test_steps_that_ask_for_cards_get_different_ones_or_wait():
    env = job_of("--gres=gpu:2 -N2 --ntasks-per-node=2")[0]
    job, living = steps.Allocation.of(env), []

    def start(options):
        step = steps.step_of(SRUN.parse([*options.split(), "prog"]), job, env)
        if (claims := steps.place(step, job, living)) is None:
            return "waits"
        living.extend(claims)
        return [(task.host, task.env[CARDS]) for task in steps.tasks_of(step, job, claims, 0, env)]

    assert start("-N1 -n1") == [(0, "0,1")]
    assert [start("-n1 -G1") for _ in range(5)] == [[(0, "0")], [(1, "0")], [(1, "1")], [(0, "1")], "waits"]
    assert start("-n1 -G1 --overlap") == [(1, "0")]
    del living[-1], living[2]
    assert start("-n1 --gres=gpu:2") == "waits"
    assert start("-n1 --gpus-per-task=1") == [(1, "0")]
    living.clear()
    assert start("-N2 -n2 --gres=gpu:2 --overlap") == [(0, "0,1"), (1, "0,1")]
    assert start("-n1 -G1") == [(0, "0")], "a monitor that overlaps holds up no other step"


def test_a_step_knows_whether_it_shares_a_card():
    env = job_of("--gres=gpu:2 -N1 -n2")[0]
    job = steps.Allocation.of(env)
    step = steps.step_of(SRUN.parse(["-n1", "--gpus-per-task=1", "prog"]), job, env)
    first = steps.place(step, job, [])
    assert not steps.shares_cards(step, steps.place(step, job, first), first)
    assert steps.shares_cards(step, first, first)


def test_tasks_get_the_jobs_names_for_its_cards_and_keep_a_choice_of_the_user():
    options = "-n2 --gpus-per-task=1"
    assert seen(options, "prog", CARDS, **{CARDS: "5,7"}) == ["5", "7"]
    assert seen(options, "--export=NONE prog", CARDS) == ["0", "1"]
    assert seen(options, "prog", CARDS, **{CARDS: "1,0"}) == ["1,0"] * 2
    assert seen(options, f"-n1 --export=ALL,{CARDS}=1 prog", CARDS, WORKERS) == ["1 1"]
    assert "has been changed" in step_in(job_of(options)[0] | {CARDS: "1"}, "-G1 prog")[1][0]


@pytest.mark.parametrize(
    ("options", "command", "tasks"),
    [
        ("-N2 --gres=gpu:4", "torchrun t.py", ["0,1,2,3 4 0/2 p0", "0,1,2,3 4 1/2 p0"]),
        ("-N2 -n4 --gpus-per-task=2", "bin/torchrun t.py", ["0,1 2 0/4 p0", "2,3 2 1/4 p0", "0,1 2 2/4 p0", "2,3 2 3/4 p0"]),
        ("-n2 --gres=gpu:3", "torchrun t.py", ["0 1 0/2 -", "1,2 2 1/2 -"]),
        ("-N2 --gres=gpu:2", "-r1 torchrun t.py", ["0,1 2 0/1 p1"]),
        ("-n2 --gpus-per-task=2", "torchrun --standalone t.py", ["0,1 2 -/- -", "2,3 2 -/- -"]),
        ("-n2 --gres=gpu:4", "sh wrapper.sh", ["0,1,2,3 2 -/- -"] * 2),
        ("-N2 --gres=gpu:2", "sh wrapper.sh", ["0,1 2 0/2 p0", "0,1 2 1/2 p0"]),
        ("-n2 --gres=gpu:2", f"--export=ALL,{WORKERS}=3 torchrun t.py", ["0,1 3 -/- -"] * 2),
    ],
)
def test_the_torchruns_of_a_step_start_one_worker_for_each_card(options, command, tasks):
    rows = seen(options, command, CARDS, WORKERS, "PET_NODE_RANK", "PET_NNODES", "PET_MASTER_ADDR")
    assert ["{} {} {}/{} {}".format(*row.split()) for row in rows] == tasks


def test_a_step_warns_of_a_host_without_a_card_and_may_ask_for_none_of_another_resource():
    assert answer_of_grid("-N2 --gres=gpu:1;-N2 -G1") == "complains"
    assert answer_of_grid("-G2;--gres=craynetwork:0,gpu:1").endswith("| (1) 0")


def test_more_torchruns_than_cards_are_warned_of():
    assert "tasks may share" in step_in(job_of("-n4 --gres=gpu:2")[0], "torchrun t.py")[1][0]
