"""`xos pub`, `xos topic` and `xos topics`: topics of the VO at the command line. The work is in `xtreemos.topics` and `durable`, as for every program."""

from __future__ import annotations

import contextlib
import functools
import itertools
import json
import os
import sys
from collections.abc import Iterator
from typing import Annotated, Any

import typer

from xtreemos import topics, urls
from xtreemos.cli import agent_commands
from xtreemos.cli.common import context, text_formats
from xtreemos.cli.common.confirmation import Yes, confirm
from xtreemos.errors import NotFound, PermissionRefused, TryLater, Unreachable, UsageError
from xtreemos.foundation import query
from xtreemos.foundation.terminal_text import safe_text

app = typer.Typer(help="Durable subscriptions, and topics that are shared with other VOs.", no_args_is_help=True)

Word = Annotated[str, typer.Argument(metavar="WORD", help="The first word of the topics: sim")]
Other = Annotated[str, typer.Option("--with", metavar="VO", help="The other VO.")]
Json = Annotated[bool, typer.Option("--json", help="Print JSON.")]


def pub(
    topic: Annotated[str, typer.Argument(metavar="TOPIC", help="Words joined by dots: sim.temperature")],
    values: Annotated[list[str], typer.Argument(metavar="VALUE", help="One message each; - for each line of standard input.")],
    is_durable: Annotated[bool, typer.Option("--durable", help="End when it is stored for the topic's durable subscriptions.")] = False,
) -> None:
    """Publish to a topic of the VO: xos pub sim.temperature 21.5."""
    _choose_session(topic)
    if not is_durable:
        sys.exit(topics.command("xos", ["pub", topic, *values]))
    from xtreemos import durable

    with _telling_errors():
        if values == ["-"]:
            topics.publish_lines(topic, durable.publish_now)
        else:
            durable.publish_now(topic, *map(os.fsencode, values))


def topic(
    pattern: Annotated[str, typer.Argument(metavar="PATTERN", help="A topic; * stands for a word, > for the rest: 'sim.>'")],
    filters: Annotated[list[str] | None, typer.Option("--where", metavar="EXPR", help="Only messages whose content fits: 'value>20'. If repeated, all must hold.")] = None,
    count: Annotated[int | None, typer.Option("-n", metavar="N", min=0, help="Exit after N messages.")] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print a JSON object a line: topic, value.")] = False,
    name: Annotated[str, typer.Option("--durable", metavar="NAME", help="Resume this durable subscription, or create it.")] = "",
) -> None:
    """Subscribe to topics of the VO, and print their messages."""
    from xtreemos import durable

    where = query.all_of(filters or ())
    _choose_session(pattern)
    whole = as_json or any(mark in pattern for mark in "*>")
    on_gap = functools.partial(text_formats.note, topics.GAP_LINE)
    with _telling_errors(), durable.topic(pattern, name, where=where) if name else topics.topic(pattern, where=where, on_gap=on_gap) as heard:
        breaks = 0
        for message in itertools.islice(heard, count):
            if name and heard.breaks != breaks:
                breaks = heard.breaks
                text_formats.note("more waited for this subscription than is kept; messages may be missing here")
            _show(message, as_json=as_json, whole=whole)


@app.command("durable")
def list_durable(word: Word, as_json: Json = False) -> None:
    """List the durable subscriptions to topics that begin with a word."""
    from xtreemos import durable

    _choose_session()
    with _telling_errors():
        found = durable.subscriptions(word)
    lines = [(one.name, one.pattern, "yes" if one.waiting else "no") for one in found]
    text_formats.show([one._asdict() for one in found], as_json, text_formats.table(("name", "pattern", "waiting"), lines))


@app.command()
def drop(word: Word, name: Annotated[str, typer.Argument(metavar="NAME", help="Of the subscription.")], yes: Yes = False) -> None:
    """Remove a durable subscription, and discard its pending messages."""
    from xtreemos import durable

    confirm(f"The pending messages of subscription {name} will be lost. Drop it?", yes=yes)
    _choose_session()
    with _telling_errors():
        durable.drop(word, name)


@app.command()
def share(word: Word, other: Other) -> None:
    """Let another VO subscribe to the topics that begin with a word (administrators); an administrator of that VO then accepts them."""
    _cda("share_topics", word=word, vo=other, agreed=True)
    print(f"topics below {word} are shared with VO {other}; there an administrator says: xos topics accept {word}@YOUR-VO")


@app.command()
def unshare(word: Word, other: Other) -> None:
    """Stop sharing topics with another VO (administrators). Running subscribers lose access, too."""
    _cda("share_topics", word=word, vo=other, agreed=False)
    print(f"topics below {word} are not shared with VO {other} any more")


@app.command()
def accept(
    which: Annotated[str, typer.Argument(metavar="WORD@VO", help="What another VO shares.")],
    end: Annotated[bool, typer.Option("--end", help="Withdraw the acceptance.")] = False,
) -> None:
    """Accept that another VO shares topics with yours (administrators): members listen to xos://VO/topics/WORD.>."""
    word, _at, owner = which.rpartition("@")
    if not word:
        raise UsageError(f"{which[:64]!r} names no topics of another VO", "write WORD@VO")
    _cda("accept_topics", word=word, vo=owner, agreed=not end)
    print(f"topics below {word} of VO {owner} are accepted no more" if end else f"members listen by: xos topic 'xos://{owner}/topics/{word}.>'")


@app.command()
def shares(as_json: Json = False) -> None:
    """List the topics that your VO shares with others, and those that it has accepted."""
    found = _cda("topic_shares")
    lines = [(half, row["word"], row["vo"]) for half in ("given", "accepted") for row in found[half]]
    text_formats.show(found, as_json, text_formats.table(("half", "word", "other vo"), lines))


def show_copies(name: urls.Name, at_least: int | None, *, as_json: bool) -> None:
    """Carry out `xos fs replicas` for what core nodes store: a space, a replicated object, or durable topics."""
    from xtreemos import durable
    from xtreemos.groups.log import GroupLog, TooFewCopies

    _choose_session(str(name._replace(area="topics")))
    with _telling_errors():
        short = topics.short_name(str(name), name.area)
        try:
            found = durable.copies(short, at_least=at_least or 1) if name.area == "topics" else GroupLog(short).copies(at_least or 1)
        except TooFewCopies as error:
            raise TryLater(str(error)) from error
    behind = f", of which {found.current} keep up" if found.current < found.kept else ""
    shown = {"name": str(name), "copies": found.kept, "current": found.current}
    text_formats.show(shown, as_json, f"{name}: {found.kept} {'copy' if found.kept == 1 else 'copies'} on core nodes{behind}")


def _cda(method: str, **params: Any) -> Any:
    return context.run(context.agent_call("cda", {"method": method, "params": params}))


def _show(message: topics.Message, *, as_json: bool, whole: bool) -> None:
    """Print one message: as others sent it, but on a terminal nothing of theirs may steer that."""
    if as_json:
        line = json.dumps({"topic": message.topic, "value": message.value}, ensure_ascii=False).encode()
    else:
        data = safe_text(message.text).encode() if sys.stdout.isatty() else message.data
        line = message.topic.encode() + b" " + data if whole else data
    sys.stdout.buffer.write(line + b"\n")
    sys.stdout.flush()


def _choose_session(topic: str = "") -> None:
    """Outside of jobs: have the session's agent run, refuse one of another grid than was named, and take the door of the VO that was named.

    The whole name of a topic names its VO, for who is logged in there.
    """
    if topics.find_door() == topics.JOB_DOOR:
        return
    if not topics.is_open():
        agent_commands.ensure_agent(["xos"])
    if os.environ.get("XOS_GRID"):
        context.run(context.agent_call("whoami"))
    with _telling_errors():
        name = urls.parse(topic, "topics")
    if vo := context.vo_option() or (name.vo if name and context.agent_socket(name.vo).exists() else ""):
        topics.use_door(str(context.agent_socket(vo).with_name(f"topics-{vo}.sock")))


@contextlib.contextmanager
def _telling_errors() -> Iterator[None]:
    """End the command with one line for the errors that programs get."""
    try:
        yield
    except KeyboardInterrupt:
        sys.exit(130)
    except BrokenPipeError:
        raise
    except (ValueError, LookupError, OSError) as error:
        kinds = ((ValueError, UsageError), (LookupError, NotFound), (PermissionError, PermissionRefused), (OSError, Unreachable))
        context.fail(next(ours for theirs, ours in kinds if isinstance(error, theirs))(str(error)))
