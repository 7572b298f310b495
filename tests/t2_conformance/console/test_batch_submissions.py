"""Batch scripts from the console. A real shell shows which files their output goes to."""

from __future__ import annotations

import os
import subprocess
from typing import Any

import msgspec
import pytest

from xtreemos.adapters.batch.words import NO_GRID
from xtreemos.aem import options
from xtreemos.aem.agent.ghost.ports import Hello
from xtreemos.aem.agent.runs.submission.description import describe
from xtreemos.aem.definition.outputs import files_of
from xtreemos.aem.jobspec import Input
from xtreemos.console import batch
from xtreemos.errors import UsageError

CALLER = Hello(argv=(b"xos",), cwd=b"/home/ann.demo")


def spec_of(text, folder="/xos/demo/v"):
    params: Any = batch.params_of(
        batch.order_of(f"{folder}/job.sh", text.encode(), "", caller=CALLER, grid=NO_GRID), CALLER, "demo"
    )
    spec = describe(options.parse("sub", params["words"]), params["caller"], "demo", "ann", detached=True)
    return msgspec.structs.replace(spec, input=Input(data=params["stdin"]))


@pytest.mark.parametrize("line", ["-n 1", "-a 3,10-20:5", """-a 11-12 -J "it's ä" -o %x-%4a-%b-%N%%.out -e %j-%t.err"""])
def test_the_output_files_are_those_that_the_shell_opens(tmp_path, line):
    spec = spec_of(f"#!/bin/sh\r\n#SBATCH {line}\r\nrm -r $XOS_BATCH_DIR; exit\r\nexec >other || exit\r\n", tmp_path)
    env = {"PATH": os.defpath, "XOS_JOB": list(spec.tasks())[-1], "XOS_INDEX": str(spec.count - 1), "XOS_NODE": "n1"}
    subprocess.run(spec.argv, input=spec.input.data, cwd=spec.cwd, env=env, check=True)
    assert sorted(files_of(spec, env["XOS_JOB"], "n1")) == sorted(map(str, tmp_path.iterdir())) != []


@pytest.mark.parametrize("text", batch.TEMPLATES.values(), ids=batch.TEMPLATES)
def test_each_template_is_a_job_with_an_output_file(text):
    spec = spec_of(text)
    assert files_of(spec, spec.job, "n1")[0].startswith("/xos/demo/v/slurm-")


@pytest.mark.parametrize("line", ["#PBS -l ncpus=2", "#SBATCH --test-only", "#SBATCH --help", "#SBATCH --container-image=./a.sif"])
def test_a_script_that_the_console_cannot_obey_is_refused(line):
    with pytest.raises(UsageError):
        spec_of(f"#!/bin/sh\n{line}\ntrue\n")


def test_a_scripts_folder_is_never_a_keyword_of_the_agent():
    assert spec_of("#!/bin/sh\n#SBATCH --chdir=copy\ntrue\n").cwd == "/xos/demo/v/copy"


def test_the_chosen_reservation_replaces_that_of_the_script():
    script = b"#!/bin/sh\n#SBATCH --reservation=raaaaaaaaaaaa\ntrue\n"
    for chosen, used in (("", "raaaaaaaaaaaa"), ("rbbbbbbbbbbbb", "rbbbbbbbbbbbb")):
        assert (
            batch.order_of("/home/job.sh", script, "", caller=CALLER, grid=NO_GRID, reservation=chosen).wanted.reservation == used
        )
