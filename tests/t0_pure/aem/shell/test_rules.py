"""Where the commands of a grid shell run."""

from __future__ import annotations

import shlex

import pytest
from hypothesis import given
from hypothesis import strategies as st

from xtreemos.aem.jobspec import is_everywhere
from xtreemos.aem.shell import catalogue, rules
from xtreemos.aem.shell.rules import Command, Far, Near

HOME = "/home/alice.demo"
KNOWN = rules.Knowledge(
    catalogue=catalogue.parse(catalogue.USUAL + "far render --memory 8G\nnear xz", "it"),
    taught={"sim", "factor", "python3", "a-very-long-nam"},
    alike={"gcc", "xz", "factor", "python3"},
    system="os==x",
    links="/run/shell/bin",
    is_shared=lambda path: is_everywhere(path, "alice", "demo"),
)


def decide(line: str, path: str = "", cwd: str = f"{HOME}/src") -> Near | Far:
    argv = shlex.split(line)
    return rules.decide(Command(path or f"/usr/bin/{argv[0]}", argv, cwd), KNOWN)


@pytest.mark.parametrize(
    "line", ["gcc -c a.c", "gcc -I/usr/include/x -I../inc -o /dev/null a.c", f"gcc {HOME}/a.c -o /xos/demo/v/a", "gcc -DX=1/2 sub/../a.c", "gcc -Ic/include -Lbuild/lib a.c"]
)
def test_a_compiler_goes_to_nodes_of_the_same_system_that_have_it(line):
    assert decide(line) == Far("it says so", "gcc", "os==x and programs=='gcc'", ("-n",))


@pytest.mark.parametrize(
    "word",
    ["/tmp/a.c", "-o/tmp/a", "-I/opt/x", "-I/usr/local/include", "--sysroot=/srv", "@/tmp/args", "/dev/fd/63", "../../bob.demo/a.c", "-I../..",
     "-Wl,-rpath,/tmp/x", "sub/../../../a.c", "/etc/hostname", "/dev/tty", "-isystem/opt/x", "-Ia/../../..", "-march=native"],
)  # fmt: skip
def test_a_command_stays_if_a_word_means_something_of_this_machine(word):
    assert "this machine" in decide(f"gcc a.c {word}").why
    assert isinstance(decide(f"gcc a.c {word}"), Near)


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
    assert decide("render /tmp/x", "/run/shell/bin/render", "/") == Far("this machine does not have it", "render", "programs=='render'", ("--memory", "8G"))


@pytest.mark.parametrize(("name", "cpu_s", "is_lesson"), [("sim", 9, True), ("sim", 2, False), ("python3", 9, False), ("../x", 9, False)])
def test_a_run_teaches_if_it_mostly_computed_and_no_catalogue_has_its_name(name, cpu_s, is_lesson):
    assert rules.is_lesson(name, cpu_s, 10, KNOWN.catalogue) == is_lesson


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
