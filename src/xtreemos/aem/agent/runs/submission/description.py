"""The context that a job takes from its caller's process: variables, working directory, limits and terminal."""

from __future__ import annotations

import argparse
import dataclasses
import os
import time

from xtreemos.aem.agent.ghost.ports import Hello
from xtreemos.aem.definition.compiler import compiled
from xtreemos.aem.definition.model import JobDefinition
from xtreemos.aem.jobspec import JobSpec, Pipes, Winsize, carried_env, carried_limits
from xtreemos.aem.options import duration_s
from xtreemos.aem.secret_variables import excluded
from xtreemos.errors import UsageError
from xtreemos.foundation import gpus
from xtreemos.foundation.util.argument_encoding import text_of
from xtreemos.names import LOST_AFTER_VARIABLE, array_id, job_id


def describe(
    chosen: JobDefinition, hello: Hello, vo: str, user: str, *, detached: bool = False, queues_parts: bool = True
) -> JobSpec:
    """Describe the job that `chosen` asks for, as `hello`'s process would have run it locally. See `compiled`."""
    if chosen.back:
        raise UsageError("--back selects the results of a copied folder", "add --cwd copy")
    wanted = chosen.cwd or hello.environment.get("XOS_CWD", "")
    folder = working_folder(wanted, text_of(hello.cwd))
    env, named = environment(chosen.env, hello.environment)
    if chosen.array and "XOS_INDEX" not in named:
        env["XOS_INDEX"] = "0"  # of more tasks than one each gets its own
    terminal = bool(hello.tty and hello.tty.raw_allowed) if chosen.force_tty is None else chosen.force_tty
    size = Winsize(hello.tty.rows, hello.tty.cols) if hello.tty else Winsize(24, 80)
    if not detached and chosen.lost_after_s is None and (lost_after_s := _lost_after_s(hello)) is not None:
        chosen = dataclasses.replace(chosen, lost_after_s=lost_after_s)
    context = {
        "job": chosen.job or (array_id if chosen.array else job_id)(os.urandom(8)),
        "vo": vo,
        "user": user,
        "env": env,
        "env_named": named,
        "cwd": folder,
        "own_folder": wanted == "new",
        "umask": hello.umask,
        "nice": hello.nice,
        "rlimits": carried_limits(hello.rlimits),
        "tty": size if terminal and not detached else None,
        "merged": hello.merged and not terminal and not detached,
        "stderr_apart": terminal and not detached and not hello.isatty[2],
        "shown": tuple(number for number in (1, 2) if hello.isatty[number]),
        "detached": detached,
        "ignored_signals": list(hello.ignored),
        "submitted_at": time.time(),
        "count": chosen.count if detached else 1,
        "pipes": Pipes(*hello.pipes) if any(hello.pipes) and not detached else None,
    }
    return compiled(chosen, context, queues_parts=queues_parts)


def _lost_after_s(hello: Hello) -> float | None:
    try:
        return duration_s(text) if (text := hello.environment.get(LOST_AFTER_VARIABLE)) else None
    except argparse.ArgumentTypeError as error:
        raise UsageError(f"{LOST_AFTER_VARIABLE}: {error}") from error


def working_folder(wanted: str, here: str) -> str | None:
    """Return where a program starts, None: in the home. `wanted`: of --cwd or XOS_CWD, "" if neither is there; `here`: the folder of its caller.

    Raises:
        UsageError: it would start in the caller's folder, and there is none any more.
    """
    if wanted == "home":
        return None
    if wanted == "new":
        return "/tmp"  # noqa: S108  # for older nodes: see JobSpec.own_folder
    if not here and not wanted.startswith("/"):
        raise UsageError("the folder you are in was removed or renamed", "cd to it again")
    return os.path.join(here, wanted) if wanted else here


def environment(wanted: list[str], local: dict[str, str]) -> tuple[dict[str, str], list[str]]:
    """Return a program's variables, and the names of those that hold on every node as they are.

    `wanted`: rows of `--env`, NAME=VALUE, or NAME for the value in `local`, the caller's own variables; one that is not there is not set.
    """
    withheld = excluded(local)  # not in `carried_env`, which nodes apply to the variables of any member
    env = {name: value for name, value in carried_env(local).items() if name not in withheld}
    if "PATH" in local:
        env["PATH"] = local["PATH"]  # the node picks from it what it has, too
    if "LD_LIBRARY_PATH" in local and "LD_LIBRARY_PATH" not in withheld:
        env["LD_LIBRARY_PATH"] = local["LD_LIBRARY_PATH"]  # the node picks from it as from PATH
    cards = {name: local[name] for name in gpus.CHOOSING if name in local and name not in withheld}
    # A child does not get the cards that its parent has booked.
    env |= dict.fromkeys(cards, "") if local.get(gpus.VARIABLE) else cards
    named: dict[str, str] = {}
    for row in wanted:
        name, equals, value = row.partition("=")
        if equals or name in local:
            named[name] = value if equals else local[name]
    return env | named, list(named)
