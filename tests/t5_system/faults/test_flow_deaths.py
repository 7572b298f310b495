"""A flow and a service outlive the machine that submitted them, every daemon and every core node in turn. XOS_DEATHS=xosd,n2 shortens the series."""

from __future__ import annotations

import json
import os
import re

import pytest

from kits.grid import own_lab, until

pytestmark = [pytest.mark.timeout(1500), pytest.mark.soak(case="flow-deaths")]

CORE = ("n1", "n2", "n3")
DEATHS = (
    "n4",
    "xosd",
    "jobd",
    "nats-server",
    "userdb",
    "mount.demo",
    "osd.demo",
    "mrc.demo",
    "standby.demo",
    *CORE,
    "its own node",
)
STEP = """
[s{0}]
run = "until test -e go{0}; do sleep 0.2; done; {{ cat out{1}; echo {0}; }} > out{0}"
reads = "out{1}"
makes = "out{0}"
"""
BACK_S = 150.0


@pytest.fixture(scope="module")
def four():
    with own_lab(f"t5-{os.getpid()}-deaths", "--nodes", "4", timeout_s=400) as grid:
        yield grid


def ask(grid, node, script):
    """Type until it works: log-ins and files come back at their own pace."""
    done = until(lambda: (one := grid.sh(f"cd && {script}", node=node, timeout_s=BACK_S)).returncode == 0 and one, script, BACK_S)
    return done.stdout.decode()


def wait_step(grid, node, number, state):
    """Return the row of a step's job when it is in that state."""

    def look():
        steps = json.loads(ask(grid, node, "xos flow --json f.toml"))
        assert not {step["state"] for step in steps} & {"failed", "skipped"}, ask(grid, node, "xos flow --watch f.toml 2>&1; true")
        [row] = json.loads(ask(grid, node, f"xos ps --json {steps[number - 1]['jobs'][0]}"))
        return steps[number - 1]["state"] == state and row["state"] in ("running", "ended") and row

    return until(look, f"step {number} is {state}", BACK_S)


def wait_serving(grid, node, service):
    """Wait until the service itself tells that it lives; return where."""
    before = ask(grid, node, "date +%s")

    def look():
        told = json.loads(ask(grid, node, f"xos stat --json {service}"))
        assert told["state"] != "ended", told
        return told["metrics"].get("now", {}).get("last", 0) > int(before) and told

    return until(look, "the service runs", BACK_S)


def kill_all(grid, name):
    """SIGKILL to one daemon on each node in turn; each is back before the next dies."""
    assert grid.pid("n1", name)
    for node in (*CORE, "n4"):
        if pid := grid.pid(node, name):
            grid.out(f"kill -9 {pid}", user=None, node=node)
            until(lambda node=node, pid=pid: grid.pid(node, name) not in (0, pid), f"{name} of {node} is back")


def wait_standbys(grid, node):
    """Standbys that were killed count again after some seconds. A node that dies before that is a second failure, and its names wait for it."""
    until(lambda: "nobody could take" not in grid.out("xos status", user=None, node=node), "every core node has standbys", BACK_S)


def power_on(grid, node):
    grid.lab("start", node)
    until(lambda: b"VO demo: connected" in grid.sh("xos status", user=None, node=node).stdout, f"{node} is back", BACK_S)


def test_a_flow_and_a_service_outlive_every_death(four):
    chosen = os.environ.get("XOS_DEATHS")
    deaths = [one for one in DEATHS if not chosen or one in chosen.split(",")]
    text = "retry = 10\n" + "".join(STEP.format(number, number - 1) for number in range(1, len(deaths) + 1))
    four.out(
        'cd; cat > f.toml; cp "$(readlink -f "$(which xos)")" xos; touch out0; sync f.toml xos out0 .',
        stdin=text.encode(),
        node="n4",
    )
    serve = "sh -c 'while :; do ./xos event now=$(date +%s); sleep 0.5; done'"
    service = four.out(f"cd; xos flow -d f.toml >&2; xos sub --always --check true -- {serve}", node="n4").strip()
    here = "n1"
    for number, death in enumerate(deaths, 1):
        wait_step(four, here, number, "running")
        victim = wait_serving(four, here, service)["node"] if death == DEATHS[-1] else death
        if is_node := re.fullmatch(r"n\d", victim):
            here = "n2" if victim == "n1" else "n1"
            wait_standbys(four, here)
            four.lab("kill", victim)
        else:
            kill_all(four, victim)
        ask(four, here, f"touch go{number} && sync go{number} .")
        row, told = wait_step(four, here, number, "done"), wait_serving(four, here, service)
        print(
            f"{death}: the step ended as attempt {row['attempt']} on {row['node']}; the service runs on {told['node']} after {told['restarts']} restarts"
        )
        if is_node:
            assert told["node"] != victim
            power_on(four, victim)
    assert ask(four, here, f"cat out{len(deaths)}").split() == [str(number) for number in range(1, len(deaths) + 1)]
    assert four.sh(f"xos kill {service}; xos wait {service}", node=here).returncode == 143


def test_metrics_are_served_when_the_owner_has_said_where(four):
    get = "curl -fsS http://127.0.0.1:9176/metrics"
    assert four.sh(get, user=None, node="n4").returncode == 7
    four.out(
        """sed -i 's/"metrics": ""/"metrics": "127.0.0.1:9176"/' /var/lib/xtreemos/node/node.json; xos up --restart""",
        user=None,
        node="n4",
    )
    ask(four, "n1", 'mkdir -p m; cp "$(readlink -f "$(which xos)")" m/xos')
    job = ask(four, "n1", """xos sub --node n4 -- sh -c 'm/xos event "$0"; exec sleep 1000' 'a"b\\=2.5' secret""").strip()
    text = until(
        lambda: re.search(rf"(?s).*memory_bytes\S*{job}.*value\S*{job}.*", four.sh(get, user=None, node="n4").stdout.decode()),
        "it is there",
    )[0]
    assert f'xos_job_value{{node="n4",vo="demo",user="alice",id="{job}",program="sh",name="a\\"b\\\\"}} 2.5\n' in text
    assert "secret" not in text
    assert 'xos_health_heads_up{node="n4",vo="demo",site="core"} ' in text
    assert 'xos_fs_up{node="n4",vo="demo"} 1\n' in text
    assert re.search(r'xos_fs_files\{node="n4",vo="demo"\} [1-9]', text)
    assert four.sh(get.replace("metrics", "other"), user=None, node="n4").returncode == 22
