"""Logging in by an institute's account, a second factor and a robot's token, with the commands of the manual."""

from __future__ import annotations

import base64
import contextlib
import json
import os
import re
import subprocess
import sys
import time

import pytest

from kits import provider as real
from kits.grid import until
from xtreemos.vo.cda.core import totp

pytestmark = [pytest.mark.skipif(os.geteuid() != 0, reason="a lab needs root"), pytest.mark.timeout(300)]
PEOPLE = "/tmp/people.json"
SETTINGS = "/var/lib/xtreemos/node/node.json"


def laptop(name: str) -> str:
    """Begin a script of somebody whose own grid file and agent lie in a new folder."""
    return f"mkdir -p /tmp/{name}; export XOS_GRID=/tmp/{name} XOS_AGENT_DIR=/tmp/{name}/agent BROWSER=true; cd /;"


@contextlib.contextmanager
def typing(grid, script: str):
    words = grid.inside("n1", "bash", "-c", script)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(words, env=grid.env, text=True, bufsize=1, **pipes) as process:
        try:
            yield process
        finally:
            process.terminate()


def log_in_at_provider(grid, script: str) -> str:
    with typing(grid, script) as process:
        said = process.stdout.readline()
        found = re.search(r"(http://\S+)(?: and enter the code (\S+))?", said)
        assert found, said
        browser = f"from kits.provider import confirm; confirm({found[1]!r}, 's1', {found[2] or ''!r}, come_back=True)"
        grid.out(f"{sys.executable} -", user=None, stdin=browser.encode())
        return process.stdout.read()


@pytest.mark.guard
@pytest.mark.skipif(not real.IS_INSTALLED, reason=real.NOT_INSTALLED)
def test_a_newcomer_logs_in_with_the_institutes_account_and_is_out_after_leaving(grid):
    people, settings, ines = grid.file("n1", PEOPLE), grid.file("n1", SETTINGS), laptop("ines")
    people.write_text(json.dumps({"s1": {"preferred_username": "ines", "groups": ["physics"], "wlcg.groups": ["/cms"]}}))
    before = settings.read_text()
    with real.running(PEOPLE, grid.inside("n1"), env=grid.env) as issuer:
        add = f"xos vo provider add uni --issuer {issuer} --client-id xos --secret-stdin --require physics --map /cms=cms"
        assert b"private_providers" in grid.sh(add, stdin=real.SECRET.encode()).stderr
        settings.write_text(json.dumps(json.loads(before) | {"private_providers": [issuer]}))
        try:
            link = grid.out(add, stdin=real.SECRET.encode()).split()[-1]
            assert "logged in as ines@demo" in log_in_at_provider(grid, f"{ines} xos login {link}")
            assert "still logged in as ines@demo" in log_in_at_provider(grid, f"{ines} xos login demo --browser")
            assert grid.out(f"{ines} xos run --node n2 -- id -Gn", user=None).split() == ["ines", "cms"]
            people.write_text("{}")
            assert "no longer confirmed" in grid.out("xos vo provider check ines")
            until(lambda: grid.sh(f"{ines} xos run --node n2 -- true", user=None).returncode, "her session is refused")
        finally:
            settings.write_text(before)
            grid.sh(f"{ines} xos logout", user=None)
            grid.sh("xos vo provider remove uni; xos vo remove ines")


@pytest.mark.story
def test_a_rescued_administrator_adds_a_second_factor_and_runs_a_robot(grid):
    frida, robot = laptop("frida"), laptop("robot")
    invitation = grid.out("xos vo rescue demo frida", user=None).split()[-1]
    login = f"{frida} xos login frida@demo --password-stdin"
    try:
        grid.out(f"{frida} xos vo accept - --password-stdin", user=None, stdin=f"{invitation}\na new password\n".encode())
        grid.out(login, user=None, stdin=b"a new password\n")
        with typing(grid, f"{frida} xos vo totp --password-stdin") as process:
            process.stdin.write("a new password\n")
            codes = totp.generator(base64.b32decode(process.stdout.readline().split()[-1]))
            process.stdin.write(f"{codes.generate(time.time()).decode()}\n")
            assert "password and code" in process.stdout.read()
        assert b"needs a one-time code" in grid.sh(login, user=None, stdin=b"a new password\n").stderr
        assert "still logged in" in grid.out(
            login, user=None, stdin=b"a new password\n" + codes.generate(time.time() + totp.STEP_S)
        )

        token = json.loads(grid.out(f"{frida} xos vo robot add builder >&2 && xos vo robot token builder --json", user=None))
        script = f"{robot} cp /tmp/frida/grid.json /tmp/robot; xos login builder@demo --password-stdin >&2 && xos sub -- sleep 1000"
        job = grid.out(script, user=None, stdin=token["token"].encode()).strip()
        until(lambda: grid.row(job).get("state") == "running", "the robot's job runs")
        grid.out(f"{frida} xos vo robot revoke builder {token['id']}", user=None)
        until(lambda: grid.row(job)["state"] != "running", "the robot's job ends")
    finally:
        grid.sh(f"{frida} xos logout; {robot} xos logout", user=None)
        grid.sh("xos vo remove frida; xos vo remove builder")


def test_an_administrator_sets_up_a_required_factor_and_takes_their_tokens_along(grid):
    greta, secret = laptop("greta"), b"a new password\n"
    invitation = grid.out("xos vo invite greta --role admin").split()[-1]
    grid.out(f"{greta} xos vo accept {invitation} --password-stdin", user=None, stdin=secret)
    login = f"{greta} xos login greta@demo --password-stdin"
    grid.out("xos vo require-totp admins")
    try:
        assert b"requires a second factor" in grid.sh(login, user=None, stdin=secret).stderr
        with typing(grid, login) as process:
            process.stdin.write(secret.decode())
            key = next(line for line in process.stdout if "Enter this key" in line).split()[-1]
            process.stdin.write(f"{totp.generator(base64.b32decode(key)).generate(time.time()).decode()}\n")
            assert "logged in as greta@demo" in process.stdout.read()
        grid.out(f"{greta} xos vo node invite --count 2", user=None)
        token = grid.out(f"{greta} xos vo invite hans", user=None).split()[-1]
        join = re.search(r"(\w+) +join +2 machines +greta", grid.out("xos vo token list"))[1]
        assert "is revoked" in grid.out(f"xos vo token revoke {join}")
        assert b"greta has made are revoked: 1" in grid.sh("xos vo suspend greta").stderr
        assert b"not valid" in grid.sh(f"{greta} xos vo accept {token} --password-stdin", user=None, stdin=secret).stderr
        assert "greta" not in grid.out("xos vo token list --json")
    finally:
        grid.out("xos vo require-totp off")
        grid.sh(f"{greta} xos logout", user=None)
        grid.sh("xos vo remove greta; xos vo remove hans")


LIMITED = """
xos run -n --node n2 --cwd /tmp -- sh -c 'echo one >/xos/demo/drop/one; ls /xos/demo'
job=$(xos sub -n --cwd /tmp -- xos run -n -- cat /xos/demo/drop/one); xos wait $job; xos logs -f $job
echo two >/tmp/limited/two; xos fs cp /tmp/limited/two drop:/two >&2
xos run -n --cwd /tmp -- cat /xos/demo/drop/two
for option in run sub; do xos $option -n --cwd /tmp --files home:rw -- true 2>&1 | grep -o 'cannot have more'; done
xos fs rmvol drop --yes 2>&1 | grep -o 'manages neither'
xos vo personal invite 2>&1 | grep -o 'cannot use'
xos ssh-config >/tmp/limited/ssh; ssh -F /tmp/limited/ssh -o BatchMode=yes n2 true 2>&1 | grep -o 'Permission denied'
"""


@pytest.mark.guard
def test_a_token_with_files_works_in_its_volume_and_nowhere_else(grid):
    whole, limited, shell = laptop("whole"), laptop("limited"), laptop("shell")
    try:
        grid.out("xos vo robot add dropper")
        for name, options in (("whole", ""), ("limited", "--files drop:rw"), ("shell", "--allow login")):
            token = grid.out(f"xos vo robot token dropper {options}").encode()
            script = f"{laptop(name)} cp /var/lib/xtreemos/grid.json /tmp/{name}; xos login dropper@demo --password-stdin"
            grid.out(script, user=None, stdin=token)
        grid.out(f"{whole} xos fs mkvol drop && xos run -n --cwd /tmp --files home:rw -- true", user=None)
        done = grid.sh(limited + LIMITED, user=None, timeout_s=120)
        refusals = ["cannot have more", "cannot have more", "manages neither", "cannot use", "Permission denied"]
        assert done.stdout.decode().splitlines() == ["drop", "one", "two", *refusals], done.stderr
        script = "xos ssh-config >/tmp/shell/ssh; ssh -F /tmp/shell/ssh n2 cat /xos/demo/drop/one; xos run -n --cwd /tmp -- true"
        done = grid.sh(f"{shell} {script}", user=None)
        assert (done.stdout, b"does not allow the action run" in done.stderr) == (b"one\n", True), done.stderr
    finally:
        grid.sh(f"{whole} xos fs rmvol drop --force --yes; xos logout; {limited} xos logout; {shell} xos logout", user=None)
        grid.sh("xos vo remove dropper")
