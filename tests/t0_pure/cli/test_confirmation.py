"""A command that cannot be undone asks first on a terminal. Scripts are not asked.

The commands read and write a real pseudo-terminal. Whatever would change something is replaced by a stand-in that ends the command.
"""

from __future__ import annotations

import contextlib
import importlib
import io
import os
import re
import sys
import termios
from types import SimpleNamespace
from typing import NamedTuple

import pytest
from typer.main import get_command

from xtreemos.cli.__main__ import app, run


class Row(NamedTuple):
    command: str
    arguments: str
    loss: str
    """Words of the question."""
    is_required: bool = False
    """A script needs --yes, as it did in the releases."""


IRREVERSIBLE = (
    Row("vo remove", "dave", "sessions and jobs of dave"),
    Row("vo erase", "dave", "home, checkpoints and images of dave", is_required=True),
    Row("vo dissolve", "demo --finish", "all its files", is_required=True),
    Row("vo node remove", "n2", "only replica"),
    Row("vo personal remove", "box_dave", "jobs on box_dave"),
    Row("vo provider remove", "uni", "can no longer log in"),
    Row("vo form remove", "f1", "link of form f1"),
    Row("vo temporary", "--end course", "volume is deleted"),
    Row("fs rmvol", "full --force", "with 2 files", is_required=True),
    Row("fs rmvol", "empty", "snapshots will be deleted"),
    Row("fs snapshot", "full monday --remove", "snapshot monday"),
    Row("fs snapshots", "full --nights 0", "nightly snapshots"),
    Row("fs snapshots", "full --nights -1", "nightly snapshots"),
    Row("fs rmbackups", "full --from /vault --keep-daily 1", "backups of volume full"),
    Row("core restore", "--from /vault --replace", "changes since the backup"),
    Row("image remove", "solver", "Remove solver"),
    Row("topics drop", "sim archive", "pending messages"),
    Row("site remove", "lyon --force", "its volumes"),
    Row("site replace", "lyon n2 n3", "forgets its jobs"),
    Row("personal remove", "", "jobs and their logs", is_required=True),
    Row("leave", "demo --purge", "everything of VO demo", is_required=True),
    Row("leave", "--user", "job output"),
    Row("lab down", "--name trial", "of lab trial will"),
    Row("lab down", "--all", "of lab other and lab trial"),
    Row("lab remove", "laptop", "files on the laptop"),
)
HARMLESS = (
    "vo personal remove tokenid",
    "fs snapshot full monday",
    "fs snapshots full --nights 30",
    "fs rmbackups full --from /vault --keep-daily 1 --dry-run",
    "core restore --from /vault --trial",
    "lab down --name absent",
)
"""Other uses of those commands."""
CONSENTS = {"join", "vo invite", "vo approve"}
"""These have --yes for another reason."""
REVERSIBLE = {
    "folder remove": "folder add",
    "pool remove": "pool set",
    "cluster remove": "cluster join",
    "cluster leave": "cluster join",
    "cluster dissolve": "cluster join",
}
"""Commands that only sound final, each with the command that undoes it."""
CHANGING = (
    "cli.common.context.admin_call",
    "cli.image._store",
    "durable.drop",
    "lab.lab.down",
    "lab.lab.down_all",
    "lab.lab.remove",
    "node.backup.repository.load",
    "node.personal.grid.remove",
    "node.rootless.life.leave",
)


class Changed(BaseException):
    """The command has begun its change."""


def change(*_args, **_options):
    raise Changed


async def agent_call(_method, params, **_options):
    match params.get("method"):
        case "volstat":
            return [{"files_used": 1 if params["params"]["name"] == "empty" else 3, "bytes_used": 10}]
        case "snapshots":
            return {"nights": 7, "snapshots": [{"nightly": True}]}
    raise Changed


async def ask_files(_vo, method, **params):
    return await agent_call("files", {"method": method, "params": params})


@pytest.fixture
def xos(monkeypatch, tmp_path):
    """Return a function that runs a line, and returns "changed" or the exit code, and the text on standard error."""
    for name in ("HOME", "XOS_AGENT_DIR", "XOS_GRID", "XOS_NODE_DIR"):
        monkeypatch.setenv(name, str(tmp_path))
    stand_ins = dict.fromkeys(CHANGING, change) | {
        "cli.common.context.agent_call": agent_call,
        "cli.common.context.need_root": lambda: None,
        "cli.fs.commands._ask": ask_files,
        "cli.fs.snapshots.ask": ask_files,
        "cli.fs.backup._chosen": lambda _vo, volume, **_all: ("demo", volume),
        "cli.machine.purge.leave_and_purge": lambda _vo, prepare, **_how: change(prepare()),
        "cli.topics._choose_session": lambda: None,
        "lab.store.names": lambda: ["other", "trial"],
        "node.config.load_node": lambda _paths: SimpleNamespace(vos=()),
        "node.personal.state.Places.load": lambda _self: None,
        "node.rootless.life.load": lambda _paths: (SimpleNamespace(name="box_dave", vos=()), SimpleNamespace(slurm=None)),
    }
    for name in ("cli.machine.rootless", "cli.machine.purge", "node.personal.grid", "lab.lab"):
        importlib.import_module(f"xtreemos.{name}")  # a module that is first imported later could keep a stand-in
    for name, stand_in in stand_ins.items():
        monkeypatch.setattr(f"xtreemos.{name}", stand_in)

    def type_line(line, keys="n\n", *, terminal=("stdin", "stderr"), in_script=False):
        master, slave = os.openpty()
        modes = termios.tcgetattr(slave)
        modes[3] &= ~termios.ECHO  # the echo would arrive at any place in the output
        termios.tcsetattr(slave, termios.TCSANOW, modes)
        with open(master, "r+b", buffering=0) as window, monkeypatch.context() as patch:
            with open(slave, encoding="utf-8") as stdin, open(os.dup(slave), "w", encoding="utf-8") as stderr:
                captured = io.StringIO()
                patch.setattr(os, "getpgrp", os.getppid if in_script else os.getpid)
                patch.setattr(sys, "argv", ["xos", *line.split()])
                patch.setattr(sys, "stdin", stdin if "stdin" in terminal else io.StringIO(keys))
                patch.setattr(sys, "stderr", stderr if "stderr" in terminal else captured)
                window.write(keys.encode())
                with pytest.raises((SystemExit, Changed)) as end:
                    run()
            shown = b""
            with contextlib.suppress(OSError):  # Linux reports the end of a terminal's output as EIO
                while more := window.read(4096):
                    shown += more
        return "changed" if end.type is Changed else end.value.code, shown.decode() + captured.getvalue()

    return type_line


@pytest.mark.parametrize("row", IRREVERSIBLE, ids=lambda row: f"{row.command} {row.arguments}")
def test_an_irreversible_command_asks_a_person_and_no_script(xos, row):
    line = f"{row.command} {row.arguments}"
    outcome, shown = xos(line, "n\n")
    assert outcome == 2
    assert re.search(rf"{row.loss}.*\? \[y/N\] xos: nothing was changed", shown), shown
    assert xos(line, "y\n")[0] == "changed"
    for option in ("--yes", "-y"):
        assert xos(f"{line} {option}")[0] == "changed"
    outcome, shown = xos(line, "y\n" if row.is_required else "n\n", terminal=("stderr",))
    assert (outcome, "--yes" in shown) == ((2, True) if row.is_required else ("changed", False))
    assert "[y/N]" not in shown


@pytest.mark.parametrize("line", HARMLESS)
def test_a_harmless_use_is_not_asked_about(xos, line):
    assert xos(line)[0] == "changed"


@pytest.mark.parametrize(("keys", "outcome"), [("\n", 2), ("\x04", 2), ("yep\n", 2), (" YES\n", "changed")])
def test_only_yes_is_consent(xos, keys, outcome):
    assert xos("vo remove dave", keys)[0] == outcome


def test_a_script_that_has_inherited_the_terminal_is_not_asked(xos):
    assert xos("vo remove dave", in_script=True) == ("changed", "")


def test_a_program_that_captures_the_errors_is_not_asked(xos):
    assert xos("vo remove dave", terminal=("stdin",))[0] == "changed"


def leaves(command, words):
    if not hasattr(command, "commands"):
        yield " ".join(words), command
    for name, one in getattr(command, "commands", {}).items():
        if not one.hidden:
            yield from leaves(one, [*words, name])


def test_the_table_has_every_command_that_asks_or_sounds_final():
    commands = dict(leaves(get_command(app), []))
    listed = {row.command for row in IRREVERSIBLE}
    asking = {words for words, one in commands.items() if any(option.opts == ["--yes", "-y"] for option in one.params)}
    assert asking == listed | CONSENTS
    final = {words for words in commands if re.search(r"\b(remove|rm\w*|drop|erase|dissolve|delete|purge|leave)$", words)}
    assert final - listed == REVERSIBLE.keys()
    assert set(REVERSIBLE.values()) <= commands.keys()
