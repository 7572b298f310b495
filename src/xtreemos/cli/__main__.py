"""`xos`: one file per group of commands; this one only puts them together, and imports only the file of the command that is named.

The C front (native/ghost.c) answers `run`, `ps` and the like through the session's agent without starting Python; they come here
only if there is no agent, the package was built without a C compiler, or somebody asks for help.
"""

from __future__ import annotations

import copy
import gc
import os
import signal
import sys

if __name__ == "__main__" and signal.getsignal(signal.SIGINT) is signal.default_int_handler:
    # Until all is loaded Ctrl-C just ends us: Python's exception would be printed, or be lost in one of its own callbacks.
    signal.signal(signal.SIGINT, signal.SIG_DFL)

if __name__ == "__main__" and "_XOS_COMPLETE" in os.environ:
    from xtreemos.cli.completion import protocols  # somebody has pressed Tab, and waits

    sys.exit(protocols.main())

if __name__ == "__main__" and sys.argv[1:2] == ["pub"] and len(sys.argv) > 3 and not {"-h", "--help", "--durable"} & set(sys.argv):
    from xtreemos import topics  # scripts publish often, and what follows takes longer to load than that

    if not os.environ.get("XOS_GRID") and "://" not in sys.argv[2] and topics.is_open():
        sys.exit(topics.command("xos", sys.argv[1:]))

if __name__ == "__main__" and sys.argv[1:2] == ["batch"] and sys.argv[2:] and sys.argv[2] not in ("-h", "--help"):
    from xtreemos.adapters.batch import commands  # programs call them every few seconds

    sys.exit(commands.main(sys.argv[2:]))

if __name__ == "__main__":
    gc.disable()  # loading modules leaves next to no garbage, but would start many collections

import functools
import importlib
import re
from collections.abc import Iterable
from typing import Annotated, Any, Final, NoReturn

import typer
from typer.core import TyperGroup
from typer.exceptions import TyperException
from typer.main import get_command, get_command_name

from xtreemos import __version__, urls
from xtreemos.aem.agent.commands import table
from xtreemos.cli import agent_commands
from xtreemos.cli.common import context
from xtreemos.errors import UsageError, XosError
from xtreemos.foundation import stdout, terminal_text
from xtreemos.foundation.paths import GRID_FILES
from xtreemos.foundation.synonyms import SYNONYMS, VERBS
from xtreemos.foundation.tools import as_client_only

_ANY_OPTIONS: Final = {"ignore_unknown_options": True}  # for `pub` and `event`, -5 is a value
COMMANDS: Final[dict[str, tuple[str, str, str] | None]] = {
    "up": ("machine.node", "up", table.MACHINE),
    "down": ("machine.node", "down", table.MACHINE),
    "status": ("machine.node", "status", table.MACHINE),
    "join": ("machine.node", "join", table.MACHINE),
    "leave": ("machine.node", "leave", table.MACHINE),
    "personal": ("machine.personal", "app", table.MACHINE),
    "install-tools": ("machine.install_tools", "install_tools", table.MACHINE),
    "trust": ("machine.migration", "trust", table.MACHINE),
    "pause": ("machine.migration", "pause", table.MACHINE),
    "balance": ("machine.migration", "balance", table.MACHINE),
    "login": ("session", "login", table.ACCOUNT),
    "logout": ("session", "logout", table.ACCOUNT),
    "usage": ("usage", "usage", table.ACCOUNT),
    "console": ("console", "console", table.ACCOUNT),
    **dict.fromkeys(table.COMMANDS),
    "shell": ("shell", "shell", table.JOBS),
    "batch": ("batch", "batch", table.JOBS),
    "event": ("event", "event", table.JOBS),
    "pub": ("topics", "pub", table.SERVICES),
    "topic": ("topics", "topic", table.SERVICES),
    "topics": ("topics", "app", table.SERVICES),
    "image": ("image", "app", table.JOBS),
    "fs": ("fs.commands", "app", table.FILES),
    "health": ("health", "health", table.ADMINISTRATION),
    "vo": ("vo.commands", "app", table.ADMINISTRATION),
    "folder": ("machine.folder", "app", table.MACHINE),
    "account": ("machine.account", "app", table.MACHINE),
    "cluster": ("machine.cluster", "app", table.MACHINE),
    "core": ("machine.core", "app", table.ADMINISTRATION),
    "pool": ("machine.pool", "app", table.ADMINISTRATION),
    "site": ("site", "app", table.ADMINISTRATION),
    "lab": ("lab", "app", table.ADMINISTRATION),
    "completion": ("completion.command", "completion", table.HELP),
}
"""By name, in the order of the help: the module, its function or group, and the section. None marks a command of the agent."""
_PARSING: Final[dict[str, dict[str, Any]]] = {
    "shell": {"context_settings": _ANY_OPTIONS | {"allow_interspersed_args": False}},
    "batch": {"context_settings": _ANY_OPTIONS | {"allow_extra_args": True}, "add_help_option": False},
    "event": {"context_settings": _ANY_OPTIONS},
    "pub": {"context_settings": _ANY_OPTIONS},
}


class WithOurHelp(typer.Context):
    """The context of every command. It replaces typer's help by the format that the agent's commands have, too."""

    def get_help(self) -> str:
        if self.parent is None and not self.meta["complete_help"]:
            from xtreemos.helptext.overview import FIRST_SCREEN

            return FIRST_SCREEN.rstrip()
        from xtreemos.cli import help_pages

        return help_pages.text_of(self.command, self.command_path, complete=self.meta["complete_help"]).rstrip()

    def invoke(self, callback: Any, /, *args: Any, **kwargs: Any) -> Any:
        if os.isatty(2) and any(self.params.values()):
            from xtreemos.cli.common import option_hints

            for line in option_hints.unit_notes(self):
                print(f"xos: {line}", file=sys.stderr)
        return super().invoke(callback, *args, **kwargs)


def _resolve_command(group: Any, ctx: Any, args: list[str]) -> Any:
    """Find a group's subcommand as typer does, but answer an unknown name ourselves: typer would suggest hidden names, too."""
    if group.get_command(ctx, args[0]) is None and not ctx.resilient_parsing:
        from xtreemos.cli import help_pages

        raise help_pages.no_such_command(group, ctx.command_path, args[0], args[1:])
    return type(group).resolve_command(group, ctx, args)


class TopLevel(TyperGroup):
    """The top-level group, which gives all commands their context, and all groups their answer to an unknown name."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        commands: list[Any] = [self]
        for command in commands:
            command.context_class = WithOurHelp
            if hasattr(command, "commands"):
                command.resolve_command = functools.partial(_resolve_command, command)
                commands += command.commands.values()

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        ctx.meta["complete_help"] = "--help" in args
        return super().parse_args(ctx, args)


def _resume_collection() -> None:
    """Turn the garbage collector on again. What has been loaded is left out of its work, which also shortens the exit."""
    if not gc.isenabled():
        gc.freeze()
        gc.enable()


def _version(wanted: bool) -> None:
    if wanted:
        print(f"xos {__version__}")
        raise typer.Exit


def main(
    grid: Annotated[
        str | None, typer.Option("--grid", metavar="DIR", help="The grid's folder, in place of XOS_GRID or the default.")
    ] = None,
    vo: Annotated[str | None, typer.Option("--vo", metavar="VO", help="The VO, if you are logged in to several.")] = None,
    version: Annotated[bool, typer.Option("--version", callback=_version, is_eager=True, help="Print the version.")] = False,
) -> None:
    """Options before the subcommand."""
    del version
    _resume_collection()  # not earlier: typer imports pydantic while it parses
    if signal.getsignal(signal.SIGINT) is signal.SIG_DFL:
        signal.signal(signal.SIGINT, signal.default_int_handler)  # from here on there may be something to put in order
    context.choose(grid, vo)


def doctor(
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON.")] = False,
    as_node: Annotated[
        bool,
        typer.Option(
            "--node", help="Check what a node needs. Without root and without a node, the default is to check the client."
        ),
    ] = False,
    user: Annotated[
        bool, typer.Option("--user", help="Check what a node without root can do here. This is the default if you run one.")
    ] = False,
    gpu_checkpoints: Annotated[
        bool,
        typer.Option(
            "--gpu-checkpoints",
            help="As root, save and restore a small CUDA program. If that works, the node checkpoints GPU jobs.",
        ),
    ] = False,
) -> None:
    """Check this machine: what works, what is missing, its effect, and how to fix it. As root, also run a trial job."""
    from xtreemos.cli.machine.doctor import doctor as check

    raise typer.Exit(check(as_json, as_node=as_node, user=user, gpu_checkpoints=gpu_checkpoints))


def show_help(
    names: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="COMMAND|TOPIC", help="A command, such as `sub` or `fs mkvol`, or a topic: jobs, files, owners, admin or all."
        ),
    ] = None,
) -> None:
    """Show the complete help of a command, or list the commands of a topic."""
    from xtreemos.cli import help_pages

    names = names or []
    root = get_command(_loaded(names[:1] if names and names[0] in COMMANDS else COMMANDS))
    print(help_pages.answer(root, names), end="")


def _loaded(names: Iterable[str]) -> typer.Typer:
    """Import these rows of COMMANDS, and return a command line that has them."""
    app = typer.Typer(
        name="xos",
        cls=TopLevel,
        callback=main,
        help="XtreemOS: the machines of a virtual organisation as one Linux machine.",
        no_args_is_help=True,
        pretty_exceptions_enable=False,
        context_settings={"help_option_names": ["-h", "--help"]},
    )
    app.command(rich_help_panel=table.MACHINE)(doctor)
    app.command("help", rich_help_panel=table.HELP)(show_help)
    for name in names:
        if (row := COMMANDS[name]) is None:
            agent_commands.register(app, table.COMMANDS[name])
            continue
        module, attribute, section = row
        found = getattr(importlib.import_module(f"xtreemos.cli.{module}"), attribute)
        if isinstance(found, typer.Typer):
            _add_synonyms(found)
            app.add_typer(found, name=name, rich_help_panel=section)
        else:
            app.command(name, rich_help_panel=section, **_PARSING.get(name, {}))(found)
    return app


def _add_synonyms(group: typer.Typer) -> None:
    """Give each `list` in a group and its subgroups the hidden alias `ls`, and so on, unless it has that already."""
    commands = {one.name or get_command_name(one.callback.__name__): one for one in group.registered_commands if one.callback}
    for name, synonym in SYNONYMS.items():
        if (one := commands.get(name)) and one.callback and synonym not in commands:
            group.command(synonym, hidden=True, help=one.help, context_settings=one.context_settings)(one.callback)
    for subgroup in group.registered_groups:
        if subgroup.typer_instance:
            _add_synonyms(subgroup.typer_instance)


def command_line(words: list[str]) -> typer.Typer:
    """Return the part of the command line that these arguments need. `--help` and an unknown name need all of it."""
    before = table.global_options(["xos", *words])
    named = words[len(before) :] if table.HELP_OPTIONS.isdisjoint(before) else []
    rows = [name for name in named[:1] if name in COMMANDS]
    part = _loaded(rows)
    return narrowed(part, named) or (part if rows or words in ([], ["-h"], ["--version"]) else _loaded(COMMANDS))


def __getattr__(name: str) -> typer.Typer:
    """`app` is the whole command line, for tools that list it. It is loaded only when it is asked for."""
    if name != "app":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return _loaded(COMMANDS)


def _fail_by_usage(error: TyperException) -> NoReturn:
    if error.format_message().startswith("Usage: "):  # no subcommand was given, and the message is the group's help
        print(error.format_message())
        sys.exit(error.exit_code)
    text = " ".join(error.format_message().replace("Value error, ", "").split()).rstrip(".")
    asked = getattr(error, "ctx", None)
    if asked and hasattr(error, "possibilities") and (unknown := getattr(error, "option_name", "")):
        from xtreemos.cli.common import option_hints

        text = error.message  # without typer's own suggestions, which include aliases
        if "--slurm" not in sys.argv and (question := option_hints.suggestion(asked, unknown, sys.argv)):
            context.fail(UsageError(text[0].lower() + text[1:], question))
    if asked and (extra := re.fullmatch(r"Got unexpected extra argument\S* \((.*)\)", text)):
        from xtreemos.helptext import hints

        verb = VERBS.get(extra[1].partition(" ")[0], "")
        if hint := hints.for_arguments(asked.command_path, verb) or hints.for_usage(asked.command_path):
            context.fail(UsageError(text[0].lower() + text[1:], hint))
    first = "options for sbatch go after `--`; " if "--slurm" in sys.argv and text.startswith("No such option") else ""
    context.fail(UsageError(text[0].lower() + text[1:], f"{first}see `{asked.command_path if asked else 'xos'} --help`"))


def _with_paths(words: list[str]) -> list[str]:
    """Put paths in the place of whole names of files, `xos://VO/files/...`, in a command of `xos fs`."""
    at = 0
    while words[at : at + 1] in (["--grid"], ["--vo"]):
        at += 2
    if words[at : at + 2] in (["fs", "replicas"], ["fs", "copies"]) and any(map(urls.on_core_nodes, words)):
        return words
    try:
        return [urls.file_path(word, str(GRID_FILES)) for word in words] if words[at : at + 1] == ["fs"] else words
    except ValueError as error:
        raise UsageError(str(error)) from error


def narrowed(group: typer.Typer, words: list[str]) -> typer.Typer | None:
    """Return a copy of a group with only the command that the words name, or None if they name none.

    Typer builds the parser of every command that it knows, which takes longer than most commands do.
    """
    part = copy.copy(group)
    part.registered_commands = [
        one
        for one in group.registered_commands
        if one.callback and [one.name or get_command_name(one.callback.__name__)] == words[:1]
    ]
    part.registered_groups = []
    for one in map(copy.copy, group.registered_groups):
        if one.typer_instance and (
            not one.name or [one.name] == words[:1]
        ):  # a group without a name lends its commands to this one
            one.typer_instance = narrowed(one.typer_instance, words[1:] if one.name else words)
            part.registered_groups += [one] if one.typer_instance else []
    return part if part.registered_commands or part.registered_groups else None


def run() -> None:
    """Entry point: one line for an error, never a traceback for what a user did."""
    words = sys.argv[1:]
    if words[:1] == ["far"]:  # the grid shell's link of that name, without an agent
        words[0] = "run"
    try:
        with stdout.checked():
            if agent_commands.is_agent_command(words):
                _resume_collection()
                agent_commands.run(["xos", *words])
            with terminal_text.filtered():
                sys.exit(command_line(words)(_with_paths(words), prog_name="xos", standalone_mode=False))
    except TyperException as error:
        _fail_by_usage(error)
    except typer.Abort:
        context.fail(UsageError("a question was asked and no answer came", "say --yes if you agree"))
    except XosError as error:
        context.fail(error)
    except ModuleNotFoundError as error:
        context.fail(as_client_only(error))
    except BrokenPipeError:
        os._exit(1)  # the reader is gone; flushing at exit would complain
    except OSError as error:
        from xtreemos.foundation.util.atomic_files import as_disk_full

        if (full := as_disk_full(error)) is None:
            raise
        context.fail(full)


if __name__ == "__main__":
    run()
