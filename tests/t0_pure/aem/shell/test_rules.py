"""Where the commands of a grid shell run."""

from __future__ import annotations

import dataclasses
import shlex

import pytest
from hypothesis import given
from hypothesis import strategies as st

from xtreemos.aem.jobspec import is_everywhere
from xtreemos.aem.shell import catalogue, rules
from xtreemos.aem.shell.rules import Command, Far, Near

HOME = "/home/alice.demo"
KNOWN = rules.Knowledge(
    catalogue=catalogue.parse(catalogue.USUAL, catalogue.USUAL_SOURCE) | catalogue.parse("far render --memory 8G\nfar gcc plot.R -n\nnear xz julia\nfar solve --image s", "it"),
    taught={"sim", "factor", "python3", "a-very-long-nam", f"script:{HOME}/src/my%20fit"},
    alike={"gcc", "xz", "factor", "python3", "Rscript", "julia"},
    system="os==x",
    links="/run/shell/bin",
    is_shared=lambda path: is_everywhere(path, "alice", "demo"),
)


def decide(line: str, path: str = "", cwd: str = f"{HOME}/src", **env: str) -> Near | Far:
    argv = shlex.split(line)
    return rules.decide(Command(path or f"/usr/bin/{argv[0]}", argv, cwd, env), KNOWN)


@pytest.mark.parametrize(
    "line", ["gcc -c a.c", "gcc -I/usr/include/x -I../inc -o /dev/null a.c", f"gcc {HOME}/a.c -o /xos/demo/v/a", "gcc -DX=1/2 sub/../a.c", "gcc -Ic/include -Lbuild/lib a.c"]
)
def test_a_compiler_goes_to_nodes_of_the_same_system_that_have_it(line):
    assert decide(line) == Far("it says so", "gcc", "os==x and programs=='gcc'", ("-n",), catalogue="it")


@pytest.mark.parametrize(
    "word",
    ["/tmp/a.c", "-o/tmp/a", "-I/opt/x", "-I/usr/local/include", "--sysroot=/srv", "@/tmp/args", "/dev/fd/63", "../../bob.demo/a.c", "-I../..",
     "-Wl,-rpath,/tmp/x", "sub/../../../a.c", "/etc/hostname", "/dev/tty", "-isystem/opt/x", "-Ia/../../..", "-march=native",
     "'-DOUT=\"/tmp/x\"'", "'--flags=-O2 -I/tmp/x'"],
)  # fmt: skip
def test_a_command_stays_if_a_word_means_something_of_this_machine(word):
    assert "this machine" in decide(f"gcc a.c {word}").why
    assert isinstance(decide(f"gcc a.c {word}"), Near)


@pytest.mark.parametrize(
    "variable",
    ["OUT=/tmp/res", "OUT=../../x", f"CPATH={HOME}/inc:/opt/inc", "CFLAGS=-O2 -I/tmp/inc", "CFLAGS=-O2 -march=native", "LD_LIBRARY_PATH=/opt/lib",
     "DB=file:///tmp/db", "LD_PRELOAD=/run/shell/catch.so:libm.so.6"],
)  # fmt: skip
def test_a_command_stays_if_a_variable_means_something_of_this_machine(variable):
    name, _, value = variable.partition("=")
    assert decide("gcc a.c", **{name: value}).why.startswith(f"${name}")
    assert isinstance(decide("gcc a.c", **{name: value, "XOS_SHELL_IGNORE": f"A {name}"}), Far)


def test_the_variables_of_an_ordinary_session_keep_nothing_here():
    session = {
        "PATH": "/usr/local/bin:/snap/bin", "XDG_DATA_DIRS": "/var/lib/snapd/desktop", "SSH_TTY": "/dev/pts/1", "MAKE_TERMOUT": "/dev/pts/1",
        "MAKEFLAGS": "--jobserver-auth=fifo:/tmp/GMfifo1", "https_proxy": "http://proxy:3128/", "OLDPWD": "/tmp", "OUT": f"{HOME}/out",
        "JAVA_HOME": "/usr/lib/jvm/17", "LD_PRELOAD": "/run/shell/catch.so", "XOS_SHELL": "/run/shell", "BASH_FUNC_module%%": "() { /opt/m; }",
    }  # fmt: skip
    assert isinstance(decide("gcc a.c", **session), Far)


@pytest.mark.parametrize(
    ("line", "goes"),
    [
        ("python3 'my fit' 3", True), ("python3 -uE -W ignore '../src/my fit'", True), ("Rscript --vanilla 'my fit'", True), ("Rscript plot.R", True),
        ("python3 other.py 'my fit'", False), ("python3 -m 'my fit'", False), ("python3 -ui 'my fit'", False), ("python3", False),
        ("Rscript -e 'my fit'", False), ("julia 'my fit'", False), ("python3 'my fit' /tmp/x", False),
    ],
)  # fmt: skip
def test_an_interpreter_goes_by_its_script_unless_the_user_keeps_it_here(line, goes):
    assert isinstance(decide(line), Far) == goes
    assert isinstance(decide(line, HOME="/home/local"), Near)


@pytest.mark.parametrize("path", ["/usr/bin/solve", "/run/shell/bin/solve"])
def test_a_program_with_an_image_goes_to_nodes_of_any_system(path):
    far = decide("solve", path)
    assert (far.program, far.where, far.options) == ("solve", "images", ("--image", "s"))


def test_a_command_stays_in_a_folder_of_this_machine():
    assert decide("gcc a.c", cwd="/tmp/x") == Near("the folder /tmp/x is on this machine only")


@pytest.mark.parametrize("line", ["xz a", "ls", "python3 a.py", "unknown a.txt", "clang a.c", "factor 12"])
def test_what_is_not_worth_it_or_may_mean_this_machine_stays(line):
    assert isinstance(decide(line), Near)


def test_a_program_of_another_place_than_the_systems_or_the_grids_stays():
    assert isinstance(decide("gcc a.c", "/opt/cross/gcc"), Near)


def test_what_has_computed_for_long_goes_under_the_name_by_which_it_was_called():
    assert decide("./sim 3", f"{HOME}/src/sim") == Far("it has computed for long before", "./sim", "os==x", is_taught=True)
    assert decide("a-very-long-name", f"{HOME}/bin/a-very-long-name").program == f"{HOME}/bin/a-very-long-name"
    assert isinstance(decide("factor big.txt"), Far)


def test_what_only_nodes_have_goes_from_any_folder_with_its_options():
    assert decide("render /tmp/x", "/run/shell/bin/render", "/") == Far("this machine does not have it", "render", "programs=='render'", ("--memory", "8G"), catalogue="it")


@pytest.mark.parametrize(
    ("name", "usage", "is_lesson"),
    [
        ("sim", rules.Usage(9, 10), True),
        ("sim", rules.Usage(2, 10, waited_s=0.1, main_cpu_s=2, preemptions=50, sleeps=3), False),
        ("sim", rules.Usage(1.5, 13, waited_s=11, main_cpu_s=1.5), True),
        ("sim", rules.Usage(2, 13, preemptions=500, sleeps=9), True),  # its other threads waited for cores
        ("sim", rules.Usage(2, 13, preemptions=50, sleeps=900), False),
        ("script:/a/fit.py", rules.Usage(9, 10), True),
        ("python3", rules.Usage(9, 10), False),
        ("../x", rules.Usage(9, 10), False),
    ],
)
def test_a_run_teaches_if_it_mostly_computed_or_waited_for_a_core_and_no_catalogue_has_its_name(name, usage, is_lesson):
    assert rules.is_lesson(name, usage, KNOWN.catalogue) == is_lesson


@pytest.mark.parametrize(
    "line", ["fast gcc", "far", "far a/b", "near x -n", "far x -X", "far x -e A=1", "far x --memory much", "far x --on 'a", "far x -n y"]
)
def test_a_bad_line_of_a_catalogue_is_named(line):
    with pytest.raises(catalogue.BadCatalogue, match="mine, line 3: "):
        catalogue.parse(f"# first\n\n{line}\n", "mine")


def test_a_catalogue_from_another_editor_is_the_same():
    assert catalogue.parse("\ufefffar\ta  b # why\r\nnear b\r\n", "it") == catalogue.parse("far a\nnear b", "it")


@given(st.text())
def test_any_text_is_a_catalogue_or_is_refused(text):
    try:
        assert all(catalogue.NAME.fullmatch(name) for name in catalogue.parse(f"far {text}", "it"))
    except catalogue.BadCatalogue as error:
        assert "line" in error.message  # noqa: PT017  # either is right


def test_a_program_takes_this_machines_software_along_only_if_it_then_reaches_more_nodes():
    known = dataclasses.replace(KNOWN, mine_reaches_more=lambda name: name != "factor")

    def in_mine(name: str, **env: str) -> bool:
        return rules.decide(Command(f"/usr/bin/{name}", [name, "a.c"], HOME, env), known, may_capture=True).in_mine

    assert (in_mine("gcc"), in_mine("render")) == (True, True)
    assert (in_mine("factor"), in_mine("solve"), in_mine("gcc", XOS_IMAGE="node")) == (False, False, False)
