"""The shared console with TLS, and apps in both consoles."""

from __future__ import annotations

import base64
import contextlib
import email.policy
import http.client
import json
import os
import re
import subprocess
import sys
import time
import zipfile
from urllib.parse import quote, urlencode, urlsplit

import msgspec
import pytest
from playwright.sync_api import expect

from kits import mailbox, provider
from kits.console import WEBSOCKET, chromium, inspect, new_page, press, running
from kits.grid import ROOT, WAIT_S, own_lab, until
from kits.shared_console import (
    NODE,
    ON,
    ORIGIN,
    PROCESSES,
    Visitor,
    app_of,
    as_owner,
    cookie_in,
    make_certificate,
    password_of,
    session_keys,
    wait_nothing_left,
)
from xtreemos.foundation.values.console_origin import FRONT_UID
from xtreemos.vo.cda.core import totp
from xtreemos.vo.pki.tokens import parse_token

pytestmark = [pytest.mark.root, pytest.mark.timeout(400)]
PASSWORD = "a long new password"
JUPYTERLAB = ROOT / "build/jupyterlab"
ECHO = b"""
from http.server import *
class Echo(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200); self.send_header("Content-Type", "text/plain"); self.end_headers()
        self.wfile.write(str(self.headers).encode())
ThreadingHTTPServer(("127.0.0.1", 8000), Echo).serve_forever()
"""


@pytest.fixture(scope="module")
def shared(grid):
    make_certificate(grid)
    assert b"browsers would refuse" in grid.sh(ON.replace(ORIGIN, "https://other.localhost:8443"), user=None, node=NODE).stderr
    assert ORIGIN in as_owner(grid, ON)
    yield grid
    as_owner(grid, "xos up --console off")
    wait_nothing_left(grid)
    with pytest.raises(ConnectionRefusedError):
        Visitor(grid).get("/")
    log = as_owner(grid, "cat /var/log/xtreemos/console.log; : >/var/log/xtreemos/console.log")
    assert "Traceback" not in log, log


@pytest.fixture(scope="module")
def browser(shared):
    with chromium(shared, NODE) as one:
        yield one


@pytest.fixture
def page(browser):
    with new_page(browser, ORIGIN, ignore_https_errors=True) as one:
        yield one


@pytest.fixture
def echo(grid):
    grid.out('xos sub --name echo --port 8000 -- python3 -c "$(cat)" </dev/null', stdin=ECHO)
    yield
    grid.kill_all()
    grid.out("xos services --remove echo")


@contextlib.contextmanager
def member(grid, prefix):
    """Yield a new member's name. A removed member's name cannot be used again."""
    name = f"{prefix}{time.time_ns() % 10**6}"
    try:
        yield name
    finally:
        grid.sh(f"xos vo remove {name}")


def sign_in(page, user, password):
    page.get_by_label("User name").fill(user)
    page.get_by_label("Password").fill(password)
    if page.locator("select").count():
        page.locator("select").select_option("demo")
    press(page, "Sign in")


def last_sid(grid):
    return [one for one in grid.audit(NODE, "console.sign_in") if one["allowed"]][-1]["detail"]["sid"]


@pytest.mark.story
def test_a_member_signs_in_uses_a_terminal_and_an_app_and_signs_out(shared, page, echo):
    page.goto("/terminal")
    sign_in(page, "alice", "wrong")
    expect(page.locator("#sign-in [role=alert]")).to_have_text("User name or password is wrong.")
    inspect(page, "sign-in")
    sign_in(page, "alice", password_of(shared, "alice"))
    page.locator("form[action='/terminal'] button").first.click()
    expect(page.locator("#terminal")).to_contain_text("$")
    page.keyboard.type("echo $((6 * 7)) $USER\n")
    expect(page.locator("#terminal")).to_contain_text("42 alice")
    page.get_by_role("link", name="Apps").click()
    expect(page.locator("#app-echo")).to_contain_text("Open")
    inspect(page, "apps")
    press(page.locator("#app-echo"), "Open")
    expect(page.locator("body")).to_contain_text("Host: localhost:8000")
    assert page.url.startswith("https://echo-")
    assert "xos-console" not in page.content()
    page.goto("/apps")
    press(page.locator("#app-echo"), "Stop")
    press(page.locator("#app-echo"), "Stop it")
    expect(page.locator("#app-echo")).to_contain_text("not running")
    sid = last_sid(shared)
    assert sid in shared.out("xos vo sessions --json")
    press(page, "Sign out")
    page.wait_for_url("**/sign-in")
    wait_nothing_left(shared)
    assert sid not in shared.out("xos vo sessions --json")


@pytest.fixture
def student(shared, page):
    """Yield the name of a new member, who is signed in on `page`."""
    with member(shared, "sam") as name:
        token = json.loads(shared.out(f"xos vo invite {name} --json"))["invite"]
        assert Visitor(shared).post("/accept", token=token, password=PASSWORD, again=PASSWORD).status == 303
        page.goto("/sign-in")
        sign_in(page, name, PASSWORD)
        expect(page.locator(".who")).to_contain_text(name)
        yield name
    wait_nothing_left(shared)


@pytest.mark.usefixtures("student")
@pytest.mark.soak(case="slow-tests")
def test_a_batch_script_is_made_from_a_template_and_its_output_is_shown(page):
    press(page, "Run", "link")
    press(page, "New batch script", "link")
    page.wait_for_url("**/new-script")
    inspect(page, "templates")
    press(page.get_by_role("region", name="One job"), "Use this template")
    press(page, "Create")
    page.locator(".CodeMirror").click()
    page.keyboard.press("Control+f")
    page.keyboard.type("cpus-per-task=1\n")
    page.keyboard.type("ntasks=2 --mail-type=END")  # the reader must ask for the nodes' cores
    expect(page.locator(".CodeMirror")).to_contain_text("#SBATCH --ntasks=2")
    for button in ("Save", "Submit", "Submit it"):
        press(page, button)
    expect(page.locator("#output-file-1 .output")).to_contain_text("Hello from")
    inspect(page, "job-batch")


def test_a_member_changes_password_and_second_factor_only_with_the_present_password(shared, page, student):
    def send(button, fields, answer):
        for label, text in fields.items():
            page.get_by_label(label, exact=True).fill(text)
        press(page, button)
        expect(page.get_by_text(answer)).to_be_visible()

    new = "another password"
    press(page, "Account", "link")
    send("Change the password", {"Present password": new, "New password": new, "Repeat it": new}, "password is wrong")
    inspect(page, "account")
    send("Change the password", {"Present password": PASSWORD}, "is changed")
    press(page, "Set up", "link")
    codes = totp.generator(base64.b32decode(page.locator("#key").inner_text()))
    inspect(page, "second-factor")
    send("Switch it on", {"Code of the new key": codes.generate(time.time()).decode(), "Your password": PASSWORD}, "is wrong")
    send("Switch it on", {"Your password": new}, "your password and a code")
    assert "one-time code" in Visitor(shared).post("/sign-in", vo="demo", user=student, password=new).text
    press(page, "Remove")
    code = codes.generate(time.time() + totp.STEP_S).decode()
    send("Remove it", {"Your password": new, "Code of your present key": code}, "without a code")
    until(lambda: "institute" not in Visitor(shared).get("/sign-in").text, "a VO without a provider offers none")


def test_a_required_second_factor_is_set_up_at_the_sign_in(shared, page, student):
    shared.out("xos vo require-totp all")
    try:
        page.context.clear_cookies()
        page.goto("/sign-in")
        sign_in(page, student, PASSWORD)
        codes = totp.generator(base64.b32decode(page.locator("#key").inner_text()))
        inspect(page, "first-factor")
        page.get_by_label("Code of the new key").fill(codes.generate(time.time()).decode())
        page.get_by_label("Your password").fill(PASSWORD)
        press(page, "Sign in")
        expect(page.locator(".who")).to_contain_text(student)
    finally:
        shared.out("xos vo require-totp off")
    assert "one-time code" in Visitor(shared).post("/sign-in", vo="demo", user=student, password=PASSWORD).text


def test_a_sign_in_is_confined_to_its_member_and_ends_when_it_is_revoked(shared, echo):
    bob = Visitor(shared).sign_in("bob")
    assert ORIGIN in shared.out("xos nodes --json")
    assert as_owner(shared, f"ps -o ruid=,suid=,rgid= -p {shared.pid(NODE, 'console')}").split() == [str(FRONT_UID)] * 3
    assert as_owner(shared, "stat -c '%u %a' /run/xtreemos/console/*/http.sock") == f"{FRONT_UID} 600\n"
    pids = as_owner(shared, PROCESSES).split()
    assert len(pids) >= 2, "the search finds the worker and the agent"
    for pid in pids:
        assert as_owner(shared, f"stat -c %U /proc/{pid}").startswith("bob")
        assert "/vo=demo/user=bob/for=console-bob.demo\n" in as_owner(shared, f"grep ^0:: /proc/{pid}/cgroup")
        assert not re.search(r"[=:]/(home|xos)/", as_owner(shared, f"cat /proc/{pid}/environ"))
    job = bob.post("/run", command="env | tee shared-console.txt").headers["Location"].rpartition("/")[2]
    variables = shared.out(f"xos wait {job}; xos logs {job}", user="bob")
    assert "PATH=/home/bob.demo/.local/bin:" in variables
    assert not re.search("PYTHON|/run/xtreemos/console", variables)
    assert bob.get("/files/download?path=home-bob/shared-console.txt").text in variables
    shared.home("n1", "shared-console.txt", "bob").unlink()
    assert "neither imports nor captures" in bob.post("/run", command="true", image="mine").text
    assert "app-echo" not in bob.get("/apps").text
    until(lambda: bob.post("/apps/echo/open").status == 403, "the node of alice's service refuses")
    assert bob.post("/apps/echo/stop").status == 404
    assert bob.get("/", Cookie=bob.cookie[:-4]).status == 401
    assert bob.get("/", Host="other.localhost").status == 403
    assert bob.get("/", Origin="https://other.localhost", **WEBSOCKET).status == 403
    for path in ("/run", "/sign-in", "/sign-out"):
        assert bob.request("POST", path, headers={"Origin": None}).status == 403
    shared.out(f"xos vo revoke {last_sid(shared)}")
    wait_nothing_left(shared)
    until(lambda: bob.get("/").status == 401, "the cookie is void")


def test_a_wrong_password_and_the_owners_rule_start_no_process(shared):
    visitor, rules = Visitor(shared), shared.file(NODE, "/var/lib/xtreemos/node/policy.cedar")
    assert visitor.post("/sign-in", vo="demo", user="bob", password="wrong").status == 403
    until(lambda: any(not one["allowed"] for one in shared.audit(NODE, "console.sign_in")), "the refusal is audited")
    assert visitor.post("/sign-in", vo="unknown", user="bob", password="wrong").status == 404
    assert visitor.post("/sign-in", vo="demo", user="../x").status == 400
    assert "not a mail address" in visitor.post("/sign-in", vo="demo", user="bob@example.org").text
    before = rules.read_text() if rules.exists() else None
    rules.write_text('permit (principal, action, resource);\nforbid (principal, action == Action::"login", resource);\n')
    try:
        answer = visitor.post("/sign-in", vo="demo", user="bob", password=password_of(shared, "bob"))
    finally:
        rules.unlink() if before is None else rules.write_text(before)
    assert (answer.status, "owner" in answer.text) == (403, True), answer.text
    assert not as_owner(shared, PROCESSES)


def test_tokens_reach_only_the_nodes_own_vo_and_a_suspension_ends_the_sign_in(shared):
    visitor = Visitor(shared)
    with member(shared, "gina") as name:
        token = parse_token(json.loads(shared.out(f"xos vo invite {name} --json"))["invite"])
        for change, status in (({"vo": "other"}, 404), ({"ca": bytes(32)}, 404), ({"kind": "join"}, 400), ({"endpoints": ()}, 303)):
            text = msgspec.structs.replace(token, **change).text()
            assert visitor.post("/accept", token=text, password=PASSWORD, again=PASSWORD).status == status
        assert visitor.sign_in(name, PASSWORD).get("/").status == 200
        assert session_keys(shared, name) == 0
        shared.out(f"xos vo suspend {name}")
        wait_nothing_left(shared)


@pytest.mark.parametrize(
    "victim", ["console", *(pytest.param(one, marks=pytest.mark.soak) for one in ("xosd", "worker", "agent", "down"))]
)
def test_no_process_of_a_sign_in_outlives_a_part_of_the_console(shared, victim):
    alice = Visitor(shared).sign_in("alice")
    sid = last_sid(shared)
    assert alice.post("/terminal").status == 303
    until(lambda: "bash" in [row["command"] for row in json.loads(shared.out("xos ps --json"))], "the terminal's shell runs")
    if victim == "down":
        assert not as_owner(shared, f"xos down >&2; {PROCESSES}; xos up >&2")
    else:
        own = sorted(map(int, as_owner(shared, PROCESSES).split()))
        as_owner(shared, f"kill -9 {dict(zip(('worker', 'agent'), own, strict=False)).get(victim) or shared.pid(NODE, victim)}")
    wait_nothing_left(shared)
    alice.wait_served()
    until(lambda: alice.get("/").status == 401, "the cookie is void")
    until(lambda: sid not in shared.out("xos vo sessions --json"), "the session is logged out")


@pytest.mark.soak
def test_the_local_console_opens_an_app_on_its_own_host(shared, browser, echo):
    with running(shared, node=NODE) as console, console.opened(browser, "/apps") as page:
        app, entrance = app_of(console, "echo")
        assert app.get("/", Cookie=console.cookie).status == 401
        assert console.get("/", Cookie=cookie_in(app.get(entrance))).status == 401
        press(page.locator("#app-echo"), "Open")
        expect(page.locator("body")).to_contain_text("Host: localhost:8000")
        page.goto("/apps")
        press(page, "New service")
        page.locator("#new [name=command]").fill("python3 -m http.server")
        page.locator("#new [name=name]").fill("listing")
        inspect(page, "apps-new")
        press(page, "Submit")
        press(page.locator("#app-listing"), "Open")
        expect(page.locator("body")).to_contain_text("Directory listing")
    shared.out("xos services --remove listing")


@pytest.mark.soak
def test_a_new_certificate_is_used_and_without_a_wildcard_apps_show_their_command(shared, echo):
    alice = Visitor(shared)
    make_certificate(shared, wildcard=False)
    try:
        alice.wait_served()
        assert "xos open echo" in alice.sign_in("alice").get("/apps").text
        assert alice.post("/apps/echo/open").status == 400
        alice.post("/sign-out")
    finally:
        make_certificate(shared)
        alice.wait_served()


@pytest.mark.soak
def test_a_stranger_applies_sets_a_password_and_signs_in_with_a_second_factor(shared, page):
    form = json.loads(shared.out("xos vo form add --terms - --for 180d --json", stdin=b"Be <b>kind</b>.\nCite the grid."))
    with member(shared, "hana") as name:
        page.goto(f"/apply#{quote(form['link'])}")
        for label, text in (("User name", name), ("Contact", "room 4"), ("Reason", "my thesis")):
            page.get_by_label(label).fill(text)
        expect(page.locator(".terms")).to_contain_text("<b>kind</b>")
        assert Visitor(shared).post("/apply", token=form["link"], user=name, contact="c", reason="r").status == 400
        page.get_by_label("I accept").check()
        inspect(page, "apply")
        press(page, "Apply")
        link = page.locator("#invitation").inner_text()
        inspect(page, "applied")
        shared.out(f"xos vo approve {parse_token(urlsplit(link).fragment).id} && xos vo form remove {form['id']}")
        page.goto(link)
        for label in ("New password", "Repeat it"):
            page.get_by_label(label).fill(PASSWORD)
        inspect(page, "accept")
        press(page, "Set the password")
        expect(page.get_by_label("User name")).to_have_value(name)
        script = f"export XOS_AGENT_DIR=/tmp/{name}; echo {PASSWORD} | xos login {name}@demo --password-stdin >&2"
        words = shared.inside("n1", "bash", "-c", f"{script}; xos vo totp --password-stdin 2>&1; xos logout")
        with subprocess.Popen(words, env=shared.env, text=True, bufsize=1, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as typing:
            typing.stdin.write(f"{PASSWORD}\n")
            codes = totp.generator(base64.b32decode(typing.stdout.readline().split()[-1]))
            typing.communicate(f"{codes.generate(time.time()).decode()}\n")
        sign_in(page, name, PASSWORD)
        expect(page.locator("#sign-in [role=alert]")).to_contain_text("one-time code")
        page.get_by_label("One-time code").fill(codes.generate(time.time() + totp.STEP_S).decode())
        press(page, "Sign in")
        expect(page.locator(".who")).to_contain_text(name)
    wait_nothing_left(shared)


@pytest.mark.soak
@pytest.mark.skipif(not provider.IS_INSTALLED, reason=provider.NOT_INSTALLED)
def test_a_newcomer_signs_in_with_the_institutes_account(shared, page):
    settings = shared.file("n1", "/var/lib/xtreemos/node/node.json")
    before = settings.read_text()
    with member(shared, "ivo") as name, contextlib.ExitStack() as held:
        shared.file("n1", "/tmp/people.json").write_text(json.dumps({name: {"preferred_username": name}}))
        issuer = held.enter_context(provider.running("/tmp/people.json", shared.inside("n1"), env=shared.env))
        settings.write_text(json.dumps(json.loads(before) | {"private_providers": [issuer]}))
        held.callback(settings.write_text, before)
        shared.out(
            f"xos vo provider add uni --issuer {issuer} --client-id xos --secret-stdin --anybody",
            stdin=f"{provider.SECRET}\r\n".encode(),
        )
        held.callback(shared.out, "xos vo provider remove uni")
        until(lambda: "Sign in with uni" in Visitor(shared).get("/sign-in").text, "the front knows the provider")
        page.goto("/sign-in?vo=demo")
        inspect(page, "sign-in-buttons")
        press(page, "Sign in with uni")
        code, url = page.locator("#user-code").inner_text(), page.get_by_role("link", name="Open your").get_attribute("href")
        inspect(page, "sign-in-provider")
        shared.out(f"{sys.executable} -", user=None, stdin=f"from kits.provider import confirm; confirm{url, name, code}".encode())
        expect(page.locator(".who")).to_contain_text(name)
    wait_nothing_left(shared)


@pytest.mark.soak(case="console-jupyter")
def test_a_cell_runs_in_jupyterlab(shared, browser):
    with contextlib.ExitStack() as held:
        page = held.enter_context(browser.new_context(base_url=ORIGIN, ignore_https_errors=True)).new_page()
        page.set_default_timeout(120_000)
        page.goto("/apps")
        sign_in(page, "alice", password_of(shared, "alice"))
        page.wait_for_url(f"{ORIGIN}/apps")
        inspect(page, "apps-empty")
        press(page, "Start")
        expect(page.locator("#alert")).to_contain_text("pip install")
        for node in ("n1", "n2"):
            shared.out(f"mount --bind {JUPYTERLAB} /opt", user=None, node=node)
            held.callback(shared.out, "umount -l /opt", user=None, node=node)
        held.callback(shared.out, "cd; rm -f .local/bin/jupyter* Untitled*.ipynb; xos services --remove notebook-alice")
        held.callback(shared.kill_all)
        shared.out("mkdir -p ~/.local/bin; cp /opt/bin/jupyter ~/.local/bin")
        press(page, "Start")
        page.locator(".jp-LauncherCard[data-category=Notebook]").first.click()
        page.get_by_text("| Idle").wait_for()
        page.locator(".jp-Cell .cm-content").first.fill("import os; print(6 * 7, os.environ['USER'])")
        page.keyboard.press("Shift+Enter")
        expect(page.locator(".jp-OutputArea-output")).to_contain_text("42 alice")
        page = page.context.new_page()
        page.goto("/apps")
        press(page, "Sign out")
        wait_nothing_left(shared)


@pytest.mark.soak
def test_the_labs_console_opens_from_the_host(grid):
    words = [sys.executable, "-m", "xtreemos.cli", "lab", "console", "--name", grid.name]
    with subprocess.Popen(words, env=grid.env, stdout=subprocess.PIPE, text=True) as process:
        try:
            link = urlsplit(process.stdout.readline().strip())
            headers = {"Host": link.netloc, "Origin": link.geturl(), "Content-Type": "application/x-www-form-urlencoded"}
            with contextlib.closing(http.client.HTTPConnection("127.0.0.1", link.port, timeout=WAIT_S)) as line:
                line.request(
                    "POST", "/sign-in", urlencode({"vo": "demo", "user": "bob", "password": password_of(grid, "bob")}), headers
                )
                with line.getresponse() as answer:
                    assert answer.status == 303
        finally:
            process.terminate()
    assert (process.returncode, grid.pid("n1", "console")) == (0, 0)


@pytest.mark.soak
@pytest.mark.parametrize("how", ["purge", "dissolution"])
def test_the_end_of_a_vo_on_the_node_ends_its_sign_ins(how):
    with own_lab(f"t5-{os.getpid()}-console", "--nodes", "2", "--core", "1") as grid:
        make_certificate(grid)
        as_owner(grid, ON)
        alice = Visitor(grid).sign_in("alice")
        if how == "purge":
            as_owner(grid, "xos leave demo --purge --yes --discard-data")
        else:
            grid.out("xos vo dissolve demo --yes")
            grid.out("xos vo dissolve demo --finish --now --yes", user=None)
        wait_nothing_left(grid)
        alice.wait_served()
        assert alice.get("/").status == 401


MAIL_PASSWORD = "secret-of-the-mail-server"


@pytest.fixture
def mail_server(shared):
    """A mail server on the core node's loopback: (its URL, a function that waits for the mail with a text in a header)."""
    settings, files = shared.file("n1", "/var/lib/xtreemos/node/node.json"), ("/run/mail.pem", "/run/mail.key")
    shared.out(mailbox.certificate_command(*files), user=None)
    words = shared.inside("n1", "python3", "-c", (ROOT / "tests/kits/mailbox.py").read_text(), *files, MAIL_PASSWORD, user=None)
    with subprocess.Popen(words, env=shared.env, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        url, before = f"smtp://127.0.0.1:{json.loads(process.stdout.readline())[1]}", settings.read_text()
        settings.write_text(json.dumps(json.loads(before) | {"private_providers": [url], "provider_ca": files[0]}))
        mails = (email.message_from_string(json.loads(line)["body"], policy=email.policy.default) for line in process.stdout)
        yield url, lambda header, text: next(one for one in mails if text in one[header])
        shared.out("xos vo mail off")
        settings.write_text(before)


@pytest.fixture
def course(shared):
    """Yield the roster of 30 students, as a German spreadsheet saves it, and the user name of the first."""
    first = 2023 * 10**6 + time.time_ns() % 10**6
    names = dict(enumerate(["Jörg <b>Weiß", *(f"Student {number}" for number in range(2, 31))], first))
    rows = "".join(f"{name};{number};u{number}@example.org\r\n" for number, name in names.items())
    yield f"Physik I\r\n\r\nName;Matrikelnr.;E-Mail\r\n{rows}".encode("cp1252"), f"u{first}"
    alice = Visitor(shared).sign_in("alice")
    for path in re.findall(r'action="(/reservations/\w+/end)"', alice.get("/reservations").text):
        assert alice.post(path, user="alice").status == 303
    alice.post("/usage/budgets", holder="physik", each="on", remove="on")
    assert {alice.post(f"/people/u{number}/remove").status for number in names} == {303}


def set_up_class(page, roster):
    """Return the teacher's steps from Home on. Each link and each button is a step."""
    steps = []

    def step(name, role="button"):
        steps.append(name)
        press(page, name, role)

    step("People", "link")
    step("Import a roster", "link")
    page.get_by_label("CSV file").set_input_files({"name": "class.csv", "mimeType": "text/csv", "buffer": roster})
    page.get_by_label("Group").fill("physik")
    inspect(page, "roster")
    step("Preview")
    expect(page.locator("main")).to_contain_text("Jörg <b>Weiß")
    inspect(page, "roster-preview")
    step("Import")
    expect(page.locator("main")).to_contain_text("30 invited, 30 of them by mail")
    inspect(page, "roster-result")
    step("Reservations", "link")
    step("Reserve machines")
    for field, text in {"group": "physik", "machines": "2", "memory": "500M"}.items():
        page.locator(f"#reserve [name={field}]").fill(text)
    step("Reserve")
    expect(page.locator("main")).to_contain_text("You have reserved 2 machines")
    inspect(page, "reservations")
    step("Usage", "link")
    step("Set a budget")
    page.get_by_label("Member or group").fill("physik")
    page.locator("#budget [name=hours]").fill("20")
    page.get_by_label("For each member").check()
    step("Save")
    expect(page.locator("main")).to_contain_text("For each member, monthly")
    return steps


def refused_notification(shared):
    """Return the standard error of a notification whose member has lost the address since the submission."""
    job = shared.out("xos vo person alice --mail alice@example.org >&2; xos sub --notify me -- sleep 600").split()[0]
    (notification,) = (one["job"] for one in json.loads(shared.out("xos ps --json")) if "notification of" in one["command"])
    shared.out(f"xos vo person alice --mail '' && xos kill {job}")
    assert shared.sh(f"xos wait {notification}").returncode == 1
    return shared.sh(f"xos logs {notification}").stderr.decode()


def do_exercise(page, folder):
    """Upload a folder, run its script in the class's reservation, and return the downloaded archive."""
    (folder / "data").mkdir(parents=True)
    (folder / "data/input").write_text("42\n")
    press(page, "Usage", "link")
    expect(page.locator(".cards")).to_contain_text("of 20")
    press(page, "Reservations", "link")
    reservation = page.locator(".card", has_text="Group physik").locator("code").first.inner_text()
    (folder / "run.sh").write_text(
        "#!/bin/bash\n#SBATCH --nodes=2 --mem=200M --time=5 --mail-type=END\nsrun cat data/input >result\necho in $SLURM_JOB_RESERVATION\n"
    )
    press(page, "Files", "link")
    with page.expect_file_chooser() as chooser:
        press(page, "Upload a folder")
    chooser.value.set_files(folder)
    expect(page.locator("#uploaded")).to_have_text("2 of 2 uploaded")
    for name in (folder.name, "run.sh"):
        press(page, name, "link")
    press(page, "Submit")
    page.locator("#submit select[name=reservation]").select_option(reservation)
    inspect(page, "submit")
    press(page, "Submit it")
    expect(page.locator("#summary")).to_contain_text("ended well")
    expect(page.locator("#output-file-1 .output")).to_contain_text(f"in {reservation}")
    expect(page.locator("#children .done")).to_have_count(2)
    inspect(page, "job-parts")
    press(page, "Open its folder", "link")
    with page.expect_download() as download:
        press(page, "Download as ZIP", "link")
    return zipfile.ZipFile(download.value.path())


@pytest.mark.story
@pytest.mark.soak(case="slow-tests")
def test_a_teacher_sets_up_a_class_and_a_student_works_in_the_browser(shared, page, mail_server, course, tmp_path):
    (url, mail_with), (roster, name) = mail_server, course
    shared.out(f"xos vo mail set {url} --from grid@example.org --login grid --console {ORIGIN}", stdin=b"wrong\n")
    page.goto("/")
    with page.expect_navigation():
        sign_in(page, "alice", password_of(shared, "alice"))
    assert len(set_up_class(page, roster)) <= 10
    assert b"has no members" in shared.sh("xos reserve --group pyhsik --time 1m").stderr

    page.goto("/people/-/mail")
    expect(page.locator("#outbox")).to_contain_text("refuses the log-in")
    inspect(page, "mail")
    press(page, "Set the server")
    page.locator("[name=password]").fill(MAIL_PASSWORD)
    with page.expect_navigation():
        press(page, "Save the server")
    link = re.search(r"https://\S+", mail_with("To", name).get_content())[0]
    page.goto("/people?group=physik&q=jörg")
    expect(page.locator("tbody")).to_contain_text(f"{name}@example.org")
    inspect(page, "group")

    page.context.clear_cookies()
    page.goto(link)
    for label in ("New password", "Repeat it"):
        page.get_by_label(label).fill(PASSWORD)
    press(page, "Set the password")
    expect(page.get_by_label("User name")).to_have_value(name)
    sign_in(page, name, PASSWORD)
    with do_exercise(page, tmp_path / "sheet1") as archive:
        assert archive.read("sheet1/result") == b"42\n42\n"
    assert mail_with("Subject", "succeeded")["To"] == f"{name}@example.org"
    assert "already a member" in shared.out("xos vo invite --from - --group physik", stdin=roster)

    script = f"export XOS_AGENT_DIR=/tmp/{name}; echo {PASSWORD} | xos login {name}@demo --password-stdin >&2"
    job = shared.out(f"{script}; xos sub --notify me:fail -- false && xos logout >&2").split()[0]
    assert mail_with("Subject", f"Job {job} failed")["To"] == f"{name}@example.org"
    assert b"xos vo person alice" in shared.sh("xos sub --notify me -- true").stderr
    assert "the mail was not sent" in refused_notification(shared)

    search = "grep -rlsaF -D skip {} /var/lib/xtreemos/node/fabric /var/log/xtreemos; true"
    assert shared.out(search.format(f"{name}@example.org"), user=None)
    assert not shared.out(search.format(f"{name}@example.org"), user=None, node=NODE)
    assert not shared.out(search.format(MAIL_PASSWORD), user=None)
    assert f"{name} is suspended" in shared.out("xos vo suspend physik")
