"""Foreground jobs, children and parallel jobs while the link to one of their nodes is cut for longer than any lease."""

import pytest

from kits.grid import until

# Each job sends numbers from n1 through n2 and back, until the test says that the outage is over.
FILES = {
    "count": 'n=0; until [ -e over ]; do echo $((n += 1)); sleep 0.5; done; echo "$n in all"',
    "relay": "read first; echo $first; echo $1 >>began; sync began; exec cat",
    "parts": "sh count | $XOS_RSH p1 sh $PWD/relay $1",
}
FOREGROUND = {
    "plain": "sh count | r -- sh relay plain",
    "retry": "sh count | r --retry -- sh relay retry",
    "parent": "sh count | r --retry -- xos run --node n1 -- sh relay parent",
    "parallel": "xos run -n --nodes 2 -- sh parts parallel",
}
DETACHED = {
    "child": "--node n1 --retry -- sh -c 'sh count | xos run --node n2 -- sh relay child'",
    "driven": "--nodes 2 -- sh parts driven",
    "repeatable": "--nodes 2 --retry -- sh parts repeatable",
}
# A login on n2 cancels a job there during the cut, when no manager can record that. The job would exit with 0 on SIGTERM.
CANCELLER = """
cd /; polite=$(xos sub -n --node n2 --cwd new -- bash -c 'trap "exit 0" TERM; sleep 574 & wait')
echo $polite $(xos sub -n --cwd new --after $polite -- true)
until pgrep -fx 'sleep 574' >/dev/null; do sleep 0.1; done
(until [ -e /tmp/cut.$polite ]; do sleep 0.2; done; xos cancel $polite; echo $? >/tmp/code.$polite) &>/tmp/said.$polite </dev/null &
"""


def sleepers(grid):
    return grid.sh("pgrep -fx 'sleep 57[12]'", user=None, node="n2").stdout.split()


@pytest.mark.integrity
@pytest.mark.timeout(300)
@pytest.mark.soak(case="slow-tests")
def test_foreground_and_parallel_jobs_outlast_a_cut_unless_their_user_gives_up(grid, own_shell):
    here = f"cd {grid.out('mktemp -dp $PWD').strip()};"
    for name, text in FILES.items():
        grid.out(f"{here} cat >{name}", stdin=f"{here} {text}".encode())
    for name, command in FOREGROUND.items():
        grid.out(f"{here} ({command}; echo $? >{name}.code) >{name}.out 2>{name}.err &")
    jobs = {name: grid.out(f"{here} xos sub -n {words}").strip() for name, words in DETACHED.items()}
    grid.out(f"{here} (r -n --retry -- sleep 571; echo $? >killed.code) &>/dev/null &")
    own_shell.begin("exec sleep 572")
    names = sorted([*FOREGROUND, *DETACHED])
    until(lambda: sorted(grid.sh(f"{here} cat began").stdout.decode().split()) == names and len(sleepers(grid)) == 2, "all run", 90)
    polite, follower = grid.out(CANCELLER, node="n2").split()
    on_n2 = {"user": None, "node": "n2"}
    grid.lab("cut", "n2")
    try:
        grid.out(f"touch /tmp/cut.{polite}", **on_n2)
        own_shell.expect_exact("no contact with node n2; waiting up to 1 h (Ctrl-C gives up)")
        own_shell.sendintr()
        assert "will be ended when its node can be reached" in own_shell.answer()
        [row] = [row for row in grid.ps() if row["command"] == "sleep 571" and row["state"] == "away"]
        assert "node n2" in row["reason"]
        grid.out(f"xos kill {row['job']}")
        until(lambda: grid.sh(f"{here} cat killed.code").stdout == b"143\n", "the killed job's command ends")
        assert "no contact with node n2" in grid.out(f"xos stat {jobs['child']}")
        until(lambda: "no other node can take the job" in grid.out(f"{here} cat retry.err"), "a retry is overdue", 90)
        frozen = [row["node"] for row in grid.ps() if row["command"] == "sh relay parent" and row.get("frozen")]
        assert frozen == ["n1"], "a child stands still with its parent"
        listings = f"xos batch squeue; {grid.python} -c 'from xtreemos import xosaga; xosaga.reservations()'"
        assert grid.sh(listings).stderr.count(b"no answer from n2") == 2
        until(lambda: grid.sh(f"cat /tmp/code.{polite}", **on_n2).stdout, "the cancellation is over")
    finally:
        grid.lab("heal", "n2")
    grid.out(f"{here} touch over")
    assert grid.out(f"cat /tmp/code.{polite} /tmp/said.{polite}; rm /tmp/*.{polite}", **on_n2).startswith("0\n")
    assert [grid.sh(f"xos wait {job}", timeout_s=120).returncode for job in (polite, follower)] == [137, 75]
    grid.out(f"rm -rf ~/xos-jobs/{polite}")  # a killed job leaves its folder
    for name, job in jobs.items():
        grid.out(f"{here} xos wait {job}; echo $? >{name}.code; xos logs {job} &>{name}.out", timeout_s=120)
    for name in names:
        code, *lines, last = grid.out(
            f"{here} until [ -s {name}.code ]; do sleep 0.2; done; cat {name}.code {name}.out"
        ).splitlines()
        assert (code, lines, last) == ("0", [str(n + 1) for n in range(len(lines))], f"{len(lines)} in all"), name
    assert sorted(grid.out(f"{here} cat began; rm -r $PWD").split()) == names, "none has started again"
    until(lambda: not sleepers(grid), "the jobs that were given up have ended")


@pytest.mark.soak(case="slow-tests")
def test_nobody_waits_for_a_job_that_the_shutdown_of_its_node_has_killed(grid, own_shell):
    own_shell.begin("exec sleep 573")
    try:
        grid.out("xos down", user=None, node="n2")
        assert "while it ran job" in own_shell.answer(60)
    finally:
        grid.out("xos up", user=None, node="n2")
    assert own_shell.code() == 75
    until(lambda: grid.sh("r -- true").returncode == 0, "n2 is back", 60)
