"""Options in combination, from the command line, a flow and Python, through a real grid."""

import json
import shlex

import pytest


@pytest.fixture
def out(grid):
    grid.out("mkdir ~/definitions")
    yield lambda script: grid.out(f"cd ~/definitions; {script}")
    grid.out("rm -r ~/definitions")


@pytest.mark.story
def test_a_parallel_job_is_explained_and_repeated_with_other_options(out):
    line = "--nodes 2 --memory 128M -o first -e WORD=kept -- sh -c 'echo $WORD $XOS_PARTS; test -e good'"
    assert len(json.loads(out(f"xos sub --why --json {line}"))["nodes"]) == 2
    job = out(f"xos sub {line}").strip()
    out(f"! xos wait {job}")
    assert "choose one" in out(f"! xos sub --again {job} --spread 2>&1")
    out(f"touch good; xos sub --again {job} --files home:rw -o second && xos wait {job}")
    assert out("cat second") == "kept 2\n"
    needs = {need["option"]: need["value"] for need in json.loads(out(f"xos ps --why {job} --json"))["needs"]}
    assert (needs["--memory"], needs["--files"]) == ("128M", "home-alice:rw")


def test_a_job_whose_output_file_is_over_quota_fails_with_the_reason(out):
    full = "/xos/demo/t5-no-output"
    out(f"xos fs mkvol t5-no-output --quota 1M; ! head -c 2M /dev/zero >{full}/fill")
    careless = "'head -c 2M /dev/zero; true'"
    try:
        for submit in (
            f"xos sub --nodes 2 -o {full}/parts -- sh -c {careless}",
            f"xos sub --count 2 -o {full}/task.%a -- sh -c {careless}",
            f"xos sub -o {full}/one -- sh -c {careless}",
        ):
            said = out(f"xos wait $({submit}) 2>&1; echo $?")
            assert ("Disk quota exceeded" in said, said.split()[-1]) == (True, "74"), said
        out(f"xos wait $(xos sub -o '~/definitions/%j' -- sh -c 'head -c 2M /dev/zero >{full}/other; true') && grep quota j*")
    finally:
        out("xos fs rmvol t5-no-output --force --yes")


def test_flows_and_python_have_the_options_of_sub(out):
    flow = '[a]\nrun = "echo step"\noutput = "log"\nfiles = ["home:rw"]\nlost-after = "2h"\nfile-timeouts = true\n'
    assert out(f"echo {shlex.quote(flow)} > f.toml; xos flow f.toml >&2; cat log") == "step\n"
    program = """
from xtreemos.jobs import Jobs, Wanted
[job] = Jobs().submit(Wanted(["sh", "-c", "touch part$XOS_PART"], name="both", nodes=2, options={"each": True}))
Jobs().wait(job, check=True)
print(Jobs().look()[job].name)
"""
    assert out(f"xos run -e PYTHONPATH=/run/xos/app python3 -c {shlex.quote(program)} && ls part*").split() == [
        "both",
        "part0",
        "part1",
    ]


def test_a_foreground_job_spreads_with_its_input_and_exit_code(out):
    script = "echo $XOS_JOB; xargs -n1 ./own; test -d $XOS_SPREAD_SHM && exit 3"
    parent, child, code = out(f"cp /usr/bin/printenv own; echo XOS_JOB | xos run --spread sh -c '{script}'; echo $?").split()
    assert (parent != child, code) == (True, "3")


@pytest.mark.guard
def test_a_job_cannot_have_its_agent_read_a_document_for_why(grid):
    assert grid.sh("xos run -- xos sub --why job.jsdl").returncode == 77
