"""`xos run`: run a program in the foreground. The options are in `aem/definition/table.py`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from xtreemos.aem import options
from xtreemos.aem.agent.commands import listings
from xtreemos.aem.agent.ghost.ports import Done
from xtreemos.aem.definition.model import JobDefinition

if TYPE_CHECKING:
    from xtreemos.aem.agent.api import JobsApi
    from xtreemos.aem.agent.ghost.ports import Hello, Run


def parser() -> options.Parser:
    """Declare the options."""
    return options.parser("run")


def parse(words: list[str]) -> JobDefinition:
    """Separate the options from the program, and parse them."""
    return options.parse("run", words)


async def start(api: JobsApi, args: JobDefinition, hello: Hello) -> Run | Done:
    """Start the job, or only say where it would run."""
    if args.why:
        return Done(0, listings.explanation(await api.explain_run(args, hello), as_json=args.json))
    return await api.run(args, hello)
