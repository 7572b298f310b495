"""`--cwd copy` on the lab's laptop. tests/t2_conformance/transfer has the rare cases and the hostile far end."""

import json

import pytest

MAKE = r"printf 'out: in\n\ttr a-z A-Z <in >out\n' >Makefile; echo one >in"


@pytest.fixture(scope="module")
def _no_copies_stay(module_laptop):
    yield
    module_laptop.out("mkdir -p last; cd last; xos run --cwd copy -- true; xos copies --forget")  # this ends the far end
    module_laptop.grid.out("rm -rf ~/.xos-copies")


@pytest.fixture
def sh(laptop, _no_copies_stay, request):
    """Runs a script in a project of the test's own, and returns both outputs."""
    folder = request.node.name[5:30]
    laptop.out(f"mkdir {folder}; cd {folder}; {MAKE}")
    return lambda script: laptop.out(f"cd {folder}; exec 2>&1; {script}")


def test_a_project_is_refused_then_copied_remembered_and_forgotten(sh):
    refused = sh("xos run -- make; echo $?; xos sub -- make; echo $?")
    assert (refused.count("--cwd copy"), refused.splitlines()[1::2]) == (2, ["75", "2"])
    assert sh("mkdir .git sub; xos run --cwd copy -- make -s; cat out").splitlines() == [
        "xos: sent 2 files (0.1K); left out .git",
        "xos: fetched 1 file (0.1K): out",
        "ONE",
    ]
    again = sh("echo two >in; cd sub; xos run -- sh -c 'make -sC ..; exit 3'; echo $?; cat ../out; xos ps")
    assert "sent 1 file " in again
    assert "\n3\nTWO\n" in again
    assert "xos-files" not in again
    assert sh("{ xos run -- cat $PWD/in | xos run -- tee piped; } 2>/dev/null; cat piped") == "two\ntwo\n"
    assert sh("xos copies --forget; xos run -- true; echo $?").endswith("\n75\n")
    assert "takes neither your home" in sh("cd; ! xos run --cwd copy -- true")


def test_a_copy_takes_only_the_short_list_of_variables(sh):
    script = "echo hidden >.env; export PLAIN=hidden A_TOKEN=hidden NAMED=1 TZ=UTC; "
    for run in ("xos run --cwd copy {}", "job=$(xos sub {}); xos wait $job; xos logs $job"):
        seen = sh(script + run.format("-e NAMED -- sh -c 'env; cat .env; true'"))
        assert {"NAMED=1", "TZ=UTC"} <= set(seen.split())
        assert "hidden" not in seen


def test_a_submission_has_its_own_copy_and_wait_fetches_its_results(sh):
    gate = "until [ -e ~/.xos-copies/go ]; do sleep 0.1; done; make"
    job = sh(f"xos sub --cwd copy -- sh -c '{gate}'").split()[-1]
    assert sh(f"echo two >in; xos run -- sh -c 'touch ~/.xos-copies/go'; xos wait {job}; cat out").endswith("out\nONE\n")
    assert sh(f"xos wait {job}; make -s; cat out") == "TWO\n"
    assert not [row for row in json.loads(sh("xos copies --json")) if row["job"]]


def test_results_outlive_an_interrupt_and_a_kill(sh):
    script = "mkfifo ready; xos run --cwd copy -- sh -c 'echo {0} >{0}; echo; exec sleep 600' >ready & read <ready; kill -{0} $!; wait; rm ready"
    assert sh(script.format("TERM") + "; cat TERM").endswith("TERM\nTERM\n")
    assert sh(script.format("KILL") + "; xos run -- true; cat KILL").endswith("\nKILL\n")


def test_a_job_cannot_have_its_agent_copy_a_folder_of_the_node(grid):
    done = grid.sh("xos run --cwd /etc -- sh -c 'xos run --cwd copy -- true; xos copies'")
    assert b"no folder /etc/copy" in done.stderr
    assert done.returncode == 77
