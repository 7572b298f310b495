"""A pool's start and stop programs."""

import asyncio
import fcntl
import os
import subprocess

import pytest

from kits.grid import until
from xtreemos.errors import UsageError
from xtreemos.node.pools import programs


@pytest.fixture
def program(tmp_path):
    def written(script):
        (path := tmp_path / "start").write_text(f"#!/bin/sh\n{script}\n")
        path.chmod(0o755)
        return str(path)

    return written


def test_a_program_gets_the_name_as_its_argument_and_the_token_as_its_input(program, tmp_path):
    asyncio.run(
        programs.run(program(f'(echo "$*"; cat) >{tmp_path}/got'), "p-1", tmp_path / "locks", limit_s=30, token="xos1.secret")
    )
    assert (tmp_path / "got").read_text() == "p-1\nxos1.secret\n"


@pytest.mark.parametrize(
    ("script", "limit_s", "said"),
    [
        ("read t; echo first; echo bad $t >&2; exit 3", 30, "exited with 3: bad TOKEN$"),
        ("exec sleep 1000", 0.1, "did not end within"),
    ],
)
def test_a_failure_is_described_without_the_token(program, tmp_path, script, limit_s, said):
    with pytest.raises(programs.ProgramFailed, match=said):
        asyncio.run(programs.run(program(script), "p-1", tmp_path / "locks", limit_s=limit_s, token="xos1.secret"))


def test_no_process_of_a_program_outlives_its_time_limit(program, tmp_path):
    script = f"trap '' TERM; flock {tmp_path}/held sleep 100"
    with pytest.raises(programs.ProgramFailed, match="did not end within"):
        asyncio.run(programs.run(program(script), "p-1", tmp_path / "locks", limit_s=2))
    assert (tmp_path / "held").exists()
    until(lambda: subprocess.run(["flock", "-n", tmp_path / "held", "true"], check=False).returncode == 0, "its child is dead", 10)


@pytest.mark.parametrize("changed", ["start", "."])
def test_a_program_that_others_can_replace_is_refused(program, tmp_path, changed):
    path = program(f"touch {tmp_path}/ran")
    assert programs.checked(path) == os.path.realpath(path)
    (tmp_path / changed).chmod(0o777)
    with pytest.raises(UsageError, match="changed by other users"):
        programs.checked(path)
    with pytest.raises(programs.ProgramFailed, match="changed by other users"):
        asyncio.run(programs.run(path, "p-1", tmp_path / "locks", limit_s=30))
    assert not (tmp_path / "ran").exists()


def test_a_program_waits_for_an_earlier_one_for_the_same_machine(program, tmp_path):
    (tmp_path / "locks").mkdir()
    with (tmp_path / "locks/p-1").open("w") as earlier:
        fcntl.flock(earlier, fcntl.LOCK_EX)
        with pytest.raises(programs.ProgramFailed, match="did not end within"):
            asyncio.run(programs.run(program(f"touch {tmp_path}/ran"), "p-1", tmp_path / "locks", limit_s=0.5))
    assert not (tmp_path / "ran").exists()
