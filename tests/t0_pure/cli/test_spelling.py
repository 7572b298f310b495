"""Nothing typed is misread. The cases are generated from the declarations of all commands."""

from __future__ import annotations

import asyncio
import itertools
import os
import sys
import time
from types import SimpleNamespace

import pytest
from typer.main import get_command

from xtreemos.adapters.batch import gridlines, slurm_options
from xtreemos.adapters.batch.options import Chosen
from xtreemos.aem import options
from xtreemos.aem.agent.commands import dispatch, run, since, table
from xtreemos.aem.agent.ghost.ports import Ended, GoTo, Hello
from xtreemos.aem.definition import slurm_names, values
from xtreemos.aem.definition import table as job_options
from xtreemos.aem.shell import catalogue
from xtreemos.cli import __main__ as command_line
from xtreemos.cli.common import option_hints
from xtreemos.cli.fs import backup
from xtreemos.cli.machine import migration, pool, slurm
from xtreemos.cli.vo import commands as vo_commands
from xtreemos.console.pages import run as run_page
from xtreemos.errors import UsageError
from xtreemos.node.lending import terms

JOB, TASK = "jih2k4m6npaaa", "jih2k4m6npaab"
PROGRAM = ["./a", "--mem", "--", "-n", "4"]
VALUES = {
    "--time": "2h",
    "--memory": "8G",
    "--on": "cpus>1",
    "--reservation": "raaaaaaaaaaaa",
    "--folder": "/data",
    "--files": "a:ro",
    "--share": "vo",
    "--signal": "USR1",
    "--begin": "2020-01-01",
    "--since": "2020-01-01",
    "--after": JOB,
    "--state": "running",
}
TIMES = {
    "90s": 90,
    "1h30m": 5400,
    "90min": 5400,
    "2hours": 7200,
    "1day30sec": 86430,
    "1d2h3m4s": 93784,
    "90:30": 5430,
    "1:30:00": 5400,
    "2-12": 216000,
    "1-2:30": 95400,
    "1-0:0:1": 86401,
}
WITH_PROGRAM = ["run", "sub"]


def value_for(name, action):
    """Return the words of a valid value."""
    if action.nargs == 0:
        return []
    is_number = action.metavar in ("N", "S", "PORT", "N[:EXPR]") or "TIME" in str(action.metavar)
    return [VALUES.get(name) or next(iter(action.choices or ()), "2" if is_number else "abc")]


def declared(command):
    """Return the name, the action and a value of each option."""
    actions = table.COMMANDS[command].parser().names.actions
    return [(name, one, value_for(one.option_strings[-1], one)) for name, one in actions.items() if one.dest != "help"]


def outcome(command, words):
    """Return what a command makes of options, before it judges their combination."""
    row = table.COMMANDS[command]
    if row.takes_program:
        typed, argv, _ = options.split(row.parser(), [*words, *PROGRAM])
        assert argv == PROGRAM, words
        return row.parser().parse_args([word for one in typed for word in one.words()])
    needed = [one for one in row.parser()._actions if not one.option_strings and one.nargs in (None, "+")]
    return row.parser().parse_args([*(next(iter(one.choices or [JOB])) for one in needed), *words])


def refusal(command, words):
    with pytest.raises(UsageError) as caught:
        table.COMMANDS[command].parse(words)
    return caught.value


def typos(name):
    """Return a long name with two letters swapped, with one doubled, and with one dash."""
    return {name[:-2] + name[-1] + name[-2], name + name[-1], name[1:]} - {name}


def walk(command, words):
    yield words, command
    for name, one in getattr(command, "commands", {}).items():
        yield from walk(one, f"{words} {name}")


@pytest.fixture(scope="module")
def typer_commands():
    found = dict(walk(get_command(command_line.app), "xos"))
    return {words: one for words, one in found.items() if words.removeprefix("xos ") not in table.COMMANDS}


@pytest.mark.parametrize("command", table.COMMANDS)
def test_every_abbreviation_means_its_option_or_is_refused_as_ambiguous(command):
    names = table.COMMANDS[command].parser().names
    for name, _action, value in declared(command):
        for short in (name[:length] for length in range(3, len(name) + 1)):
            meant = names.matches(short)
            if len(meant) > 1:
                assert "ambiguous" in refusal(command, [short, *value]).message
            elif meant == [name]:
                expected = outcome(command, [name, *value])
                assert outcome(command, [short, *value]) == outcome(command, ["=".join([short, *value])]) == expected
            else:
                assert sum(one.startswith(short) for one in names.actions) > 1


@pytest.mark.parametrize("command", table.COMMANDS)
def test_every_short_option_takes_its_value_in_a_cluster_and_attached(command):
    shorts = [(name, value) for name, _action, value in declared(command) if len(name) == 2]
    for (first, none), (last, value) in itertools.product([("-", []), *shorts], shorts):
        if not none and first + last[1] + "".join(value) not in ("-no", "-on"):
            expected = outcome(command, [*[first] * (first != "-"), last, *value])
            assert outcome(command, [first + last[1], *value]) == expected
            assert outcome(command, ["".join([first + last[1], *value])]) == expected


@pytest.mark.parametrize("command", WITH_PROGRAM)
def test_an_optional_value_is_never_the_program(command):
    for name, action, _value in declared(command):
        if action.nargs == "?":
            assert vars(outcome(command, [name[:-1]])) == {action.dest: action.const}
            assert "10w is no value" in refusal(command, [name, "10w", "--", "./a"]).message


def test_again_and_after_are_recognised_by_their_abbreviations():
    assert options.parse("sub", ["--ag", JOB, "--mem", "2G", TASK]) == options.parse("sub", ["--again", "--memory=2G", JOB, TASK])
    job = options.parse("sub", ["--af", JOB, TASK, "--cpu", "2", "./a"])
    assert (job.after, job.cpus, job.argv) == ([f"{JOB},{TASK}"], 2, ["./a"])
    assert options.parse("sub", ["--show-as=--again", "./a", "--mem", "2G"]).argv == ["./a", "--mem", "2G"]


@pytest.mark.parametrize("command", table.COMMANDS)
def test_an_abbreviated_vo_chooses_the_agent(command):
    if table.COMMANDS[command].parser().names.matches("--v") == ["--vo"]:
        assert dispatch.choose(["xos", command, "--v", "other", "x"], "demo") == GoTo("other")
    assert dispatch.choose(["xos", command, "--", "--v", "other"], "demo") is None
    with pytest.raises(UsageError, match="--json stands before the command"):
        table.split_command(["xos", "--json", command])


@pytest.mark.parametrize("command", WITH_PROGRAM)
def test_a_value_behind_a_switch_is_refused_and_can_still_be_a_program(command):
    for name, _action, value in declared(command):
        if not value and name != "--again":
            for word in ("4", "1:30:00", "8G"):
                assert f"{word} follows" in refusal(command, [name, word, "--", "./a"]).message
    assert "--nodes N" in refusal(command, ["-n", "4", "./a"]).hint
    assert "--time 90m" in refusal(command, ["-t", "90", "--", "./a"]).hint
    for argv in (["7z", "--", "a"], ["2to3", "--", "a"], ["git", "--", "4"]):
        assert options.parse(command, ["-n", *argv]).argv == argv
    assert options.parse(command, ["-n", "--", "4", "--", "a"]).argv == ["4", "--", "a"]


@pytest.mark.parametrize("words", ["-9 JOB", "JOB -9", "--vo demo -9 JOB", "JOB -sKILL"])
def test_a_signal_is_never_taken_for_a_job(words):
    order = table.COMMANDS["kill"].parse(words.split())
    assert (order.signal, order.jobs) == (9, ("JOB",))


@pytest.mark.parametrize("command", table.COMMANDS)
def test_every_mistyped_option_of_the_agent_gets_its_preferred_name(command):
    parser = table.COMMANDS[command].parser()
    hidden = {name for name, action, _value in declared(command) if action.help == options.HIDDEN}
    for name, _action, _value in declared(command):
        for typo in typos(name) if len(name) > 4 else ():
            if not parser.names.matches(typo) and not slurm_names.find(typo, parser.prog):
                with pytest.raises(UsageError) as caught:
                    outcome(command, [typo])
                suggested = set(caught.value.hint.rstrip("?").split())
                assert parser.names.preferred(name) in suggested - hidden, (typo, caught.value.line())
                assert not suggested & hidden


def test_every_mistyped_option_of_typer_gets_its_preferred_name(typer_commands):
    for words, command in typer_commands.items():
        longs = [[name for name in one.opts if name.startswith("--")] for one in command.params if not one.hidden]
        for names in longs:
            for typo in {typo for name in names for typo in typos(name)} - {name for other in longs for name in other}:
                reported = typo if typo.startswith("--") else typo[:2]
                suggested = set(option_hints.suggestion(SimpleNamespace(command=command), reported, [typo]).rstrip("?").split())
                assert names[0] in suggested, (words, typo)
                assert suggested.isdisjoint(alias for other in longs for alias in other[1:])


def test_typer_prints_the_suggestion_in_place_of_its_own(monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["xos", "fs", "mkvol", "v", "--copie", "2"])
    with pytest.raises(SystemExit, match="2"):
        command_line.run()
    assert capsys.readouterr().err == "xos: no such option: --copie; did you mean --replicas?\n"


@pytest.mark.parametrize("command", WITH_PROGRAM)
def test_every_name_of_slurm_is_accepted_as_ours_or_names_ours(command):
    names = options.parser(command).names
    for name in (name for row in slurm_names.ROWS for name in row.names.split() if name not in names.actions):
        row = slurm_names.find(name, names.command)
        assert not row.ours or (row.ours in row.advice and row.ours in job_options.BY_FLAG)
        if row.same is not None and row.ours in names.actions:
            value = ["1:30:00" if row.ours == "--time" else "2"] * bool(row.same)
            assert outcome(command, [name, *value]) == outcome(command, [row.ours, *value])
        if row.same != "" or row.ours not in names.actions:
            assert refusal(command, [name, "1,2", "--", "./a"]).hint.endswith(row.advice)
    assert {"run": "--each", "sub": "--nodes N"}[command] in refusal(command, ["-N", "2-4", "./a"]).hint


def test_slurms_letters_mean_nothing_to_a_command_that_books_nothing():
    assert refusal("restart", ["-w", "n2", "ID"]).hint == "see `xos restart --help`"


@pytest.mark.parametrize(("text", "seconds"), TIMES.items())
def test_every_duration_of_the_agent_takes_every_form(text, seconds):
    tried = set()
    for command in table.COMMANDS:
        for name, action, _value in declared(command):
            if ("TIME" in str(action.metavar) or action.metavar == "S") and action.type and name not in ("--since", "--begin"):
                assert getattr(outcome(command, [name, text]), action.dest) in (seconds, (False, seconds))
                tried.add(f"{command} {name}")
    assert tried >= {"run --time", "sub --keep", "change --time", "reserve --time", "attr --for", "top -d"}


@pytest.mark.parametrize(("text", "seconds"), TIMES.items())
def test_every_duration_of_typer_takes_every_form(typer_commands, text, seconds):
    readers = {
        "up idle_after": terms._idle_s,
        "join idle": slurm._idle_s,
        **dict.fromkeys(("down within", "pause within", "leave within"), migration.seconds_of),
        **dict.fromkeys(("set idle", "set start_timeout", "set remove_after"), lambda text: pool._seconds("idle_s", text)),
        "backup time_limit": backup._seconds,
        "add duration": lambda text: since.term_s(text, 0),
        **dict.fromkeys(("token life", "invite life"), lambda text: since.life_s(text, 0)),
        **dict.fromkeys(("token session", "invite remove_after", "defaults time", "defaults every"), values.duration_s),
        **{
            f"{name} time": vo_commands.parse_duration
            for name in ("lost-after", "keep", "checkpoint-every", "chain-lifetime", "half-life", "preempt")
        },
    }
    found = {
        f"{words.split()[-1]} {one.name}"
        for words, command in typer_commands.items()
        for one in command.params
        if "TIME" in (one.metavar or "").split("|") and one.opts[0] not in ("--at", "--since", "--until")
    }
    assert found == readers.keys()
    for name in ("add duration", "token life", "invite life") * (text == "2-12"):  # people also write the end of these as a date
        with pytest.raises(UsageError, match="could mean a date"):
            readers.pop(name)(text)
    assert {read(text) for read in readers.values()} == {seconds}
    assert text[-1].isalpha() or slurm_options.time_s(text) == seconds


@pytest.mark.parametrize("text", ["", "h", "1h30", "30m1h", "1:2:3:4", "1-", "-1", "1:30m", "1h 30m"])
def test_an_unclear_duration_is_refused(text):
    assert "is no duration" in refusal("sub", [f"--time={text}", "./a"]).message


def test_where_a_date_may_stand_a_clock_is_no_duration():
    now = time.time()
    for read in (values.begin_at, lambda text: since.ahead_at(text, now), lambda text: since.end_at(text, now)):
        assert [time.localtime(read(text))[3:6] for text in ("18:00", "1:30:05")] == [(18, 0, 0), (1, 30, 5)]
        assert [read(text) - now for text in ("1h30m", "1-2:30")] == pytest.approx([5400, 95400], abs=60)
        for text in ("2031-01", "25:00"):
            with pytest.raises(UsageError):
                read(text)
    assert since.since_at("1h30m", now) == now - 5400
    assert "is no time" in refusal("ps", ["--since", "18:00"]).message


@pytest.mark.parametrize("command", table.COMMANDS)
def test_only_a_terminal_is_told_the_unit_of_every_bare_number(command):
    parser = table.COMMANDS[command].parser()
    for name, action, _value in declared(command):
        unit = {"TIME": "seconds", "[+]TIME": "seconds", "SIZE": "bytes"}.get(action.metavar)
        told = [line.partition(";")[0] for line in parser.advice([name, "90"], {}, on_terminal=True)]
        assert told == ([f"{parser.names.preferred(name)} 90 counts as {unit}"] if unit else [])
        assert parser.advice([name, "90"], {}, on_terminal=False) == parser.advice([name, "90m"], {}, on_terminal=True) == []


@pytest.mark.parametrize("is_terminal", [False, True])
def test_typer_tells_only_a_terminal_the_unit(typer_commands, monkeypatch, capsys, is_terminal):
    monkeypatch.setattr(os, "isatty", lambda _descriptor: is_terminal)
    for words, command in typer_commands.items():
        for one in command.params:
            context = command_line.WithOurHelp(command, info_name=words)
            context.params = {one.name: "90"}
            context.invoke(lambda: None)
            has_unit = bool({"TIME", "SIZE"} & set((one.metavar or "").strip("[]").split("|")))
            needs_unit = (words, one.opts[0]) in option_hints._NEED_UNIT
            assert (" 90 counts as " in capsys.readouterr().err) == (is_terminal and has_unit and not needs_unit), (words, one.name)


def heard(line, *, is_terminal=False, env=()):
    """Return the standard error of a command line whose submission the agent refuses."""

    async def refuse(*_args, **_named):
        raise UsageError("refused")

    async def launch():
        hello = Hello(tuple(line.encode().split()), env=env, isatty=(False, False, is_terminal))
        started = await dispatch.launch(SimpleNamespace(own_job=None, run=refuse, submit=refuse), hello)
        text = getattr(started, "err", b"")
        while hasattr(started, "read") and not isinstance(event := await started.read(), Ended):
            text += event.data
        return text.decode()

    return asyncio.run(launch()).removesuffix("xos: refused\n")


@pytest.mark.parametrize("command", WITH_PROGRAM)
def test_the_agent_prints_its_advice_even_before_an_error(command):
    line = f"xos {command} --mem 4000 ./a --time 90"
    assert heard(line, is_terminal=True) == "xos: --memory 4000 counts as bytes; write 4000M for megabytes\n"
    assert heard(line) == ""
    assert "--output FILE" in heard(f"xos {command} -e job.err ./a")
    assert "--output FILE" in heard(f"xos {command} -e err ./a", is_terminal=True)
    assert heard(f"xos {command} -e err ./a") == heard(f"xos {command} -e UNSET -e no_proxy ./a", is_terminal=True) == ""
    assert heard(f"xos {command} -e job.err -e UNSET -e A=b.c ./a", env=(b"job.err=1",)) == ""
    assert "--output FILE" in refusal(command, ["-e", "/tmp/job.err", "./a"]).message


def test_a_foreground_job_carries_its_advice():
    assert options.with_advice(run.parse(["./a"]), ["one", "two"]).remark == "one; two"


def test_a_line_of_a_batch_script_takes_the_abbreviations_of_xos_sub():
    names, taken = options.parser("sub").names, {one.shown: one for one in job_options.OPTIONS if one.in_scripts == "yes"}
    for short in {name[:length] for name in names.actions for length in range(3, len(name) + 1)}:
        meant = [taken.get(names.preferred(name)) for name in names.matches(short)]
        if len(meant) == 1 and meant[0]:
            line = f"#XOS {short} {'a==1' * bool(meant[0].metavar)}"
            assert list(gridlines.options_in(line, "s.sh", Chosen([], []), "")) == [meant[0].key], "see gridlines.SHORTEST"
        else:
            with pytest.raises(UsageError, match=r"is not possible|its own form"):
                gridlines.options_in(f"#XOS {short}", "s.sh", Chosen([], []), "")


def test_the_console_and_catalogues_pass_on_names_that_every_release_knows():
    assert run_page._other_options("--checkp 1h -N 2") == ["--keep", "1h", "--nodes", "2"]
    assert catalogue._line(["far", "cc", "--mem", "2G", "-c2"], "mine", 1)["cc"].options == ("--memory", "2G", "--cpus=2")
