"""The machines of a lab without our software on them: namespaces, network, power, terminal. Needs root."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import pexpect
import pytest

from kits.checkout import PYTHON, SRC, openly
from xtreemos.lab.groups import trees

ROOT = Path(__file__).parents[3]
NAME = f"t5-{os.getpid()}"
CONNECT = """
import socket, sys
plug = socket.socket()
plug.settimeout(0.5)
try:
    plug.connect((sys.argv[1], 9))
except ConnectionRefusedError:
    print("reached")
except OSError as error:
    print("lost")
"""

pytestmark = [pytest.mark.root, pytest.mark.skipif(os.geteuid() != 0, reason="a lab needs root")]


class Shell:
    """The commands as a user types them, with a HOME of their own."""

    def __init__(self, home):
        self.env = {**os.environ, "HOME": str(home), "PYTHONPATH": str(ROOT / "src")}
        self.words = [sys.executable, "-m", "xtreemos.cli"]
        self.lab = Path(home) / ".local" / "state" / "xtreemos" / "lab" / NAME

    def __call__(self, *words, stdin="", code=0):
        done = subprocess.run(
            [*self.words, "lab", *words], env=self.env, input=stdin, capture_output=True, text=True, check=False, timeout=60
        )
        assert done.returncode == code, done
        return done.stdout if code == 0 else done.stderr

    def inside(self, node, *argv, stdin="", code=0):
        words = [sys.executable, "-m", "xtreemos.lab.enter", "--name", NAME, node, "--", *argv]  # `xos lab exec` without the rest
        done = subprocess.run(words, env=self.env, input=stdin, capture_output=True, text=True, check=False, timeout=60)
        assert done.returncode == code, done
        return done.stdout if code == 0 else done.stderr

    def comes_to_reach(self, node, other):
        """Tell whether a node reaches another: the first packets may be too early, or too late for a busy machine."""
        return any(self.reaches(node, other) for _try in range(20))

    def reaches(self, node, other):
        return self.inside(node, "python3", "-c", CONNECT, other).strip() == "reached"

    def states(self):
        return {row["name"]: row["state"] for row in json.loads(self("list", "--name", NAME, "--json"))}


def leftovers(name):
    """What a lab could leave on the host."""
    groups = [folder for folder, _, _ in os.walk("/sys/fs/cgroup") if folder.endswith(f"/xtreemos-lab.{name}")]  # `glob` fails at a group that another lab just removes
    mounts = [line for line in Path("/proc/self/mountinfo").read_text().splitlines() if name in line]
    named = subprocess.run(["ip", "netns"], capture_output=True, text=True, check=True).stdout
    return groups + mounts + [line for line in named.splitlines() if name in line]


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    shell = Shell(tmp_path_factory.mktemp("home"))
    try:
        shell("up", "--bare", "--nodes", "3", "--sites", "2", "--name", NAME)
        yield shell
    finally:
        shell("down", "--name", NAME)
    assert leftovers(NAME) == []
    assert not shell.lab.parent.exists()


def test_a_node_is_a_machine_of_its_own(lab):
    assert lab.inside("n1", "hostname") == "n1\n"
    assert lab.inside("n2", "sh", "-c", "ip -4 -br addr show eth0").split()[2] == "10.78.2.12/24"
    assert lab.inside("n1", "ps", "-eo", "pid", "--no-headers").split()[0] == "1"
    assert lab.inside("n1", "stat", "-fc", "%T", "/sys/fs/cgroup").strip() == "cgroup2fs"
    assert "/system" in lab.inside("n1", "cat", "/proc/self/cgroup")
    assert "10.78.1.13 n3" in lab.inside("n1", "cat", "/etc/hosts")
    assert lab.inside("n1", "cat", "/etc/machine-id") != lab.inside("n2", "cat", "/etc/machine-id")


@pytest.mark.guard
def test_a_node_cannot_write_to_the_host(lab):
    script = "for d in / /usr /opt /srv /boot /tmp; do touch $d/xos-lab-test 2>/dev/null && echo $d; done; true"
    assert lab.inside("n1", "sh", "-c", script) == "/tmp\n"
    for folder in ("/etc", "/var/lib", "/tmp", "/run", "/home", "/root", "/dev/shm"):
        lab.inside("n1", "touch", f"{folder}/xos-lab-test")
        assert not Path(folder, "xos-lab-test").exists()
        lab.inside("n2", "test", "!", "-e", f"{folder}/xos-lab-test")


def test_own_folders_outlive_a_power_cut_and_the_others_do_not(lab):
    for folder in ("/var/lib/xtreemos", "/var/log/xtreemos", "/home", "/run", "/tmp"):
        lab.inside("n3", "touch", f"{folder}/kept")
    lab("kill", "n3", "--name", NAME)
    assert lab.states()["n3"] == "off"
    assert (lab.lab / "nodes" / "n3" / "state" / "kept").exists()
    assert "is off" in lab.inside("n3", "true", code=1)
    assert "is off" in lab("kill", "n3", "--name", NAME, code=1)
    lab("start", "n3", "--name", NAME)
    assert lab.inside("n3", "sh", "-c", "ls -d /var/lib/xtreemos/kept /home/kept; ls /run/kept /tmp/kept 2>/dev/null; true") == (
        "/home/kept\n/var/lib/xtreemos/kept\n"
    )
    assert lab.comes_to_reach("n1", "n3")


def test_xos_is_on_the_path_of_every_node(lab):
    path = lab.inside("n1", "sh", "-c", "echo $PATH")
    assert path.startswith(f"{sys.prefix}/bin:")
    assert lab.inside("n1", "bash", "-lc", "echo $PATH") == path


def test_nodes_reach_each_other_within_and_between_sites(lab):
    assert lab.comes_to_reach("n1", "n3")
    assert lab.comes_to_reach("n1", "n2")


def test_the_gateway_keeps_its_ethernet_address_when_cables_come_and_go(lab):
    """Nodes remember it: with another one, a power cut would part its neighbours from the other sites for half a minute."""
    assert lab.comes_to_reach("n1", "n2")
    assert "lladdr 02:00:0a:4e:01:01 " in lab.inside("n1", "ip", "neigh", "show", "10.78.1.1")


def test_cut_node_is_lost_silently_until_healed(lab):
    lab("cut", "n2", "--name", NAME)
    assert lab.states()["n2"] == "cut"
    assert not lab.reaches("n1", "n2")
    assert not lab.reaches("n2", "n1")
    assert lab.comes_to_reach("n1", "n3")
    assert "UP" in lab.inside("n2", "ip", "-br", "link", "show", "eth0")
    lab("heal", "n2", "--name", NAME)
    assert lab.comes_to_reach("n1", "n2")


def test_frozen_node_stands_still_until_thawed(lab):
    ticking = "i=0; while :; do i=$((i+1)); echo $i > /tmp/ticks; sleep 0.01; done"
    lab.inside("n2", "sh", "-c", f"({ticking}) >/dev/null 2>&1 & while ! test -s /tmp/ticks; do sleep 0.01; done")
    ticks = Path(f"/proc/{init_pid(lab, 'n2')}/root/tmp/ticks")
    lab("freeze", "n2", "--name", NAME)
    assert lab.states()["n2"] == "frozen"
    before = ticks.read_text()
    time.sleep(0.1)
    assert ticks.read_text() == before
    assert "is frozen" in lab.inside("n2", "true", code=1)
    lab("thaw", "n2", "--name", NAME)
    end = time.monotonic() + 30
    while ticks.read_text() == before:
        assert time.monotonic() < end


WAITS_FOR_ITSELF = """
import ctypes, os, struct, threading
fuse = os.open("/dev/fuse", os.O_RDWR)
os.mkdir("/tmp/own")
options = b"fd=%d,rootmode=40000,user_id=0,group_id=0" % fuse
assert ctypes.CDLL(None).mount(b"own", b"/tmp/own", b"fuse", 0, options) == 0
begin = os.read(fuse, 1 << 17)
os.write(fuse, struct.pack("=IiQ IIIIHHIIHH8I", 80, 0, struct.unpack_from("=Q", begin, 8)[0], 7, 31, 0, 0, 0, 0, 4096, 1, 0, 0, *[0] * 8))
threading.Thread(target=os.stat, args=("/tmp/own",)).start()
os.read(fuse, 1 << 17)  # what the thread asks, and nobody answers
open("/tmp/waits", "w").close()
"""


def test_a_mount_process_that_waits_for_itself_can_be_frozen_and_killed_with_its_node(lab):
    """Neither a freeze nor SIGKILL ends the wait of its thread."""
    lab.inside("n3", "sh", "-c", 'python3 -c "$0" >/dev/null 2>&1 & while ! test -e /tmp/waits; do sleep 0.01; done', WAITS_FOR_ITSELF)
    lab("freeze", "n3", "--name", NAME)
    lab("thaw", "n3", "--name", NAME)
    lab("kill", "n3", "--name", NAME)
    lab("start", "n3", "--name", NAME)
    assert lab.comes_to_reach("n1", "n3")


def init_pid(lab, node):
    record = json.loads((lab.lab / "lab.json").read_text())
    return next(item["init"]["pid"] for item in record["nodes"] if f"n{item['index']}" == node)


def test_power_cut_kills_everything_and_says_nothing_to_the_network(lab):
    server = "import socket,time; s=socket.create_server(('',7)); c,_=s.accept(); c.recv(1); time.sleep(1000)"
    client = (
        "import socket,sys,time\n"
        "for _ in range(2000):\n"
        "    try: c=socket.create_connection(('n2',7)); break\n"
        "    except OSError: time.sleep(0.02)\n"
        "c.send(b'x'); print('open', flush=True); sys.stdin.readline(); c.settimeout(0.5)\n"
        "try: print('told' if c.recv(1) == b'' else 'data')\n"
        "except TimeoutError: print('silence')\n"
    )
    lab.inside("n2", "sh", "-c", f'python3 -c "{server}" >/dev/null 2>&1 &')
    words = [*lab.words, "lab", "exec", "--name", NAME, "n1", "--", "python3", "-c", client]
    with subprocess.Popen(words, env=lab.env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as peer:
        assert peer.stdout.readline() == "open\n"
        pid = init_pid(lab, "n2")
        assert "power cut" in lab("kill", "n2", "--name", NAME)
        assert not Path(f"/proc/{pid}/root/etc").exists()
        peer.stdin.write("\n")
        peer.stdin.flush()
        assert peer.stdout.readline() == "silence\n"
    lab("start", "n2", "--name", NAME)


def test_added_node_is_known_to_the_others(lab):
    assert "n4" in lab("add", "--name", NAME)
    assert lab.comes_to_reach("n1", "n4")
    assert lab.comes_to_reach("n4", "n1")
    assert "has no site" in lab("add", "--name", NAME, "--site", "s9", code=2)


def test_delay_needs_no_netem(lab):
    lab("delay", "n1", "n2", "100", "--name", NAME)
    begin = time.monotonic()
    assert lab.comes_to_reach("n1", "n2")
    assert time.monotonic() - begin > 0.2
    lab("delay", "n1", "n2", "0", "--name", NAME)


def test_lab_commands_at_the_same_time_take_turns(lab):
    words = [[*lab.words, "lab", verb, node, "--name", NAME] for node in ("n1", "n2", "n3") for verb in ("freeze", "thaw", "cut")]
    running = [subprocess.Popen(line, env=lab.env, stdout=subprocess.DEVNULL) for line in words]
    assert [process.wait(30) for process in running] == [0] * len(words)
    for node in ("n1", "n2", "n3"):
        lab("thaw", node, "--name", NAME)
        lab("heal", node, "--name", NAME)
    assert set(lab.states().values()) == {"running"}


def test_second_lab_of_the_name_is_refused(lab):
    assert "exists already" in lab("up", "--bare", "--name", NAME, code=1)


# exec


@pytest.mark.parametrize("code", [0, 1, 7, 255])
def test_exec_exits_as_the_command_does(lab, code):
    lab("exec", "--name", NAME, "n1", "--", "sh", "-c", f"exit {code}", code=code)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL, signal.SIGSEGV, signal.SIGPIPE])
def test_exec_dies_by_the_signal_that_killed_the_command(lab, number):
    lab("exec", "--name", NAME, "n1", "--", "sh", "-c", f"kill -{number.value} $$", code=-number)


def test_exec_passes_bytes_and_keeps_the_streams_apart(lab):
    words = [*lab.words, "lab", "exec", "--name", NAME, "n1", "--", "sh", "-c", "cat; echo oops >&2"]
    data = os.urandom(3_000_000)
    done = subprocess.run(words, env=lab.env, input=data, capture_output=True, check=True)
    assert (done.stdout, done.stderr) == (data, b"oops\n")


def test_exec_passes_signals_on(lab):
    script = "trap 'echo got; exit 3' USR1; echo up; while :; do sleep 0.02; done"
    words = [*lab.words, "lab", "exec", "--name", NAME, "n1", "--", "sh", "-c", script]
    with subprocess.Popen(words, env=lab.env, stdout=subprocess.PIPE, text=True) as running:
        assert running.stdout.readline() == "up\n"
        running.send_signal(signal.SIGUSR1)
        assert running.stdout.readline() == "got\n"
        assert running.wait(30) == 3


def test_exec_refuses_what_is_not_there_in_one_line(lab):
    assert lab.inside("n1", "no-such-command", code=127).startswith("xos: n1 has no command")
    assert "no node 'n9'" in lab.inside("n9", "true", code=1)
    assert "there is no lab" in lab("exec", "--name", "no-such-lab", "n1", "--", "true", code=1)
    assert "knows no user" in lab("exec", "--name", NAME, "n1", "--user", "nobody-here", "--", "true", code=1)


@pytest.mark.guard
def test_exec_gives_no_descriptor_and_no_environment_of_ours(lab):
    reading, writing = os.pipe()
    os.set_inheritable(writing, True)
    words = [*lab.words, "lab", "exec", "--name", NAME, "n1", "--", "sh", "-c", "ls /proc/self/fd; env"]
    done = subprocess.run(
        words, env={**lab.env, "SECRET_OF_THE_HOST": "x"}, capture_output=True, text=True, check=True, pass_fds=[writing]
    )
    os.close(reading)
    os.close(writing)
    assert done.stdout.split()[:4] == ["0", "1", "2", "3"]  # 3 is the folder that ls reads
    assert "SECRET_OF_THE_HOST" not in done.stdout
    assert "HOME=/root\n" in done.stdout


@pytest.fixture
def terminal(lab):
    words = [*lab.words[1:], "lab", "exec", "--name", NAME, "n1", "--", "bash", "--norc", "-i"]
    child = pexpect.spawn(lab.words[0], words, env={**lab.env, "TERM": "xterm"}, encoding="utf-8", timeout=40, dimensions=(33, 101))
    child.expect("# ")
    child.sendline("PS1='ready''> '; bind 'set enable-bracketed-paste off'")
    child.expect("ready> ")
    yield child
    child.close(force=True)


def test_terminal_is_one_of_the_node(terminal):
    terminal.sendline("tty; stty size; ps -o tty= -p $$")
    terminal.expect(r"/dev/pts/(\d+)\r\n33 101\r\npts/(\d+)")
    assert terminal.match[1] == terminal.match[2]
    terminal.setwinsize(44, 111)
    terminal.expect("ready> ")
    terminal.sendline("while stty size | grep -q '^33 '; do sleep 0.05; done; stty size")  # the signal and the keys go different ways
    terminal.expect("44 111")


def test_job_control_works_in_the_terminal(lab, terminal):
    terminal.sendline("sleep 1000")
    terminal.expect_exact("sleep 1000\r\n")
    wait_foreground(lab)
    terminal.sendcontrol("z")
    terminal.expect("Stopped .*sleep 1000")
    terminal.sendline("bg; jobs")
    terminal.expect("Running .*sleep 1000")
    terminal.sendline("fg")
    terminal.expect_exact("fg\r\nsleep 1000\r\n")
    wait_foreground(lab)
    terminal.sendcontrol("c")
    terminal.expect("ready> ")
    terminal.sendline("echo code=$?")
    terminal.expect("code=130")
    terminal.sendline("exit 5")
    terminal.expect(pexpect.EOF)
    terminal.close()
    assert terminal.exitstatus == 5


def wait_foreground(lab):
    """Wait until `sleep` is what the inner terminal's keys go to."""
    end = time.monotonic() + 30
    while not re.search(r"^S\S*\+ +sleep 1000$", lab.inside("n1", "ps", "-eo", "stat=,args="), re.MULTILINE):
        assert time.monotonic() < end


def test_outer_terminal_is_restored_after_exit(lab):
    command = f"{' '.join(lab.words)} lab exec --name {NAME} n1 -- bash -c 'stty raw -echo; kill -9 $$'"
    script = f"stty -a > before; {command}; stty -a > after; echo done"
    child = pexpect.spawn("bash", ["-c", script], env=lab.env, encoding="utf-8", timeout=40, cwd=lab.env["HOME"])
    child.expect("done")
    child.close()
    home = Path(lab.env["HOME"])
    assert (home / "before").read_text().split() == (home / "after").read_text().split()  # stty folds its lines as it likes


def test_output_before_the_end_is_not_lost_on_a_terminal(lab):
    words = [*lab.words[1:], "lab", "exec", "--name", NAME, "n1", "--", "seq", "20000"]
    child = pexpect.spawn(lab.words[0], words, env=lab.env, encoding="utf-8", timeout=40)
    text = child.read()
    child.close()
    assert text.split() == [str(number) for number in range(1, 20001)]


# removal


def test_down_removes_a_lab_that_crashed_half_way(tmp_path):
    shell = Shell(tmp_path)
    other = f"half-{os.getpid()}"
    process = subprocess.Popen(
        [*shell.words, "lab", "up", "--bare", "--nodes", "20", "--name", other], env=shell.env, stdout=subprocess.DEVNULL
    )
    group = trees()[0].root / f"xtreemos-lab.{other}" / "n5"
    end = time.monotonic() + 20
    while not group.exists():
        assert time.monotonic() < end
        time.sleep(0.005)
    pids = [int(line) for file in group.parent.glob("**/cgroup.procs") for line in file.read_text().split()]
    process.kill()
    process.wait()
    (shell.lab.parent / other / "lab.json").write_text("{half")
    assert "is gone" in shell("down", "--name", other)
    assert leftovers(other) == []
    assert pids
    assert not [pid for pid in pids if Path(f"/proc/{pid}").exists()]
    assert not shell.lab.parent.exists()
    assert "there is no lab" in shell("down", "--name", other)


def test_one_unkindness_comes_alone_and_a_small_disk_outlives_a_power_cut(tmp_path):
    shell = Shell(tmp_path)
    try:
        shell("up", "--bare", "--nodes", "1", "--with", "small-disk", "--name", NAME + "-disk")
        enter = [*shell.words, "lab", "exec", "--name", NAME + "-disk", "n1", "--", "sh", "-c"]
        assert subprocess.run([*enter, "touch /var/lib/xtreemos/kept; ! test -L /etc/resolv.conf"], env=shell.env, check=False).returncode == 0
        shell("kill", "n1", "--name", NAME + "-disk")
        shell("start", "n1", "--name", NAME + "-disk")
        look = "ls /var/lib/xtreemos; df --output=size -BM /var/lib/xtreemos | tail -1"
        assert subprocess.run([*enter, look], env=shell.env, capture_output=True, text=True, check=True).stdout.split() == ["kept", "512M"]
    finally:
        shell("down", "--name", NAME + "-disk")
    assert leftovers(NAME + "-disk") == []
    assert "there are: stub-resolver, " in shell("up", "--with", "nonsense", code=2)


def test_up_replaces_a_lab_that_died_with_all_its_processes(tmp_path):
    shell, name = Shell(tmp_path), f"dead-{os.getpid()}"
    shell("up", "--bare", "--nodes", "1", "--name", name)
    group = trees()[0].root / f"xtreemos-lab.{name}"
    (group / "cgroup.kill").write_text("1")  # as when a machine's session ends, or the machine was restarted
    deadline = time.monotonic() + 10
    while "populated 0" not in (group / "cgroup.events").read_text():
        assert time.monotonic() < deadline
        time.sleep(0.01)
    try:
        assert "removed what was left" in shell("up", "--bare", "--nodes", "1", "--name", name)
    finally:
        shell("down", "--name", name)


@pytest.mark.parametrize("top", ["/root", "/opt"])
@pytest.mark.soak(case="slow-tests")
def test_software_in_a_private_folder_is_visible_to_every_user_of_a_node(tmp_path, top):
    """A clone whose folders are closed to others: grid users still reach it at the same path, and cannot change it."""
    clone = Path(tempfile.mkdtemp(prefix="xos-lab-test-", dir=top))  # 0700
    name = f"hid-{os.getpid()}"
    try:
        shutil.copytree(ROOT / "src", clone / "src", ignore=shutil.ignore_patterns("__pycache__"))
        env = {**os.environ, "HOME": str(tmp_path), "PYTHONPATH": str(clone / "src")}
        script = (
            "import sys\nfrom xtreemos.lab import lab, product, store\n"
            "try:\n"
            "    lab.up(sys.argv[1], nodes=1, sites=1, bare=True, say=print)\n"
            "    lab.kill(sys.argv[1], 'n1'); lab.start(sys.argv[1], 'n1')\n"
            "    made = store.load(sys.argv[1])\n"
            "    look = ['setpriv', '--reuid', '65534', '--clear-groups', 'python3', '-c', 'import xtreemos.names']\n"
            "    look = ['env', 'PYTHONDONTWRITEBYTECODE=1', f'PYTHONPATH={sys.argv[2]}', *look]\n"
            "    print(product.run_in(made, made.nodes[0], look))\n"
            "    print(product.run_in(made, made.nodes[0], ['touch', f'{sys.argv[2]}/x']))\n"
            "finally:\n"
            "    lab.down(sys.argv[1])\n"
        )
        words = ["/usr/bin/python3", "-c", script, name, str(clone / "src")]
        done = subprocess.run(words, env=env, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        assert "returncode=0" in done.stdout
        assert "Read-only file system" in done.stdout
    finally:
        shutil.rmtree(clone)


@pytest.mark.guard
def test_without_root_everything_is_refused_with_code_77():
    words = openly("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups", PYTHON, "-m", "xtreemos.cli", "lab")
    env = {**os.environ, "HOME": "/nonexistent", "PYTHONPATH": SRC, "PYTHONDONTWRITEBYTECODE": "1"}
    for tail in (["up"], ["down"], ["list"], ["kill", "n1"], ["exec", "n1", "--", "true"]):
        done = subprocess.run([*words, *tail], env=env, capture_output=True, text=True, check=False)
        assert (done.returncode, "needs root" in done.stderr) == (77, True), done
