"""A core node of one VO that is an ordinary resource of another. Three core nodes of a lab; carol founds VO chem, n2 joins it."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest

from kits.cputime import SPIN, share_of_first
from kits.grid import WALL_DOWN, WALL_UP, own_lab, until

pytestmark = [pytest.mark.skipif(os.geteuid() != 0, reason="a lab needs root"), pytest.mark.timeout(300), pytest.mark.story]

CAROL = "export XOS_AGENT_DIR=/tmp/t5-carol; cd /tmp;"


ASK = """if True:
    import asyncio
    from pathlib import Path
    from xtreemos.errors import Unreachable
    from xtreemos.vo.client.cda_client import CdaClient
    from xtreemos.vo.records.grid_file import load_grid

    async def ask():
        entry = load_grid(Path("/var/lib/xtreemos")).entry("demo")
        client = CdaClient(entry.trust(), [entry.endpoints[1]])
        while True:
            try:
                return await client.call("trust")
            except Unreachable:
                await asyncio.sleep(0.02)

    print("document" in asyncio.run(ask()))
"""
"""Ask n2 for the VO's document as soon as it listens."""


AS_OTHER_GRID = """if True:
    import asyncio, sys
    from xtreemos.node.vo.other_vos import OtherVos
    from xtreemos.node.vo.web import Web
    from xtreemos.vo.pki.tokens import parse_token

    link = parse_token(sys.argv[1])
    others = OtherVos(Web(lambda: [f"https://{endpoint}" for endpoint in link.endpoints]), {})
    print(asyncio.run(others.ask(link, "confirm_member", {"voucher": "", "audience": bytes(32)}))["refusal"])
"""
"""Ask a VO by its link alone, as a core node does that does not serve it."""


def status(grid):
    return json.loads(grid.out("xos status --json", user=None, node="n2"))


def join(grid):
    """Make n2 a resource of chem by an ordinary token, or make it one again."""
    token = json.loads(grid.out(f"{CAROL} xos vo resource invite --json", user=None))["token"]
    grid.out(f"xos join {token} --yes", user=None, node="n2")


@pytest.fixture(scope="module")
def both():
    """The lab, with n2 in both VOs."""
    with own_lab(f"t5-{os.getpid()}-two", "--nodes", "3", timeout_s=240) as grid:
        invite = json.loads(grid.out("xos vo create chem --admin carol --json", user=None))["invite"]
        grid.out(f"{CAROL} mkdir -m 700 $XOS_AGENT_DIR; p=correct-horse-5; printf '%s\\n%s\\n' $p $p | xos vo accept --password-stdin {invite};"
                 "echo $p | xos login --password-stdin carol@chem", user=None)  # fmt: skip
        join(grid)
        yield grid


def run_as_both(grid):
    """Run a program on n2 as a member of each VO; return what they printed."""
    return [
        grid.out("xos run --node n2 -- sh -c 'echo $XOS_VO'").strip(),
        grid.out(f"{CAROL} xos run --node n2 -- sh -c 'echo $XOS_VO'", user=None).strip(),
    ]


def test_a_core_node_serves_a_vo_that_it_joined_by_an_ordinary_token_also_after_a_restart(both):
    assert run_as_both(both) == ["demo", "chem"]
    both.out("xos up --restart", user=None, node="n2")
    assert run_as_both(both) == ["demo", "chem"]
    assert {row["vo"]: row["cda"] for row in status(both)["vos"]} == {"demo": True, "chem": False}
    assert both.pid("n2", "mrc.demo")
    assert not both.pid("n2", "mrc.chem")


@pytest.mark.soak
def test_a_core_node_that_is_just_starting_does_not_say_that_it_is_none(both):
    both.lab("kill", "n2")
    both.lab("start", "n2")
    assert both.out(f"{sys.executable} -c '{ASK}'", user=None) == "True\n"


def test_members_of_one_vo_do_not_learn_whose_programs_of_the_other_run_on_a_node(both):
    job = both.out("xos sub --node n2 -- sleep 300").strip()

    def users(prefix="", **who):
        rows = json.loads(both.out(f"{prefix} xos nodes --json", **who))
        return next(row["users"] for row in rows if row["node"] == "n2")

    until(lambda: users() == ["alice"], "alice's job runs")
    assert users(CAROL, user=None) == []
    both.out(f"xos kill {job}")


def test_a_member_of_a_trusted_vo_logs_in_by_that_membership(both):
    link = both.out("xos vo trust").strip()
    assert "not for this VO" in both.out(f"{sys.executable} -c '{AS_OTHER_GRID}' {link}", user=None)
    assert b"does not trust" in both.sh("xos login chem --from demo", user="bob").stderr
    both.out(f"{CAROL} xos vo trust {link} --anybody", user=None)
    try:
        assert "logged in as bob@chem" in both.out("xos login chem --from demo", user="bob")
        assert both.out("cd /; xos run --vo chem --node n2 -- sh -c 'echo $XOS_VO'", user="bob") == "chem\n"
        assert "is confirmed" in both.out(f"{CAROL} xos vo provider check bob", user=None)
    finally:
        both.sh("xos logout --vo chem", user="bob")
        both.sh(f"{CAROL} xos vo provider remove demo; xos vo remove bob", user=None)


def test_the_owners_shares_divide_the_room_and_the_processors_of_a_full_node(both):
    """Three of the jobs fit into the memory of n2."""
    who = {"demo": ("", "alice"), "chem": (CAROL, None)}

    def out(vo, command):
        return both.out(f"{who[vo][0]} {command}", user=who[vo][1])

    def running(vo):
        return [row["job"] for row in json.loads(out(vo, "xos ps --json")) if row["state"] == "running"]

    def used_us():
        files = " ".join(f"/sys/fs/cgroup/xtreemos-n2/vo={vo}/cpu.stat" for vo in ("chem", "demo"))
        return [int(word) for word in both.out(f"sed -n 's/^usage_usec //p' {files}", user=None, node="n2").split()]

    for wrong in ("chem", "chem=0", "chem=nan", "chem=101", "=2"):
        assert both.sh(f"xos up --share {wrong}", user=None, node="n2").returncode == 2, wrong
    assert "shares: chem 2, demo 1\n" in both.out("xos up --share chem=2", user=None, node="n2")
    memory = json.loads(both.out("xos nodes --json --where node==n2"))[0]["ledger"]["capacity"]["memory_bytes"] * 3 // 10
    submit = f"for _ in 1 2 3 4 5 6; do xos sub --node n2 --memory {memory >> 20}M -- {SPIN}; done"
    jobs = {"demo": out("demo", submit)}
    try:
        until(lambda: len(running("demo")) == 3, "a VO that is alone gets everything")
        jobs["chem"] = out("chem", submit)
        known = ("chem", 2, True)
        until(lambda: known in [(row["vo"], row["share"], row["waiting"]) for row in status(both)["vos"]], "n2 knows that chem waits")
        for count in (1, 2):
            out("demo", f"xos kill -9 {running('demo')[0]}")
            until(lambda count=count: len(running("chem")) == count, "chem gets the room")
        out("demo", f"xos kill -9 {(last := running('demo')[0])}")
        until(lambda: running("demo") not in ([], [last]), "demo keeps its third")
        until(lambda: 0.6 < share_of_first(used_us) < 0.73, "two thirds of the core, and not a half")
    finally:
        for vo, names in jobs.items():
            out(vo, f"xos kill -9 {' '.join(reversed(names.split()))} || true")  # some have ended
            until(lambda vo=vo: not running(vo), "the jobs end")
        both.out("xos up --share chem=default", user=None, node="n2")


def test_members_of_two_vos_with_one_name_are_told_apart_where_both_are_known(both):
    """Alice of demo gets a namesake in chem, which n1 serves, too, and n3 does not."""
    who = "sh -c 'echo $USER $(id -un) $(stat -c %U ~) $(id -u alice)'"
    number = both.out("id -u").strip()
    assert both.out(f"xos run --node n1 -- {who}") == f"alice alice alice {number}\n"
    invite = json.loads(both.out(f"{CAROL} xos vo invite alice --json", user=None))["invite"]
    both.out(f"p=correct-horse-5; printf '%s\\n%s\\n' $p $p | xos vo accept --password-stdin {invite}", user=None)
    try:
        until(lambda: both.out("id -un") == "alice.demo\n", "both are told apart")
        assert both.out("cd; chown $(id -un) . && stat -c %U .") == "alice.demo\n"
        assert both.out(f"xos run --node n1 -- {who}") == f"alice.demo alice.demo alice.demo {number}\n", "in her jobs `alice` is still she"
        assert both.out(f"xos run --node n3 -- {who}").startswith("alice alice alice ")
        login = "xos ssh-config > ~/t5-config; ssh -F ~/t5-config -l {} n1 id -un"
        assert both.out(login.format("alice.demo")) == "alice.demo\n"
        for name in ("alice.chem", "alice"):
            done = both.sh(login.format(name))
            assert (done.returncode, done.stdout) == (255, b""), name
    finally:
        both.out(f"{CAROL} xos vo remove alice", user=None)
    until(lambda: both.out("id -un") == "alice\n", "she is the only one again")


def test_commands_go_to_the_vo_of_the_last_log_in_or_to_the_one_that_was_chosen_and_all_agree(both):
    def seen():
        listed = json.loads(both.out("xos vo list --json"))
        ran = both.out("cd /tmp; xos run -- sh -c 'echo $XOS_VO'").strip()
        return {ran, json.loads(both.out("xos whoami --json"))["vo"], *(row["vo"] for row in listed if row["default"])}

    login = "echo correct-horse-5 | xos login --password-stdin carol@chem"
    assert seen() == {"demo"}
    try:
        assert "commands go to VO chem from now on; to demo with --vo demo, or for good: xos vo default demo\n" in both.out(login)
        assert seen() == {"chem"}
        assert "also logged in to demo" in both.out("xos whoami")
        assert both.out("xos vo default demo") == "demo\n"
        assert seen() == {"demo"}
        assert both.out(login).startswith("still logged in")
        assert seen() == {"chem"}
    finally:
        assert both.out("xos logout --vo chem") == "logged out of VO chem; commands go to VO demo\n"
    assert seen() == {"demo"}
    refused = both.sh("xos vo default chem")
    assert (refused.returncode, refused.stderr) == (69, b"xos: you are not logged in to VO chem, but to demo; log in first: xos login USER@chem\n")


@pytest.mark.soak
def test_who_joins_behind_a_firewall_hears_at_once_that_others_cannot_reach_the_machine(both):
    both.out("xos leave chem --yes", user=None, node="n2")
    until(lambda: both.sh("xos status", user=None, node="n2").returncode == 0, "xosd of n2 has started again")
    both.out(WALL_UP, user=None, node="n2")
    token = json.loads(both.out(f"{CAROL} xos vo resource invite --json", user=None))["token"]
    try:
        done = both.sh(f"xos join {token} --yes", user=None, node="n2")
    finally:
        both.out(WALL_DOWN, user=None, node="n2")
    assert (done.returncode, done.stdout) == (0, b"node n2 has joined VO chem\n")
    assert b"others cannot reach this machine, so it calls out" in done.stderr
    until(lambda: both.sh(f"{CAROL} xos run --node n2 -- true", user=None).returncode == 0, "n2 takes programs")


def leaving(grid):
    """Begin `xos leave chem --drain` on n2; returned when n2 refuses programs of chem."""
    words = grid.inside("n2", "bash", "-c", "echo $$ > /tmp/t5-leave; exec xos leave chem --drain --yes")
    process = subprocess.Popen(words, env=grid.env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    refused = until(lambda: (done := grid.sh(f"{CAROL} xos run --node n2 -- true", user=None)).returncode and done, "n2 refuses")
    assert (refused.returncode, refused.stderr) == (75, b"xos: node n2 is leaving VO chem; use another node\n")
    return process


def test_a_node_that_drains_waits_for_jobs_of_that_vo_and_serves_the_other_and_takes_jobs_again_if_it_stays(both):
    script = "while test -e ~/hold; do sleep 0.1; done; echo late > ~/late; exit 7"
    job = both.out(f"{CAROL} xos run -- sh -c 'touch ~/hold'; xos sub --node n2 -- sh -c '{script}'", user=None).strip()
    until(lambda: "running" in both.out(f"{CAROL} xos ps", user=None), "the job runs")
    with leaving(both) as process:
        assert both.out("xos run --node n2 -- echo here") == "here\n"
        assert both.out(f"{CAROL} xos run -- sh -c 'echo $XOS_NODE'", user=None) == "n1\n"
        both.out("kill -INT $(cat /tmp/t5-leave)", user=None, node="n2")
        assert process.wait(20) == 130
    until(lambda: both.sh(f"{CAROL} xos run --node n2 -- true", user=None).returncode == 0, "n2 takes programs again")
    with leaving(both) as process:
        assert process.poll() is None
        both.out(f"{CAROL} xos run -- sh -c 'rm ~/hold'", user=None)
        assert process.communicate(timeout=40)[0].endswith("this machine is no longer a node of VO chem\n")
    assert both.out(f"{CAROL} xos run -- sh -c 'stat -c %s ~/late'", user=None) == "5\n", "what was written there last is known"
    assert both.sh(f"{CAROL} xos wait {job}", user=None).returncode == 7
    until(lambda: both.sh("xos status", user=None, node="n2").returncode == 0, "xosd of n2 has started again")
    assert [row["vo"] for row in status(both)["vos"]] == ["demo"]


@pytest.mark.soak(case="slow-tests")
def test_which_vo_is_left_needs_saying_only_if_there_are_several_and_a_core_node_stays(both):
    join(both)
    several = both.sh("xos leave --drain", user=None, node="n2")
    assert (several.returncode, several.stderr) == (
        2,
        b"xos: this machine is in the VOs demo, chem; say which one it leaves: xos leave VO\n",
    )
    both.out(f"{CAROL} xos vo resource remove n2", user=None)
    assert "no longer a node" in both.out("xos leave chem --yes", user=None, node="n2")  # it has nobody to tell any more
    core = both.sh("xos leave", user=None, node="n2")
    assert core.returncode == 2
    assert b"n2 is a core node of VO demo and cannot leave" in core.stderr


def test_jobs_that_a_removed_node_ends_are_lost_and_start_again(both):
    """The machine joins again before the manager has given it up, and before the slow program has ended."""
    join(both)

    def carol(command):
        return both.out(f"{CAROL} {command}", user=None)

    def row(job):
        return json.loads(carol(f"xos stat --json {job}"))

    traps = ("-", '"exit 0"', '"sleep 8; exit 0"')
    jobs = [carol(f"xos sub --retry --node n2 -- sh -c 'trap {trap} TERM; echo up; sleep 200 & wait'").strip() for trap in traps]
    until(lambda: all(b"up" in both.sh(f"{CAROL} xos logs {job}", user=None).stdout for job in jobs), "the jobs run")
    carol("xos vo node remove n2")
    until(lambda: any(one["out"] for one in status(both)["vos"]), "n2 knows")
    join(both)
    for job in jobs:
        found = until(lambda job=job: ((now := row(job)).get("before") or now.get("exit")) and now, "the attempt ends")
        # On a slow machine the manager gives n2 up between its joining and its first report.
        causes = (["node n2 was removed from the VO"], ["node n2 died or was cut off"])
        assert [one["what"] for one in found.get("before", ())] in causes, found
    until(lambda: all(row(job)["state"] == "running" for job in jobs), "the jobs run again", 90)
    carol(f"xos kill -9 {' '.join(jobs)}")


def damage(grid):
    """Have n2 start with keys of chem that cannot be read."""
    for name in ("node.secret.spare", "node.secret", "node.secret.spare"):  # xosd may renew the spare in between
        grid.file("n2", f"/var/lib/xtreemos/node/vo/chem/{name}").write_bytes(b"?")
    grid.out("xos up --restart", user=None, node="n2")


@pytest.mark.timeout(300)
@pytest.mark.soak(case="slow-tests")
def test_a_vo_whose_keys_are_damaged_keeps_no_other_from_being_served_until_the_node_joins_again_or_leaves(both):
    join(both)
    damage(both)
    assert [row["vo"] for row in status(both)["unserved"]] == ["chem"]
    assert "VO chem: not served: this node's credentials in" in both.out("xos status", user=None, node="n2")
    assert both.out("xos run --node n2 -- echo here") == "here\n"
    join(both)
    assert status(both)["unserved"] == []
    until(lambda: run_as_both(both) == ["demo", "chem"], "both are served")
    damage(both)
    assert "the VO could not be told" in both.sh("xos leave chem --yes", user=None, node="n2").stderr.decode()
    until(lambda: (now := both.sh("xos status --json", user=None, node="n2")).returncode == 0 and not json.loads(now.stdout)["unserved"])


@pytest.mark.timeout(300)
def test_a_purge_refuses_while_files_are_only_here_and_then_leaves_nothing_of_the_vo_but_its_audit(both):
    join(both)
    write = "sh -c 'echo precious >~/only-here; sync ~/only-here; id -u'"
    uid = until(lambda: both.sh(f"{CAROL} xos run --node n2 -- {write}", user=None).stdout.decode().strip(), "n2 runs programs")
    other = both.out("xos sub --node n2 -- sleep 300").strip()
    both.out(f"setsid setpriv --reuid {uid} sleep 300 >/dev/null 2>&1 </dev/null &", user=None, node="n2")
    refused = both.sh("xos leave chem --purge --yes", user=None, node="n2")
    assert (refused.returncode, b"may have their only replica" in refused.stderr) == (2, True)
    places = "/var/lib/xtreemos /var/log/xtreemos /run/xtreemos /home /xos"
    searches = [
        f"find {places} -xdev \\( -name '*chem*' -o -name '{uid}*' -o -uid {uid} \\) -not -path '*/__pycache__/*' -prune -print",
        "grep -lsw -e chem -e carol /var/lib/xtreemos/*.json /var/lib/xtreemos/node/*.* /run/xtreemos/*.json /proc/mounts",
        f"find /proc/{both.pid('n2', 'jobd')}/root/sys/fs/cgroup/xtreemos-n2 -name 'vo=chem' 2>&1",
        f"pgrep -a -r R,S,D -U {uid}",
        "pgrep -af -- '--vo [c]hem'",
        f"getent passwd {uid} carol.chem",
    ]

    def found(search):
        return both.sh(search, user=None, node="n2").stdout.decode().splitlines()

    assert not [search for search in searches if not found(search)], "before the purge, each search finds something"
    assert "everything of VO chem is removed" in both.out("xos leave chem --purge --drain --yes", user=None, node="n2", timeout_s=200)
    [left] = [line for search in searches for line in found(search)]
    assert left.startswith("/var/lib/xtreemos/node/audits/chem.")
    assert both.out(f"{CAROL} xos run -- sh -c 'cat ~/only-here'", user=None) == "precious\n"
    assert both.row(other)["state"] == "running"
    both.out(f"xos kill {other}")


def test_a_stranger_applies_is_approved_and_reminded_and_is_suspended_at_the_end_date(both):
    grid = both
    stranger = "export XOS_AGENT_DIR=/tmp/t5-applicant; mkdir -p -m 700 $XOS_AGENT_DIR;"
    made = json.loads(grid.out("echo 'Be kind.' | xos vo form add --terms - --for 20d --json"))
    applying = f"xos vo apply {made['link']} --user applicant --contact a@example.org --reason thesis"
    unasked = grid.sh(f"{applying} </dev/null", user=None, node="n2")
    assert (unasked.returncode, b"Be kind." in unasked.stderr) == (2, True)
    applied = json.loads(grid.out(f"{applying} --accept-terms --json", user=None, node="n2"))
    try:
        assert "reason: thesis" in grid.out(f"xos vo applications; xos vo approve {applied['id']}; xos vo form remove {made['id']}")
        accept = f"echo correct-horse-7 | xos vo accept --password-stdin {applied['token']}"
        login = "echo correct-horse-7 | xos login --password-stdin applicant@demo 2>&1; xos logout"
        assert "your membership in VO demo ends on" in grid.out(f"{stranger} {accept}; {login}", user=None, node="n2")
        until(lambda: grid.sh("xos vo until applicant 2s").returncode == 0, "the date arrives before it has passed", 60)
        until(lambda: "suspended" in grid.out("xos vo members --match applicant"), "the end date is carried out", 60)
    finally:
        grid.sh("xos vo remove applicant")
