"""libxossaga and libdrmaa under the sanitizers, with a real bridge. Its `xos` is a stand-in that knows no grid."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from xtreemos.adapters.bridge import server
from xtreemos.adapters.bridge.methods import METHODS
from xtreemos.errors import NotLoggedIn

ROOT = Path(__file__).parents[3]
SOURCES = ROOT / "src/xtreemos/native/bindings"
WARNINGS = ["-Wall", "-Wextra", "-Werror"]
XOS = f"""#!/bin/sh
case $1 in
batch) echo $$ >bridge.pid; shift; exec {sys.executable} {ROOT}/src/xtreemos/adapters/batch/__main__.py "$@" ;;
ps) [ ! -p held ] || read -r _ <held; echo '[]' ;;
run) while [ "$1" != -- ]; do shift; done; shift; XOS_JOB=j1 exec "$@" ;;
*) echo '{{"error": {{"code": "{NotLoggedIn.code}", "message": "not logged in"}}}}' >&2; exit {NotLoggedIn.exit_code} ;;
esac
"""
WITH_THREADS = ["saga threads", "saga death", "saga interactive", "drmaa sessions"]
OTHERS = [
    f"saga {name}"
    for name in ("large_file", "names", "attributes", "errors", "tasks", "forks", "fork_handlers", "descriptors", "logged_out")
]

pytestmark = pytest.mark.needs("gcc")


@pytest.fixture(scope="module")
def program(tmp_path_factory):
    """Return the command of a scenario, with the library compiled into its program."""
    folder = tmp_path_factory.mktemp("c")

    def command(scenario, sanitizer="address,undefined"):
        library, name = scenario.split()
        if not (target := folder / f"{library}-{sanitizer}").exists():
            options = [*WARNINGS, f"-fsanitize={sanitizer}", "-fno-sanitize-recover=all", "-g", "-pthread", f"-I{SOURCES}/include"]
            sources = [ROOT / f"tests/kits/bindings/use_{library}.c", SOURCES / f"{library}.c"]
            subprocess.run(["gcc", *options, *sources, "-o", target], check=True)
        can_fix_addresses = subprocess.run(["setarch", "-R", "true"], capture_output=True, check=False).returncode == 0
        return [*["setarch", "-R"] * can_fix_addresses, target, name]  # gcc 12's sanitizers fail with the wide ASLR of new kernels

    return command


@pytest.fixture(autouse=True)
def _stand_in(tmp_path, monkeypatch):
    (tmp_path / "xos").write_text(XOS)
    (tmp_path / "xos").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.delenv("XOS_COMMAND", raising=False)
    monkeypatch.chdir(tmp_path)


def complaints(command):
    """Bridges and their commands have the program's standard error, so this also waits for their end."""
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=60, check=False)
    return done.stderr or done.returncode


@pytest.mark.parametrize("scenario", OTHERS + WITH_THREADS)
def test_a_scenario_holds_without_leaks_or_wrong_accesses(program, scenario):
    assert not complaints(program(scenario))


@pytest.mark.parametrize("scenario", WITH_THREADS)
def test_a_scenario_holds_without_data_races(program, scenario):
    assert not complaints(program(scenario, "thread"))


@pytest.mark.parametrize("command", ["/nonexistent", "false", "echo"])
def test_a_command_that_is_no_bridge_is_an_error(program, monkeypatch, command):
    monkeypatch.setenv("XOS_COMMAND", command)
    assert not complaints(program("saga absent"))


def test_the_bridge_ends_with_its_program_although_a_forked_child_lives(program):
    with subprocess.Popen(program("saga orphan"), stdin=subprocess.PIPE, stderr=subprocess.PIPE) as parent:
        assert parent.stderr.read() == b""  # only the bridge has it open
    assert (parent.returncode, Path("a").exists()) == (-9, True)


@pytest.mark.parametrize("header", ["drmaa.h", "xtreemos/saga.h"])
def test_a_header_is_standard_c(header):
    assert not complaints(["gcc", "-std=c99", "-pedantic", *WARNINGS, "-fsyntax-only", SOURCES / "include" / header])


def test_each_function_has_the_arguments_and_the_result_of_its_method():
    letters = {"text": "[tT]", "text*": "l", "bytes": "b", "int": "[in]", "flags": "i", "real": "d", "bool": "[iy]", "result": "b"}

    def letter(kind):
        return letters.get(kind) or {"?": "O", "*": "L"}.get(kind[-1], "o")

    source = (SOURCES / "saga.c").read_text()
    calls = re.findall(r'"(\w+\.\w+)", "([&>\w]*)"', source)
    for name, signature in calls:
        method = METHODS[name]
        takes = "".join(letter(one.partition(":")[2]) for one in method.takes.split())
        assert re.fullmatch(f"&{takes}>o|{takes}" + (f">{letter(method.gives)}" if method.gives else ""), signature), name
    unused = set(METHODS) - set(re.findall(r'"(\w+\.\w+)"', source))
    assert unused == {"new.drmaa", "drmaa.ask", "service.close", "container.get_states"}
    assert all(f'"{name}"' in source for name in server.ERRORS)
