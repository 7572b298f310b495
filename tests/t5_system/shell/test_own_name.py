"""Who one is: the same name near and in a job, and each spelling of it taken in both."""

from __future__ import annotations

import os

import pytest

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="a lab needs root")

SCRIPT = """
    id -un; echo $USER $LOGNAME; touch t5-own; stat -c %U:%G t5-own
    for name in alice alice.demo; do
        chown $name:$name t5-own && find t5-own -user $name && setfacl -m u:$name:r t5-own && eval "echo ~$name"
    done
    rm t5-own
"""
SAID = "alice\nalice alice\nalice:alice\n" + "t5-own\n/home/alice.demo\n" * 2


@pytest.mark.parametrize("where", ["bash -s", "xos run --node n2 -- bash -s"], ids=["near", "in a job"])
def test_a_member_has_the_same_name_near_and_in_jobs_and_may_say_it_with_the_vo(grid, where):
    done = grid.sh(f"cd; {where}", stdin=SCRIPT.encode())
    assert (done.stdout.decode(), done.stderr, done.returncode) == (SAID, b"", 0)


def test_an_owner_told_by_a_job_is_understood_near_and_the_other_way_round(grid):
    script = """
        cd; touch t5-own; far=$(r stat -c %U:%G t5-own); near=$(stat -c %U:%G t5-own)
        chown $far t5-own && r chown $near t5-own; echo $? $far $near; rm t5-own
    """
    assert grid.out(script) == "0 alice:alice alice:alice\n"
