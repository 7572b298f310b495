"""What xos doctor concludes from facts; the real machine is asked once, at the end."""

from __future__ import annotations

import json

import pytest

from xtreemos.cli.machine import doctor as command
from xtreemos.foundation.doctor import probe, requirements
from xtreemos.foundation.linux import loopdisk
from xtreemos.foundation.network.firewall import Rules
from xtreemos.foundation.paths import NodePaths
from xtreemos.foundation.util.checks import Check

PURE_V2 = "30 23 0:26 / /sys/fs/cgroup rw,nosuid - cgroup2 cgroup2 rw\n"
HYBRID = (
    "31 23 0:28 / /sys/fs/cgroup rw - tmpfs tmpfs rw,mode=755\n"
    "32 31 0:29 / /sys/fs/cgroup/cpu,cpuacct rw - cgroup cgroup rw,cpu,cpuacct\n"
    "35 31 0:32 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n"
    "39 31 0:36 / /sys/fs/cgroup/pids rw - cgroup cgroup rw,pids\n"
    "41 31 0:38 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n"
)
CRUN = "crun version 1.21\ncommit: 10269840\n+SYSTEMD +CRIU +YAJL"
REFUSED = (1, "unshare: Operation not permitted\n")


def filtered(hook, policy):
    chain = {"family": "inet", "table": "t", "name": "c", "type": "filter", "hook": hook, "policy": policy}
    return Rules([{"chain": chain}])


GOOD = [
    requirements.judge_python((3, 11, 2)),
    requirements.judge_user(0),
    requirements.judge_kernel("6.12.111-amd64"),
    requirements.judge_namespaces(frozenset(requirements.NAMESPACES), (0, ""), root=False),
    requirements.judge_virtual_network((0, ""), root=False),
    requirements.judge_cgroups(PURE_V2, "cpuset cpu io memory pids", writable=True),
    requirements.judge_fuse(""),
    requirements.judge_crun(CRUN),
    requirements.judge_criu("Version: 4.2.1", (0, "Looks good."), root=True),
    requirements.judge_seccomp("kill_process kill_thread trap errno user_notif trace log allow"),
    requirements.judge_nss("passwd: files systemd\ngroup: files [SUCCESS=merge] systemd\n", library=True),
    requirements.judge_clock(1.7e9, 1.6e9, 0),
    requirements.judge_ports((), node_runs=False),
    requirements.judge_nats("nats-server: v2.15.0"),
    requirements.judge_sshd("/usr/sbin/sshd"),
    requirements.judge_restic("/usr/bin/restic"),
    requirements.judge_nft((0, ""), root=True),
    requirements.judge_trial_job(""),
    requirements.judge_job_network(filtered("forward", "accept"), "eth0"),
    requirements.judge_openness(filtered("input", "accept"), ("eth0",), (7601,)),
    requirements.judge_names(("127.0.0.1", "10.0.0.1"), frozenset()),
    requirements.judge_keyrings(present=True),
    requirements.judge_userfaultfd(present=True, allowed=True),
    requirements.judge_native(()),
    loopdisk.judge_job_tmp(""),
]
BAD = [
    (requirements.judge_python((3, 10, 4)), "fail"),
    (requirements.judge_user(1000), "warn"),
    (requirements.judge_kernel("5.10.0-30-amd64"), "fail"),
    (requirements.judge_kernel("6.1.0-30-amd64"), "warn"),
    (requirements.judge_namespaces(frozenset(requirements.NAMESPACES) - {"user"}, (0, ""), root=False), "fail"),
    (requirements.judge_namespaces(frozenset(requirements.NAMESPACES), REFUSED, root=True), "fail"),
    (requirements.judge_namespaces(frozenset(requirements.NAMESPACES), REFUSED, root=False), "warn"),
    (requirements.judge_virtual_network((2, "RTNETLINK answers: Not supported"), root=True), "warn"),
    (requirements.judge_virtual_network(REFUSED, root=False), "warn"),
    (requirements.judge_cgroups(HYBRID, "", writable=True), "warn"),
    (requirements.judge_cgroups(PURE_V2, "cpu memory", writable=True), "fail"),
    (requirements.judge_cgroups(PURE_V2, "cpu memory pids", writable=False), "warn"),
    (requirements.judge_cgroups("", "", writable=True), "fail"),
    (requirements.judge_fuse("No such file or directory"), "warn"),
    (requirements.judge_crun(None), "fail"),
    (requirements.judge_crun("crun version 1.8.1\n+SYSTEMD"), "warn"),
    (requirements.judge_criu(None, (0, ""), root=True), "warn"),
    (requirements.judge_criu("Version: 4.2", (0, ""), root=True), "warn"),
    (requirements.judge_criu("Version: 4.1.1", (0, ""), root=True), "warn"),
    (requirements.judge_criu("Version: 4.2.1", (1, "Error: vDSO"), root=True), "warn"),
    (requirements.judge_criu("Version: 4.2.1", (0, ""), root=False), "warn"),
    (requirements.judge_seccomp(""), "fail"),
    (requirements.judge_nss("passwd: files systemd\ngroup: files systemd\n", library=False), "fail"),
    (requirements.judge_nss("passwd: files\ngroup: files systemd\n", library=True), "fail"),
    (requirements.judge_clock(0.0, 1.6e9, 0), "fail"),
    (requirements.judge_clock(1.7e9, 1.6e9, requirements.TIME_ERROR), "warn"),
    (requirements.judge_ports((7601,), node_runs=False), "fail"),
    (requirements.judge_nats(None), "fail"),
    (requirements.judge_nats("nats-server: v2.14.5"), "fail"),
    (requirements.judge_sshd(None), "warn"),
    (requirements.judge_restic(None), "warn"),
    (requirements.judge_trial_job(None), "warn"),
    (requirements.judge_trial_job("exec container process: Permission denied (exit code 1)"), "fail"),
    (requirements.judge_nft(None, root=True), "fail"),
    (requirements.judge_nft((1, "Operation not supported"), root=True), "fail"),
    (requirements.judge_nft((0, ""), root=True, policies=(1, "Cannot open netlink socket")), "warn"),
    (requirements.judge_job_network(filtered("forward", "drop"), "eth0"), "warn"),
    (requirements.judge_openness(filtered("input", "drop"), ("eth0",), (7601,)), "warn"),
    (requirements.judge_names(("127.0.0.1", "::1", "fd00::1"), frozenset()), "warn"),
    (requirements.judge_names(("10.0.0.1",), frozenset({"10.0.0.1"})), "warn"),
    (requirements.judge_keyrings(present=False), "warn"),
    (requirements.judge_userfaultfd(present=False, allowed=True), "warn"),
    (requirements.judge_userfaultfd(present=True, allowed=False), "warn"),
    (requirements.judge_native(("init",)), "warn"),
    (loopdisk.judge_job_tmp("mkfs.ext4 is not installed"), "warn"),
]


@pytest.mark.parametrize("check", GOOD, ids=lambda check: check.name)
def test_a_good_machine_needs_no_mending(check):
    assert (check.state, check.cost, check.mend) == ("ok", "", "")


@pytest.mark.parametrize(("check", "state"), BAD, ids=lambda value: value.name if isinstance(value, Check) else value)
def test_what_is_missing_says_what_it_costs_and_how_to_mend_it(check, state):
    assert check.state == state
    assert check.detail
    assert check.cost
    assert check.mend


def test_every_subject_has_a_good_and_a_bad_verdict():
    assert {check.name for check in GOOD} == {check.name for check, _ in BAD}


@pytest.mark.parametrize("release", ["6.12.111", "6.12.120+deb13-amd64", "6.18.51", "7.2.3", "7.3.0"])
def test_kernels_that_have_both_mends_of_taking_over_a_mount_are_good(release):
    assert requirements.judge_kernel(release).state == "ok"


@pytest.mark.parametrize("release", ["6.9.0", "6.12.110", "6.13.9", "6.18.44-fc", "7.0.1", "7.1.9", "7.2.2"])
def test_kernels_that_taking_over_a_mount_may_crash_are_told(release):
    assert "CVE-2026-64265" in requirements.judge_kernel(release).cost


def test_kernels_that_cannot_take_over_a_mount_are_not_concerned():
    assert "CVE" not in requirements.judge_kernel("6.8.0-31-generic").cost


def test_what_cannot_be_asked_without_root_is_no_fault():
    assert {requirements.judge_job_network(None, "eth0").state, requirements.judge_openness(None, ("eth0",), (7601,)).state} == {
        "ok"
    }
    assert requirements.judge_names((), frozenset()).state == "ok"


def test_own_node_may_hold_the_ports():
    assert requirements.judge_ports((7601, 7602), node_runs=True).state == "ok"


def test_mending_nss_names_only_the_databases_that_lack_systemd():
    assert "(group)" in requirements.judge_nss("passwd: files systemd\ngroup: files\n", library=True).mend


@pytest.mark.parametrize(
    ("text", "version"),
    [("crun version 1.21", (1, 21)), ("nats-server: v2.15.1", (2, 15, 1)), ("6.18.44-fc-v595", (6, 18, 44)), ("none", ())],
)
def test_the_first_dotted_number_is_the_version(text, version):
    assert requirements.version_of(text) == version


def _pretend(monkeypatch, *checks):
    monkeypatch.setattr(command, "has_node", lambda _folder: True)
    monkeypatch.setattr(command, "examine", lambda _ranges=None: iter(checks[:-1]))
    monkeypatch.setattr(command.address_ranges, "examine", lambda _paths, _config: (None, []))
    monkeypatch.setattr(command, "_of_logins", lambda _paths: [])
    monkeypatch.setattr(command, "run_trial_job", lambda: checks[-1])


def test_a_failed_check_sets_the_exit_code_and_is_named(monkeypatch, capsys):
    _pretend(monkeypatch, requirements.judge_user(0), requirements.judge_crun(None))
    assert command.doctor() == 1
    assert "fix crun" in capsys.readouterr().out


def test_a_warning_does_not_set_the_exit_code(monkeypatch, capsys):
    _pretend(monkeypatch, requirements.judge_kernel("6.1.0"))
    assert command.doctor() == 0
    assert "less than all works: kernel" in capsys.readouterr().out


def test_text_of_the_machine_is_not_read_as_markup(monkeypatch, capsys):
    _pretend(monkeypatch, Check("nft", "warn", "[/bold] [link]x", "c", "m"))
    command.doctor()
    assert "[/bold] [link]x" in capsys.readouterr().out


def test_what_to_type_is_one_line_to_be_copied(monkeypatch, capsys):
    mend = "nft insert rule " + "x" * 200
    _pretend(monkeypatch, Check("nft", "warn", "d " * 100, "c " * 100, mend))
    command.doctor()
    lines = capsys.readouterr().out.splitlines()
    assert f"fix:   {mend}" in [line.strip() for line in lines]
    assert max(len(line) for line in lines if mend not in line) <= 80


def test_json_has_every_field_of_every_row(monkeypatch, capsys):
    _pretend(monkeypatch, requirements.judge_crun(None))
    assert command.doctor(json=True) == 1
    rows = json.loads(capsys.readouterr().out)
    assert rows == [
        {
            "name": "crun",
            "state": "fail",
            "detail": "not installed",
            "cost": "no sandbox: this machine cannot run jobs",
            "mend": "make setup",
        }
    ]


@pytest.mark.parametrize(
    ("check", "mend"),
    [
        (requirements.judge_crun(None), "xos install-tools; or install XtreemOS by its package"),
        (requirements.judge_crun("crun version 1.8"), "xos install-tools; or install XtreemOS by its package"),
        (requirements.judge_native(("init",)), "apt-get install gcc libc6-dev; install XtreemOS anew"),
        (requirements.judge_fuse("gone"), requirements.judge_fuse("gone").mend),
    ],
)
def test_without_a_checkout_nobody_is_sent_to_make(check, mend):
    assert requirements.mend_installed(check).mend == mend


def test_every_subject_is_probed_on_this_machine():
    found = {check.name: check for check in probe.examine()}
    assert {*found, "trial job"} == {check.name for check in GOOD}
    assert found["python"].state == "ok"


@pytest.mark.parametrize(
    ("settings", "said"),
    [
        ({"part_addresses": "172.21.0.0/24"}, None),
        ({"part_addresses": "banana"}, '"part_addresses" is no unicast network'),
        ({"job_addresses": "10.200.0.0/24"}, '"job_addresses" is no unicast network'),
        ({"job_adresses": "10.200.0.0/16"}, "does not know: job_adresses"),
        ({"slots": "many"}, "node.json cannot be used"),
    ],
)
def test_a_mistake_in_the_settings_fails(monkeypatch, capsys, tmp_path, settings, said):
    paths = NodePaths(tmp_path)
    paths.private.mkdir(parents=True)
    (paths.private / "node.json").write_text(json.dumps({"name": "n1", "address": "192.0.2.2", **settings}))
    monkeypatch.setattr(command, "node_paths", lambda: paths)
    _pretend(monkeypatch, requirements.judge_user(0))
    assert command.doctor(json=True) == (1 if said else 0)
    failed = [row["detail"] for row in json.loads(capsys.readouterr().out) if row["state"] == "fail"]
    assert [said in detail for detail in failed] == ([True] if said else [])


def test_an_old_crun_that_may_not_raise_its_limit_is_named():
    check = requirements.judge_trial_job(
        "the container of trial.1 did not start: setrlimit (RLIM_MEMLOCK): Operation not permitted"
    )
    assert (check.state, "newer crun" in check.mend) == ("fail", True)
