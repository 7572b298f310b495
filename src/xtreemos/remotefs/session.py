"""The user's session as file work needs it: who is logged in, and the `xos run` that takes the place of ssh."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple, Self

from xtreemos.errors import EXIT_PERMISSION, JSON_ERRORS, NotFound, PermissionRefused, RemoteError, TryLater, Unreachable, XosError
from xtreemos.foundation.tools import ToolMissing
from xtreemos.remotefs.model import GridPath
from xtreemos.transfer import launch
from xtreemos.transfer.wire import shown

CHECK_S: Final = 120.0
_NOT_FOUND_EXIT: Final = 127


class Checked(NamedTuple):
    """The limits that the rules demand of a program's job, as options, and the program's output."""

    limits: tuple[str, ...]
    output: bytes


@dataclass(frozen=True, slots=True)
class Session:
    """A user who is logged in to a VO on this machine."""

    vo: str
    user: str
    paths: tuple[str, ...] | None = None
    """Where its programs work; see `launch.command`."""
    files: Mapping[str, str] | None = field(default=None, compare=False)
    """The volumes to which the token of the log-in is limited."""

    def working_at(self, path: str) -> Self:
        """Return the session for programs that work only at a path of the nodes, and in the home."""
        return replace(self, paths=(path,))

    def path_of(self, place: GridPath) -> str:
        """Return the absolute path of a place on the nodes."""
        return place.on_nodes(self.vo, self.user)

    def command(self, program: Sequence[str], *, cwd: str = "home", options: Sequence[str] = ()) -> list[str]:
        """Return the command that runs a program of the nodes. Start it with `environment()`."""
        return launch.command(program, vo=self.vo, cwd=cwd, options=options, paths=self.paths)

    def check(self, program: Sequence[str], *, package: str, cwd: str = "home", options: Sequence[str] = ()) -> Checked:
        """Run a program of the nodes without input.

        Raises:
            ToolMissing: no node has the program's Debian `package`. NotFound: there is no folder `cwd`. XosError: another failure.
        """
        for limits in launch.LIMITS:
            done = self._run(self.command(program, cwd=cwd, options=[*limits, *options]))
            if done.returncode != EXIT_PERMISSION:
                break
        if done.returncode == _NOT_FOUND_EXIT and launch.ONLY_TRUSTED.encode() not in done.stderr:
            nodes = " ".join(["no node of VO", self.vo, *(["with", *options] if options else [])])
            raise ToolMissing(f"{nodes} has {program[0]}", f"ask the owner of a node to install {package}")
        if done.returncode:
            failure = failure_of(done.stderr, done.returncode)
            if cwd != "home" and cwd in failure.message:
                raise NotFound(f"the grid has no folder {cwd} that you may enter", "`xos fs volumes` lists the volumes")
            raise failure
        return Checked(limits, done.stdout)

    def _run(self, command: list[str]) -> subprocess.CompletedProcess[bytes]:
        env = {**environment(), JSON_ERRORS: "1"}
        try:
            return subprocess.run(command, env=env, input=b"", capture_output=True, timeout=CHECK_S, check=False)
        except subprocess.TimeoutExpired as error:
            raise Unreachable(f"no node of VO {self.vo} took a job in {CHECK_S:g} s", "see `xos nodes`") from error


def environment() -> dict[str, str]:
    """Return only the variables that the client itself needs, so that no secret goes along with a job."""
    return launch.environment("PATH", "TZ", "LD_PRELOAD")


def failure_of(stderr: bytes, exit_code: int) -> XosError:
    """Return the error of an `xos run` that was started with XOS_JSON_ERRORS, or else its program's last line."""
    last = stderr.decode(errors="replace").strip().rpartition("\n")[2]
    try:
        wire = json.loads(last)["error"]
        texts = {name: shown(wire[name]) for name in ("message", "hint") if name in wire}
        return RemoteError({**wire, **texts, "exit_code": int(wire.get("exit_code", 1)) % 256 or 1})
    except (ValueError, KeyError, TypeError, AttributeError):
        text = shown(last.removeprefix("xos: ")[:400]) or "the job in the grid ended without a message"
        return PermissionRefused(text) if exit_code == EXIT_PERMISSION else TryLater(text)
