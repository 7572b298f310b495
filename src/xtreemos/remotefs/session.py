"""The user's session as file work needs it: who is logged in, and the `xos run` that takes the place of ssh."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from xtreemos.errors import EXIT_PERMISSION, JSON_ERRORS, NotFound, RemoteError, TryLater, Unreachable, XosError
from xtreemos.foundation.paths import agent_dir
from xtreemos.foundation.tools import ToolMissing, modules, native
from xtreemos.remotefs.model import GridPath
from xtreemos.transfer.launch import LIMITS
from xtreemos.transfer.wire import shown

CHECK_S: Final = 120.0
_NOT_FOUND_EXIT: Final = 127
_CLIENT_VARIABLES: Final = ("HOME", "PATH", "PREFIX", "TMPDIR", "TZ", "LD_PRELOAD", "LD_LIBRARY_PATH")


@dataclass(frozen=True, slots=True)
class Session:
    """A user who is logged in to a VO on this machine."""

    vo: str
    user: str

    def path_of(self, place: GridPath) -> str:
        """Return the absolute path of a place on the nodes."""
        return place.on_nodes(self.vo, self.user)

    def command(self, program: Sequence[str], *, cwd: str = "home", options: Sequence[str] = ()) -> list[str]:
        """Return the command that runs a program of the nodes. Start it with `environment()`."""
        front = native("xos")
        xos = [str(front)] if front else [sys.executable, "-P", "-m", "xtreemos.cli"]
        return [*xos, "run", "--vo", self.vo, "-T", "-x", "--image", "node", "--cwd", cwd, *options, "--", *program]

    def check(self, program: Sequence[str], *, package: str, cwd: str = "home", options: Sequence[str] = ()) -> tuple[str, ...]:
        """Run a program of the nodes without input, and return the limits that the rules demand of its job, as options.

        Raises:
            ToolMissing: no node has the program's Debian `package`. NotFound: there is no folder `cwd`. XosError: another failure.
        """
        for limits in LIMITS:
            done = self._run(self.command(program, cwd=cwd, options=[*limits, *options]))
            if done.returncode != EXIT_PERMISSION:
                break
        if done.returncode == _NOT_FOUND_EXIT:
            nodes = " ".join(["no node of VO", self.vo, *(["with", *options] if options else [])])
            raise ToolMissing(f"{nodes} has {program[0]}", f"ask the owner of a node to install {package}")
        if done.returncode:
            failure = failure_of(done.stderr)
            if cwd != "home" and cwd in failure.message:
                raise NotFound(f"the grid has no folder {cwd} that you may enter", "`xos fs volumes` lists the volumes")
            raise failure
        return limits

    def _run(self, command: list[str]) -> subprocess.CompletedProcess[bytes]:
        env = {**environment(), JSON_ERRORS: "1"}
        try:
            return subprocess.run(command, env=env, input=b"", capture_output=True, timeout=CHECK_S, check=False)
        except subprocess.TimeoutExpired as error:
            raise Unreachable(f"no node of VO {self.vo} took a job in {CHECK_S:g} s", "see `xos nodes`") from error


def environment() -> dict[str, str]:
    """Return only the variables that the client itself needs, so that no secret goes along with a job."""
    env = {name: os.environ[name] for name in _CLIENT_VARIABLES if name in os.environ}
    if grid := os.environ.get("XOS_GRID"):
        env["XOS_GRID"] = os.path.abspath(grid)
    return env | {"XOS_AGENT_DIR": str(agent_dir().absolute()), "PYTHONPATH": str(modules())}


def failure_of(stderr: bytes) -> XosError:
    """Return the error of an `xos run` that was started with XOS_JSON_ERRORS, or else its program's last line."""
    last = stderr.decode(errors="replace").strip().rpartition("\n")[2]
    try:
        wire = json.loads(last)["error"]
        texts = {name: shown(wire[name]) for name in ("message", "hint") if name in wire}
        return RemoteError({**wire, **texts, "exit_code": int(wire.get("exit_code", 1)) % 256 or 1})
    except (ValueError, KeyError, TypeError, AttributeError):
        return TryLater(shown(last[:400]) or "the job in the grid ended without a message")
