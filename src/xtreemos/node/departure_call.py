"""The command's side of a planned departure (`node/departure.py`): asks xosd for it, and describes the result to the owner."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Mapping
from typing import Any, Final, Literal

from xtreemos.aem.recovery.departure import Times
from xtreemos.errors import RemoteError, Unreachable, UsageError
from xtreemos.fabric import rpc
from xtreemos.foundation.paths import NodePaths

AGAIN_S: Final = 0.2
RESTART_S: Final = 20.0
"""The supervisor replaces a killed xosd within this time."""
ANSWER_S: Final = 1.0


def too_old() -> UsageError:
    """Return the refusal of a deadline by a daemon of an earlier release."""
    return UsageError("the running node is of an earlier release, and takes no deadline", "type: xos up --restart")


async def depart(paths: NodePaths, kind: Literal["down", "pause"], within_s: float) -> list[str]:
    """Have xosd empty the node, and return the lines for the owner. If xosd restarts meanwhile, it is asked again.

    Raises:
        XosError: jobs may be left.
    """
    began_s, times = time.monotonic(), Times.within(within_s)
    until_s = began_s + min(RESTART_S, times.end_s)
    while True:
        past_s, peer = time.monotonic() - began_s, None
        try:
            with contextlib.closing(peer := await rpc.connect_unix(paths.admin_socket)):
                params = {"kind": kind, "within_s": within_s, "past_s": past_s}
                return lines_of(await peer.call("depart", params, timeout_s=max(0.0, times.done_s - past_s) + ANSWER_S))
        except RemoteError as error:
            if error.code == rpc.NoSuchMethod.code:
                raise too_old() from error
            raise
        except Unreachable:
            if peer is not None:
                until_s = min(time.monotonic() + RESTART_S, began_s + times.done_s)
            if time.monotonic() >= until_s:
                raise
        await asyncio.sleep(AGAIN_S)


def lines_of(answer: Mapping[str, Any]) -> list[str]:
    """Describe the result of `Departure.run`. Jobs that have finished by themselves get no line."""
    lines = [f"job {row['job']} of {row['user']} {_fate(row)}" for row in answer["jobs"] if row["fate"] != "finished"]
    return lines + [f"warning: {trouble}" for trouble in answer["troubles"]]


def _fate(row: Mapping[str, str]) -> str:
    if row["fate"] == "moved":
        return f"has moved to {row['node']}"
    if row["fate"] == "requeued":
        fate = "was saved, and resumes from its checkpoint" if row["checkpoint"] else "was ended, and runs again"
    else:
        fate = f"was ended; its user can resume it with `xos restart {row['checkpoint']}`" if row["checkpoint"] else "was ended"
    return f"{fate} (it could not migrate: {row['why']})" if row["why"] else fate
