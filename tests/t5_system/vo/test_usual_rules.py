"""One real pass of a student (bob) under the manual's rules, on a full grid, with a spent budget and in a closing VO.

tests/t2_conformance/node/test_admission_matrix.py has every way of starting work under each single restriction.
"""

import json
import os

import pytest

from kits.grid import own_lab, until
from kits.laptop import added
from kits.rules import USUAL, allow_list

pytestmark = [pytest.mark.skipif(os.geteuid() != 0, reason="a lab needs root"), pytest.mark.soak(case="slow-tests")]

OWNERS_FILE = "/var/lib/xtreemos/node/policy.cedar"
SSH = "-F /tmp/ssh-config -o BatchMode=yes"


@pytest.fixture(scope="module")
def lab():
    with own_lab(f"rules{os.getpid()}", "--nodes", "2") as lab:
        lab.out("xos vo group bob students")
        bob(lab, "xos ssh-config > /tmp/ssh-config; echo 42 > result")
        yield lab


def bob(lab, script):
    return lab.out(f"set -e; {script}", user="bob", timeout_s=120)


def wait_refusing(lab, text):
    for node in ("n1", "n2"):
        until(lambda node=node: text in lab.sh(f"xos run --node {node} -- true", user="bob").stderr, f"{node} says {text}")


def assert_fetches(lab):
    script = f"cd $(mktemp -d); xos fs cp -q --node n2 home:result one; scp {SSH} n2:result two; cat one two"
    assert bob(lab, script) == "42\n42\n"


def test_an_owners_allow_list_and_the_audit_see_the_users_program(lab):
    lab.out(f"cat > {OWNERS_FILE}", user=None, node="n2", stdin=allow_list("hostname").encode())
    try:
        assert bob(lab, "xos wait $(xos sub --node n2 -o out -- hostname) >&2; cat out") == "n2\n"
        assert "all nodes refuse the job" in bob(lab, "exec 2>&1; xos kill $(xos sub --on node==n2 -o out -- uname)")
        assert_fetches(lab)
    finally:
        lab.out(f"rm {OWNERS_FILE}", user=None, node="n2")
    lab.out("cat > rules", stdin=allow_list("other").encode())
    until(lambda: b"hostname" in lab.sh("xos vo policy test rules").stdout, "the program log names the program")


def test_work_starts_under_the_usual_rules_once_there_are_defaults(lab):
    rules = "".join(rule for name, rule in USUAL.items() if name != "core")  # a parallel job needs both nodes
    lab.out("xos vo policy --set -", stdin=rules.replace("millicpus > 2000", "millicpus > 1000").encode())
    try:
        wait_refusing(lab, b"give --time")
        assert_fetches(lab)
        assert lab.sh("xos vo defaults --time 1h", user="bob").returncode == 77
        lab.out("xos vo defaults --cpus 2 --memory 300M --time 1h; xos vo defaults students --cpus 0.5")
        until(lambda: not lab.sh("xos run -- true", user="bob").returncode, "the agent knows the defaults")
        assert bob(lab, f"ssh {SSH} n2 printenv XOS_CPUS; xos run --keep -- printenv XOS_CPUS") == "1\n1\n"
        assert bob(lab, f"ssh {SSH} n2 xos run -- printenv XOS_CPUS") == "1\n"
        assert lab.sh("xos fs mkvol mine", user="bob").returncode == 77
        bob(lab, "cd /xos/demo/checkpoints-bob; chmod 700 .; mkdir own; chmod 755 own; rmdir own")
        for opens in ("chmod 770", "setfacl -m u:alice.demo:rwx"):
            assert b"not permitted" in lab.sh(f"{opens} /xos/demo/checkpoints-bob", user="bob").stderr
        assert lab.sh("xos run --time 3d -- true", user="bob").returncode == 77
        bob(lab, "xos wait $(xos sub --nodes 2 --each -o parts -- printenv XOS_NODE); cat parts; grep n2 parts")
        bob(lab, """printf '[step]\\nrun = ["hostname"]\\n' > flow.toml; xos flow flow.toml""")
        bob(lab, "xos sub --notify http://127.0.0.1:9/ -- true")  # nothing listens in the job's own network
        [notice] = [row["job"] for row in json.loads(bob(lab, "xos ps --json")) if "notification" in json.dumps(row)]
        until(lambda: b"Connection refused" in lab.sh(f"xos logs {notice}", user="bob").stderr, "the notification runs")
        bob(lab, f"xos kill {notice}")
    finally:
        lab.out("xos vo policy --set /dev/null; xos vo defaults --cpus none --memory none --time none")
        lab.out("xos vo defaults students --cpus none")
    until(lambda: lab.sh("xos run -- printenv XOS_CPUS", user="bob").returncode == 1, "rules and defaults are gone")


def test_an_automatic_volume_gives_no_space_beyond_the_members_quota(lab):
    write = "dd if=/dev/zero of=/xos/demo/checkpoints-bob/other bs=1M count=2 conv=fsync"
    bob(lab, "xos run --keep -- true")
    lab.out("xos vo quota bob --bytes 1M")
    try:
        until(lambda: int(bob(lab, "df -B1 --output=avail /xos/demo/checkpoints-bob | tail -1")) <= 1 << 20, "the quota")
        assert b"Disk quota exceeded" in lab.sh(write, user="bob").stderr
        assert_fetches(lab)
    finally:
        lab.out("xos vo quota bob --bytes default")
    until(lambda: not lab.sh(write, user="bob").returncode, "the end of the quota")


@pytest.fixture
def bobs_laptop(lab):
    with added(lab) as laptop:
        laptop.login("bob")
        yield laptop


def test_files_are_fetched_with_a_spent_budget_and_from_a_closing_vo(lab, bobs_laptop):
    job = bobs_laptop.out("mkdir project; cd project; touch in; xos sub --cwd copy -- cp in made").strip()
    bob(lab, f"xos wait {job}")
    bobs_laptop.out("xos logout")  # this ends the far end
    bobs_laptop.login("bob")
    try:
        lab.out("xos vo budget bob 0")
        wait_refusing(lab, b"is spent")
        assert_fetches(lab)
        lab.out("xos vo budget bob none; xos vo dissolve demo --yes")
        wait_refusing(lab, b"is closing")
        assert_fetches(lab)
        bobs_laptop.out(f"cd project; xos wait {job} && test -e made")
    finally:
        lab.out("xos vo budget bob none; xos vo dissolve demo --undo")


def test_files_are_fetched_from_a_node_that_another_member_has_reserved(lab):
    cpus = lab.out("nproc", node="n2").strip()
    reservation = lab.out(f"xos reserve --on node==n2 --cpus {cpus} --time 10m").split()[0]
    try:
        assert b"reserved" in lab.sh(f"ssh {SSH} n2 true", user="bob").stderr
        assert_fetches(lab)
    finally:
        lab.out(f"xos reserve --end {reservation}")


def test_a_child_cannot_take_booked_memory_and_files_are_fetched_from_the_full_node(lab):
    settings = f"""s/"slots": 0/"slots": 2/; s/"memory_bytes": 0/"memory_bytes": {600 << 20}/"""
    lab.out(f"sed -i '{settings}' /var/lib/xtreemos/node/node.json; xos up --restart", user=None, node="n2", timeout_s=200)
    until(lambda: not lab.sh("xos run --node n2 -- true", user="bob").returncode, "n2 is back")
    sleeper = "xos sub --node n2 --memory 300M -- sh -c 'touch up; exec sleep 1000'; until rm up; do sleep 0.1; done"
    lab.out(sleeper)
    hold = """python3 -Sc 'import subprocess, sys; held = b"x" * (200 << 20); subprocess.run(sys.argv[1:], check=True)'"""
    parent = f"xos run --on node==n2 --memory 300M -- {hold} xos run --"
    bob(lab, f"{parent} true")
    greedy = lab.sh(f"{parent} {hold} true", user="bob")
    assert (bool(greedy.returncode), b"memory" in greedy.stderr) == (True, True), greedy
    lab.out(sleeper)
    assert_fetches(lab)
