"""The `#XOS` lines of a batch script: options of `xos sub`, in a comment that the script's own batch system skips. Pure.

The parser of `xos sub` reads them, and `Option.in_scripts` says which are allowed. Options that the batch system has itself are
refused, because the job's variables and listings are derived from its own directives.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any, Final

from xtreemos.adapters.batch import words
from xtreemos.adapters.batch.options import Chosen
from xtreemos.errors import UsageError
from xtreemos.foundation import query
from xtreemos.jobs.script import Wanted

PREFIX: Final = "#XOS"


def options_in(text: str, name: str, chosen: Chosen, own_prefix: str) -> dict[str, Any]:
    """Return the `#XOS` options of a script as `Wanted.options`.

    Args:
        text: the script.
        name: its name, for messages.
        chosen: gets the warning about a misplaced line.
        own_prefix: the prefix of the batch system's own directives.

    Raises:
        UsageError: an option is unknown, has a wrong value, or has no place in a batch script.
    """
    found = words.directives(text, PREFIX, name)
    chosen.remark(*found.remarks)
    return _parsed(found.words, f"{PREFIX} in {name}", own_prefix) if found.words else {}


def _parsed(given: list[str], place: str, own_prefix: str) -> dict[str, Any]:
    from xtreemos.aem import options  # most scripts have no such line, and need not wait for this import
    from xtreemos.aem.definition import table
    from xtreemos.aem.definition.model import JobDefinition

    takes = f"{PREFIX} takes {', '.join(one.shown for one in table.OPTIONS if one.in_scripts == 'yes')}"
    try:
        fields, named = options.fields_of("sub", given), options.fields_named("sub", given)
    except options.HelpWanted:
        raise UsageError(f"{place}: --help is no option of a job", takes) from None
    except UsageError as error:
        raise UsageError(f"{place}: {error.message.removeprefix('sub: ')}", takes) from error
    used = [one for one in table.OPTIONS if one.field in named]
    for option in used:
        if option.in_scripts == "own":
            raise UsageError(f"{place}: the batch system has its own form of {option.shown}", f"state it in a {own_prefix} line")
        if option.in_scripts == "no":
            raise UsageError(f"{place}: {option.shown} is not possible for a batch script", takes)
    job = JobDefinition([], **fields)
    return {one.key: [word.partition("=")[2] for word in one.words(job)] if one.metavar else True for one in used}


def applied(wanted: Wanted, options: dict[str, Any]) -> Wanted:
    """Return a job with the result of `options_in`. Options that `Wanted` has as fields go there, so that all readers see them."""
    rest = dict(options)
    where = [one for one in (wanted.where, *rest.pop("on", ())) if one]
    image = wanted.image or "".join(rest.get("image", ())) or None
    rest.pop("image", None)
    retry = 0 if "keep" in rest or "retry" in rest else wanted.retry  # the count of --requeue must not limit restores
    where_text = query.all_of(where) if "on" in options else wanted.where
    return replace(wanted, where=where_text, image=image, retry=retry, options={**wanted.options, **rest})
