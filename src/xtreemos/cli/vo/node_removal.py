"""The work of `xos vo node remove`. Its warnings follow the removal and go to standard error, so they neither delay nor fail it."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Mapping, Sequence
from typing import Any, Final

from xtreemos.cli.common import text_formats as text
from xtreemos.cli.common import vo_members
from xtreemos.cli.common.fs_options import ask
from xtreemos.errors import Unreachable, XosError
from xtreemos.foundation.namelists import first_names

COUNT_S: Final = 20.0
NAMED_MAX: Final = 8
SOME_FILES: Final = "files with their only replica there"


def named(nodes: Sequence[str]) -> str:
    """Name some nodes in a sentence."""
    return first_names(nodes, NAMED_MAX)


async def remove(nodes: Sequence[str], options: Mapping[str, bool], vo: str | None) -> None:
    """Remove nodes, and warn of the consequences. A refusal does not stop the others; the last error is raised at the end."""
    removed, errors = list[str](), list[XosError]()
    for node in nodes:
        try:
            _report(node, await vo_members.ask("remove_node", {"node": node, **options}, vo))
        except XosError as error:
            errors.append(error)
            if error.exit_code == Unreachable.exit_code:
                break
        else:
            removed.append(node)
    if removed and not options.get("compromised"):
        whose = "its keys may be" if len(removed) == 1 else "a machine's keys may be"
        print(f"if {whose} stolen, repeat this with --compromised, so that its checkpoints are refused", file=sys.stderr)
    if removed:
        await note_only_replicas(removed, vo)
    if errors and len(nodes) > 1:
        text.note(f"the removal of {named([node for node in nodes if node not in removed])} has failed")
    for line in dict.fromkeys(error.line() for error in errors[:-1] if error.line() != errors[-1].line()):
        text.note(line)
    if errors:
        raise errors[-1]


def _report(node: str, answer: dict[str, Any]) -> None:
    print(f"{node} is no longer a node of the VO", flush=True)
    if answer.get("core"):
        print("it was a core node: give its place to another machine, or to itself with a new disk, by: xos vo node invite --core")
    if volumes := answer.get("volumes"):  # a core node of an earlier version does not tell
        print(
            f"out of reach with it, as their names were kept there: {', '.join(volumes)}\n"
            f"they are back when the machine joins again as {node}, with its disk; or give one up: xos fs rmvol --force NAME"
        )
    vo_members.note_revoked_tokens(answer)
    for key in answer.get("open_tokens", ()):
        text.note(f"{node} can join again with its token, until you type: xos vo token revoke {key}")
    if cluster := answer.get("ended_cluster_token"):
        text.note(f"the token of cluster {cluster} is void; for a new one, type on one of its machines: xos cluster invite")
    note_forgotten(node, answer.get("attested"))


def note_forgotten(node: str, attested: Mapping[str, Any] | None) -> None:
    """Print the options that give a removed node's attested values to a new token."""
    if attested:
        options = [f"--{name} {attested[name]}" for name in ("site", "owner") if attested[name]]
        options += [f"--label {label}" for label in attested["labels"]]
        text.note(
            f"the VO forgets the site, owner and labels of {node}; to join with them again: xos vo node invite {' '.join(options)}"
        )


async def _only_replicas(nodes: Sequence[str], vo: str | None) -> Any:
    """Return the answer to `onlyat`; None if there is none."""
    try:
        async with asyncio.timeout(COUNT_S):
            return await ask(vo, "onlyat", node=nodes[0], others=list(nodes[1:]))
    except (XosError, TimeoutError):
        return None


async def files_at_stake(nodes: Sequence[str], vo: str | None) -> str:
    """Return the words for the files that would become unreadable, with their number if it is known."""
    found = await _only_replicas(nodes, vo)
    return f"the {found['files']:,} {SOME_FILES}" if found and not found["silent"] else SOME_FILES


async def note_only_replicas(nodes: Sequence[str], vo: str | None) -> None:
    """Warn of the files that have become unreadable with the removed nodes."""
    listing = f"`xos fs lost {' '.join(nodes)}` lists them"
    found = await _only_replicas(nodes, vo)
    if found and found["files"]:
        least = "at least " if found["silent"] else ""
        text.note(
            f"{least}{found['files']:,} files ({text.size(found['bytes'])}B) have no readable replica outside {named(nodes)}, and "
            f"cannot be read now; {listing}. To get them back, let a machine join again with its disk; `xos fs drain` then moves them"
        )
    elif not found or found["silent"]:
        text.note(f"the files that have no readable replica outside {named(nodes)} could not be counted; {listing}")
