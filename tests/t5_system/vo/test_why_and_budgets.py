"""`xos why`, `xos vo policy test`, versions of rules and budgets, as an administrator (alice) and a member (bob) use them."""

from __future__ import annotations

import json
import os

import pytest

from kits.grid import until

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="a lab needs root")

OWNERS_FILE = "/var/lib/xtreemos/node/policy.cedar"
OWNERS_RULES = """
@id("short") @why("short jobs only") forbid (principal, action == Action::"run", resource)
when { context.unlimited.contains("time") || context.wall_s > 7200 } unless { principal in Group::"owners-secret" };
"""
RULES = """
@id("seq") @why("small only") forbid (principal == User::"bob", action == Action::"run", resource)
when { context.program == "/usr/bin/seq" && context.millicpus > 500 };
"""
BURN = "python3 -Sc 'import time\nwhile time.process_time() < 2: pass'"


def refusals(grid, words, user="bob"):
    """Return the winners, and (who refuses, remedy) by node."""
    told = json.loads(grid.out(f"xos why --json {words}", user=user))
    assert "owners-secret" not in json.dumps(told)
    assert told["unasked"] == []
    return told["nodes"], {
        node: (group["who"], group["remedy"]) for group in told["others"] for node in group["nodes"] if group["who"]
    }


def test_why_names_the_user_the_vo_and_the_owner_and_its_remedy_works(grid):
    try:
        grid.out(f"cat > {OWNERS_FILE}", user=None, node="n2", stdin=OWNERS_RULES.encode())
        grid.out("xos vo policy --set -", stdin=RULES.encode())
        both = {"n1": (["vo"], "--cpus 0.5"), "n2": (["vo", "owner"], "--cpus 0.5 --time 2h")}
        until(lambda: refusals(grid, "-- /usr/bin/seq 1") == ([], both), "both nodes know the rules")
        assert refusals(grid, "-- true") == (["n1"], {"n2": (["owner"], "--time 2h")})
        assert grid.out(f"xos run --node n2 {both['n2'][1]} -- /usr/bin/seq 1", user="bob") == "1\n"
        warned = grid.sh("xos sub -- /usr/bin/seq 1", user="bob")
        grid.out(f"xos kill {warned.stdout.decode().strip()}", user="bob")
        assert b"all nodes refuse the job" in warned.stderr
        assert grid.sh("xos sub -- true", user="bob").stderr == b"", "n1 takes this job"
        job = grid.out("xos sub --node n2 -- true", user="bob").strip()
        try:
            until(lambda: "would help: --time 2h" in grid.out(f"xos why {job}", user="bob"), "the waiting job is explained")
        finally:
            grid.sh(f"xos kill {job}", user="bob")

        grid.out("xos vo standing-on 'node==n2'", user="bob")
        _winners, found = refusals(grid, "--would bob -- /usr/bin/seq 1", user="alice")
        assert (found["n1"][0], found["n2"]) == (["user"], both["n2"])
        assert refusals(grid, "--node n1 -- /usr/bin/seq 1", user="alice") == (["n1"], {})
        denied = grid.sh("xos why --would alice -- true", user="bob")
        assert (denied.returncode, denied.stdout) == (77, b"")
        assert b"nobody-t5 is no member" in grid.sh("xos why --would nobody-t5 -- true").stderr
    finally:
        grid.out(f"rm -f {OWNERS_FILE}", user=None, node="n2")
        grid.out("xos vo standing-on --clear", user="bob")
        grid.out("xos vo policy --set /dev/null")
    until(lambda: not refusals(grid, "-- /usr/bin/seq 1")[1], "the rules have ended")


def test_new_rules_are_tried_on_cases_and_on_real_jobs_and_can_be_taken_back(grid):
    grid.out("xos run --node n2 --cpus 0.75 -- /usr/bin/expr 1; xos run --node n2 --cpus 0.5 -- /usr/bin/expr 1", user="bob")
    grid.out("cat > t5-new.cedar", stdin=RULES.replace("/seq", "/expr").encode())
    cases = "User;Node;Program;CPUs;Expect\r\nbob;n2;/usr/bin/expr;0,5;allow\r\nbob;n2;/usr/bin/expr;0,75;allow\r\n".encode(
        "utf-16"
    )
    try:
        tried = grid.sh("xos vo policy test t5-new.cedar --cases -", stdin=cases)
        assert tried.returncode != 0
        assert tried.stdout.decode().startswith("line 3: "), tried.stderr
        assert b"1 of 2 cases" in tried.stdout
        grid.out("xos vo policy test --cases -", user="bob", stdin=cases)
        typos = b'forbid (principal in Group::"studnets", action, resource) unless { principal == User::"bobb" };'
        warnings = grid.sh("xos vo policy test - --since 1s", stdin=typos).stderr
        assert b"group studnets, which has no members" in warnings
        assert b"user bobb, who is not a member" in warnings

        def newly_refused():
            changes = json.loads(grid.sh("xos vo policy test t5-new.cedar --json").stdout)["past"]["changes"]
            return [(one["user"], one["program"], one["jobs"], one["nodes"]) for one in changes if not one["allowed"]]

        until(lambda: newly_refused() == [("bob", "/usr/bin/expr", 1, ["n2"])], "n2 has judged its jobs")
        assert grid.sh("xos vo policy test", user="bob").returncode == 77
        assert "no rules" in grid.out("xos vo policy"), "trying sets nothing"

        version = json.loads(grid.out("xos vo policy --set t5-new.cedar --json"))["version"]
        until(lambda: grid.sh("xos run --node n2 -- /usr/bin/expr 1", user="bob").returncode == 77, "the rules are in force")
        assert f"as version {version + 1}" in grid.out("xos vo policy revert")
        until(lambda: not grid.sh("xos run --node n2 -- /usr/bin/expr 1", user="bob").returncode, "the rules are gone")
        assert "small only" in grid.out(f"xos vo policy history {version}")
        assert grid.out("xos vo policy history").splitlines()[-1].endswith("in force")
    finally:
        grid.out("xos vo policy --set /dev/null; rm t5-new.cedar")


def test_a_budget_warns_then_refuses_new_jobs_and_lets_running_ones_go_on(grid):
    def used():
        return json.loads(grid.out("xos vo budget bob --json", user="bob"))["budgets"][0]["used_core_hours"]

    def counted(node):
        rows = json.loads(grid.out("xos usage --here --json", user=None, node=node))["rows"]
        return sum(max(row["core_hours"], row["booked_core_hours"]) for row in rows if row["user"] == "bob@demo")

    grid.out(f"xos run --node n2 -- {BURN}", user="bob")
    jobs = [grid.out("xos sub --node n2 -- sleep 1000", user="bob").strip()]
    try:
        until(lambda: json.loads(grid.out(f"xos ps --json {jobs[0]}", user="bob"))[0]["state"] == "running", "the job runs")
        yesterday = grid.out("date -u -d yesterday +%F").strip()
        grid.out(f"xos vo budget bob 100000 --since {yesterday}; xos vo budget alice 100000")
        assert grid.sh("xos vo budget bob none", user="bob").returncode == 77
        assert "alice" not in grid.out("xos vo budget", user="bob")
        total = counted("n1") + counted("n2")
        until(lambda: used() >= 0.99 * total, "both nodes have reported")

        assert "over 80%" in grid.out(f"xos vo budget bob {used() / 0.81:.9f}")
        until(
            lambda: b"over 80% of the budget of user bob" in grid.sh(f"xos logs {jobs[0]}", user="bob").stderr,
            "the running job is told",
        )
        assert b"of the budget" in grid.sh("xos run --node n2 -- true", user="bob").stderr
        array = grid.out("xos sub --node n2 --count 2 -- true", user="bob").split()
        assert b"of the budget" in grid.sh(f"xos wait {' '.join(array)}; xos logs {array[1]}", user="bob").stderr

        assert "spent" in grid.out(f"xos vo budget bob {used() / 2:.9f}")
        until(lambda: grid.sh("xos run -- true", user="bob").returncode == 77, "all nodes refuse")
        assert b"is spent, so no new job starts" in grid.sh("xos run -- true", user="bob").stderr
        assert refusals(grid, "--node n2 -- true")[1]["n2"][0] == ["budget"]

        def sub_warns():
            done = grid.sh("xos sub -- true", user="bob")
            jobs.append(done.stdout.decode().strip())
            return b"is spent, so no new job starts; the job waits" in done.stderr

        until(sub_warns, "a submission is warned")
        ssh = "-F /tmp/t5-budget-ssh -o BatchMode=yes"
        grid.out("xos ssh-config > /tmp/t5-budget-ssh; echo result > ~/t5-result", user="bob")
        fetch = f"scp {ssh} n2:t5-result /tmp/t5-result && cat /tmp/t5-result && rm /tmp/t5-result ~/t5-result"
        assert grid.out(fetch, user="bob") == "result\n"
        assert b"is spent" in grid.sh(f"ssh {ssh} n2 'true; /usr/lib/openssh/sftp-server' < /dev/null", user="bob").stderr
        grid.out("xos run -- true")
        assert json.loads(grid.out(f"xos ps --json {jobs[0]}", user="bob"))[0]["state"] == "running"
        assert "budget.reached" in grid.out("xos vo audit --what budget")
    finally:
        grid.out("xos vo budget bob none; xos vo budget alice none")
        grid.sh(f"xos kill -9 {' '.join(jobs)}", user="bob")
    for node in ("n1", "n2"):
        until(lambda node=node: not grid.sh(f"xos run --node {node} -- true", user="bob").returncode, "the budget is gone")
