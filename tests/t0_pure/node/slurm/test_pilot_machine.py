"""When a login node calls Slurm, and how it reads the answers."""

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from xtreemos.errors import UsageError
from xtreemos.fabric import gateway
from xtreemos.node.pools.supply import Look, Remove, Removed, Report, Submit, Submitted
from xtreemos.node.slurm import wire
from xtreemos.node.slurm.machine import Machine, Poll, Polled
from xtreemos.node.slurm.model import LIMIT_S_MAX, Listed, SlurmError

WORKS = Report(phase="serving", has_worked=True)
JOB = "JobId=5 QOS=(null) TimeLimit=01:00:00 MinMemoryCPU=1.50G"
NODES = "c1|4|8192|1-00:00:00\nc2|8|4096|1-00:00:00\n"


class Centre:
    """Answers a machine's effects, second by second."""

    def __init__(self, keys=()):
        self.machine = Machine(pilots_max=2, idle_s=300, keys=keys)
        self.queue, self.reports, self.trouble, self.now_s, self.job = {}, {}, "", 0, 4710

    def run(self, seconds, is_wanted=True):
        effects = []
        for _ in range(seconds):
            self.now_s += 1
            for effect in self.machine.on(Look(is_wanted, self.reports), self.now_s):
                effects.append(effect)
                self.machine.on(self.answer(effect), self.now_s)
        return effects

    def answer(self, effect):
        if isinstance(effect, Remove):
            return Removed(effect.key)
        if effect == Poll():
            return Polled({} if self.trouble else self.queue, self.reports, self.trouble)
        self.job += 1
        key = str(self.job)
        self.queue[key] = Listed(key, reason="Priority")
        return Submitted(key, key, self.trouble)


def test_slurm_hears_nothing_without_lasting_demand():
    centre = Centre()
    assert not centre.run(600, False) + centre.run(1) + centre.run(600, None)


def test_one_pilot_is_pending_and_the_queue_is_read_once_a_minute():
    centre = Centre()
    assert centre.run(3600) == [Submit()] + 60 * [Poll()]
    assert centre.machine.state() == "Slurm job 4711 is pending (Priority)"


def test_pilots_are_added_only_while_all_have_work_and_up_to_the_limit():
    centre = Centre()
    centre.reports["4711"] = Report(phase="serving")
    assert centre.run(100).count(Submit()) == 1
    centre.reports = dict.fromkeys(["4711", "4712", "4713"], WORKS)
    assert centre.run(100).count(Submit()) == 1
    del centre.queue["4711"]
    assert [one for one in centre.run(100) if one != Poll()] == [Remove("4711", cancel=False), Submit()]


def test_a_pending_pilot_outlives_outages_but_not_its_demand():
    centre = Centre()
    centre.run(10)
    centre.trouble = "Unable to contact slurm controller"
    assert set(centre.run(1000, None)) == {Poll()}
    assert centre.run(1000, False)[-1] == Remove("4711", cancel=True)


@pytest.mark.parametrize("fails", ["sbatch", "pilot"])
def test_failures_lead_to_growing_pauses_and_are_shown(fails):
    centre = Centre()
    if fails == "sbatch":
        centre.trouble = "no way"
    else:
        centre.reports = {str(job): Report(phase="ended", trouble="no way") for job in range(4711, 4730)}
    assert centre.run(600).count(Submit()) == 3
    assert centre.machine.state().endswith("no way")
    assert centre.run(3000).count(Submit()) == 2


def test_a_limit_on_submitted_jobs_causes_no_pause_once_a_pilot_has_made_room():
    centre = Centre()
    centre.reports["4711"] = WORKS
    centre.run(4)
    centre.trouble = "QOSMaxSubmitJobPerUserLimit"
    centre.run(3000)
    centre.trouble, centre.reports["4711"] = "", Report(phase="ended", has_worked=True)
    assert centre.run(10).count(Submit()) == 1


def test_a_restarted_login_node_finds_its_pilots_again():
    centre = Centre(keys=["gone", "there"])
    centre.queue["there"] = Listed("7")
    assert centre.run(50) == [Poll(), Remove("gone", cancel=False)]
    assert centre.machine.state() == "Slurm job 7 is pending"


def test_slurms_answers_are_read():
    shape = wire.shape(2, JOB, NODES)
    assert (shape.memory_bytes, shape.job_s, shape.partition_cpus) == (3 << 30, 57 * 60, 12)
    assert [wire.seconds(one) for one in ("0:59\n", "1-02:03:04", "UNLIMITED")] == [59, 93784, LIMIT_S_MAX]
    assert wire.job_id("Your account is nearly spent\n4711;hpc\n") == "4711"
    assert wire.queue("xos-ab|7|RUNNING|None\n") == {"ab": Listed("7", "RUNNING")}
    with pytest.raises(SlurmError):
        wire.queue("7 batch xos-ab me R")


@pytest.mark.parametrize(
    ("shown", "gpus"),
    [
        ("MinMemoryTRES=4G TresPerNode=gres/gpu:2", 2),
        ("MinMemoryNode=0 MemPerTres=gres:gpu:2048 TresPerJob=gres:gpu:a100:4", 4),
        ("MinMemoryNode=8G NumTasks=3 TresPerTask=cpu=2,gres/gpu=1", 3),
        ("MinMemoryNode=8G TresPerNode=gpu:2080ti", 1),
        ("MinMemoryNode=8G ReqTRES=cpu=2,gres/gpu=2,gres/gpu:a100=2", 2),
        ("MinMemoryNode=8G TresPerNode=gres/gpumem:20", 0),
    ],
)
def test_a_pilots_gpus_and_memory_are_read_in_the_forms_of_all_versions(shown, gpus):
    shape = wire.shape(2, f"QOS=normal TimeLimit=01:00:00 {shown}", NODES)
    assert (shape.gpus, shape.memory_bytes, shape.job_memory_bytes) == (gpus, 8 << 30, 7424 << 20)


def test_a_centre_that_hides_its_machines_needs_a_stated_size():
    with pytest.raises(UsageError, match="size is unknown"):
        wire.shape(2, JOB.replace("1.50G", "0"), "")


@pytest.mark.parametrize("option", ["--array=1-3", "-Jname", "--wrap", ":", "--cluster=one,other", "--sig=USR1"])
def test_options_that_make_no_pilot_are_refused(option):
    wire.check_options(["-A", "project", "--wait-all-nodes=1"])
    with pytest.raises(UsageError):
        wire.check_options(["-c4", option])


@given(st.text(max_size=20), st.integers(0, 60))
def test_fuzz_of_slurms_answers_and_the_gateways_requests(noise, at):
    readers = {
        "4711;hpc": wire.job_id,
        "1-02:03:04": wire.seconds,
        "xos-ab|7|RUNNING|None": wire.queue,
        "using 2 processors on nodes c1 in partition batch": wire.trial,
        JOB: lambda text: wire.shape(1, text, NODES),
        NODES: lambda text: wire.shape(1, JOB, text),
        "10.0.0.1": lambda text: gateway.target_of(b"k", b"n", gateway.request(b"k", b"n", text, noise)),
    }
    for text, read in readers.items():
        with contextlib.suppress(SlurmError, UsageError):
            read(text[:at] + noise + text[at + 1 :])
