"""The console's pages for files, on real volumes: tasks in a browser, and refusals without one."""

from __future__ import annotations

import contextlib
import hashlib
import html
import http.client
import json
import os
import re
import time
import zipfile
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlencode

import pytest
from playwright.sync_api import expect

from kits.console import chromium, inspect, press, running
from kits.grid import LABS, until
from xtreemos.console import guards
from xtreemos.console.files.uploads import PIECE_BYTES

pytestmark = pytest.mark.root

VOLUME = "console-files"
TOP = f"/xos/demo/{VOLUME}"
PLOT = '<svg xmlns="http://www.w3.org/2000/svg" width="400" height="200"><circle cx="200" cy="100" r="80" fill="teal"/></svg>'


@contextlib.contextmanager
def without_the_mount(grid):
    """Root of n1 has no account of the grid, like the user of a laptop."""
    own = f"XOS_AGENT_DIR=/tmp/console-{time.time_ns()}"
    password = json.loads((LABS / grid.name / "users.json").read_text())["alice"]
    grid.out(f"{own} xos login --password-stdin alice@demo", user=None, stdin=f"{password}\n".encode())
    try:
        with running(grid, None, "n1", own) as one:
            yield one
    finally:
        grid.out(f"{own} xos logout", user=None)


@pytest.fixture(scope="module", params=[running, pytest.param(without_the_mount, marks=pytest.mark.soak)])
def console(grid, request):
    with request.param(grid) as one:
        assert one.post("/files/volumes", name=VOLUME, quota="1").status == 303
        yield one
    grid.out(f"xos fs rmvol {VOLUME} --force --yes")


@pytest.fixture(scope="module")
def browser(grid):
    with chromium(grid) as one:
        yield one


def at(path, action="", **more):
    return f"/files{action and '/'}{action}?{urlencode({'path': f'{VOLUME}/{path}', **more})}"


def sh(console, script, **how):
    return console.grid.out(f"set -e; cd {TOP}; {script}", **how)


def retype(page, text):
    page.locator(".CodeMirror").click()
    page.keyboard.press("Control+a")
    page.keyboard.type(text)


def digest(data):
    return hashlib.sha256(data).hexdigest()


@pytest.mark.story
def test_a_file_is_edited_restored_renamed_and_deleted(console, browser):
    sh(console, rf"mkdir -p work/data; cd work; printf '\r\n</textarea>\r\n' >run.sh; chmod 750 run.sh; echo '{PLOT}' >plot.svg")
    with console.opened(browser, at("work")) as page:
        expect(page.get_by_role("link", name="Run here")).to_have_attribute("href", f"/run?cwd={TOP}/work")
        press(page, "Snapshots", "link")
        press(page, "Take a snapshot")
        expect(page.get_by_text("Took the snapshot")).to_be_visible()
        inspect(page, "snapshots")
        page.goto(at("work/plot.svg"))
        expect(page.get_by_alt_text("Preview")).to_have_js_property("naturalWidth", 400)
        page.goto(at("work/run.sh"))
        inspect(page, "file")
        press(page, "Edit", "link")
        page.wait_for_url(re.compile("/edit"))
        expect(page.locator("[name=text]")).to_have_value("\n</textarea>\n")
        retype(page, "\nä\nb")
        page.keyboard.press("Control+s")
        press(page, "Edit", "link")
        page.wait_for_url(re.compile("/edit"))
        retype(page, "echo mine\n")
        expect(page.locator(".cm-builtin")).to_have_text("echo")
        assert sh(console, "stat -c %a work/run.sh; cat work/run.sh; echo theirs >work/run.sh") == "750\n\r\nä\r\nb"
        press(page, "Save")
        expect(page.locator("#editor [role=alert]")).to_contain_text("was not overwritten")
        inspect(page, "editor")
        page.get_by_label("another name").fill("mine.sh")
        press(page, "Save")
        expect(page.get_by_text("Saved mine.sh")).to_be_visible()
        page.goto(at("work/run.sh", "snapshots"))
        page.locator("a.row").first.click()
        press(page, "Restore")
        expect(page.get_by_text("is kept as run.sh.replaced-")).to_be_visible()
        press(page, "Rename")
        page.get_by_label("New name").fill("data/")
        press(page, "Rename it")
        expect(page.get_by_text("Renamed")).to_be_visible()
        assert sh(console, "cd work; cat data/run.sh run.sh.* mine.sh") == "\r\n</textarea>\r\ntheirs\necho mine\r\n"
        page.goto(at("work/data"))
        press(page, "Delete")
        press(page, "Delete it")
        expect(page.get_by_text("Deleted data")).to_be_visible()
        expect(page.locator("#listing a.row")).to_have_count(3)


@pytest.mark.integrity
@pytest.mark.soak(case="slow-tests")
def test_an_upload_resumes_in_another_console_and_asks_before_it_replaces(grid, console, browser, tmp_path):
    (source := tmp_path / "data.bin").write_bytes(data := os.urandom(2 * PIECE_BYTES + 5))
    assert console.post(at("", "new-folder"), name="up").status == 303
    with running(grid) as first:
        token = json.loads(first.post(at("up", "upload/begin", name="data.bin", size=len(data))).body)["token"]
        assert (
            first.request("POST", at("up", "upload/piece", name="data.bin", token=token, offset=0), data[:PIECE_BYTES]).status
            == 200
        )
    with console.opened(browser, at("up")) as page:
        expect(page.get_by_text("2.0 MiB of 4.0 MiB")).to_be_visible()
        sent = []
        page.on("request", lambda request: sent.extend(re.findall(r"offset=(\d+)&digest=$", request.url)))
        page.route(re.compile(f"offset={2 * PIECE_BYTES}"), lambda route: route.abort(), times=1)
        page.locator("#chosen").set_input_files(source)
        expect(page.locator("#listing a.row")).to_have_text("data.bin")
        assert [int(offset) // PIECE_BYTES for offset in sent] == [1, 2, 2]
        dropped = page.evaluate_handle(
            "() => { const d = new DataTransfer(); d.items.add(new File(['new'], 'data.bin')); return d }"
        )
        page.dispatch_event("main", "drop", {"dataTransfer": dropped})
        expect(page.get_by_text("A file of that name exists")).to_be_visible()
        inspect(page, "folder")
        assert console.get(at("up/data.bin", "download")).body == data
        press(page, "Replace")
        expect(page.locator("#listing")).to_contain_text("3 B")
    assert sh(console, "ls -A up; cat up/data.bin") == "data.bin\nnew"


def test_a_folder_is_uploaded_sorted_copied_moved_and_downloaded(console, browser, tmp_path):
    (tmp_path / "course/data").mkdir(parents=True)
    for name, text in {"a.txt": "a", "run.sh": "echo ran", "data/ä": "deep"}.items():
        (tmp_path / "course" / name).write_text(text)
    with console.opened(browser, at("")) as page:
        page.locator("#chosen-folder").set_input_files(tmp_path / "course")
        expect(page.locator("#uploaded")).to_have_text("3 of 3 uploaded")
        (tmp_path / "course/empty").mkdir()
        dragged, mouse = {"items": [], "files": [f"{tmp_path}/course"], "dragOperationsMask": 1}, page.context.new_cdp_session(page)
        for step in ("dragEnter", "dragOver", "drop"):
            mouse.send("Input.dispatchDragEvent", {"type": step, "x": 600, "y": 40, "data": dragged})
        expect(page.locator("#uploaded")).to_have_text("1 of 4 uploaded, 3 not replaced")
        press(page, "Replace all")
        expect(page.locator("#uploaded")).to_have_text("4 of 4 uploaded")
        page.goto(at("course/run.sh"))
        press(page, "Make executable")
        expect(page.get_by_text("is now executable")).to_be_visible()
        press(page, "course", "link")
        press(page, "Size", "link")
        expect(page.locator("#listing a.row")).to_have_text(["run.sh", "a.txt", "empty", "data"])
        for name in ("run.sh", "data"):
            press(page, f"Select {name}", "checkbox")
        expect(page.locator("[data-opens=delete]")).to_be_disabled()
        inspect(page, "selection")
        press(page, "Copy")
        press(page, "Copy them")
        expect(page.get_by_text("Copied 2 items")).to_be_visible()
        press(page, "Select run-copy.sh", "checkbox")
        press(page, "Move")
        page.get_by_label("Move to").fill("data-copy")
        press(page, "Move them")
        expect(page.get_by_text("Moved 1 item")).to_be_visible()
        assert sh(console, "course/data-copy/run-copy.sh") == "ran\n"
        asked = {"selected": f"{VOLUME}/course/data-copy", "to": "~"}
        assert [console.post(at("course", f"selected/{how}"), **asked).status for how in ("move", "copy", "copy")] == [
            400,
            303,
            409,
        ]
        assert sh(console, "cat ~/data-copy/ä; rm -r ~/data-copy") == "deep"
        press(page, "Select all on this page", "checkbox")
        with page.expect_download() as download:
            press(page, "Download")
        with zipfile.ZipFile(download.value.path()) as archive:
            assert (len(archive.namelist()), archive.read("data-copy/ä")) == (8, b"deep")
        press(page, "Delete the selected entries")
        press(page, "Delete them")
        expect(page.get_by_text("This folder is empty")).to_be_visible()


def test_an_archive_that_fails_halfway_breaks_its_connection(console):
    sh(console, "mkdir half; head -c 24M /dev/urandom >half/a; echo last >half/z")  # more than the sockets can buffer
    with contextlib.closing(http.client.HTTPConnection(console.host)) as line:
        line.sock = console.connect()
        line.request("GET", at("half", "zip"), headers={"Cookie": console.cookie})
        with line.getresponse() as answer:
            sh(console, "rm -r half")
            with pytest.raises((http.client.IncompleteRead, ConnectionResetError)):
                answer.read()


def test_the_console_opens_nothing_outside_a_volume(console):
    outside = sh(
        console, "d=$(mktemp -d); echo secret >$d/f; mkdir in; ln -s $d in/out; ln -s $d/f in/link; mkfifo in/fifo; echo $d"
    ).strip()
    for path in ("in/out/f", "in/link", "in/fifo", f"../../..{outside}/f", f"%2e%2e/%2e%2e/%2e%2e{outside}/f", "in/%00"):
        assert "secret" not in console.get(at(path)).text
        for answer in (
            console.get(at(path, "download")),
            console.get(at(path, "edit")),
            console.post(at(path, "edit"), text="x", digest=digest(b"secret\n")),
            console.post(at(path, "share"), name="bob", level="read", way="on"),
        ):
            assert answer.status in (400, 403), (path, answer.text)
    for answer in (
        console.post(at("in/out", "new-file"), name="g"),
        console.post(at("in", "new-folder"), name="out/g"),
        console.post(at("in/out/f", "delete")),
        console.post(at("", "delete")),
        console.post(at("", "selected/delete"), selected=VOLUME),
        console.get(at("in/out/f", "zip")),
        console.post(at("in/link", "executable"), on="1"),
        console.post(at("in/out", "selected/copy"), selected=f"{VOLUME}/in/out/f", to=TOP),
        *(console.post(at("in", "selected/copy"), selected=f"{VOLUME}/in/link", to=to) for to in ("out", outside)),
        console.post(at("in", "upload/folder", name="../g")),
        console.post(at("in/fifo", "rename"), name="out/g"),
        console.post(at("in/fifo", "rename"), name=f"{outside}/g"),
        console.post(at("in/out", "upload/begin", name="g", size=0)),
        console.post(at("in", "upload/begin", name="link", size=0)),
    ):
        assert answer.status in (400, 403), answer.text
    assert console.post(at("in/fifo", "rename"), name="link").status == 409
    assert console.post(at("in", "delete")).status == 303
    assert sh(console, f"cat {outside}/*; rm -r {outside}") == "secret\n"


def test_names_and_contents_of_files_never_become_pages(console):
    sh(console, r"""mkdir odd; cd odd; for n in $'M\xfcller' $'a\r\nb' '<i>".html' '%41 +#?&'; do echo '<i>text' >"$n"; done""")
    listing = console.get(at("odd")).text
    links = [html.unescape(link) for link in re.findall(r'class="row entry" href="([^"]*)"', listing)]
    assert len(links) == 4
    for link in links:
        assert "<i>" not in listing + (preview := console.get(link).text)
        assert "&lt;i&gt;text" in preview
        answer = console.get(link.replace("/files?", "/files/download?"))
        assert (answer.text, answer.headers["Content-Security-Policy"]) == ("<i>text\n", guards.CONTENT_POLICY)
        assert answer.headers["Content-Disposition"].startswith("attachment")


def test_folders_are_paged_and_downloads_have_ranges(console):
    sh(console, "mkdir many; cd many; touch f{100..159}; printf 0123456789 >f100")
    assert [console.get(at("many", **more)).text.count("row entry") for more in ({}, {"page": 2}, {"q": "F159"})] == [50, 10, 1]
    url = at("many/f100", "download")
    tag = console.request("HEAD", url).headers["ETag"]
    for asked, status, text in (
        ("2-4", 206, "234"),
        ("-2", 206, "89"),
        ("8-99", 206, "89"),
        ("10-", 416, ""),
        ("x", 200, "0123456789"),
    ):
        answer = console.get(url, **{"Range": f"bytes={asked}", "If-Range": tag})
        assert (answer.status, answer.text) == (status, text)
    assert console.post(at("many/f100", "edit"), text="abcdefghij", digest=digest(b"0123456789")).status == 303
    assert console.get(url, **{"Range": "bytes=5-", "If-Range": tag}).text == "abcdefghij"
    assert console.get(at("many/f101", "download"))[::2] == (200, b"")


def test_another_member_gets_only_what_the_console_has_shared(grid, console):
    sh(console, "umask 077; mkdir team; echo plan >team/plan; echo private >private")
    change = {"text": "better plan\n", "digest": digest(b"plan\n")}
    with running(grid, "bob") as bob:
        assert console.post(at("team", "share"), name="no-such-member", level="read").status == 404
        assert "cannot enter" in console.post(at("team", "share"), name="bob", level="read").text
        assert bob.get(at("team/plan", "download")).status == 403
        assert console.post(at("team", "share"), name="bob", level="read", way="on").status == 303
        assert bob.get(f"/files/download?path={TOP}/team/plan").text == "plan\n"
        assert not re.search("Upload|Delete|Share|Edit", bob.get(at("team")).text + bob.get(at("team/plan")).text)
        for answer in (
            bob.get(at("")),
            bob.post("/files/share?path=home-bob", name="alice", level="read"),
            bob.get(at("private", "download")),
            bob.get(at("private", "zip")),
            bob.post(at("team/plan", "executable"), on="1"),
            bob.post(at("team", "selected/delete"), selected=f"{VOLUME}/team/plan"),
            bob.post(at("team/plan", "edit"), **change),
            bob.post(at("team/plan", "delete")),
            bob.post(at("team", "share"), name="bob", level="write"),
            bob.post(at("team", "upload/begin", name="x", size=1)),
            bob.post(at("", "snapshots")),
        ):
            assert answer.status == 403, answer.text
        assert console.post(at("team", "share"), name="bob@demo", level="write").status == 303
        assert bob.post(at("team/plan", "edit"), **change).status == 303
        token = json.loads(bob.post(at("team", "upload/begin", name="bobs", size=0)).body)["token"]
        assert [bob.post(at("team", "upload/finish", name="bobs", token=token)).status for _ in range(2)] == [200, 200]
        assert sh(console, "test -O team/plan; echo more >>team/bobs; cat team/plan") == "better plan\n"
        (key,) = re.findall(r'name="name" value="(\d+:\d+)"', console.get(at("team")).text)
        assert console.post(at("", "share"), name=key, level="none").status == 303
        assert bob.get(at("team/plan", "download")).status == 403


def test_an_account_without_the_mount_works_on_files_through_a_job(grid):
    grid.out("echo first >~/from-afar")
    with without_the_mount(grid) as laptop:
        path = "?path=home-alice/from-afar"
        assert "from-afar" in laptop.get("/files?q=afar").text
        assert laptop.post(f"/files/edit{path}", text="second", digest=digest(b"first\n")).status == 303
        assert laptop.get(f"/files/download{path}").text == grid.out("cat ~/from-afar") == "second"
        assert laptop.post("/files/selected/copy", selected="home-alice/from-afar").status == 303
        assert grid.out("cat ~/from-afar-copy; rm ~/from-afar-copy") == "second"
        assert laptop.get(f"/files/zip{path}").body.startswith(b"PK")
        assert laptop.post(f"/files/delete{path}").status == 303
        assert laptop.get(f"/files{path}").status == 404


@pytest.mark.soak
def test_a_folder_is_shared_with_a_group_and_restored(grid, console, browser):
    grid.out("xos vo group bob readers")
    try:
        until(lambda: grid.sh("getent group readers.demo").returncode == 0, "the group is known")
        sh(console, "mkdir -m 700 class; ln -s ~ home")
        assert 'href="/files?path=home-alice">Open its target' in console.get(at("home")).text
        with console.opened(browser) as page:
            press(page, "Files", "link")
            press(page, "Snapshots", "link")
            page.wait_for_url(re.compile("snapshots"))
            inspect(page, "snapshots-empty")
            page.goto("/files/volumes")
            inspect(page, "volumes-mounted")
            page.get_by_label("Open a path").fill(f"{TOP}/class")
            page.keyboard.press("Enter")
            press(page, "Share")
            page.get_by_label("Member or group").fill("readers")
            page.get_by_label("pass through").check()
            inspect(page, "share")
            press(page, "Share it")
            expect(page.get_by_text("Group readers")).to_be_visible()
            inspect(page, "folder-empty")
        assert console.post(at("class", "new-file"), name="notes").status == 303
        assert console.post(at("class/notes", "edit"), text="hello", digest=digest(b"")).status == 303
        assert console.post(at("", "snapshots"), name="whole").status == 303
        assert console.post(at(".snapshots/whole/class", "delete")).status == 403
        assert console.post(at("class", "delete")).status == 303
        assert console.post(at(".snapshots/whole/class", "restore")).status == 303
        assert console.post(at("", "remove-snapshot"), name="whole").status == 303
        assert sh(console, "cat class/notes; test ! -w class/notes", user="bob", node="n2") == "hello"
    finally:
        grid.out("xos vo group bob --none")


@pytest.mark.soak
def test_a_full_quota_loses_no_text_and_an_upload_goes_on_afterwards(grid, console):
    sh(
        console,
        f"mkdir full; echo old | tee full/one >full/two; ln full/two full/three; sync full/*; xos fs quota {VOLUME} --bytes 1K",
    )
    try:
        until(lambda: grid.sh(f"head -c 100K /dev/zero >{TOP}/probe").returncode, "the quota applies")
        for name in ("one", "two"):
            assert "quota" in console.post(at(f"full/{name}", "edit"), text="x" * 400_000, digest=digest(b"old\n")).text
        assert sh(console, "ls -A full | wc -l; cat full/*") == "3\n" + "old\n" * 3
        token = json.loads(console.post(at("full", "upload/begin", name="big", size=PIECE_BYTES)).body)["token"]
        piece = at("full", "upload/piece", name="big", token=token, offset=0), os.urandom(PIECE_BYTES)
        assert "quota" in console.request("POST", *piece).text
    finally:
        grid.out(f"xos fs quota {VOLUME} --bytes 1G")
    until(lambda: console.request("POST", *piece).status == 200, "the quota is raised")
    assert console.post(at("full", "upload/finish", name="big", token=token)).status == 200
    assert sh(console, "sha256sum full/big", node="n2").startswith(digest(piece[1]))


@pytest.mark.soak
def test_a_large_folder_is_listed_and_other_pages_answer_while_the_mount_hangs(grid, console):
    sh(console, "mkdir large; cd large; seq 10000 | xargs touch; setfacl -m u:bob.demo:x .")
    assert "more than 10,000" in console.post(at("large", "share"), name="bob", level="read", way="on").text
    assert console.post(at("large", "share"), name="bob", level="none").status == 303
    assert "bob" not in sh(console, "getfacl large")
    for number in (1, 1, 100, 200):
        began_s = time.monotonic()
        assert f"Page {number} of 200" in console.get(at("large", page=number)).text
        print(f"page {number}: {time.monotonic() - began_s:.3f} s")
    with ThreadPoolExecutor(1) as thread:
        pid = until(lambda: grid.pid("n1", "mount.demo"))
        grid.out(f"kill -STOP {pid}", user=None)
        try:
            waiting = thread.submit(console.post, at("large", "new-folder"), name="late")
            assert {console.get("/run").status for _ in range(20)} == {200}
            assert not waiting.done()
        finally:
            grid.out(f"kill -CONT {pid}", user=None)
        assert waiting.result().status == 303
