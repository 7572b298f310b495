"""Set-up, the demo and the tests in a container, for its root and for an account without sudo."""

import pytest

from kits.container import CHECKOUT, container

pytestmark = pytest.mark.timeout(600)
LACKS = "namespaces, writable cgroups, /dev/fuse"


@pytest.fixture(scope="module")
def accounts():
    with container() as account_of:
        yield account_of


def test_a_lab_is_refused_in_one_line(accounts):
    done = accounts(0).sh("xos lab up")
    (line,) = done.stderr.splitlines()
    assert (done.returncode, "xos personal up" in line) == (77, True)


def test_the_doctor_tells_root_that_a_personal_grid_works(accounts):
    said = accounts(0).out("xos doctor")
    assert "can run a personal grid" in said
    assert "cannot be a node" in accounts(0).sh("xos doctor --node").stdout


@pytest.mark.parametrize(("uid", "lacks"), [(0, LACKS), (47123, "root")])
def test_the_extended_tests_and_so_ci_refuse_such_a_machine(accounts, uid, lacks):
    done = accounts(uid).sh(f"{CHECKOUT}/tools/test.sh --level=extended")
    assert (done.returncode, f"lacks {lacks}." in done.stderr) == (77, True)


def test_make_demo_passes(accounts):
    assert "six tasks went through the queue" in accounts(0).out(f"cd {CHECKOUT}; make demo SHORT=1")


def test_make_test_passes_and_says_how_many_tests_it_has_left_out(accounts):
    tests = "tests/t2_conformance/test_beneath.py tests/t5_system/owners/test_personal_grid.py -k 'beneath or loopback'"
    said = accounts(0).out(f'cd {CHECKOUT}; CI=true WORKERS=1 make test TESTS="{tests}"')
    assert " passed, 1 skipped" in said
    assert "LEFT OUT: 1 tests" in said
    assert LACKS in said


def test_set_up_names_a_missing_compiler(accounts):
    without_gcc = "mkdir bin tools; ln -s /usr/bin/* bin; rm -f bin/{gcc,sudo}"
    done = accounts(47123).sh(f"{without_gcc}; cp {CHECKOUT}/tools/*.sh tools; PATH=~/bin tools/setup.sh")
    assert done.returncode == 1
    assert "gcc libc6-dev" in done.stderr.splitlines()[-1]


@pytest.mark.soak
@pytest.mark.parametrize(("uid", "command"), [(0, "make demo"), (47123, "python -m xtreemos.lab.demo")])
def test_the_demo_shows_a_personal_grid(accounts, uid, command):
    said = accounts(uid).out(f"cd {CHECKOUT}; {command}")
    assert "another node finished the job" in said
    assert "need a full machine" in said
    assert not accounts(uid).out("ls /var/tmp")
