"""`xos`: one file per group of commands; this one only puts them together.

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

if __name__ == "__main__" and sys.argv[1:2] == ["pub"] and len(sys.argv) > 3 and not {"-h", "--help", "--durable"} & set(sys.argv):
    from xtreemos import topics  # scripts publish often, and what follows takes longer to load than that

    if not os.environ.get("XOS_GRID") and "://" not in sys.argv[2] and topics.is_open():
        sys.exit(topics.command("xos", sys.argv[1:]))

if __name__ == "__main__" and sys.argv[1:2] == ["batch"] and sys.argv[2:] and sys.argv[2] not in ("-h", "--help"):
    from xtreemos.adapters.batch import commands  # programs call them every few seconds

    sys.exit(commands.main(sys.argv[2:]))

if __name__ == "__main__":
    gc.disable()  # loading modules leaves next to no garbage, but would start many collections

from typing import Annotated, NoReturn

import typer
from typer.core import TyperGroup
from typer.exceptions import TyperException
from typer.main import get_command_name

from xtreemos import __version__, urls
from xtreemos.aem.agent.commands import table
from xtreemos.cli import agent_commands, cluster, console, context, event, fs, image, node, owner, session, shell, site, usage
from xtreemos.cli import batch as batch_commands
from xtreemos.cli import lab as lab_commands
from xtreemos.cli import topics as topic_commands
from xtreemos.cli import vo as vo_commands
from xtreemos.errors import UsageError, XosError
from xtreemos.foundation.paths import GRID_FILES
from xtreemos.foundation.tools import as_client_only


class ByTask(TyperGroup):
    """The top-level group. Typer prints the sections of its help in the order in which their first commands are listed."""

    def list_commands(self, ctx: object) -> list[str]:  # noqa: ARG002  # the order is the same in every context
        places = {group: place for place, group in enumerate(table.GROUPS)}
        return sorted(self.commands, key=lambda name: places.get(getattr(self.commands[name], "rich_help_panel", ""), len(places)))


app = typer.Typer(
    name="xos",
    cls=ByTask,
    help="XtreemOS: the machines of a virtual organisation as one Linux machine.",
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"]},
)


def _version(wanted: bool) -> None:
    if wanted:
        print(f"xos {__version__}")
        raise typer.Exit


@app.callback()
def main(
    grid: Annotated[
        str | None, typer.Option("--grid", metavar="DIR", help="Folder of the grid; else XOS_GRID, else the default.")
    ] = None,
    vo: Annotated[str | None, typer.Option("--vo", metavar="VO", help="The VO, if you are logged in to several.")] = None,
    version: Annotated[bool, typer.Option("--version", callback=_version, is_eager=True, help="Print the version.")] = False,
) -> None:
    """Options before the subcommand."""
    del version
    if signal.getsignal(signal.SIGINT) is signal.SIG_DFL:
        signal.signal(signal.SIGINT, signal.default_int_handler)  # from here on there may be something to put in order
    context.choose(grid, vo)


@app.command(rich_help_panel=table.MACHINE)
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
) -> None:
    """Check this machine: what works, what is missing, what that costs, how to mend it. As root, also run a trial job."""
    from xtreemos.cli.doctor import doctor as check

    raise typer.Exit(check(as_json, as_node=as_node, user=user))


for function in (node.up, node.down, node.status, node.join, node.leave, owner.trust, owner.pause, owner.balance):
    app.command(rich_help_panel=table.MACHINE)(function)
app.command(rich_help_panel=table.ACCOUNT)(session.login)
app.command(rich_help_panel=table.ACCOUNT)(session.logout)
app.command(rich_help_panel=table.ACCOUNT)(usage.usage)
app.command(rich_help_panel=table.ACCOUNT)(console.console)
agent_commands.register(app)
_ANY_OPTIONS = {"ignore_unknown_options": True}  # for `pub` and `event`, -5 is a value
app.command(rich_help_panel=table.JOBS, context_settings=_ANY_OPTIONS | {"allow_interspersed_args": False})(shell.shell)
app.command(rich_help_panel=table.JOBS, add_help_option=False, context_settings=_ANY_OPTIONS | {"allow_extra_args": True})(
    batch_commands.batch
)
app.command(rich_help_panel=table.JOBS, context_settings=_ANY_OPTIONS)(event.event)
app.command(rich_help_panel=table.SERVICES, context_settings=_ANY_OPTIONS)(topic_commands.pub)
app.command(rich_help_panel=table.SERVICES)(topic_commands.topic)
app.add_typer(topic_commands.app, name="topics", rich_help_panel=table.SERVICES)
app.add_typer(image.app, name="image", rich_help_panel=table.JOBS)
app.add_typer(fs.app, name="fs", rich_help_panel=table.FILES)
app.add_typer(vo_commands.app, name="vo", rich_help_panel=table.ADMINISTRATION)
app.add_typer(cluster.app, name="cluster", rich_help_panel=table.MACHINE)
app.add_typer(site.app, name="site", rich_help_panel=table.ADMINISTRATION)
app.add_typer(lab_commands.app, name="lab", rich_help_panel=table.ADMINISTRATION)


def _fail_by_usage(error: TyperException) -> NoReturn:
    text = " ".join(error.format_message().replace("Value error, ", "").split()).rstrip(".")
    if not text:  # no subcommand was given, and the help is printed already
        sys.exit(error.exit_code)
    asked = getattr(error, "ctx", None)
    first = "options for sbatch go after `--`; " if "--slurm" in sys.argv and text.startswith("No such option") else ""
    context.fail(UsageError(text[0].lower() + text[1:], f"{first}see `{asked.command_path if asked else 'xos'} --help`"))


def _with_paths(words: list[str]) -> list[str]:
    """Put paths in the place of whole names of files, `xos://VO/files/...`, in a command of `xos fs`."""
    at = 0
    while words[at : at + 1] in (["--grid"], ["--vo"]):
        at += 2
    if words[at : at + 2] == ["fs", "copies"] and any(map(urls.on_core_nodes, words)):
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
    if agent_commands.is_agent_command(words):
        agent_commands.run(["xos", *words])
    try:
        sys.exit((narrowed(app, words) or app)(_with_paths(words), prog_name="xos", standalone_mode=False))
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
        from xtreemos.foundation.files import as_disk_full

        if (full := as_disk_full(error)) is None:
            raise
        context.fail(full)


if __name__ == "__main__":
    gc.freeze()
    gc.enable()
    run()
