"""The console's pages for jobs and its terminal, in a browser. Each task begins on Home and takes at most three clicks."""

from __future__ import annotations

import json
import re

import pytest
from playwright.sync_api import expect

from kits.console import chromium, inspect, install_obstacles, press, running
from kits.grid import until
from xtreemos.console.pages.portal import EXAMPLE

pytestmark = pytest.mark.root

FLOW = """
[fetch]
run = "echo fetched"
reads = "*.toml"
[simulate]
run = "echo case $XOS_INDEX"
count = 4
needs = ["fetch"]
[calibrate]
run = "until test -e calibrated; do sleep 0.2; done"
needs = ["fetch"]
[report]
run = "echo reported"
needs = ["simulate", "calibrate"]
"""
SIMULATION = "i=0; while sleep 0.3; do i=$((i+1)); echo step $i on $(hostname); done\n"


@pytest.fixture(scope="module")
def console(grid):
    with running(grid) as one:
        yield one
    grid.kill_all()


@pytest.fixture(scope="module")
def browser(grid):
    with chromium(grid) as one:
        yield one


@pytest.fixture
def page(console, browser):
    with console.opened(browser) as one:
        yield one


def open_job(page, job):
    page.goto("/")
    page.locator(f'a[href$="/{job}"]').first.click()
    page.wait_for_url(f"**/{job}")


@pytest.mark.story
def test_the_form_counts_machines_keeps_its_input_after_an_error_and_submits(page):
    def preview():
        with page.expect_response("**/run/preview") as answer:
            page.get_by_label("Command").fill("echo '<b>hello</b>' | tr h H")
        return answer.value.text()

    page.get_by_role("link", name="Run", exact=True).click()
    page.wait_for_url("**/run")
    until(lambda: "2 machines" in preview(), "both nodes answer in time")  # only input renews the preview
    expect(page.locator("#preview")).to_contain_text("2 machines would take this job")
    inspect(page, "run")
    page.get_by_label("Cores").fill("900")
    expect(page.locator("#preview")).to_contain_text("No machine")
    page.get_by_label("Cores").fill("many")
    page.keyboard.press("Enter")
    expect(page.locator("form [role=alert]")).to_contain_text("--cpus")
    page.get_by_label("Cores").fill("")
    press(page, "Submit")
    expect(page.locator(".output")).to_have_text("<b>Hello</b>")
    page.get_by_role("link", name="Edit and run").click()
    expect(page.get_by_label("Command")).to_have_value("echo '<b>hello</b>' | tr h H")


def test_a_held_job_is_changed_and_released(grid, page):
    job = grid.out("xos sub --hold --cpus 900 -- echo released </dev/null").strip()
    open_job(page, job)
    press(page, "Change")
    page.get_by_label("Cores").fill("1")
    page.get_by_label("Priority").fill("7")
    inspect(page, "job-change")
    press(page, "Change the job")
    expect(page.locator("#summary")).to_contain_text("Priority7")
    press(page, "Release")
    expect(page.locator(".output")).to_have_text("released")


@pytest.mark.story
def test_a_job_is_watched_checkpointed_migrated_and_stopped(grid, console, page):
    job = grid.out("cd; cat >simulate.sh; xos sub --node n2 -- sh simulate.sh </dev/null", stdin=SIMULATION.encode()).strip()
    open_job(page, job)
    expect(page.locator(".output")).to_contain_text("step 3 on n2")
    expect(page.get_by_role("img", name="CPU over time")).to_be_visible()
    inspect(page, "job")
    assert console.post(f"/jobs/{job}/migrate", node="nowhere").status == 404
    expect(page.locator("#summary")).to_contain_text("The last migration failed")
    press(page, "Checkpoint")
    grid.out(f"xos checkpoint --remove {page.get_by_text('The checkpoint is saved').inner_text().split()[-1]}")
    open_job(page, job)
    press(page, "Migrate")
    page.get_by_label("Machine").select_option("n1")
    inspect(page, "migrate")
    press(page, "Migrate now")
    expect(page.get_by_text("Migrated from n2 to n1")).to_be_visible()
    expect(page.locator(".output")).to_contain_text("on n1")
    open_job(page, job)
    press(page, "Stop")
    press(page, "Stop the job")
    expect(page.locator("#summary .state")).to_have_text("stopped")
    assert console.get(f"/jobs/{job}/output").text.startswith("step 1 on n2\n")


def test_a_live_update_does_not_remove_an_open_dialog(page):
    """A job's page has the dialog "Migrate" only while another node answers in time."""
    live = '<p id="offline"></p><div id="buttons" data-live>{}</div><script type="module" src="/static/console.js"></script>'.format
    before = live('<dialog id="used" open>used</dialog><dialog id="unused"></dialog>')
    page.route("**/live", lambda route: route.fulfill(content_type="text/html", body=before))
    page.route_web_socket(re.compile("/live$"), lambda socket: socket.send(json.dumps({"html": live("updated")})))
    page.goto("/live")
    expect(page.locator("#buttons")).to_contain_text("updated")
    assert page.locator("dialog").all_text_contents() == ["used"]


def test_home_shows_a_failure_and_the_job_runs_again(grid, page):
    job = grid.out("cd; rm -f console-input; xos sub -- cat console-input").strip()
    page.locator("#attention a", has_text=job).click()
    expect(page.locator("#summary")).to_contain_text("No such file")
    inspect(page, "job-failed")
    grid.out("echo repaired >~/console-input")
    press(page, "Run again")
    expect(page.locator(".output")).to_contain_text("repaired")


def test_a_failed_job_shows_the_file_of_its_output(grid, page):
    open_job(page, grid.out("cd; xos sub -o console-logs/%j.out -- cat no-such-input").strip())
    expect(page.locator("#summary")).to_contain_text("No such file")
    expect(page.locator(".output")).to_contain_text("no-such-input")
    grid.out("rm -r ~/console-logs")


@pytest.mark.soak(case="slow-tests")
def test_home_lists_a_job_that_all_nodes_refuse(grid, page):
    job = grid.out("xos sub --cwd home --cpus 900 -- true").strip()
    expect(entry := page.locator(f"#attention a[href$={job}]")).to_contain_text("No machine takes it")
    grid.out(f"xos kill {job}")
    expect(entry).to_have_count(0)


@pytest.mark.soak(case="slow-tests")
def test_an_administrator_publishes_an_announcement_an_app_and_a_template(grid, console, page):
    text = EXAMPLE.replace("2030", "2999").replace("GPU", "<b>GPU</b>")
    grid.out("mkdir ~/reports")
    try:
        press(page, "Portal", "link")
        page.get_by_label("Announcements").fill(text)
        press(page, "Publish")
        expect(page.get_by_text("Published")).to_be_visible()
        inspect(page, "portal")
        assert "meanwhile" in console.post("/portal", text="", edition="0").text
        assert grid.out("xos vo portal - </dev/null; echo $?; xos vo portal", user="bob") == f"77\n{text}"
        assert "Exercise 1" in console.get("/files/new-script").text
        press(page, "Home", "link")
        expect(page.locator(".announcement")).to_contain_text("<b>GPU</b>")
        expect(page).to_have_title("Home · Physics Grid")
        inspect(page, "announcement")
        press(page, "Apps", "link")
        press(card := page.locator("#offer-pages"), "Start")
        inspect(page, "offered-app")
        press(card, "Start it")
        expect(card.get_by_role("button", name="Open")).to_be_visible()
        until(lambda: console.post("/apps/pages-alice/open").status == 303, "the app listens")
        press(card, "Open")
        expect(page.get_by_role("heading", name="Directory listing")).to_be_visible()
    finally:
        grid.kill_all()
        grid.out("rmdir ~/reports; xos services --remove pages-alice; xos vo portal - </dev/null")


@pytest.mark.soak(case="slow-tests")
def test_a_waiting_job_says_why_and_a_parent_lists_its_children(grid, page):
    parent = grid.out("xos sub --cwd home -- xos run -- sleep 600").strip()
    open_job(page, parent)
    expect(page.locator("#children")).to_contain_text("sleep 600")
    open_job(page, grid.out(f"xos sub --after {parent} -- python3 plot.py").strip())
    expect(page.locator("#summary")).to_contain_text(parent)
    inspect(page, "job-waiting")


def test_an_array_is_one_row_with_its_tasks_behind_it(grid, page):
    grid.out("xos wait $(xos sub --label sweep --count 6 -- sh -c 'test $XOS_INDEX != 4'); true")
    page.keyboard.type("/sweep\n")
    page.wait_for_url("**/jobs?q=sweep")
    page.get_by_role("link", name="5 done, 1 failed").click()
    page.wait_for_url("**/arrays/*")
    inspect(page, "array")
    page.get_by_role("link", name="Failed 1").click()
    expect(page.locator("tbody small")).to_have_text([re.compile(r"\.4 · exit code 1")])


def submit_flow(page, folder):
    page.goto(f"/files?path=home-alice/{folder.rpartition('/')[2]}/flow.toml")
    press(page, "Run as a flow")
    press(page, "Submit the flow")


def test_a_flow_of_the_console_sees_only_the_volumes(grid, page):
    outside = grid.out("mktemp -p /tmp").strip()
    folder = grid.out(f"cd $(mktemp -d -p ~); ln -s {outside} link; test -e link && pwd").strip()
    for line, refusal in {
        f'reads = "{outside}"': "in no volume",
        'reads = "link"': "in no volume",
        f'image = "sif:{outside}"': "stored under a name",
        'cwd = "copy"': "copies no folder",
        "# padding\n" * 27_000: "larger than 256 KiB",
    }.items():
        grid.out(f"cat >{folder}/flow.toml", stdin=f'[one]\nrun = "true"\n{line}\n'.encode())
        submit_flow(page, folder)
        expect(page.get_by_role("dialog")).to_contain_text(refusal)
    grid.out(f"rm -r {outside} {folder}")


def test_a_terminal_explains_only_its_own_jobs_and_names_the_pages_of_other_commands(grid):
    def typed(line):
        return grid.sh(f"xos run --node n2 --env=XOS_INTERACTIVE=1 -- bash -c '{line}'")

    other = grid.out("xos sub --begin 1h --on node==n1 -- true").strip()
    own = typed("j=$(xos sub --begin 1h -- true) && xos why $j && xos kill $j && xos why -- true")
    assert own.returncode == 0, own.stderr
    assert b"no job" in typed(f"xos why {other}").stderr
    grid.out(f"xos why {other} && xos kill {other}")
    for line, hint in {
        "xos why --would bob -- true": b"only an administrator",
        "xos flow flow.toml": b"Run as a flow",
        "xos fs volumes": b"use Files",
        "xos vo members": b"use People",
    }.items():
        done = typed(line)
        assert (bool(done.returncode), hint in done.stderr) == (True, True), done.stderr


@pytest.mark.soak(case="slow-tests")
def test_a_flow_is_a_live_graph(grid, page):
    folder = grid.out("cd $(mktemp -d -p ~); cat >flow.toml; pwd", stdin=FLOW.encode()).strip()
    submit_flow(page, folder)
    page.wait_for_url("**/flows/*")
    page.goto("/")
    row = page.locator("tbody a", has_text="calibrate").first
    expect(row).to_contain_text("1 running, 1 waiting, 5 done")
    inspect(page, "home")
    row.click()
    expect(page.locator(".step", has_text="report")).to_have_attribute("title", "report, after calibrate, simulate")
    inspect(page, "flow")
    grid.out(f"touch {folder}/calibrated")
    expect(page.locator(".step.done")).to_have_count(4)
    assert {step["state"] for step in json.loads(grid.out(f"xos flow --json {folder}/flow.toml"))} == {"done"}
    for name, path in {"jobs": "/jobs?all=1", "jobs-none": "/jobs?q=nothing-like-it", "error": "/jobs/jaaaaaaaaaaaa"}.items():
        page.goto(path)
        inspect(page, name)


def test_a_terminal_survives_a_reload_and_a_flood(grid, page):
    page.get_by_role("link", name="Terminal").first.click()
    page.wait_for_url("**/terminal")
    inspect(page, "terminal-empty")
    press(page, "Choose a size")
    page.get_by_label("Cores").fill("1")
    press(page, "Start")
    screen = page.locator(".xterm-rows")
    expect(screen).to_contain_text("$")
    page.keyboard.type("x=$((XOS_CPUS * 4)); xos whoami && echo job=$XOS_JOB.\n")
    job = until(lambda: re.search(r"job=(j\w+)\.", screen.inner_text()))[1]
    page.reload()
    expect(screen).to_contain_text(job)
    inspect(page, "terminal")
    page.keyboard.type("yes flood$x\n")
    expect(screen).to_contain_text("flood4")
    page.keyboard.press("Control+c")
    expect(screen).to_contain_text(re.compile(r"\$\s*$"))
    page.keyboard.press("Shift+Escape")
    page.keyboard.press("Enter")
    press(page, "Close the terminal")
    expect(page.get_by_text("No terminal is open")).to_be_visible()
    until(lambda: job not in grid.out("xos ps"), "the shell has ended")


def test_the_browser_would_install_the_console_as_an_app(browser, console):
    assert install_obstacles(browser, console) == []
