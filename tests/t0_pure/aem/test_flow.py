"""The file of a flow, what of it is due, and its pictures. Flows over real files are in test_flow_files.py."""

import dataclasses
import os
import subprocess
import tracemalloc
from xml.etree.ElementTree import fromstring

import pytest

from xtreemos import names
from xtreemos.aem.flow import file, notice, picture, plan, survey
from xtreemos.aem.status import JobStatus
from xtreemos.errors import UsageError
from xtreemos.foundation import datemarks, documents
from xtreemos.foundation.documents import BadDocument

TEXT = """memory = "1G"  # für alle
env = { A = "ä b" }

[report]
run = "cat out*"
reads = ["./out0", "out1"]

[fit]
run = ["fit", "a b"]
reads = ["raw", "params"]
makes = "out$XOS_INDEX"
count = 2
memory = "2G"

[fetch]
run = "get"
makes = "raw"

[tidy]
run = "rm raw"
needs = ["report:any", "fetch"]
"""
SITE = survey.Site("key", "/nonexistent/home", lambda _path: True)


def surveyed(data):
    flow = file.read(data, "f")
    return survey.look(flow, {step.name: survey.Setting("/nonexistent/f", {}) for step in flow.steps}, SITE)


SEEN = surveyed(TEXT.encode())
FLOW = SEEN.flow
SAME = {name: dataclasses.replace(files, is_seen=True) for name, files in SEEN.files.items()}


def test_steps_come_behind_what_they_need_and_have_the_options_of_the_flow():
    assert [(step.name, step.needs, step.chosen.label, step.chosen.memory_bytes >> 30) for step in FLOW.steps] == [
        ("fetch", {}, "f:fetch", 1),
        ("fit", {"fetch": "ok"}, "f:fit", 2),
        ("report", {"fit": "ok"}, "f:report", 1),
        ("tidy", {"report": "any", "fetch": "ok"}, "f:tidy", 1),
    ]
    assert {(step.chosen.retry, *step.chosen.env) for step in FLOW.steps} == {(3, "A=ä b")}


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_a_file_from_another_editor_is_the_same_flow(encoding):
    assert surveyed(TEXT.replace("\n", "\r\n").encode(encoding)).flow == SEEN.flow


@pytest.mark.parametrize(
    ("old", "new", "told"),
    [
        ('run = "get"', "run = get", "f:16: this is no TOML"),
        ('run = "get"', 'run = " "', "f:16: step fetch runs nothing"),
        ('run = "get"', 'run = "get\xa0> raw"', "f:16: there is a no-break space"),
        ('run = "get"', "run = 3", "f:16: run is a text"),
        ('run = "get"', 'run = """\n[tidy]\nmemroy = 1"""\nmemroy = 1', "f:19: step fetch has no key 'memroy'; is it memory?"),
        ('"2G"', '"lots"', "f:13: memory: 'lots' is no size"),
        ('"1G"', '"lots"', "f:1: memory: 'lots' is no size"),
        ("count = 2", "count = 0", "f:12: count 0 is not between"),
        ("count = 2", "count = 10000", "f:12: a flow has at most 10000 jobs"),
        ("count = 2", "count = true", "f:12: count is a number"),
        ('"report:any"', '"reprot"', "f:21: there is no step 'reprot'; is it report?"),
        ('run = "get"', 'run = "get"\nneeds = "report"', "steps wait in a circle"),
        ('makes = "raw"', 'makes = "out1"', "f:17: step fit makes out1, too"),
        ('makes = "raw"', 'makes = "/nonexistent/x/../f/out1"', "f:17: step fit makes /nonexistent/x/../f/out1, too"),
        ('makes = "raw"', 'makes = "**/raw"', "f:17: makes takes the wildcards * and ?, but not **"),
        ("count = 2", 'shell = "zsh"', "f:12: a list of arguments runs without a shell"),
        ('run = "get"', 'run = "get"\nshell = 1', "f:17: shell is a program"),
        ("count = 2", "nodes = 2\nspread = true", "f:12: --spread starts programs"),
        ("count = 2", 'gpus = "one"', "f:12: gpus: 'one' is no comparison"),
        ("[tidy]", '["a\\nb"]', "the name of a step"),
        ("env = { A", "env = { XOS_JOB", "f:2: env: XOS_JOB is what the node tells"),
        ("env = {", "steps = 1\nenv = {", "f:2: a flow has no key 'steps'"),
        (TEXT, "", "f:1: a flow has 1 to 500 steps"),
        (TEXT, "a = " + "[" * 5000, "f:1: this is no TOML"),
    ],
    ids=lambda text: text[:20],
)
def test_a_mistake_is_named_by_its_line(old, new, told):
    with pytest.raises(BadDocument) as caught:
        surveyed(TEXT.replace(old, new).encode())
    assert told in caught.value.line()


def test_a_file_that_is_no_text_too_large_or_no_file_is_refused(tmp_path):
    with pytest.raises(BadDocument, match="f:2: this line is no UTF-8"):
        file.read(TEXT.encode("latin-1"), "f")
    (tmp_path / "large").write_bytes(b"#" * (documents.BYTES_MAX + 1))
    subprocess.run(["mkfifo", tmp_path / "pipe"], check=True)
    for name, told in {"large": "larger than 256 KiB", "pipe": "no plain file", "none": "No such file"}.items():
        with pytest.raises(UsageError, match=told):
            documents.read(bytes(tmp_path / name), name)


@pytest.mark.parametrize(
    ("text", "told"),
    [
        ("a" + ".a" * 3000 + "=1", "f:1: this key or number is too long"),  # tomllib alone takes 36 MB, and 10 GB for 60,000 parts
        ('x = """\n\\""""\n[a' + ". 'a' .\"a\"" * 1500 + "]", "f:3: this key or number is too long"),
        ("[a]\nrun = 'true'\ncount = " + "9" * 5000, "f:3: this key or number is too long"),
        ("[a]\nrun = 'true'\ncount = 10000\nmakes = '$XOS_INDEX" + "x" * 5000 + "'", "f:4: the name of a file has at most"),
        ("[a]\nrun = 'true'\ncount = 10000\nreads = [" + "'$XOS_INDEX'," * 21 + "]", "f:4: a flow names at most 200000 files"),
        ("[a]\nrun = 'true'\n[env]\n" + "".join(f"v{at}=1\n" for at in range(1001)), "f:3: env has at most 1000 variables"),
    ],
    ids=lambda text: text[:20],
)
def test_a_limit_is_checked_before_the_work(text, told):
    tracemalloc.start()
    try:
        with pytest.raises(BadDocument, match=told):
            file.read(text.encode(), "f")
        assert tracemalloc.get_traced_memory()[1] < 4 << 20
    finally:
        tracemalloc.stop()


def test_dots_in_texts_and_comments_are_no_keys():
    dots = "a." * 20
    [step] = file.read(f"# {dots}\n[a]\nrun = '''\n{dots}''''\nreads = [\"\\\"{dots}\", '{dots}']".encode(), "f").steps
    assert (step.run, step.reads) == (f"{dots}'", (f'"{dots}', dots))


def tasks(**changes):
    """All has ended well, but for `changes` to the last task of steps."""
    rows = [
        {
            "job": names.task_id(names.array_id(bytes([seq] * 8)), index), "step": ["f", step.name, plan.Plan(FLOW, {}, SAME).digest(step, range(1))], "seq": seq,
            "state": "ended", "exit": {"code": 0}, "node": "n1", **(changes.get(step.name, {}) if index == step.chosen.count - 1 else {}),
        }
        for seq, step in enumerate(FLOW.steps)
        for index in range(step.chosen.count)
    ]  # fmt: skip
    return plan.by_step(FLOW, map(JobStatus.from_wire, rows))


@pytest.mark.parametrize(
    ("known", "files", "due"),
    [
        (tasks(), {}, {}),
        (tasks(tidy={"state": "running", "exit": None}), {}, {}),
        (tasks(fit={"exit": {"code": 1}}), {}, {"fit": [1], "report": [0], "tidy": [0]}),
        (tasks(), {"fit": {"unmade": frozenset({0})}}, {"fit": [0], "report": [0], "tidy": [0]}),
        (tasks(), {"fit": {"common": plan.Inputs(sources="other")}}, {"fit": [0, 1], "report": [0], "tidy": [0]}),
        (tasks(report={"seq": 9}), {}, {"tidy": [0]}),  # a command was cut short
        (tasks() | {"tidy": {}}, {}, {"tidy": [0]}),
    ],
)
def test_what_is_due(known, files, due):
    changed = SAME | {name: dataclasses.replace(SAME[name], **fields) for name, fields in files.items()}
    assert {name: which for name, which in plan.Plan(FLOW, known, changed).due(failed=True).items() if which} == due


@pytest.mark.parametrize(("late_ms", "due"), [(10, []), (100, [0])])
def test_a_task_without_outputs_may_change_its_program_within_a_clock_tick_of_its_assumed_end(late_ms, due):
    known = tasks(tidy={"started_at": 1, "exit": {"code": 0, "ended_at": 3}})
    program = plan.Inputs(changed={frozenset(): plan.Change(7 * 10**9 + late_ms * 10**6, "fit")})
    files = dataclasses.replace(SAME["tidy"], common=program, marks={0: plan.Mark(5 * 10**9, 5 * 10**9)})
    assert plan.Plan(FLOW, known, SAME | {"tidy": files}).due(failed=True)["tidy"] == due


def test_a_machine_without_the_files_takes_no_step_with_inputs_for_done():
    assert plan.Plan(FLOW, tasks(), SEEN.files).due(failed=True) == {"fetch": [], "fit": [0, 1], "report": [0], "tidy": [0]}


def test_more_memory_makes_no_step_due_and_another_command_does():
    for old, new, count in (('"2G"', '"8G"', 0), ('"a b"', '"c"', 4)):
        flow = surveyed(TEXT.replace(old, new).encode()).flow
        assert sum(map(len, plan.Plan(flow, tasks(), SAME).due(failed=True).values())) == count


def test_the_picture_for_a_terminal():
    steps = plan.shown(
        FLOW,
        tasks(fit={"exit": {"code": 1}}, report={"state": "queued", "reason": "waiting: no node matches gpus>0"}),
        {"tidy": [0]},
        0,
    )
    assert picture.lines(steps) == [
        "✓   fetch   done     jaaaaaaaaaaaa  n1",
        "├─✗ fit     failed   jaeaqcaiba     1 failed, 1 done",
        "│ ○ report  waiting  jaibaeaqcaaaa  no node matches gpus>0",
        "·─╯ tidy    due      jambqgaydaaaa",
    ]


@pytest.mark.parametrize(("awaits_turn", "note"), [(True, ""), (False, "in other words")])
def test_a_waiting_step_has_a_note_only_if_something_is_in_its_way(awaits_turn, note):
    known = tasks(report={"state": "queued", "reason": "in other words", "awaits_turn": awaits_turn})
    assert {step.name: step.note for step in plan.shown(FLOW, known, {}, 0)}["report"] == note


def test_text_of_users_stays_text_in_pictures():
    nasty = '</text><script>"&\x1b[2J\x00\n\ufffe'
    steps = [
        plan.Shown(nasty, (), "failed", nasty, ()),
        plan.Shown("b", (nasty,), "due", "", ()),
        plan.Shown("c", (nasty, "b"), "due", "", ()),
    ]
    drawing = fromstring(picture.svg(steps, nasty))
    assert {one.tag.partition("}")[2] for one in drawing.iter()} == {"svg", "title", "rect", "marker", "path", "g", "text"}
    assert (drawing.findtext("{*}g/{*}text"), len(drawing.findall("{*}path"))) == ('</text><script>"&?[2J???', 3)
    assert all(line.isprintable() for line in picture.lines(steps))


def test_text_of_users_is_in_no_header_of_a_mail():
    nasty = "x\r\nBcc: y@example.invalid\r\n=?utf-8?q?=0A?="
    told = notice.notice(
        {"count": 3, "failed": 1, "jobs": [{"job": "jaaaaaaaaaaaa", "text": nasty, "command": nasty}]}, nasty, "demo"
    )
    head = notice.mail(told, "a@example.invalid").as_string().partition("\n\n")[0]
    assert ("Subject: xos: a flow failed in demo\n" in head, "Bcc" in head) == (True, False)


def test_an_output_does_not_count_as_changed_when_the_retry_of_another_step_marks_it(tmp_path):
    (folder := tmp_path / ".xos-copies").mkdir()
    (folder / "raw").write_text("data")
    flow = file.read(TEXT.encode(), "f")
    settings = {step.name: survey.Setting(str(folder), {}) for step in flow.steps}
    before = survey.look(flow, settings, SITE).files["fit"]
    os.utime(folder / "raw", ns=(0, datemarks.mark_of((folder / "raw").stat().st_mtime_ns)))
    assert survey.look(flow, settings, SITE).files["fit"] == before
