"""A personal grid, as root of a container without capabilities; on a machine that allows no container, as the caller."""

import json
import shlex

import pytest

from kits import container, privileges
from kits.grid import until
from xtreemos.aem.definition import wrappers
from xtreemos.console import assets

pytestmark = [pytest.mark.story, pytest.mark.unprivileged, pytest.mark.timeout(600)]
OTHER_UID = 47123
WITH_PORT_TAKEN = """
import socket, subprocess, sys
with socket.create_server(("127.0.0.1", int(sys.argv[1]))):
    subprocess.run(sys.argv[2:], check=True)
"""
BROWSER = """
import http.client, subprocess, urllib.parse
with subprocess.Popen(["xos", "console", "--no-open"], stdout=subprocess.PIPE, text=True) as console:
    try:
        link = urllib.parse.urlsplit(console.stdout.readline().strip())
        server, headers = http.client.HTTPConnection("127.0.0.1", link.port), {"Host": link.netloc}
        for page in ("/enter?" + link.query, "/", "/jobs", "/files"):
            server.request("GET", page, headers=headers)
            answer = server.getresponse()
            text = answer.read().decode()
            assert answer.status < 400, (page, text)
            headers.setdefault("Cookie", answer.getheader("Set-Cookie", "").partition(";")[0])
        print(text)
    finally:
        console.terminate()
"""


@pytest.fixture(scope="module")
def accounts():
    if privileges.missing():
        with container.own_account() as account:
            yield lambda _uid: account
    else:
        with container.container() as account_of:
            yield account_of


@pytest.fixture(scope="module")
def me(accounts):
    account = accounts(0)
    try:
        account.out("xos personal up")
        yield account
    finally:
        account.sh("xos personal remove --yes")


def status(account):
    return json.loads(account.out("xos personal status --json"))


def test_a_job_has_the_callers_folder_home_path_and_streams(me):
    me.out("mkdir -p work bin; printf '#!/bin/sh\\ntac; echo $PWD $HOME; exit 3' >bin/mine; chmod +x bin/mine")
    done, home = me.sh("cd work; seq 2 | PATH=$PATH:~/bin xos run -- mine"), me.out("pwd").strip()
    assert (done.returncode, done.stdout, done.stderr) == (3, f"2\n1\n{home}/work {home}\n", "")
    assert "/dev/pts/" in me.out("""python -c 'import pexpect; print(pexpect.run("xos run -- tty", timeout=120))'""")


def test_arrays_batch_scripts_and_python_functions_run(me):
    assert me.out("jobs=$(xos sub --count 3 -- printenv XOS_INDEX); xos wait $jobs; xos logs $jobs").split() == ["0", "1", "2"]
    me.out("printf '#!/bin/bash\\n#SBATCH --mem=100M -o said\\nsrun echo step' >script")
    assert me.out("PATH=$(xos batch path):$PATH; sbatch --wait script >&2; cat said") == "step\n"
    program = "from xtreemos.futures import Grid\nwith Grid(1) as grid: print(*grid.map(abs, [-1, -2]))"
    assert me.out(f"python -c '{program}'") == "1 2\n"


def test_a_batch_script_lies_in_the_nodes_private_folder(me):
    me.out("printf '#!/bin/sh\\necho $0; command -v sbatch' >where; $(xos batch path)/sbatch --wait -o place where")
    assert me.out("cat place").startswith(status(me)["folder"])
    assert me.out("cat place").endswith("/batch/slurm/sbatch\n")


def test_the_input_of_a_shell_reaches_it_unchanged(me):
    script = shlex.quote(f"cat <<'END'\n{wrappers.FOLDER}END")
    assert me.out(f"job=$(echo {script} | xos sub -- sh -s); xos wait $job; xos logs $job") == wrappers.FOLDER


@pytest.mark.parametrize("top", ["/tmp", "/var/tmp"])
def test_a_detached_job_starts_below_a_temporary_folder(me, top):
    me.out(f"cd $(mktemp -dp {top}); job=$(xos sub -- touch ran); xos wait $job; rm ran; rmdir $PWD")


def test_a_flow_runs_and_a_job_reports_events(me):
    flow = '[a]\nrun = "touch first"\n[b]\nrun = "mv first second"\nneeds = ["a"]'
    me.out(f"echo '{flow}' >flow.toml; xos flow flow.toml; test -e second")
    assert "loss" in me.out("job=$(xos sub -- xos event loss=0.25); xos wait $job; xos stat $job | grep -v 'xos event'")


def test_listings_show_the_vo_and_a_core_node_without_slots(me):
    assert me.out("xos vo list").split() == ["personal", f"127.0.0.1:{status(me)['ports'][0]}", "(default)"]
    assert me.out("xos nodes | grep '^core '").split()[7] == "0"
    assert "core" not in me.out("xos batch sinfo")
    assert "2 of 2 up" in me.sh("xos health").stdout


@pytest.mark.root
def test_root_of_a_container_is_refused_a_full_node_before_anything_is_made(me):
    assert "xos personal up" in me.sh("xos --grid ~/full up --address 127.0.0.1").stderr
    me.out("test ! -e full")


@pytest.mark.root
def test_the_state_lies_in_the_home(me):
    assert status(me)["folder"].startswith(f"/home/u0{container.LONG}/.local/state/")
    assert not me.out("ls /var/tmp")


def test_wrong_passwords_do_not_lock_the_person_out(me):
    grid = status(me)
    login = f"echo wrong-password | xos --grid {grid['folder']} login {grid['user']}@personal --password-stdin"
    assert me.sh(f"for n in $(seq 13); do {login} || :; done").stderr.count("password is wrong") == 13


def test_files_are_copied_to_and_from_the_accounts_home(me):
    me.out("mkdir -p from/tree; cd from; echo data >tree/file; xos fs cp -r tree home:; xos fs cp 'home:tree/f*' back")
    assert me.out("cat tree/file from/back") == "data\ndata\n"


@pytest.mark.skipif(not assets.are_present(), reason="the console's libraries need npm")
def test_the_console_shows_the_accounts_home(me):
    assert "seen-in-console" in me.out(f"touch seen-in-console; python -c {shlex.quote(BROWSER)}")


@pytest.mark.parametrize(
    ("command", "missing"),
    [
        ("run --checkpoint-every -- true", "checkpoints"),
        ("sub --nodes 2 -- true", "parallel jobs"),
        ("run --nodes 2 -- true", "parallel jobs"),
        ("run --into jaaaaaaaaaaaa -- true", "--into"),
        ("reserve --cpus 1 --time 1h", "reservations"),
        ("restart jaaaaaaaaaaaa", "checkpoints"),
        ("ssh-config", "ssh"),
        ("usage", "usage"),
        ("fs sync . home:p", "volumes"),
        ("fs mount home: .", "volumes"),
        ("notebook", "services"),
        ("sub --image any -- true", "images"),
        ("sub --files home:ro -- true", "volumes"),
        ("run --spread -- true", "--spread"),
        ("sub --gpus 1 -- true", "GPUs"),
        ("fs mkvol data", "volumes"),
    ],
)
def test_what_needs_privileges_is_refused_in_one_line(me, command, missing):
    done = me.sh(f"xos {command}")
    (line,) = (done.stdout + done.stderr).splitlines()
    assert done.returncode
    assert "a personal grid" in line
    assert missing in line


@pytest.mark.root
def test_a_personal_grid_listens_only_on_loopback(me):
    listeners = {line.split()[3] for line in me.out("ss -Hltun | cut -c4-").splitlines()}
    assert {f"127.0.0.1:{port}" for port in status(me)["ports"]} <= listeners
    assert all(one.startswith("127.0.0.1:") for one in listeners)


@pytest.mark.root
def test_two_people_on_one_server_have_separate_grids(me, accounts):
    other, folder = accounts(OTHER_UID), status(me)["folder"]
    assert "VO personal" in other.out("xos personal up; xos doctor")
    assert [one.out("xos run -- id -u") for one in (me, other)] == ["0\n", f"{OTHER_UID}\n"]
    assert "Permission denied" in other.sh(f"cat {folder}/personal.json").stderr
    me.out("chmod 755 ~")
    for verb in ("down", "remove --yes"):
        assert "not a folder of yours" in other.sh(f"XOS_PERSONAL_DIR={folder} xos personal {verb}").stderr
    by_my_agent = "XOS_AGENT_DIR=/tmp/xtreemos-0 xos run --cwd home -- true"
    assert [bool(one.sh(by_my_agent).returncode) for one in (me, other)] == [False, True]
    me.out(f"mkdir /tmp/public; cp {folder}/grid.json /tmp/public")
    own_password = f"""grep '"password"' {status(other)["folder"]}/personal.json | cut -d'"' -f4"""
    login = "XOS_AGENT_DIR=~/agent xos --grid /tmp/public login me@personal --password-stdin"
    assert other.sh(f"{own_password} | {login}").returncode == 77
    assert other.out(f"pgrep -u {OTHER_UID} -f 'xtreemo[s]'")
    other.out("xos personal remove --yes")
    until(lambda: not other.sh(f"pgrep -u {OTHER_UID} -f 'xtreemo[s]'").stdout, "no process of the removed grid is left")
    me.out("xos run -- true")


def test_jobs_outlast_a_restart_on_other_ports_and_removal_leaves_the_files(me):
    ended = me.out("job=$(xos sub -- echo early); xos wait $job; echo $job").strip()
    job = me.out("xos sub --retry -- sh -c 'test -e begun && exec echo again; echo first; touch begun; sleep 600'").strip()
    until(lambda: me.sh("test -e begun").returncode == 0, "the job runs")
    me.out("xos personal down")
    assert "xos personal up" in me.sh("xos run -- true").stderr
    port = status(me)["ports"][1]
    me.out(f"python -c {shlex.quote(WITH_PORT_TAKEN)} {port} xos personal up")
    assert port not in status(me)["ports"]
    assert me.out(f"xos run -- true; xos wait {job}; xos logs {ended}; xos logs {job}") == "early\nagain\n"
    assert me.out(f"xos logs --earlier {job}") == "first\n"
    (row,) = json.loads(me.out(f"xos ps --json {job}"))
    assert (row["attempt"], row["restarts"]) == (2, 1)
    assert "--yes" in me.sh("xos personal remove").stderr
    me.out(f"xos personal remove --yes; test ! -e {status(me)['folder']}; test -e begun")
    assert not me.out("find .local/state -name '*@personal*'")
