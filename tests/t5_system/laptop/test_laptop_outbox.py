"""`xos sub --later` on a laptop that is off line, loses its power, and has its agent killed."""

from __future__ import annotations

import base64
import collections
import json
import os

import pytest

from kits.grid import own_lab, until
from kits.laptop import added

ON_THE_TRAIN = """set -e; mkdir project; cd project; echo then > source
    export XOS_ENV_EXCLUDE=secrets MY_TOKEN=hush MY_PLAIN=seen
    echo input | xos sub --later --cwd copy -- sh -c 'cat source - >> result'
    xos sub --later --cwd home --files nosuch:ro -- true
    xos sub --later --cwd home --count 2 -- true
    echo afterwards > source"""
KILL_AGENT = """python -c '
import os, select, socket, struct
with socket.socket(socket.AF_UNIX) as line:
    if not line.connect_ex(os.environ["XDG_RUNTIME_DIR"] + "/xtreemos/agent.sock"):
        pid = struct.unpack("3i", line.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0]
        ended = os.pidfd_open(pid)
        os.kill(pid, 9)
        select.select([ended], [], [])'"""


@pytest.mark.story
@pytest.mark.integrity
def test_jobs_written_off_line_outlive_a_restart_and_run_once_with_the_folder_of_their_time(laptop):
    laptop.offline()
    good, refused, *array = laptop.out(ON_THE_TRAIN).split()
    assert "in the outbox" in laptop.out(f"xos ps {good}")
    assert b"still in the outbox" in laptop.sh(f"xos logs {good}").stderr
    assert b"as a whole" in laptop.sh(f"xos kill {array[0]}").stderr
    paths = list(laptop.file(".local/state/xtreemos/outbox").glob("*/0*.json"))
    assert not [path for path in paths if path.stat().st_mode & 0o077]
    stored = b"".join(path.read_bytes() for path in paths)
    assert [name for name in (b"MY_PLAIN=", b"MY_TOKEN=") if base64.b64encode(name) in stored] == [b"MY_PLAIN="]
    laptop.reboot()
    last = laptop.out(f"xos kill {' '.join(array)} && echo hello | xos sub --later --cwd home --after {good} -- cat").strip()
    assert b"killed before it was sent" in laptop.sh(f"xos sub --later --cwd home --after {array[0]} -- true").stderr
    listed = laptop.sh("xos ps --json")
    assert (listed.returncode, [row["job"] for row in json.loads(listed.stdout)]) == (69, [good, refused, last])
    laptop.online()
    laptop.login()
    try:
        assert (
            laptop.out(f"xos wait {good} {last} && xos logs {last} && cat project/result", timeout_s=100) == "hello\nthen\ninput\n"
        )
        for command, code in ((f"wait {refused}", 1), ("ps", 0)):
            done = laptop.sh(f"xos {command}")
            assert (done.returncode, b"no volume nosuch" in done.stderr) == (code, True), done
        assert b"nosuch" not in laptop.sh(f"xos kill {refused}; xos ps").stderr
        assert not {refused, *array} & {row["job"] for row in laptop.grid.ps()}
    finally:
        laptop.sh("xos copies --forget project --force")


def test_a_jsdl_document_is_read_before_it_waits(laptop):
    document = """<JobDefinition xmlns="http://schemas.ggf.org/jsdl/2005/11/jsdl"><JobDescription><Application>
        <POSIXApplication xmlns="http://schemas.ggf.org/jsdl/2005/11/jsdl-posix">
        <Executable>echo</Executable><Argument>described</Argument><Input>/dev/null</Input>
        </POSIXApplication></Application></JobDescription></JobDefinition>"""
    job = laptop.out(f"echo '{document}' > a.jsdl; xos sub --later --cwd home a.jsdl && rm a.jsdl").strip()
    assert laptop.out(f"xos wait {job} && xos logs {job}") == "described\n"


@pytest.mark.guard
def test_a_job_has_no_outbox(grid):
    done = grid.sh("xos run -- xos sub --later -- true")
    assert (done.returncode, b"--later needs" in done.stderr) == (2, True), done


@pytest.mark.soak(case="laptop-outbox")
@pytest.mark.timeout(900)
def test_every_job_runs_once_while_commands_agents_the_laptop_and_managers_die():
    with (
        own_lab(f"t5-{os.getpid()}-outbox", "--nodes", "3", "--with", "forgetful-disk", timeout_s=300) as grid,
        added(grid) as laptop,
    ):
        laptop.login()
        laptop.delay(round_trip_ms=100)
        printed = []
        for core in ("n1", "n2", "n3"):
            script = f"""for n in $(seq 5); do
                xos whoami >&2
                for m in 1 2 3; do timeout -s KILL $((RANDOM % 2)).0$RANDOM xos sub --later -n --cwd home --label {core}.$n.$m -- sh -c 'echo $XOS_JOB >> ran' & done
                sleep $((RANDOM % 2)).$RANDOM; {KILL_AGENT}; wait
            done; xos sub --later -n --cwd home --label {core} -- sh -c 'echo $XOS_JOB >> ran'"""
            printed += laptop.out(script, timeout_s=200).split()
            laptop.reboot()
            until(lambda: not grid.sh("true", node="laptop").returncode, "the laptop logs in")
            grid.out(f"kill -9 {grid.pid(core, 'xosd')}", node=core, user=None)
        until(lambda: (done := laptop.sh("xos ps --json")).stdout == b"[]\n" and not done.returncode, "all jobs have ended", 300)
        rows, ran = json.loads(laptop.out("xos ps -a --json")), grid.out("cat ran").split()
        print(f"{len(printed)} ids were printed, and {len(ran)} jobs ran")
        assert sorted(ran) == sorted(row["job"] for row in rows), [row for row in rows if row["job"] not in ran]
        assert set(printed) <= set(ran)
        assert set(collections.Counter(row["label"] for row in rows).values()) == {1}
