"""A checkout on a stock kernel with cgroup v2 alone and systemd: the README's first command, and the tests that touch control groups."""

import pytest

from kits.guest import booted

LONG_S = 3 * 3600
pytestmark = [pytest.mark.root, pytest.mark.timeout(LONG_S)]

IN_CHECKOUT = "cd /root/xtreemos; export LANG=C.UTF-8"
GROUP_TESTS = {
    "sandbox/test_jobd.py": "limit or fork_bomb or whole_tree or dead_jobd or leaves_nothing",
    "sandbox/test_jobd_restore.py": "ids_mounts or device or kernel_objects or tcp_conn or terminal",
    "sandbox/test_sandbox.py": "control_group",
    "lab/test_lab_machines.py": "machine_of_its_own or frozen or power_cut or crashed or died or delay",
    "sandbox/test_spares.py": "share_sandboxes or page_cache",
}


@pytest.fixture(scope="module")
def guest(suite):
    with booted(suite, "checkout") as one:
        yield one


def test_the_demo_passes(guest):
    print(guest.out(f"{IN_CHECKOUT}; make demo", timeout_s=LONG_S))
    assert guest.out("find /sys/fs/cgroup -maxdepth 1 -name 'xtreemos-lab.*'") == ""


@pytest.mark.parametrize("file", GROUP_TESTS)
def test_the_tests_that_touch_control_groups_pass(guest, file):
    pytest_there = f".venv/bin/python -m pytest -q -p no:cacheprovider -m '' tests/t5_system/{file} -k '{GROUP_TESTS[file]}'"
    summary = guest.out(f"{IN_CHECKOUT}; {pytest_there}", timeout_s=LONG_S).splitlines()[-1]
    assert " passed" in summary
    assert "skipped" not in summary


def test_a_node_of_a_checkout_outlives_a_daemon_that_the_kernel_kills_for_memory(guest):
    guest.out("chmod o+x /root; ln -sf /root/xtreemos/.venv/bin/xos /usr/local/bin/xos; xos up")
    try:
        supervisor = guest.out("cat /run/xtreemos/supervise.lock")
        guest.kill_xosd_for_memory()
        assert guest.out("cat /run/xtreemos/supervise.lock") == supervisor
    finally:
        guest.out("xos down")
