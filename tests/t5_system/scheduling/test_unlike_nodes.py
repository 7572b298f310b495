"""On nodes whose software differs, a program goes to a node that can execute it, or fails with the node's name and the reason."""

from __future__ import annotations

import json
import os
import re

import pytest

from kits.elves import foreign_program
from kits.unlike import LIBRARY_OF_N1, SYSTEM_PYTHON
from xtreemos.lab import software
from xtreemos.node.programs import elf

pytestmark = pytest.mark.timeout(600)  # the first test may fetch the packages of `unlike`

MAIN = r'#include <stdio.h>\n#include <stdlib.h>\nint main(void) { puts(getenv("XOS_NODE")); }\n'
NEWER = r'#include <stdio.h>\n#include <stdlib.h>\nvoid NAME(void);\nvoid (*kept)(void) = NAME;\nint main(void) { puts(getenv("XOS_NODE")); }\n'


@pytest.fixture(scope="module")
def do(unlike):
    """Return how to run a script on n1 in a folder of this file's own; it returns what the script has printed on both streams."""
    unlike.out("mkdir ~/unlike-nodes")
    yield lambda script: unlike.out(f"cd ~/unlike-nodes; exec 2>&1; {script}; true", timeout_s=120)
    unlike.out("rm -r ~/unlike-nodes")


def nodes_of(do, command: str) -> list[str]:
    """Run a program that prints its node: in the foreground, detached, and as an array. Two in a row would use both nodes."""
    return do(f"""
        for _ in 1 2 3; do xos run -- {command}; done
        for count in 1 6; do jobs=$(xos sub --count $count -- {command} 2>/dev/null); xos wait $jobs; for job in $jobs; do xos logs $job; done; done
        true""").split()


def refusal(do, node: str, command: str) -> str:
    return do(f"xos run --node {node} -- {command}; echo $?").replace(
        "; choose other nodes, or bring the software with --image", ""
    )


def test_the_lab_s_second_node_has_another_release(unlike):
    ask = f"cat /etc/os-release; getconf GNU_LIBC_VERSION; {SYSTEM_PYTHON} -c 'import sqlite3, ssl, sys; print(sys.version)'"
    first, second = (unlike.out(f'xos run --node {node} -- sh -c "{ask}"').splitlines() for node in ("n1", "n2"))
    assert [first[at] != second[at] for at in (0, -2, -1)] == [True] * 3


@pytest.mark.story
def test_a_program_that_one_node_lacks_always_runs_on_the_other(do):
    do(r"printf 'all:\n\t@echo $$XOS_NODE\n' >Makefile")
    assert nodes_of(do, "make") == ["n1"] * 10
    assert refusal(do, "n2", "make") == "xos: node n2 has no program make\n127\n"
    assert refusal(do, "n2", "sh -c 'make all >log'") == "xos: node n2 has no program make\n127\n"
    assert refusal(do, "n2", "sh -c 'make 2>/dev/null || echo instead'") == "instead\n0\n"


def test_a_program_that_no_node_has_ends_with_127_and_names_the_nodes(do):
    why = "no node can run the program (n1, n2: it has no program nosuch)"
    assert re.fullmatch(rf"xos: {re.escape(why)}; .*\n127\n", do("xos run -- nosuch; echo $?"))
    said = do("xos wait $(xos sub -o out -- nosuch); echo $?")
    assert (why in said, said.split()[-1]) == (True, "127"), said
    said = do("xos run --nodes 2 --each -- make --version; echo $?")
    assert ("n2: it has no program make" in said, said.split()[-1]) == (True, "127"), said


def test_programs_is_an_attribute_for_foreground_and_detached_jobs(do):
    for query, node in (("programs==make", "n1"), ("programs!=make", "n2")):
        script = f"job=$(xos sub --on '{query}' -- hostname); xos run --on '{query}' -- hostname; xos wait $job; xos logs $job"
        assert do(script).split() == [node, node]
    assert "no node matches 'programs==nosuch'" in do("xos run --on programs==nosuch -- true")


def test_a_binary_goes_to_the_node_that_has_its_library(do):
    assert do(f"printf '{MAIN}' | gcc -xc - -o sim -Wl,--no-as-needed -l:{LIBRARY_OF_N1}") == ""
    assert nodes_of(do, "./sim") == ["n1"] * 10
    assert refusal(do, "n2", "./sim") == f"xos: node n2 lacks {LIBRARY_OF_N1}, which ./sim needs\n127\n"


def test_a_virtual_environment_runs_only_where_its_python_is(do):
    do(f"""{SYSTEM_PYTHON} -m venv --without-pip venv
        echo 'import os; print(os.environ["XOS_NODE"])' >$(echo venv/lib/*/site-packages)/mypkg.py
        printf '#!/usr/bin/env python3\\nimport mypkg\\n' >tool; chmod +x tool""")
    assert nodes_of(do, "venv/bin/python -m mypkg") == ["n1"] * 10
    differs = r"node n2 has Python 3\.\d+, and the virtual environment /home/alice.demo/unlike-nodes/venv was made with 3\.\d+"
    assert re.fullmatch(rf"xos: {differs}.*\n126\n", do(". venv/bin/activate; xos run --node n2 -- ./tool; echo $?"))
    assert re.fullmatch(rf"xos: {differs}; .*\n0\n", do(". venv/bin/activate; xos run --node n2 -- true; echo $?"))


def test_a_binary_for_a_newer_c_library_goes_to_the_node_that_has_it(unlike, do):
    """It is linked against n2's library, and uses a function of the newest version there."""
    library = next(software.layer().glob("lib/*/libc.so.6"))
    with library.open("rb") as file, os.popen(f"readelf -W --dyn-syms {library}") as listing:
        defined = elf.parse(lambda count, at: os.pread(file.fileno(), count, at)).defines
        _minor, name, version = max(
            (int(minor), name, version) for name, version, minor in re.findall(r"FUNC .* (\w+)@@(GLIBC_2\.(\d+))\n", listing.read())
        )
    assert version in defined
    unlike.out(f"cp /usr/{library.relative_to(software.layer())} ~/unlike-nodes/", node="n2")
    assert (
        do(
            f"printf '{NEWER.replace('NAME', name)}' | gcc -w -fno-builtin -xc - -xnone libc.so.6 -Wl,--allow-shlib-undefined -o newer"
        )
        == ""
    )
    assert nodes_of(do, "./newer") == ["n2"] * 10
    assert refusal(do, "n1", "./newer") == f"xos: node n1 lacks version {version} of libc.so.6, which ./newer needs\n127\n"


def test_a_binary_for_another_processor_is_refused_and_never_given_to_a_shell(unlike, do):
    unlike.home("n1", "unlike-nodes/foreign").write_bytes(foreign_program())
    why = f"n1, n2: it is {os.uname().machine}, and ./foreign is a program for riscv64"
    for start in ("xos run -- ./foreign", "xos wait $(xos sub -- ./foreign)"):
        said = do(f"chmod +x foreign; {start}; echo $?")
        assert (why in said, said.split()[-1]) == (True, "126"), said


def test_why_names_the_node_that_cannot_execute_the_program(do):
    do(r"printf '#!/usr/bin/make -f\nall:\n' >recipe; chmod +x recipe")
    told = json.loads(do("xos run --why --json --on node==n2 -- ./recipe"))
    assert told["nodes"] == []
    assert "it has no program /usr/bin/make, which ./recipe needs" in [group["reason"] for group in told["others"]]


def test_slurms_commands_work_in_a_session_on_a_node_with_another_python(do):
    assert do("xos ssh-config >ssh.conf; ssh -F ssh.conf n2 sinfo -h -N -o %N").split() == ["n1", "n2"]
