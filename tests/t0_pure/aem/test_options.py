"""The words of `xos run`, what a job may be, and which parts of a caller go with it."""

import asyncio
import resource
from pathlib import Path
from types import SimpleNamespace

import pytest

from xtreemos.aem.agent.api import JobsApi
from xtreemos.aem.agent.commands.dispatch import choose, wanted_grid
from xtreemos.aem.agent.commands.listings import ps_table
from xtreemos.aem.agent.commands.table import split_command
from xtreemos.aem.agent.ghost.ports import GoTo, Hello, NotMine
from xtreemos.aem.agent.runs.control.status_query import combine
from xtreemos.aem.agent.runs.submission.description import environment
from xtreemos.aem.jobspec import (
    BadSpec,
    JobSpec,
    Winsize,
    card_variables,
    carried_env,
    carried_limits,
    core_variables,
    from_wire,
    to_wire,
)
from xtreemos.aem.options import HelpWanted, duration_s, parse, size_bytes
from xtreemos.aem.status import JobStatus
from xtreemos.errors import UsageError, XosError
from xtreemos.node.jobs.sandbox import JOB_PATH, search_path
from xtreemos.vo.records.grid_file import OtherGrid, check_same_grid

JOB = "jabcdefghijkl"


@pytest.mark.parametrize(
    ("words", "argv"),
    [
        (["ls", "-l"], ["ls", "-l"]),
        (["--", "ls", "-l"], ["ls", "-l"]),
        (["ls", "--", "x"], ["ls", "--", "x"]),
        (["--cpus", "2", "--", "bash", "-c", "echo -- hi"], ["bash", "-c", "echo -- hi"]),
        (["--retry", "--", "x"], ["x"]),
        (["x", "--cpus", "3"], ["x", "--cpus", "3"]),
        (["--", "--weird"], ["--weird"]),
    ],
)
def test_everything_from_the_program_on_is_the_programs(words, argv):
    assert parse("run", words).argv == argv


@pytest.mark.parametrize(
    "words",
    [
        [],
        ["--"],
        ["--cpus", "x", "ls"],
        ["--memory", "2Q", "ls"],
        ["--time", "1y", "ls"],
        ["--on", "cpus>=", "ls"],
        ["--env", "1A=2", "ls"],
        ["--nope", "ls"],
    ],
)
def test_words_that_are_off_are_a_usage_error_and_never_an_exit(words):
    with pytest.raises(UsageError) as caught:
        parse("run", words)
    assert caught.value.exit_code == 2
    assert "\n" not in caught.value.line()


def test_help_is_an_answer():
    with pytest.raises(HelpWanted, match="Run a program"):
        parse("run", ["--help"])


T0, T1, OTHER = "jih2k4m6npaaa", "jih2k4m6npaab", "jzzzzzzzzzaaa"


@pytest.mark.parametrize(
    ("words", "after", "argv"),
    [
        ([T0, T1, "--", "echo", "hi"], [f"{T0},{T1}"], ["echo", "hi"]),
        ([T0, T1, "echo", "hi"], [f"{T0},{T1}"], ["echo", "hi"]),
        ([f"{T0}\n{T1}", "echo"], [f"{T0},{T1}"], ["echo"]),
        ([T0, OTHER, "--env", "A=1", "-o", "out", "--", "echo"], [f"{T0},{OTHER}"], ["echo"]),
        ([OTHER, T0, f"{T1}:any", "--", "echo"], [f"{OTHER},{T0}:any,{T1}:any"], ["echo"]),
        ([T0, T1, "--after", T0, T1, "echo"], [f"{T0},{T1}"] * 2, ["echo"]),
        ([f"{T0},{T1}:any", "echo"], [f"{T0},{T1}:any"], ["echo"]),
        ([T0, "jupyterlaunch", "--port", "1"], [T0], ["jupyterlaunch", "--port", "1"]),
        ([T0, T1, "jupyterlaunch", "a", "--", "b"], [f"{T0},{T1}"], ["jupyterlaunch", "a", "--", "b"]),
        ([T0, "--", T1, "--", "a"], [T0], [T1, "--", "a"]),
    ],
)
def test_after_takes_the_ids_that_an_array_has_printed(words, after, argv):
    for spelling in (["--after", *words], [f"--after={words[0]}", *words[1:]]):
        chosen = parse("sub", spelling)
        assert (chosen.after, chosen.argv) == (after, argv)


def test_only_a_detached_job_waits_for_others():
    assert parse("sub", ["--after", "a", "--after", "b:any", "--always", "prog", "--after", "c"]).after == ["a", "b:any"]
    with pytest.raises(UsageError, match="--after"):
        parse("run", ["--after=a", "prog"])


@pytest.mark.parametrize(("text", "seconds"), [("90", 90), ("1.5m", 90), ("2h", 7200), ("1d", 86400), ("500ms", 0.5)])
def test_durations(text, seconds):
    assert duration_s(text) == seconds


def test_sizes_are_binary():
    assert size_bytes("2G") == 2 << 30


@pytest.mark.parametrize(
    ("argv", "expected"),
    [
        (["xos", "run", "ls"], ("run", ["ls"])),
        (["/a/b/xos", "--grid", "/g", "--vo", "v", "run", "ls"], ("run", ["ls"])),
        (["xps", "-a"], ("ps", ["-a"])),
        (["gcc", "-O2", "x.c"], ("run", ["--", "gcc", "-O2", "x.c"])),
    ],
)
def test_a_command_line_is_split_by_its_name(argv, expected):
    command, words = split_command(argv)
    assert (command.name, words) == expected


@pytest.mark.parametrize(
    ("argv", "expected"),
    [
        (["xos", "run", "ls"], None),
        (["xos", "--vo", "demo", "run", "ls"], None),
        (["xos", "--vo", "other", "run", "ls"], GoTo("other")),
        (["xos", "run", "--vo", "other", "--", "ls"], GoTo("other")),
        (["xos", "run", "ls", "--vo", "other"], None),  # the program's own words
        (["xos", "ps", "--vo", "other"], GoTo("other")),
        (["xps", "--vo", "other"], GoTo("other")),
        (["gcc", "--vo", "other"], None),
        (["xos", "--vo=other", "ps"], GoTo("other")),
        (["xos", "--grid", "/g", "ps"], None),  # it knows which grid it is of
        (["xos", "--grid", "/g", "--help"], NotMine()),
        (["xos", "--vo", "other", "ps", "--help"], None),  # help needs no session in that VO
        (["xos", "--vo", "other", "run", "ls", "--help"], GoTo("other")),
        (["xos", "--vo", "other", "ps", "--", "--help"], GoTo("other")),
    ],
)
def test_the_named_vos_agent_answers(argv, expected):
    assert choose(argv, "demo") == expected


@pytest.mark.parametrize(
    ("argv", "env", "expected"),
    [
        (["xos", "--grid", "/g", "ps"], b"XOS_GRID=/h", "/g"),
        (["xos", "--grid=g", "ps"], b"", "/home/g"),
        (["xos", "run", "--", "ls", "--grid", "/g"], b"XOS_GRID=/h", "/h"),
        (["gcc", "--grid", "/g"], b"XOS_GRID=", None),
    ],
)
def test_a_command_names_its_grid_by_option_or_environment(argv, env, expected):
    hello = Hello(tuple(word.encode() for word in argv), env=(env,), cwd=b"/home")
    assert wanted_grid(hello) == (expected and Path(expected))


def test_a_session_is_of_the_grid_in_its_folder_however_that_is_written(tmp_path):
    (tmp_path / "link").symlink_to(tmp_path)
    check_same_grid("demo", tmp_path, tmp_path / "link")
    with pytest.raises(OtherGrid):
        check_same_grid("demo", tmp_path, tmp_path / "other")


def test_a_command_line_without_a_command_is_refused():
    for argv in (["xos"], ["xos", "--vo", "v"], ["xos", "up"]):
        with pytest.raises(UsageError):
            split_command(argv)


def test_a_spec_survives_the_wire():
    spec = JobSpec(
        job=JOB, vo="demo", user="alice", argv=["a", "é", "\0\xff"], env={"A": "b"}, tty=Winsize(3, 4), rlimits={"CPU": (1, -1)}, retry=2
    )
    assert from_wire(to_wire(spec)) == spec


@pytest.mark.parametrize(
    "change",
    [
        {"job": "../../x"}, {"job": JOB + "x"}, {"vo": "a b"}, {"user": "root"}, {"user": "-rf"}, {"argv": []}, {"argv": [""]}, {"argv": ["a\0b"]},
        {"argv": "ls"}, {"env": {"A=B": "c"}}, {"env": {"A": "b\0"}}, {"cpus": -1}, {"cpus": 1e9}, {"memory_bytes": 5}, {"wall_s": 0}, {"umask": 0o7777},
        {"retry": -1}, {"node": "a/b"}, {"argv": ["x" * 200_000]}, {"env": {"A": "x" * 300_000}},
    ],
)  # fmt: skip
def test_a_job_that_cannot_be_is_refused_when_it_arrives(change):
    wire = {"job": JOB, "vo": "demo", "user": "alice", "argv": ["ls"], **change}
    with pytest.raises(XosError) as caught:
        from_wire(wire)
    assert caught.value.definite


def test_spec_of_the_wrong_shape_is_refused():
    for wire in (None, [], {"job": JOB}, "x"):
        with pytest.raises(BadSpec):
            from_wire(wire)


def test_environment_goes_along_without_what_is_unsafe_or_the_far_sides_own():
    env = {
        "LANG": "C",
        "LD_PRELOAD": "x",
        "LD_LIBRARY_PATH": "x",
        "SSH_AUTH_SOCK": "x",
        "HOME": "/root",
        "PATH": "/x",
        "BASH_FUNC_a%%": "() {}",
        "TERM": "xterm",
    }
    assert carried_env({"LC_CTYPE": "UTF-8", "CHARSET": "UTF-8"}) == {"LC_CTYPE": "C.UTF-8", "CHARSET": "UTF-8"}
    assert carried_env(env) == {"LANG": "C", "TERM": "xterm", "BASH_FUNC_a%%": "() {}"}


def test_a_named_variable_holds_and_one_that_its_caller_lacks_is_not_set():
    wanted = ["HOME=/x", "LD_LIBRARY_PATH", "NOT_THERE", "A=1=2"]
    env, named = environment(wanted, {"LD_LIBRARY_PATH": "/lib", "PATH": "/home/a.v/bin:/bin", "HOME": "/h", "B": "2"})
    assert env == {"HOME": "/x", "LD_LIBRARY_PATH": "/lib", "A": "1=2", "PATH": "/home/a.v/bin:/bin", "B": "2"}
    assert named == ["HOME", "LD_LIBRARY_PATH", "A"]


@pytest.mark.parametrize("words", [["--env", "XOS_JOB=x"], ["--env", "XOS_NODE"], ["--env", "PWD=/x"], ["--count", "2", "--env", "XOS_INDEX=1"]])
def test_what_the_node_says_itself_cannot_be_set(words):
    with pytest.raises(UsageError, match=words[-1].partition("=")[0]):
        parse("sub", [*words, "x"])


def test_workers_share_the_cores_and_a_child_job_inherits_neither_number():
    told = core_variables("8") | card_variables(4, 8)
    assert (told["PET_NPROC_PER_NODE"], told["OMP_NUM_THREADS"], told["XOS_CPUS"]) == ("4", "2", "8")
    assert (card_variables(4, 2)["OMP_NUM_THREADS"], card_variables(2, 0), card_variables(0, 8)) == ("1", {"PET_NPROC_PER_NODE": "2"}, {})
    assert carried_env(told | {"XOS_GPUS": "a,b,c,d"}) == {}
    assert carried_env(told | {"XOS_GPUS": "a,b,c,d", "OMP_NUM_THREADS": "3"}) == {"OMP_NUM_THREADS": "3"}
    assert carried_env({"PET_NPROC_PER_NODE": "2"}) == {"PET_NPROC_PER_NODE": "2"}


def test_folders_of_path_that_every_node_has_come_first_in_their_order():
    path = "/home/a.v/venv/bin:/usr/games:/xos/v/tools:.::/home/a.vx/bin:/home/a.v/bin:/xosbin"
    assert search_path(path, "a", "v") == f"/home/a.v/venv/bin:/xos/v/tools:/home/a.v/bin:{JOB_PATH}"
    assert search_path("", "a", "v") == JOB_PATH
    installed = search_path("/usr/local/bin:/opt/x/bin:/usr/bin:/opt/y", "a", "v", (), ("/usr", "/opt"))
    assert installed == f"/usr/local/bin:/opt/x/bin:{JOB_PATH}:/opt/y"


def test_limits_that_are_not_the_default_go_along():
    rows = [(2**64 - 1, 2**64 - 1)] * 16
    rows[resource.RLIMIT_CPU] = (10, 2**64 - 1)
    rows[resource.RLIMIT_NPROC] = (5, 5)
    assert carried_limits(tuple(rows)) == {"CPU": (10, -1), "CORE": (-1, -1), "STACK": (-1, -1)}


@pytest.mark.parametrize(
    ("record", "code"), [({"code": 3}, 3), ({"code": None, "signal": 9}, 137), ({"code": None, "signal": None}, 75)]
)
def test_exit_records_become_what_a_shell_shows(record, code):
    assert JobStatus(job=JOB, exit=record).shell_code == code


@pytest.mark.parametrize("order", [(1, 2), (2, 1)])
def test_a_job_that_was_started_again_is_told_as_its_last_attempt_whichever_node_answers_first(order):
    ends = {1: {"code": None, "signal": 9}, 2: {"code": 7}}
    [status] = combine([], [JobStatus.from_wire({"job": JOB, "attempt": attempt, "exit": ends[attempt]}) for attempt in order])
    assert status.exit == {"code": 7}


def test_listing_is_cut_at_the_terminals_width():
    row = JobStatus(job=JOB, node="n1", state="running", command="x" * 300)
    assert max(len(line) for line in ps_table([row], 80).splitlines()) == 80
    assert "x" * 300 in ps_table([row], None)


@pytest.mark.parametrize(
    ("name", "checkpoint"), [("jabcdefghi.1", "jabcdefghiaab"), ("cabcdefghijkl", "cabcdefghijkl"), ("1053_2", "id of 1053_2")]
)
def test_restart_takes_a_task_by_its_index_and_a_batch_job_by_its_number(name, checkpoint):
    api = SimpleNamespace(_finder=SimpleNamespace(id_of=lambda name: asyncio.sleep(0, f"id of {name}")))
    assert asyncio.run(JobsApi.checkpoint_named(api, name)) == checkpoint


def test_an_error_names_an_option_as_the_help_does():
    with pytest.raises(UsageError, match="argument --checkpoint-every: 'soon'"):
        parse("sub", ["--keep=soon", "--", "true"])
