"""The decisions behind `xos sub --spread`."""

import pytest

from xtreemos.aem import options, spread
from xtreemos.aem.agent.runs.submitting import with_new_limits
from xtreemos.aem.jobspec import JobSpec
from xtreemos.aem.shell import learning, rules
from xtreemos.aem.shell.folder import JobFolder
from xtreemos.errors import UsageError
from xtreemos.xtreemfs.model import VolumePolicy, VolumeRecord
from xtreemos.xtreemfs.mrc import volatile

HOME = "/home/alice.demo"


@pytest.mark.parametrize(
    "words", ["--local-shm", "--spread --keep", "--spread --nodes 2", "--spread --gpus 1", "--spread --files home:rw"]
)
def test_options_that_cannot_hold_are_refused(words):
    with pytest.raises(UsageError, match=r"spread|shared memory"):
        options.parse("sub", [*words.split(), "--", "make"])


def test_only_a_job_that_spreads_hands_its_node_down_and_avoids_earlier_releases():
    plain = JobSpec(job="jaaaaaaaaaaaa", vo="demo", user="alice", argv=["make"], node="n2")
    spec = spread.described(plain, options.parse("sub", ["--spread", "make"]))
    assert (spread.scope_of(plain), spread.volume_of(plain, 1)) == (None, "")
    assert spread.scope_of(spec) == "(spreads) and node=='n2'"
    assert spread.FACT in with_new_limits(spec, {"where": "cpus>1"}).where


def test_an_unknown_program_goes_until_it_has_proved_quick(tmp_path):
    def goes(*argv):
        command = rules.Command(f"{HOME}/sim", ["./sim", *argv], HOME, {"LD_PRELOAD": spread.SHM_LIBRARY})
        return isinstance(rules.decide(command, shell.known), rules.Far)

    shell = learning.Learning(JobFolder(tmp_path), "alice", "demo", None, None, own=tmp_path, spreads=True)
    shell.has_files = True
    assert not goes("/tmp/x")
    for was_quick in [True, False, *[True] * learning.QUICK_RUNS_MAX]:
        assert goes()
        shell.ran_far("sim", was_quick=was_quick)
    assert not goes()


def test_only_a_volatile_volume_that_nobody_renews_expires():
    leases = volatile.VolatileLeases()
    records = [
        VolumeRecord(name="volatile-x", id=n, mrc="n1", owner="alice", policy=VolumePolicy(volatile=n > 1)) for n in (1, 2, 3)
    ]
    for _ in range(int(volatile.LEASE_S / volatile.LOOK_S)):
        assert leases.look(records) == []
        leases.renew(2)
    assert leases.look(records) == [3]
