"""What the demo stands on: it types commands in a lab as a person would, prints what they print, and checks what came out.

Plain lines, readable without a terminal; a few colours if there is one. Knows nodes from outside, by `xos lab exec` and their /proc.
"""

from __future__ import annotations

import contextlib
import os
import re
import select
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from xtreemos.errors import XosError
from xtreemos.foundation.tools import modules
from xtreemos.lab import store
from xtreemos.lab.screen import WAIT_S, Screen

SHOWN_LINES_MAX = 40
_NEWS_EVERY_S = 5.0
_LOOK_EVERY_S = 0.2
_READ_BYTES = 65536


class StepFailed(XosError):
    """A step of the demo did not do what it should. The demo ends; the text says what was expected and what came."""

    fault = "ours"
    code = "demo-step"


@dataclass(frozen=True, slots=True)
class Done:
    """A finished step: what was shown, in one line, and how long it took."""

    title: str
    seen: str
    took_s: float


@dataclass(frozen=True, slots=True)
class Process:
    """A process of a node, as the kernel reports it."""

    folder: Path
    """Its folder in the node's /proc, as the host reaches it."""
    command: str
    is_stopped: bool
    has_terminal: bool
    """It is in the foreground process group of its terminal."""


@dataclass(slots=True)
class Stage:
    """Types, prints, checks. `lab` is the lab's name."""

    lab: str
    done: list[Done] = field(default_factory=list)
    who: str = "alice@n1$"
    before: tuple[str, ...] = ()
    """The words before each command, if it is not typed in a lab."""

    # -- printing --------------------------------------------------------------------------------------------------------

    def say(self, line: str = "", style: str = "") -> None:
        """Print a line; `style` is an ANSI number, used on terminals only."""
        coloured = style and sys.stdout.isatty() and not os.environ.get("NO_COLOR")
        sys.stdout.write(f"\x1b[{style}m{line}\x1b[0m\n" if coloured else f"{line}\n")
        sys.stdout.flush()

    def prompt(self, command: str, who: str = "") -> None:
        """Print a command as typed."""
        self.say(f"  {who or self.who} {command}", "1")

    def box(self, lines: list[str], title: str) -> None:
        """Print a terminal's screen in a frame."""
        width = max(len(line) for line in [*lines, title]) + 2
        self.say(f"  +-- {title} {'-' * (width - len(title) - 4)}+")
        for line in lines:
            self.say(f"  | {line.ljust(width - 2)} |")
        self.say(f"  +{'-' * width}+")

    # -- steps -----------------------------------------------------------------------------------------------------------

    def step(self, title: str, work: Callable[[Stage], str]) -> None:
        """Run one step; `work` returns one line that says what was seen. Its errors pass through."""
        number = len(self.done) + 1
        self.say(f"\n{number}. {title}", "1;36")
        began = time.monotonic()
        seen = work(self)
        self.done.append(Done(title, seen, time.monotonic() - began))

    def summarize(self, took_s: float, next_steps: str) -> None:
        """Print the closing list of steps."""
        self.say("\nWhat was shown", "1;36")
        for number, done in enumerate(self.done, 1):
            self.say(f"  {number:>2}. {done.title.ljust(60)} {done.took_s:6.1f} s", "1")
            self.say(f"      {done.seen}")
        self.say(f"\nAll {len(self.done)} steps as they should be, {took_s:.0f} s. Try it yourself: {next_steps}.", "1;32")

    def check(self, claim: str, truth: bool, otherwise: str = "") -> None:
        """Print the claim as seen, or fail the step."""
        if not truth:
            raise StepFailed(f"not so: {claim}" + (f"; {otherwise}" if otherwise else ""))
        self.say(f"  ok: {claim}", "32")

    def wait(self, what: str, is_so: Callable[[], object]) -> None:
        """Wait until `is_so()` is true, or fail the step after WAIT_S seconds."""
        end = time.monotonic() + WAIT_S
        while not is_so():
            if time.monotonic() > end:
                raise StepFailed(f"waited in vain for {what}")
            time.sleep(_LOOK_EVERY_S)

    # -- looking at nodes, without asking the grid -------------------------------------------------------------------------

    def init_of(self, node: str) -> Path:
        """Return the host's /proc folder of a node's first process."""
        init = store.load(self.lab).node(node).init
        if init is None:
            raise StepFailed(f"{node} is off")
        return Path(f"/proc/{init.pid}")

    def processes(self, node: str) -> list[Process]:
        """Return the processes of a node."""
        found = []
        for folder in (self.init_of(node) / "root/proc").glob("[0-9]*"):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # the process has just ended
                command = (folder / "cmdline").read_text(errors="replace").replace("\0", " ").strip()
                state, _parent, group, _session, _terminal, foreground = (folder / "stat").read_text().rpartition(")")[2].split()[:6]
                found.append(Process(folder, command, is_stopped=state == "T", has_terminal=group == foreground))
        return found

    # -- typing ----------------------------------------------------------------------------------------------------------

    def run(
        self,
        command: str,
        *,
        code: int | None = 0,
        show: bool = True,
        shown_as: str = "",
        stdin: bytes = b"",
        on_line: Callable[[str], None] | None = None,
    ) -> str:
        """Type a command in alice's shell on n1; return what it printed (standard output and error together).

        Args:
            command: for bash.
            shown_as: printed in its place.
            code: the exit code it must have; None takes any.
            show: print it and its output.
            stdin: its standard input.
            on_line: called with each line as it comes.

        Raises:
            StepFailed: another exit code, or not ended after WAIT_S seconds.
        """
        if show:
            self.prompt(shown_as or command)
        with subprocess.Popen(
            [*self._enter(), "bash", "-c", command], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, env=_env()
        ) as child:
            try:
                assert child.stdin
                child.stdin.write(stdin)  # a few KB at most: fits the pipe
                child.stdin.close()
                text = self._follow(child, command, show=show, on_line=on_line)
            except BaseException:
                child.kill()
                raise
        if code is not None and child.returncode != code:
            raise StepFailed(f"`{command}` ended with {child.returncode}, expected {code}: {text.strip()[-300:]}")
        return text

    def listing(self, command: str, *, show: bool = True) -> str:
        """Return the output of a listing that every node has answered. Raises StepFailed.

        A listing waits only some seconds for a late node, so the command is repeated until it prints no warning.
        """
        end = time.monotonic() + WAIT_S
        while warning := re.search(r"^xos: .*", text := self.run(command, show=False), re.MULTILINE):
            if time.monotonic() > end:
                raise StepFailed(f"`{command}` still warns after {WAIT_S:.0f} s: {warning[0]}")
            time.sleep(_LOOK_EVERY_S)
        if show:
            self.prompt(command)
            for line in text.splitlines():
                self.say(f"    {line}")
        return text

    def run_as_owner(self, node: str, script: str) -> None:
        """Run a script as root of a node, unseen. Raises StepFailed."""
        words = [sys.executable, "-m", "xtreemos.lab.enter", "--name", self.lab, node, "--", "bash", "-ec", script]
        done = subprocess.run(words, env=_env(), stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
        if done.returncode:
            raise StepFailed(f"a script of the owner of {node} ended with {done.returncode}: {done.stderr.strip()[-300:]}")

    def _follow(self, child: subprocess.Popen[bytes], command: str, *, show: bool, on_line: Callable[[str], None] | None) -> str:
        """Print lines as they come, and a sign of life when nothing comes for a while."""
        assert child.stdout
        began = time.monotonic()
        text, printed = "", 0
        while True:
            ready, _, _ = select.select([child.stdout], [], [], _NEWS_EVERY_S)
            took_s = time.monotonic() - began
            if took_s > WAIT_S:
                raise StepFailed(f"`{command}` did not end within {WAIT_S:.0f} s")
            if not ready:
                self.say(f"    ... {took_s:.0f} s", "2")
                continue
            data = os.read(child.stdout.fileno(), _READ_BYTES)
            text += data.decode(errors="replace")
            lines = text.split("\n")
            complete = lines if not data else lines[:-1]
            for line in complete[printed:]:
                if show and printed < SHOWN_LINES_MAX and (line or data):
                    self.say(f"    {line}")
                if on_line and line:
                    on_line(line)
                printed += 1
            if not data:
                return text

    def screen(self, *, rows: int, cols: int) -> Screen:
        """Open a terminal with alice's bash on n1 on it."""
        words = [*self._enter(), "bash", "--norc", "--noprofile", "-i"]
        return Screen(words, {**_env(), "TERM": "xterm"}, rows=rows, cols=cols)

    def _enter(self) -> list[str]:
        if self.before:
            return list(self.before)
        return [sys.executable, "-m", "xtreemos.lab.enter", "--name", self.lab, "n1", "--user", "alice", "--"]


def _env() -> dict[str, str]:
    return {**os.environ, "PYTHONPATH": str(modules()), "LC_ALL": "C.UTF-8"}  # the checks read bash's messages
