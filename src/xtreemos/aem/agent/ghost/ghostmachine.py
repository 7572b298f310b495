"""One ghost's life as the agent sees it: what to tell the ghost and what to do to the program. Decisions only.

The ghost is a process of the shell; the program runs elsewhere. Both can be stopped, continued and killed, from either side, at the
same time, so the rules are about who mirrors whom:

- A stop of the program is told to the ghost by `T`; the ghost stops itself and answers with one `C` 1 when it runs again. Until that
  answer a stop seen from outside is ours, not the user's.
- A stop of the ghost that we did not ask for (SIGSTOP cannot be caught) is seen by a watcher and sent on as SIGSTOP; the program's
  own report of that stop is then not mirrored back.
- A signal that somebody sent to the ghost is for the program alone; one of the terminal is for the program's whole process group.
- The ghost ends only as the program did, after all output was taken. A ghost that is gone before was killed: so is the program.

Must not know: sockets, descriptors, processes, tasks, time.
"""

from __future__ import annotations

import signal
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from typing import Any

from xtreemos.aem.agent.ghost import ghostwire as wire
from xtreemos.aem.agent.ghost.ports import (
    Continued,
    Ended,
    Ending,
    Handed,
    InputEmptied,
    InputRefused,
    InputSaved,
    Line,
    Message,
    Owned,
    RawMode,
    Stopped,
    TerminalAway,
)
from xtreemos.foundation import signals

_ENDING = frozenset({signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGPIPE})
_STOPPING = frozenset({signals.TSTP, signals.TTIN, signals.TTOU})


class State(Enum):
    """Where the ghost is in its life."""

    LAUNCHING = "launching"
    RUNNING = "running"
    OVER = "over"


# -- events besides messages of the ghost and events of its run ---------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Launched:
    """The program runs, or a node is looked for; see `ports.Run`."""

    token: str
    wants_tty: bool
    reads_input: bool
    replay_bytes_max: int = 0
    is_input_shared: bool = False
    """Other ghosts read the same pipe: this one lends nothing, and reads from `InputFree` on."""


@dataclass(frozen=True, slots=True)
class InputFree:
    """No other ghost has lent anything of this one's pipe."""


@dataclass(frozen=True, slots=True)
class Failed:
    """No program could be started, or its connection broke for good."""

    exit_code: int
    text: str


@dataclass(frozen=True, slots=True)
class Watched:
    """The kernel's word on whether the ghost is stopped."""

    stopped: bool


@dataclass(frozen=True, slots=True)
class Reniced:
    """The ghost has another niceness."""

    nice: int


@dataclass(frozen=True, slots=True)
class GhostGone:
    """The ghost's socket is at its end."""


Event = (
    wire.FromGhost | Line | Handed | InputEmptied | InputSaved | InputRefused | Stopped | Continued | Ending | Ended | Message
    | TerminalAway | RawMode | Launched | InputFree | Failed | Watched | Reniced | GhostGone
)  # fmt: skip


# -- effects, to be carried out in order ---------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Tell:
    """Send this message to the ghost, behind what is queued for it; with a copy of `end`."""

    message: bytes
    end: Owned | None = None


@dataclass(frozen=True, slots=True)
class Say:
    """Show a line to the user on the ghost's standard error. `for_person`: only if that is a terminal."""

    text: str
    for_person: bool = False


@dataclass(frozen=True, slots=True)
class SignalProgram:
    """Send the program a signal, or with `group` its whole process group."""

    signal: int
    group: bool = False


@dataclass(frozen=True, slots=True)
class ResizeProgram:
    """Tell the program's terminal its new size."""

    rows: int
    cols: int


@dataclass(frozen=True, slots=True)
class ReniceProgram:
    """Give the program this niceness."""

    nice: int


@dataclass(frozen=True, slots=True)
class BreakOutput:
    """Have the program get SIGPIPE when it writes there."""

    stream: int


@dataclass(frozen=True, slots=True)
class NoteInput:
    """Tell the run whether the ghost has the input for another attempt."""

    is_kept: bool


@dataclass(frozen=True, slots=True)
class WakeGhost:
    """Send the ghost SIGCONT."""


@dataclass(frozen=True, slots=True)
class RestoreTerminal:
    """If the terminal is still as this ghost made it raw, undo that: the ghost itself cannot."""


@dataclass(frozen=True, slots=True)
class CancelLaunch:
    """Give up starting; nothing may stay running."""


@dataclass(frozen=True, slots=True)
class Close:
    """Nothing more will happen. `detach`: let go of the program."""


Effect = (
    Tell | Say | SignalProgram | ResizeProgram | ReniceProgram | BreakOutput | NoteInput | WakeGhost | RestoreTerminal | CancelLaunch | Close
)  # fmt: skip
Effects = tuple[Effect, ...]


def last_word(exit_record: dict[str, Any]) -> bytes:
    """Return the message that makes the ghost end as the program did: `X` or `K`. A record without either counts as failure."""
    number = exit_record.get("signal")
    if number:
        return wire.die(int(number), bool(exit_record.get("core")))
    code = exit_record.get("code")
    return wire.leave(1 if code is None else int(code))


class GhostMachine:
    """The only state of one ghost. `on` is the only way to change it."""

    def __init__(self) -> None:
        self.state = State.LAUNCHING
        self._program_stopped = False
        self._ghost_stopped = False
        self._stops_told = 0  # T messages that no C 1 answered yet
        self._stop_is_ours = False  # we sent SIGSTOP to the program; its report is not news to the ghost
        self._early: list[SignalProgram] = []  # what came before the program was there
        self._by_terminal = False  # the next signal is the terminal's
        self._size: tuple[int, int] | None = None
        self._broken: list[BreakOutput] = []  # as `_early`: a ghost that is taken up again tells them first
        self._replay_bytes_max = 0
        self.reads_input = False

    def on(self, event: Event) -> Effects:
        """Take one event, return what must be done now, in this order."""
        if self.state is State.OVER:
            # Its last message waits for it; a ghost that stopped just before must be woken to read it.
            return (WakeGhost(),) if isinstance(event, Watched) and event.stopped else ()
        handler: Callable[[GhostMachine, Any], Effects] = _HANDLERS[type(event)]
        return handler(self, event)

    # -- launching -------------------------------------------------------------------------------------------------------

    def _on_launched(self, event: Launched) -> Effects:
        self.state = State.RUNNING
        out: list[Effect] = [Tell(wire.accepted(event.token))]
        if self._size:
            out.append(ResizeProgram(*self._size))
        if event.wants_tty:
            out.append(Tell(wire.raw_mode(True)))
        self.reads_input, self._replay_bytes_max = event.reads_input, event.replay_bytes_max
        if not event.reads_input:
            out.append(Tell(wire.stop_input(0)))
        else:
            out.append(Tell(wire.end_loan() if event.is_input_shared else wire.read_input(event.replay_bytes_max)))
        out += [*self._broken, *self._early]
        self._early.clear()
        if self._ghost_stopped or self._stops_told:
            self._stop_is_ours = True
            out.append(SignalProgram(signals.STOP))
        return tuple(out)

    def _on_input_free(self, _: InputFree) -> Effects:
        return (Tell(wire.read_input(self._replay_bytes_max)),) if self.reads_input else ()

    def _on_failed(self, event: Failed) -> Effects:
        return ((Say(event.text),) if event.text else ()) + self._finish(wire.leave(event.exit_code))

    # -- the program speaks ----------------------------------------------------------------------------------------------

    def _on_stopped(self, event: Stopped) -> Effects:
        self._program_stopped = True
        ours, self._stop_is_ours = self._stop_is_ours, False
        if ours or self._ghost_stopped or self.state is not State.RUNNING:
            return ()
        self._stops_told += 1
        return (Tell(wire.stop(event.signal, event.written)),)

    def _on_continued(self, _: Continued) -> Effects:
        self._program_stopped = False
        if self._stop_is_ours:
            return ()  # older than the stop that we have sent since: the ghost is to stay stopped
        return (WakeGhost(),) if self._ghost_stopped or self._stops_told else ()

    def _on_ending(self, _: Ending) -> Effects:
        # A stopped ghost takes no output, so the end would never come; if a T is still on its way, the watcher sees that stop and it is undone then.
        self._program_stopped = self._stop_is_ours = False
        return (WakeGhost(),) if self._ghost_stopped or self._stops_told else ()

    def _on_ended(self, event: Ended) -> Effects:
        read_bytes = event.exit.get("stdin_consumed")
        back = () if read_bytes is None else (Tell(wire.stop_input(int(read_bytes), is_last=True)),)
        return (*back, *self._finish(wire.not_mine() if event.runs_near else last_word(event.exit)))

    def _on_message(self, event: Message) -> Effects:
        return (Say(event.text, event.for_person),)

    def _on_terminal_away(self, event: TerminalAway) -> Effects:
        return (Tell(wire.raw_and_away() if event.is_away else wire.raw_mode(True)),)

    def _on_raw_mode(self, event: RawMode) -> Effects:
        return (Tell(wire.raw_mode(event.is_on)),)

    def _on_line(self, event: Line) -> Effects:
        return (Tell(wire.begin_line(event), event.end),)

    def _on_handed(self, _: Handed) -> Effects:
        return (Tell(wire.handed()),)

    def _on_input_emptied(self, _: InputEmptied) -> Effects:
        return (Tell(wire.end_loan()),)

    def _on_input_saved(self, event: InputSaved) -> Effects:
        return (Tell(wire.input_saved(event.offset)),)

    def _on_input_refused(self, event: InputRefused) -> Effects:
        was_reading, self.reads_input = self.reads_input, False
        return (Tell(wire.stop_input(event.read_bytes)),) if was_reading else ()

    # -- the ghost speaks ------------------------------------------------------------------------------------------------

    def _on_by_terminal(self, _: wire.ByTerminal) -> Effects:
        self._by_terminal = True
        return ()

    def _on_signalled(self, event: wire.Signalled) -> Effects:
        number = event.signal
        order, self._by_terminal = SignalProgram(number, self._by_terminal), False
        if self.state is State.RUNNING:
            return (order,)
        if number not in _STOPPING and all(one.signal != number for one in self._early):
            self._early.append(order)  # a program with the ghost's own descriptors may run before we hear of it: it decides
            return ()
        if number in _ENDING:
            return (CancelLaunch(), *self._finish(wire.die(number, core=False)))
        if number in _STOPPING:  # there is no program yet that could stop first
            self._stops_told += 1
            return (Tell(wire.stop(number)),)
        return ()

    def _on_woken(self, event: wire.WokenUp) -> Effects:
        self._ghost_stopped = False
        if event.after_stop:
            self._stops_told = max(0, self._stops_told - 1)
        if self.state is not State.RUNNING:
            return ()
        if event.after_stop and not self._program_stopped and not self._stop_is_ours:
            return ()  # the program was continued first, that is why the ghost woke up
        self._program_stopped = False  # its own word may take longer than the next stop of the ghost
        return (SignalProgram(signals.CONT),)

    def _on_resized(self, event: wire.Resized) -> Effects:
        self._size = (event.rows, event.cols)
        return (ResizeProgram(event.rows, event.cols),) if self.state is State.RUNNING else ()

    def _on_broken(self, event: wire.Broken) -> Effects:
        if self.state is State.RUNNING:
            return (BreakOutput(event.stream),)
        self._broken = [*(one for one in self._broken if one.stream != event.stream), BreakOutput(event.stream)]
        return ()

    def _on_input_kept(self, event: wire.InputKept) -> Effects:
        return (NoteInput(event.is_kept),)

    def _on_nothing(self, _: Event) -> Effects:
        return ()  # hello, resume, settings and loans are the driver's; a second one changes nothing

    # -- the kernel speaks -----------------------------------------------------------------------------------------------

    def _on_watched(self, event: Watched) -> Effects:
        if not event.stopped:
            return ()  # the ghost says so itself, by C, and in order with the rest
        known, self._ghost_stopped = self._ghost_stopped, True
        if self._stops_told:
            # Our own T. If the program went on meanwhile, SIGCONT may have come before the stop: send another.
            return (WakeGhost(),) if self.state is State.RUNNING and not self._program_stopped and not self._stop_is_ours else ()
        if known:
            return ()
        if self.state is State.RUNNING and not self._program_stopped:
            self._stop_is_ours = True
            return (SignalProgram(signals.STOP), RestoreTerminal())
        return (RestoreTerminal(),)

    def _on_reniced(self, event: Reniced) -> Effects:
        return (ReniceProgram(event.nice),) if self.state is State.RUNNING else ()

    def _on_gone(self, _: GhostGone) -> Effects:
        was, self.state = self.state, State.OVER
        first: tuple[Effect, ...] = ()
        if was is State.LAUNCHING:
            first = (CancelLaunch(),)
        elif was is State.RUNNING:
            first = (SignalProgram(signal.SIGKILL),)
        return (*first, RestoreTerminal(), Close())

    def _finish(self, message: bytes) -> Effects:
        self.state, self.reads_input = State.OVER, False
        return (Tell(message), *((WakeGhost(),) if self._ghost_stopped else ()), Close())


_HANDLERS: dict[type, Callable[..., Effects]] = {
    Launched: GhostMachine._on_launched,  # noqa: SLF001  # the table belongs to the class
    InputFree: GhostMachine._on_input_free,  # noqa: SLF001
    Failed: GhostMachine._on_failed,  # noqa: SLF001
    Stopped: GhostMachine._on_stopped,  # noqa: SLF001
    Continued: GhostMachine._on_continued,  # noqa: SLF001
    Ended: GhostMachine._on_ended,  # noqa: SLF001
    Ending: GhostMachine._on_ending,  # noqa: SLF001
    Message: GhostMachine._on_message,  # noqa: SLF001
    TerminalAway: GhostMachine._on_terminal_away,  # noqa: SLF001
    RawMode: GhostMachine._on_raw_mode,  # noqa: SLF001
    Line: GhostMachine._on_line,  # noqa: SLF001
    Handed: GhostMachine._on_handed,  # noqa: SLF001
    InputEmptied: GhostMachine._on_input_emptied,  # noqa: SLF001
    InputSaved: GhostMachine._on_input_saved,  # noqa: SLF001
    InputRefused: GhostMachine._on_input_refused,  # noqa: SLF001
    Watched: GhostMachine._on_watched,  # noqa: SLF001
    Reniced: GhostMachine._on_reniced,  # noqa: SLF001
    GhostGone: GhostMachine._on_gone,  # noqa: SLF001
    wire.ByTerminal: GhostMachine._on_by_terminal,  # noqa: SLF001
    wire.Signalled: GhostMachine._on_signalled,  # noqa: SLF001
    wire.WokenUp: GhostMachine._on_woken,  # noqa: SLF001
    wire.Resized: GhostMachine._on_resized,  # noqa: SLF001
    wire.Broken: GhostMachine._on_broken,  # noqa: SLF001
    wire.InputKept: GhostMachine._on_input_kept,  # noqa: SLF001
    wire.HelloPart: GhostMachine._on_nothing,  # noqa: SLF001
    wire.LoanOver: GhostMachine._on_nothing,  # noqa: SLF001
    wire.Resume: GhostMachine._on_nothing,  # noqa: SLF001
    wire.TerminalSettings: GhostMachine._on_nothing,  # noqa: SLF001
}
