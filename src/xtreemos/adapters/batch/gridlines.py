"""The `#XOS` lines of a batch script: options of `xos sub`, in a comment that the script's own batch system skips. Pure.

Jobs submit scripts too, and have only the standard library. The words are therefore only split here, and the parser of `xos sub`
judges the values. Options that the batch system has itself are refused, because the job's variables and listings are derived from
its own directives. A test compares the lists below with `Option.in_scripts`.
"""

from __future__ import annotations

from collections import deque
from dataclasses import replace
from typing import Any, Final

from xtreemos.adapters.batch import words
from xtreemos.adapters.batch.options import Chosen
from xtreemos.errors import UsageError
from xtreemos.foundation import query
from xtreemos.jobs.script import Wanted
from xtreemos.names import RETRY_MAX

PREFIX: Final = "#XOS"
SWITCHES: Final = ("--no-smt", "--adopt", "--repeatable-children", "--drop-connections", "--file-timeouts")
VALUE_OPTIONAL: Final = ("--checkpoint-every", "--retry")
VALUE_NEEDED: Final = (
    "--on",
    "--reservation",
    "--within",
    "--lost-after",
    "--image",
    "--files",
    "--folder",
    "--notify",
    "--signal",
)
TAKEN: Final = (*VALUE_OPTIONAL, *VALUE_NEEDED, *SWITCHES)
SHORTEST: Final = {
    "--no-smt": "--no-sm",
    "--on": "--o",
    "--reservation": "--res",
    "--within": "--w",
    "--adopt": "--ad",
    "--retry": "--r",
    "--checkpoint-every": "--checkp",
    "--keep": "--k",
    "--repeatable-children": "--repe",
    "--lost-after": "--lost",
    "--drop-connections": "--d",
    "--image": "--i",
    "--files": "--f",
    "--folder": "--fo",
    "--file-timeouts": "--file-",
    "--notify": "--not",
    "--signal": "--si",
}
"""The shortest abbreviation that `xos sub` accepts for each name."""
OWN: Final = (
    "--cpus", "--memory", "--time", "--gpus", "--node", "--count", "--at-once", "--nodes", "--env", "-e", "--cwd", "--output", "-o",
    "--after", "--begin", "--hold", "--priority", "--label",
)  # fmt: skip


def options_in(text: str, name: str, chosen: Chosen, own_prefix: str) -> dict[str, Any]:
    """Return the `#XOS` options of a script as `Wanted.options`.

    Args:
        text: the script.
        name: its name, for messages.
        chosen: gets the warning about a misplaced line.
        own_prefix: the prefix of the batch system's own directives.

    Raises:
        UsageError: an option is unknown, lacks its value, or has no place in a batch script.
    """
    found = words.directives(text, PREFIX, name)
    chosen.remark(*found.remarks)
    return _parsed(found.words, f"{PREFIX} in {name}", own_prefix) if found.words else {}


def _parsed(given: list[str], place: str, own_prefix: str) -> dict[str, Any]:
    takes = f"{PREFIX} takes {', '.join(TAKEN)}"
    found, left = dict[str, Any](), deque(given)
    while left:
        flag, equals, attached = left.popleft().partition("=")
        flag = next((name for name, short in SHORTEST.items() if name.startswith(flag) and flag.startswith(short)), flag)
        flag = "--checkpoint-every" if flag == "--keep" else flag
        if flag in OWN:
            raise UsageError(f"{place}: the batch system has its own form of {flag}", f"state it in a {own_prefix} line")
        if flag not in TAKEN:
            raise UsageError(f"{place}: {flag[:80]} is not possible for a batch script", takes)
        value = attached if equals else None
        if value is None and flag not in SWITCHES and left and not left[0].startswith("-"):
            value = left.popleft()
        if flag in SWITCHES and equals:
            raise UsageError(f"{place}: {flag} takes no value", takes)
        if value == "" or (value is None and flag in VALUE_NEEDED):
            raise UsageError(f"{place}: {flag} needs a value", takes)
        key = "keep" if flag == "--checkpoint-every" else flag.removeprefix("--")  # agents of all releases know --keep
        earlier = found[key] if isinstance(found.get(key), list) else []
        found[key] = True if value is None else [*earlier, value]
    try:
        query.all_of(found.get("on", ()))
    except query.BadQuery as error:
        raise UsageError(f"{place}: --on: {error.line()}") from error
    return found


def applied(wanted: Wanted, options: dict[str, Any]) -> Wanted:
    """Return a job with the result of `options_in`. Options that `Wanted` has as fields go there, so that all readers see them."""
    rest = dict(options)
    where = [one for one in (wanted.where, *rest.pop("on", ())) if one]
    image = wanted.image or rest.get("image", [None])[-1]
    rest.pop("image", None)
    retry = 0 if "retry" in rest else wanted.retry
    if retry and "keep" in rest:
        retry = RETRY_MAX  # the count of --requeue must not limit restores
    where_text = query.all_of(where) if "on" in options else wanted.where
    return replace(wanted, where=where_text, image=image, retry=retry, options={**wanted.options, **rest})
