"""Services on the shared grid: a name in every job and on the user's own machine, for those whom its user allows."""

from __future__ import annotations

import json

import pytest

from kits.grid import until
from kits.services import WEB, furnish

GET = "curl -sS --max-time 30"


@pytest.fixture(scope="module", autouse=True)
def _files(grid):
    furnish(grid)


@pytest.fixture(autouse=True)
def _nothing_left(grid):
    yield
    grid.kill_all()
    grid.out("for name in $(xos services | awk 'NR>1 {print $1}'); do xos services --remove $name; done")


@pytest.mark.guard
def test_a_name_works_in_jobs_that_run_already_and_on_a_port_that_is_the_users_alone(grid):
    script = f"""
        rm -f began port; xos run --node n1 -- sh -c 'touch began; until getent hosts wiki >/dev/null; do sleep 0.05; done; {GET} wiki:8080; {GET} wiki:81 2>/dev/null' &
        until [ -e began ]; do sleep 0.05; done; xos sub --node n2 --name wiki {WEB} >/dev/null; wait
        xos wait $(job=$(xos sub --count 2 -- {GET} -o /dev/null wiki:8080); echo $job) && echo detached
        xos forward wiki 18080 >port 2>/dev/null </dev/null & until [ -s port ]; do sleep 0.05; done; {GET} 127.0.0.1:18080; echo $! >port
    """
    assert grid.out(script).split() == ["n2", "detached", "n2"]
    assert b"xos: service wiki listens on port 8080, not on 81" in grid.sh(f"r -- {GET} wiki:81").stderr
    assert grid.sh(f"{GET} 127.0.0.1:18080", user="bob").stdout == b""
    grid.out(f"kill $(cat port); until ! {GET} 127.0.0.1:18080; do :; done >/dev/null 2>&1")
    until(lambda: grid.out("xos services | tail -1").split() == ["wiki", "8080", "alice", "owner", "n2"], "n2 answers in time")


def test_a_service_captures_the_name_of_a_real_host_only_for_its_own_user(grid):
    """The node's resolver knows the host from the machine's /etc/hosts, and would return the service's address beside the host's."""
    look_up = "r -- sh -c 'for name in archive archive.xos.internal; do getent ahostsv4 $name | grep -c STREAM; done'"
    hosts = grid.out("cat /etc/hosts", user=None, node="n2")
    grid.out("echo 192.0.2.7 archive >>/etc/hosts", user=None, node="n2")
    try:
        grid.out(f"xos sub --name archive --share vo {WEB}")
        until(lambda: grid.sh(f"r -- {GET} archive.xos.internal:8080", user="bob").returncode == 0, "the service has its full name")
        assert grid.out(look_up, user="bob").split() == ["1", "1"]
        assert grid.out("r -- getent hosts archive", user="bob").split() == ["192.0.2.7", "archive"]
        assert grid.out("r -- grep -cw 'archive archive.xos.internal' /etc/hosts") == "1\n"
    finally:
        grid.out("cat >/etc/hosts", user=None, node="n2", stdin=hosts.encode())


def test_others_connect_only_if_it_is_shared_and_cannot_take_its_name(grid):
    grid.out(f"xos sub --name mine {WEB}; xos sub --name ours --share vo {WEB}; xos sub --name some --share group:nobody {WEB}")
    assert grid.out(f"r -- {GET} ours:8080", user="bob") in ("n1\n", "n2\n")
    for name in ("mine", "some"):
        refused = grid.sh(f"r -- {GET} {name}:8080", user="bob")
        assert (refused.stdout, f"xos: service {name} is not for bob".encode() in refused.stderr) == (b"", True), refused
    assert b"the name mine is taken by alice" in grid.sh(f"xos sub --name mine {WEB}", user="bob").stderr
    assert b"you have no service mine" in grid.sh("xos services --remove mine", user="bob").stderr
    assert b"is the name of a node" in grid.sh(f"xos sub --name n2 {WEB}").stderr


def test_an_administrator_who_releases_another_members_name_is_told_and_so_is_the_member(grid):
    job = grid.out("xos sub --name bobs --port 8080 -- sleep 300", user="bob").strip()
    try:
        until(lambda: any(one["nodes"] for one in json.loads(grid.out("xos services --json")) if one["name"] == "bobs"), "it runs")
        assert b"service bobs belonged to bob" in grid.sh("xos services --remove bobs").stderr
        until(lambda: "released the name bobs" in grid.out(f"xos stat {job}", user="bob"), "the owner can see why")
        details = [one["detail"] for node in ("n1", "n2") for one in grid.audit(node, "cda.release_service")]
        assert ("bob", "bobs") in [(one.get("subject"), one.get("service")) for one in details]
    finally:
        grid.out(f"xos kill -9 {job}", user="bob")


def test_a_log_out_on_another_machine_takes_no_service_from_this_session(grid):
    grid.out(f"xos sub --node n1 --name wiki {WEB}; r -- true")
    grid.sh("xos logout", node="n2")
    grid.out("r -- true; xos logout", node="n2")
    assert grid.out(f"r -- {GET} wiki:8080") == "n1\n"


def test_a_port_that_the_program_never_opens_is_said(grid):
    done = grid.sh(f"xos sub --name mute --port 80 -- sleep 1000; r -- {GET} mute")
    assert b"of service mute has not opened port 80" in done.stderr


@pytest.mark.integrity
def test_no_request_is_lost_while_a_copy_moves_and_a_standby_is_never_beside_another(grid):
    job = grid.out(f"xos sub --name wiki --standby {WEB}").strip()
    assert b"there are never two" in grid.sh(f"xos sub --name wiki {WEB}").stderr
    script = f"""
        r -- python3 client.py http://wiki:8080 20 >lost & until [ -e asking ]; do sleep 0.05; done
        xos migrate {job} >&2 && touch enough; wait; cat lost; rm enough asking
    """
    assert grid.out(script).split()[0] == "0"


def test_copies_share_a_name(grid):
    grid.out(f"xos sub --name wiki --copies 2 {WEB}")
    until(lambda: json.loads(grid.out("xos services --json"))[0]["nodes"] == ["n1", "n2"], "one runs on each node")
    until(lambda: [grid.out(f"xos run --node {node} -- {GET} wiki:8080") for node in ("n1", "n2")] == ["n1\n", "n2\n"], "the nearest one answers")


JUPYTER = """#!/usr/bin/env python3
import http.server, os
token = os.environ.get("JUPYTER_TOKEN") or open(os.environ["JUPYTER_TOKEN_FILE"]).read()
os.makedirs(runtime := os.environ.get("JUPYTER_RUNTIME_DIR") or os.path.expanduser("~/.local/share/jupyter/runtime"), exist_ok=True)
with open(f"{runtime}/jpserver.json", "w") as noted: noted.write(token)
class Answer(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200); self.end_headers(); self.wfile.write(b"%r\\n" % (self.path == "/?token=" + token))
    def log_message(self, *_): pass
http.server.HTTPServer(("127.0.0.1", 8888), Answer).serve_forever()
"""
"""Reads and notes its token as Jupyter does. The real one is in the soak, see test_routers.py."""
BROWSER = """#!/bin/sh
url=$(grep -om1 'http://[^"]*' "${1#file://}" | head -1); echo "${url#*=}" >~/token
{ stat -c %a "${1#file://}"; echo "url = $url" | curl -sS -K -; cat /proc/[0-9]*/cmdline | grep -acf ~/token; } >~/said 2>/dev/null; mv ~/said ~/seen
"""


def test_a_notebook_has_a_token_that_is_in_no_command_line_or_log(grid):
    grid.out("mkdir -p stand-in; cat >stand-in/jupyter", stdin=JUPYTER.encode())
    script = """
        cat >stand-in/browser; chmod +x stand-in/*; export BROWSER=$PWD/stand-in/browser JUPYTER_TOKEN=other
        for time in 1 2; do rm -f seen; xos notebook --node n1 --env PATH=$PWD/stand-in:/usr/bin </dev/null >printed 2>&1 &
            until [ -e seen ] || ! kill -0 $!; do sleep 0.05; done; kill $!; wait; cat seen token; done
        { cat printed; xos ps --json; } | grep -cf token; true
    """
    said = grid.out(script, stdin=BROWSER.encode()).split()
    token = said[3]
    assert (len(token), said) == (48, ["600", "True", "0", token] * 2 + ["0"])
    assert "so --node, --env had no effect" in grid.out("cat printed")
    logs = "/var/log/xtreemos /var/lib/xtreemos/node/vo"
    assert grid.sh(f"grep -rlf - {logs}", stdin=token.encode(), user=None).returncode == 1
    job = json.loads(grid.out("xos ps --json"))[0]["job"]
    until(lambda: grid.sh(f"grep -rlf - {logs}", stdin=job.encode(), user=None).stdout, "the same search finds the job's id")
    search = "touch stand-in/jpserver.json; find ~ /tmp /dev/shm -name jpserver.json; rm stand-in/jpserver.json"
    assert grid.out(f"xos run --node n1 -- sh -c '{search}'") == "/home/alice.demo/stand-in/jpserver.json\n"
    grid.out(f"xos migrate {job} n2")
    assert grid.out(f"xos run --into {job} -- sh -c 'cat /proc/[0-9]*/root/dev/shm/jupyter/jpserver.json 2>/dev/null; true'").startswith(token)
