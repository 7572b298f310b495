"""People who sit down at a node as the grid's users: at its console, by su, ssh and `xos shell`. And those who may not."""

import json
import re
import shlex
import shutil
import signal
import subprocess

import pexpect
import pytest

from kits.grid import ROOT, WAIT_S, until

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(not (shutil.which("gcc") and shutil.which("pam-auth-update")), reason="needs gcc and Debian's pam-auth-update"),
]
PASSWORD = "correct-horse-7"
LOCAL = "battery-staple-8"
PORT = 2222
SWITCH_ON = f"""set -e
mkdir /run/pam-configs; cp /usr/share/pam-configs/* /run/pam-configs; cp {ROOT}/packaging/pam-config /run/pam-configs/xtreemos
mount --bind /run/pam-configs /usr/share/pam-configs    # a lab's /usr is the host's
export DEBIAN_FRONTEND=noninteractive
pam-auth-update --package
! grep -q xos-ssh /etc/pam.d/common-*                   # the package alone opens nothing
pam-auth-update --enable xtreemos
useradd -m -s /bin/bash hugo; echo hugo:{LOCAL} | chpasswd
printf 'Port {PORT}\\nUsePAM yes\\nKbdInteractiveAuthentication yes\\nPasswordAuthentication no\\nPidFile /run/t5-sshd.pid\\n' > /etc/ssh/t5.conf
mkdir -p /run/sshd; ssh-keygen -A; /usr/sbin/sshd -f /etc/ssh/t5.conf"""
SWITCH_OFF = """kill $(cat /run/t5-sshd.pid)
DEBIAN_FRONTEND=noninteractive pam-auth-update --package --remove xtreemos    # as the package does when it is removed
userdel -r hugo 2>/dev/null
umount /usr/share/pam-configs; rm -r /run/pam-configs /run/xtreemos/seats
! grep -q xos-ssh /etc/pam.d/common-*"""
LOOK = "id -un; pwd; xos whoami; xos run --node n1 -- hostname; exit 7"


@pytest.fixture(scope="module")
def node(grid):
    """Node n2, whose owner lets people sit down, and dora, a new member who has never been there."""
    token = json.loads(grid.out("xos vo invite dora --json"))["invite"]
    grid.out("xos vo accept - --password-stdin", user=None, stdin=f"{token}\n{PASSWORD}\n".encode())
    grid.out(SWITCH_ON, user=None, node="n2")
    until(lambda: grid.sh("id dora", user=None, node="n2").returncode == 0, "n2 knows dora")
    yield grid
    grid.sh("xos vo remove dora")
    grid.out(SWITCH_OFF, user=None, node="n2")


def talk(grid, command, *answers, node="n2"):
    """Run a command on a pty; each of `answers` is (what it says, what is typed then). Returns all it said, and its exit code."""
    argv = grid.inside(node, "bash", "-c", command)
    child = pexpect.spawn(argv[0], argv[1:], env=grid.env, encoding="utf-8", timeout=WAIT_S, codec_errors="replace")
    said = ""
    try:
        for wanted, typed in answers:
            child.expect(wanted)
            said += child.before
            child.sendline(typed)
        child.expect(pexpect.EOF)
        said += child.before
    finally:
        child.close()
    return re.sub(r"\r|\x1b\[\?2004[hl]", "", said), child.exitstatus


def as_hugo(command):
    return f"cd /home/hugo; exec setpriv --reuid hugo --regid hugo --init-groups env HOME=/home/hugo USER=hugo {command}"


def assert_sits(said):
    """Tell that what LOOK printed is that of a member who is logged in, at home."""
    assert "\ndora\n/home/dora.demo\ndora@demo  session " in said
    assert "\nn1\n" in said


@pytest.mark.story
def test_at_the_console_home_and_session_are_there_at_once(node):
    said, _code = talk(node, "login", ("login: ", "dora"), ("Password: ", PASSWORD), (r"\$ ", LOOK))
    assert_sits(said)


def test_su_and_ssh_take_the_password_and_give_the_exit_code(node):
    ssh = f"ssh -p {PORT} -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o PreferredAuthentications=keyboard-interactive"
    for command in (as_hugo("su - dora"), f"{ssh} dora@127.0.0.1"):
        said, code = talk(node, command, ("Password: ", PASSWORD), (r"\$ ", LOOK))
        assert_sits(said)
        assert code == 7


def test_root_needs_no_password(node):
    assert node.out("su - dora -c 'id -un; pwd'", user=None, node="n2") == "dora\n/home/dora.demo\n"


def test_a_seated_member_cannot_fill_the_folder_of_the_daemons(node):
    fill = "cd /run/xtreemos/seats/$(id -u); fallocate -l 200M large; rm -f large"
    assert b"No space left" in node.sh(f"su - dora -c '{fill}'", user=None, node="n2").stderr


def test_xos_shell_is_the_same_for_somebody_with_another_account(node):
    entered = [(r"\$ ", "xos login dora@demo"), ("Password of dora@demo: ", PASSWORD), (r"\$ ", "xos shell"), (r"dora@\S+\$ ", LOOK)]
    said, _code = talk(node, as_hugo("bash --norc"), *entered, (r"\$ ", "echo rc=$?; su - dora"), ("Password: ", "none"), (r"\$ ", "exit"))
    assert_sits(said)
    assert "rc=7\n" in said
    assert "Authentication failure" in said  # it opened the account once, and for him alone


def test_a_login_opens_the_grid_shell_and_the_shell_logs_in(node):
    password, prompt = ("Password of dora@demo: ", PASSWORD), r"\$ "
    inside = (r"dora@\S+\$ ", "echo in=${XOS_SHELL:+grid}; exit 7")
    typed = [
        "xos logout; xos shell </dev/null; echo piped=$?; xos login --shell dora@demo </dev/null; echo option=$?; xos shell",
        "echo unanswered=$?; xos shell",
        "echo asked=$?; xos login --shell dora@demo",
        f"echo opened=$?; export XOS_LOGIN_SHELL=1; echo {PASSWORD} | xos login dora@demo --password-stdin; xos login dora@demo >/dev/null",
        "echo script=$?; xos login dora@demo",
        "echo setting=$?; xos logout; exit",
    ]
    question = r"Log in as \[hugo@demo\]: "
    replies = [[(question, "\x04")], [(question, "dora@demo"), password, inside], [password, inside], [password], [password, inside], []]
    steps = [step for line, more in zip(typed, replies, strict=True) for step in [(prompt, line), *more]]
    said, _code = talk(node, as_hugo("bash --norc"), *steps)
    codes = {"piped": "69", "option": "2", "unanswered": "69", "asked": "7", "opened": "7", "script": "0", "setting": "7"}
    assert dict(re.findall(r"^(\w+)=(\d+)$", said, re.MULTILINE)) == codes
    assert said.count("in=grid\n") == 3


def test_ssh_with_a_session_sits_down_too(node):
    node.out("xos ssh-config > ~/t5-sit.cfg")
    said = node.out("ssh -F ~/t5-sit.cfg n2 'echo job=$XOS_JOB; pwd; bash -lc \"command -v xos\"'")
    assert said.startswith("job=\n/home/alice.demo\n/")
    assert node.sh("ssh -F ~/t5-sit.cfg n2 'exit 5'").returncode == 5
    assert node.out("ssh -F ~/t5-sit.cfg n2 cat /proc/self/oom_score_adj") == "300\n"  # the kernel kills a login before the daemons


def test_background_processes_outlive_ssh_and_xosd_but_not_the_login(node):
    ssh = "ssh -F ~/t5-sit.cfg"
    server = "import socket; s = socket.create_server(('127.0.0.1', 8127))\nwhile 1: s.accept()[0].sendall(b'editor')"
    script = f'tmux new -d -s work; nohup python3 -c "{server}" >/dev/null 2>&1 & echo $!,$(tmux display -p "#{{pid}}")'
    tunnel = f"{ssh} -W localhost:8127 n2 </dev/null"
    for user in ("alice", "bob"):
        node.out("xos ssh-config > ~/t5-sit.cfg", user=user)
    pids = node.out(f"{ssh} n2 {shlex.quote(script)}", user="bob").strip()
    try:
        until(lambda: node.sh(tunnel, user="bob").stdout == b"editor", "the server")
        assert b"open failed" in node.sh(tunnel).stderr
        node.out(f"kill -9 {node.pid('n2', 'xosd')}", user=None, node="n2")
        until(lambda: node.sh(tunnel, user="bob").stdout == b"editor", "the server after the restart")
        assert node.out(f"{ssh} n2 tmux ls", user="bob").startswith("work: 1 windows")
    finally:
        node.out("xos logout", user="bob")  # the next command logs in again
    until(lambda: node.sh(f"ps -p {pids}", user=None, node="n2").returncode == 1, "the end of both processes")


def test_who_has_no_session_there_gets_one_by_xos_login_which_stays(node):
    """The connection's network leads to no node, and ends with it: the agent must be elsewhere."""
    node.sh("su - dora -c 'xos logout'", user=None, node="n2")
    dora = "export XOS_AGENT_DIR=$(mktemp -d) HOME=$(mktemp -d); xos login dora@demo && xos ssh-config > $HOME/cfg && ssh -F $HOME/cfg n2; xos logout"
    entered = [("Password of dora@demo: ", PASSWORD), (r"\$ ", "xos whoami; xos login dora@demo"), ("Password of dora@demo: ", PASSWORD)]
    said, _code = talk(node, dora, *entered, (r"\$ ", LOOK), node="n1")
    assert "you are not logged in here" in said
    assert_sits(said)
    assert "dora@demo  session " in node.out("su - dora -c 'xos whoami'", user=None, node="n2")


@pytest.mark.guard
def test_a_wrong_password_opens_nothing(node):
    said, code = talk(node, as_hugo("su - dora"), ("Password: ", "nonsense"))
    assert code == 1
    assert "user name or password is wrong" in said
    words = node.file("n2", "/var/log/xtreemos/xosd.log").read_text()
    assert "INFO xtreemos.node" in words, "the daemon logs to this file"
    assert "nonsense" not in words
    assert PASSWORD not in words


@pytest.mark.guard
def test_a_member_of_a_vo_that_the_machine_does_not_serve_is_nobody_there(node):
    said, code = talk(node, as_hugo("su - dora.physics"))
    assert code == 1
    assert "user dora.physics does not exist" in said


def test_the_machines_own_people_come_in_whatever_the_node_does(node):
    """Also one who has a member's name: the member is the one with the long name then."""
    node.out(f"useradd -m -s /bin/bash dora; echo dora:{LOCAL} | chpasswd", user=None, node="n2")
    xosd = node.pid("n2", "xosd")
    node.out(f"kill -STOP {xosd}", user=None, node="n2")
    member = subprocess.Popen(node.inside("n2", "su", "-", "dora.demo", "-c", "id"), env=node.env, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE)
    try:
        for name in ("hugo", "dora"):
            said, code = talk(node, f"exec setpriv --reuid 65534 --regid 65534 --clear-groups su - {name}", ("Password: ", LOCAL), (r"\$ ", "pwd; exit 3"))
            assert f"/home/{name}\n" in said
            assert code == 3
        said, _ = member.communicate(timeout=WAIT_S)
        assert member.returncode == 1
        assert b"uid=" not in said  # nobody could say whether she may
    finally:
        node.out(f"kill -CONT {xosd}; userdel -r dora 2>/dev/null", user=None, node="n2")


def test_a_suspended_member_gets_up_and_cannot_sit_down(node):
    argv = node.inside("n2", "su", "-", "dora", "-c", "echo sits; exec sleep 1000")
    apart = node.inside("n2", "unshare", "--pid", "--fork", "setpriv", "--reuid", "dora", "sh", "-c", "echo apart; exec sleep 1000")
    how = {"env": node.env, "stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(argv, **how) as seat, subprocess.Popen(apart, **how) as in_own_namespace:
        assert (seat.stdout.readline(), in_own_namespace.stdout.readline()) == ("sits\n", "apart\n")
        node.out("xos vo suspend dora")
        try:
            assert seat.wait(WAIT_S) == 128 + signal.SIGHUP
            assert in_own_namespace.wait(WAIT_S) != 0
            done = node.sh("su - dora -c id", user=None, node="n2")
            assert done.returncode == 1
            assert b"dora is suspended in VO demo" in done.stdout
            assert any(not row["allowed"] for row in node.audit("n2", "seat"))
        finally:
            node.out("xos vo unsuspend dora")


@pytest.mark.guard
def test_nobody_sits_where_the_owner_has_not_said_so(node):
    done = node.sh("su - dora", user=None)
    assert done.returncode != 0
    assert b"has not enabled interactive logins" in done.stderr
    other = "export XOS_AGENT_DIR=$(mktemp -d) HOME=$(mktemp -d); xos login dora@demo --password-stdin && xos shell; xos logout"
    done = node.sh(f"cd /; setpriv --reuid 65534 --regid 65534 --clear-groups bash -c '{other}'", user=None, stdin=f"{PASSWORD}\n".encode())
    assert b"has not enabled interactive logins" in done.stderr, done
    assert node.out("xos shell -- -c 'id -un'") == "alice\n"  # she has her account already, and needs no seat
