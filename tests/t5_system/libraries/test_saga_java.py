"""SAGA for Java on a real grid. The programs are in kits/BindingChecks.java."""

import re

import pytest

from kits.grid import ROOT
from kits.java import CHECKS

pytestmark = pytest.mark.needs("javac")
JAVA = 'java -XX:TieredStopAtLevel=1 -cp "$(xos batch path java)" BindingChecks.java'


def run(grid, command: str) -> str:
    script = f"mkdir java && cd java && cat >BindingChecks.java && {command}; rc=$?; cd; rm -rf java; exit $rc"
    return grid.out(script, stdin=CHECKS.read_bytes(), timeout_s=110)


def test_jobs_are_controlled_and_restored_while_a_thread_waits(grid):
    assert run(grid, f"{JAVA} jobs") == "ok\n"


def test_a_job_uses_the_jar(grid):
    assert run(grid, f"xos run --node n2 -- sh -c '{JAVA} names'") == "ok\n"


def test_the_program_of_the_guide_runs(grid):
    page = (ROOT / "docs/use/bindings.md").read_text()
    program, command = re.findall(r"```java\n(.*?)```\n\n```bash\n(.*?)```", page, re.DOTALL)[0]
    assert grid.out(f"cd $(mktemp -d -p ~); cat >Hello.java; {command}", stdin=program.encode(), timeout_s=110) == "hello\n"


def test_an_interactive_job_answers_through_its_streams(grid):
    assert run(grid, f"{JAVA} interactive") == "ok\n"
