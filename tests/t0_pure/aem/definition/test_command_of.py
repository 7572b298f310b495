"""The user's program is found inside each of our wrappers, and inside no other shell."""

import pytest

from xtreemos.adapters.batch import gridengine, pbs, slurm
from xtreemos.aem import jsdl, redirect
from xtreemos.aem.definition import wrappers
from xtreemos.aem.definition.legacy import Role, command_of, judged_program
from xtreemos.aem.detached_options import DetachedOptions
from xtreemos.aem.flow import wrapper
from xtreemos.aem.jobspec import Input, JobSpec
from xtreemos.jobs.model import EVALUATE, SCRIPT_VARIABLE
from xtreemos.jobs.script import Wanted, Word, script
from xtreemos.transfer import launch

PROGRAM = ["python3", "it's", "--", "", "$(a)\n"]
DRIVEN = [wrappers.DRIVER, "run", "--nodes=2", "--each", "--", *PROGRAM]
OUTPUTS = [wrapper.Output("a b/$XOS_INDEX", is_own=True), wrapper.Output("it's", is_own=True), wrapper.Output("*.csv")]
WRAPPED = [
    redirect.wrapped(PROGRAM, "it's %j/%%%A-%a", append=False),
    redirect.wrapped(PROGRAM, "out", append=True, in_image=True),
    [*wrappers.LINK, "/a", "/b", *PROGRAM],
    *(wrapper.wrapped(PROGRAM, OUTPUTS[at:], "/m n", is_kept=is_kept) for at in (0, 2, 3) for is_kept in (False, True)),
    *(wrapper.wrapped(PROGRAM, OUTPUTS, "/m n", rule=rule) for rule in ("keep", "move", "warn", "refuse")),
    wrapper.wrapped(PROGRAM, [wrapper.Output("d/*.csv", is_own=True), wrapper.Output("e")], "/m n", rule="refuse"),
]


def job(argv, **fields):
    return JobSpec(job="jaaaaaaaaaaaa", vo="demo", user="alice", argv=list(argv), detached=True, **fields)


@pytest.mark.parametrize("argv", WRAPPED)
def test_a_wrapper_is_removed_unless_it_was_changed(argv):
    assert command_of(job(argv)) == (PROGRAM, Role.USER)
    at = argv.index("-c") + 1
    for text in (f"other; {argv[at]}", f"{argv[at]}\nother", argv[at].replace("=", "=$(other)", 1).replace("-sfT", "`other`")):
        changed = [*argv[:at], text, *argv[at + 1 :]]
        assert command_of(job(changed, command="python3")).argv == changed


def test_a_script_stands_for_its_program_only_if_it_runs_nothing_else():
    def program(text, argv=("sh", "-s", "python")):
        return command_of(job(argv, input=Input(data=text.encode()))).argv

    plain = Wanted(PROGRAM, tasks="1-3", env={"A": "b c", "E": ""}, stdout="out", stderr="err")
    assert program(script(plain)) == program(jsdl.script(jsdl.Described(argv=PROGRAM, stdout="out"))) == PROGRAM
    assert command_of(job(["sh", "-c", EVALUATE], env={SCRIPT_VARIABLE: script(plain, foreground=True)})).argv == PROGRAM
    assert program(script(plain), ["sh", "-s", "-c", "other"])[0] == "sh"
    for more in ({"setup": "other"}, {"text": "other"}, {"env": {"A": Word("$(other)")}}):
        assert program(script(Wanted(PROGRAM, **more)))[0] == "sh"


def test_a_role_needs_the_exact_command():
    assert command_of(job(redirect.wrapped(DRIVEN, "out", append=False, is_driver=True))) == (PROGRAM, Role.DRIVER)
    for argv, role in ((DRIVEN, Role.DRIVER), (wrappers.NOTIFICATION, Role.NOTIFICATION), (launch.ARGV, Role.COPY)):
        assert command_of(job(argv)).role is role
        assert command_of(job([argv[0], "other", *argv[1:]])).role is Role.USER
        assert command_of(job(argv, retry=1, course=DetachedOptions(always=True, check="other"))).role is Role.USER


def judged(text):
    in_variable = judged_program(job(["sh", "-c", EVALUATE], env={SCRIPT_VARIABLE: text}))
    assert judged_program(job(["sh", "-s", "slurm"], input=Input(data=text.encode()))) == in_variable
    return in_variable


@pytest.mark.parametrize(
    ("command", "words", "first_line", "program"),
    [
        (slurm.srun, "id -u", None, "id"),
        (slurm.srun, "-N2 -n4 -l -K -W3 -m cyclic --mpi=none -o o%t -t5 --signal=USR1 id -- x", None, "id"),
        (slurm.srun, "--multi-prog id", None, "srun"),
        (slurm.salloc, "-N2 id", None, "id"),
        (slurm.sbatch, "s it's", "#!/usr/bin/env python3", "python3"),
        (slurm.sbatch, "-N2 -a1-3 -t5 --signal=B:USR1 -o %A%3a%b%2b%N%u%x -e é%j s", "#!/bin/bash -l", "/bin/bash"),
        (slurm.sbatch, "--mem=1G -o %a%b s", "#!/bin/sh", "/bin/sh"),
        (pbs.qsub, "-J 1-3 -o out -e $PBS_JOBID -W umask=22 s", "#!/bin/bash", "/bin/bash"),
        (gridengine.qsub, "-t 1-3 -o $HOME/o s", "#!/bin/bash", "/bin/bash"),
        (gridengine.qsub, "-b y id", "", "id"),
    ],
)
def test_a_batch_command_is_judged_by_its_program_unless_our_text_was_changed(command, words, first_line, program):
    given = [] if first_line is None else [f"{first_line}\nBODY\n"]
    text = script(command(words.split(), *given, "/a b", {"SLURM_JOB_ID": "1", "SLURM_STEP_ID": "0"}).wanted)
    assert judged(text) == program
    lines = text.split("\n")
    for at, line in enumerate(lines):
        if line not in (first_line, "BODY"):
            assert judged("\n".join([*lines[:at], f"{line}$(other)", *lines[at + 1 :]])) == "sh", line
    assert "BODY" not in text or judged(text.replace("BODY", "_END\nother")) == "sh"


def test_only_a_personal_grid_gets_its_own_form_of_a_batch_script():
    wanted = slurm.sbatch(["s"], "#!/bin/bash\n", "/", {}).wanted
    usual, personal = script(wanted), script(wanted, is_personal=True)
    assert "PERSONAL" not in usual
    assert "XOS_PERSONAL_JOB" in personal
    assert judged(personal) == "/bin/bash"
