"""Reservations as people use them. On a lab of its own: what other tests leave running would be in their way, and they in that of other tests."""

from __future__ import annotations

import json
import os

import pytest
from playwright.sync_api import expect

from kits.console import chromium, inspect, press, running
from kits.grid import own_lab, until

pytestmark = [pytest.mark.timeout(300), pytest.mark.story]
KEPT = "/var/lib/xtreemos/node/reservations.json"
RULES = "/var/lib/xtreemos/node/policy.cedar"


@pytest.fixture(scope="module")
def lab():
    with own_lab(f"t5-{os.getpid()}-reserve", "--nodes", "2", "--core", "1") as one:
        until(lambda: len(json.loads(one.out("xos nodes --json"))) == 2, "both nodes answer")
        yield one


def listed(lab, user="alice"):
    """Return what `xos reserve` lists by id; None if it failed, as it may while a daemon starts."""
    done = lab.sh("xos reserve --json", user=user)
    return None if done.returncode else {row["id"]: row for row in json.loads(done.stdout)}


def missing(lab, held):
    return (listed(lab, "bob") or {}).get(held, {}).get("missing")


def reason(lab, job, user):
    return json.loads(lab.out(f"xos ps --json {job}", user=user))[0].get("reason") or ""


def test_a_whole_node_is_hers_over_the_death_of_its_daemon_until_she_gives_it_back(lab):
    cpus = json.loads(lab.out("xos nodes --where node==n2 --json"))[0]["cpus"]
    held = lab.out(f"xos reserve --node n2 --cpus {cpus} --time 1h").strip()
    before = lab.pid("n2", "xosd")
    lab.out(f"kill -9 {before}", user=None, node="n2")
    until(lambda: lab.pid("n2", "xosd") not in (0, before) and held in (listed(lab) or ()), "the next daemon has it")

    his = lab.out("xos sub --node n2 -- hostname", user="bob").strip()
    until(lambda: "n2: it is reserved" in reason(lab, his, "bob"), "bob's job waits")
    assert lab.out("xos run -- hostname", user="bob") == "n1\n"
    for words in (f"run --reservation {held} -- true", f"sub --reservation {held} -- true", f"reserve --end {held}"):
        assert f"a reservation {held} of yours" in lab.sh(f"xos {words}", user="bob").stderr.decode()
    refused = lab.sh("xos reserve --nodes 2 --time 1h", user="bob")
    assert (refused.returncode, listed(lab, "bob")) == (75, {})

    assert lab.out(f"xos run --reservation {held} -- hostname") == "n2\n"
    assert lab.out(f"j=$(xos sub --reservation {held} --count 3 -- hostname) && xos wait $j && xos logs $j") == "n2\n" * 3
    until(lambda: "n2: it is reserved" in reason(lab, his, "bob"), "his still waits")
    lab.out(f"xos reserve --end {held}")
    assert lab.out(f"xos wait {his} && xos logs {his}", user="bob") == "n2\n"


def test_a_members_reservation_is_named_charged_and_ended_by_a_spent_budget_or_the_owner(lab):
    cpus = json.loads(lab.out("xos nodes --where node==n2 --json"))[0]["cpus"]
    reserve = f"xos reserve --node n2 --cpus {cpus} --time 7d"
    held = lab.out(reserve, user="bob").strip()
    for command in ("xos nodes", "xos why --node n2 -- true"):
        assert "is reserved by bob until" in lab.out(command)
    assert held in lab.out("xos reserve --all")
    assert held in lab.out("xos reserve --all", user=None, node="n2")
    assert "takes 0 more" in lab.out("xos status", user=None, node="n2")
    lab.out(f"xos reserve --end {held}", user=None, node="n2")
    used = json.loads(lab.out("xos usage --here --json", user=None, node="n2"))["rows"]
    assert [row["booked_core_hours"] > 0 for row in used if "bob" in row["user"]] == [True]

    lab.out("xos vo group bob students && xos vo budget students 5 --each")
    made = lab.sh(reserve, user="bob")
    assert f"about {168 * cpus:.2f} core hours, but your budget has" in made.stderr.decode()
    held = made.stdout.decode().strip()
    lab.out("xos vo budget students 0 --each")
    until(lambda: held not in lab.file("n2", KEPT).read_text(), "n2 has withdrawn it")
    assert lab.sh(reserve, user="bob").returncode == 77
    assert f"{held}: the budget of user bob" in lab.out("xos vo audit --what reserve")
    for command in ("xos reserve", f"xos sub --reservation {held} -- true"):
        assert f"{held} was withdrawn on n2: the budget of user bob" in lab.sh(command, user="bob").stderr.decode()
    lab.out("xos vo budget students none --each")


def test_room_that_is_held_for_a_large_job_is_charged(lab):
    def booked_s():
        rows = json.loads(lab.out("xos usage --here --json", user=None, node="n2"))["rows"]
        return 3600 * sum(row["booked_core_hours"] for row in rows if "alice" in row["user"])

    large = int(0.55 * json.loads(lab.out("xos nodes --where node==n2 --json"))[0]["memory"]) >> 20
    before_s = booked_s()
    jobs = " ".join(lab.out(f"xos sub --node n2 --memory {size}M -- sleep 600").strip() for size in (large, large, 64))
    until(lambda: "room is kept" in reason(lab, jobs.split()[1], "alice"), "the large job holds n2")
    until(lambda: booked_s() > before_s + 1, "n2 charges cores, although no job books any")
    lab.out(f"xos kill {jobs}")
    lab.sh(f"xos wait {jobs}")


def test_a_teacher_reserves_a_machine_for_a_group_in_the_console(lab):
    lab.out("xos vo group bob students")
    with running(lab) as console, chromium(lab) as browser, console.opened(browser, "/reservations") as page:
        press(page, "Reserve machines")
        page.locator("[name=group]").fill("students")
        page.locator("[name=machines]").fill("n2")
        inspect(page, "reserve")
        with page.expect_navigation():
            press(page, "Reserve")
        expect(page.get_by_role("heading", name="Group students")).to_be_visible()
        inspect(page, "reservations")
        (held,) = listed(lab, "alice")
        assert held in lab.out("xos reserve", user="bob")
        assert not listed(lab, "bob"), "programs get only their user's own"
        back = page.url
        page.goto(back.replace("/reservations", "/terminal"))
        press(page, "Choose a size")
        page.locator("select[name=reservation]").select_option(held)
        inspect(page, "reservation-choice")
        with page.expect_navigation():
            press(page, "Start")
        status = "xos status --json"
        shells = until(lambda: json.loads(lab.out(status, user=None, node="n2"))["guests"], "the shell runs on the reserved node")
        assert [(one["program"], one["cpus"]) for one in shells] == [("bash", 1)]
        press(page, "Close")
        with page.expect_navigation():
            press(page, "Close the terminal")
        page.goto(back)
        assert f"--reservation {held}" in console.get(f"/run?reservation={held}").text
        job = lab.out(f"xos sub --reservation {held} -- sleep 600", user="bob").strip()
        until(lambda: job in lab.out("xos status", user=None, node="n2"), "the owner sees the student's job")
        assert "guests" not in json.loads(lab.out("xos status --json", user="bob"))
        assert "<strong>sleep</strong>" in console.get("/machines/n2").text, "without its arguments"
        press(page, f"End {held}")
        press(page, "End the reservation")
        expect(page.get_by_text("There is no reservation")).to_be_visible()
        held = lab.out("xos reserve --node n1 --cpus 0.5 --at 2d --time 1h").strip()
        lab.out(f"xos reserve --end {held}", user=None, node="n1")
        until(lambda: f"{held} was withdrawn on n1" in console.get("/reservations").text, "the page tells of the withdrawal")
    lab.out(f"xos kill {job}", user="bob")


@pytest.mark.guard
def test_the_owner_s_rules_and_the_vo_have_the_last_word(lab):
    program = "from xtreemos import xosaga; import time; print(xosaga.reserve(7200, cpus=0.5, nodes=2, begins_at=time.time() + 86400).id)"
    held = lab.out(f"python3 -c '{program}'", user="bob").strip()
    until(lambda: missing(lab, held) == [], "both have it")
    rule = '@why("an hour at most") forbid (principal, action, resource) when { context.program == "reserve" && context.wall_s > 3600 };'
    lab.out(f"cat > {RULES}.new && mv {RULES}.new {RULES}", user=None, node="n2", stdin=rule.encode())
    until(lambda: held not in lab.file("n2", KEPT).read_text() and missing(lab, held) == ["n2"], "n2 has withdrawn it")
    refused = lab.sh("xos reserve --node n2 --time 2h", user="bob")
    assert refused.returncode == 77
    assert b"an hour at most" in refused.stderr
    lab.out("xos vo suspend bob")
    until(lambda: held not in lab.file("n1", KEPT).read_text(), "n1 has withdrawn it")
