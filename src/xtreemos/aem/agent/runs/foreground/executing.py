"""What an agent knows of the nodes that cannot execute a program. Only a node can tell, so the agent learns it from refusals."""

from __future__ import annotations

import time
from typing import Final

from xtreemos.aem.definition import legacy
from xtreemos.aem.jobspec import JobSpec
from xtreemos.aem.manager.model import NOT_EXECUTED
from xtreemos.aem.scheduling.fit import explain
from xtreemos.aem.scheduling.model import Request
from xtreemos.errors import EXIT_PERMISSION, RemoteError, XosError

KNOWN_S: Final = 60.0
PROGRAMS_MAX: Final = 256
LASTING_CODES: Final = frozenset({EXIT_PERMISSION, *NOT_EXECUTED.values()})
"""The exit codes of refusals that another try would meet again."""


def _key(spec: JobSpec) -> tuple[str | None, ...]:
    argv = legacy.executed(spec)
    program = argv[:3] if argv[1:2] == ["-c"] else argv[:1]
    return (*program, spec.cwd if "/" in program[-1] else None, spec.env.get("PATH"), spec.image.digest if spec.image else None)


def _reason(node: str, error: XosError) -> str:
    return error.message.removeprefix(f"node {node} ")


class Unable:
    """Recent refusals, by program. They only put a node last, so a node that has been mended since is still tried."""

    def __init__(self) -> None:
        self._known: dict[tuple[str | None, ...], dict[str, tuple[float, str]]] = {}

    def note(self, spec: JobSpec, node: str, error: XosError) -> None:
        """Remember a refusal, if it is about the program."""
        if error.code in NOT_EXECUTED:
            if len(self._known) >= PROGRAMS_MAX:
                del self._known[next(iter(self._known))]
            self._known.setdefault(_key(spec), {})[node] = time.monotonic() + KNOWN_S, _reason(node, error)

    def request(self, spec: JobSpec) -> Request:
        """Return the demands of a job, with the nodes that have lately refused its program."""
        if not self._known or not (known := self._known.get(_key(spec))):
            return Request.of(spec)
        now_s = time.monotonic()
        return Request.of(spec)._replace(unable=tuple((node, why) for node, (until_s, why) in known.items() if until_s > now_s))


def nowhere(refusals: list[tuple[str, XosError]]) -> XosError | None:
    """Return the error of a program that several nodes have refused, all because they cannot execute it; else None."""
    if len(refusals) < 2 or any(error.code not in NOT_EXECUTED for _node, error in refusals):
        return None
    reasons = explain(sorted((node, f"it {_reason(node, error)}") for node, error in refusals))
    return _reworded(refusals[-1][1], f"no node can run the program ({reasons})")


def of_parts(refusals: dict[str, XosError], too_few: XosError) -> XosError:
    """Return the error of a parallel job that finds too few nodes. If all refusals last, it has the exit code of a job on one node."""
    if not refusals or any(error.exit_code not in LASTING_CODES for error in refusals.values()):
        return too_few
    return _reworded(min(refusals.values(), key=lambda error: error.code in NOT_EXECUTED), too_few.message)


def _reworded(error: XosError, message: str) -> XosError:
    return RemoteError({**(error.wire if isinstance(error, RemoteError) else error.to_wire()), "message": message})
