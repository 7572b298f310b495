"""The state of an attempt that jobd runs, and its conversion to and from jobd's `meta`. No I/O."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from signal import SIGKILL, SIGTERM
from typing import TYPE_CHECKING, Any

import msgspec

from xtreemos.aem.end_message import SENT
from xtreemos.aem.gpu_use import GpuUse
from xtreemos.aem.jobspec import Ancestor, Anchor, Part, Pipes, parents_in
from xtreemos.aem.scheduling.family import ancestors_in
from xtreemos.aem.scheduling.holds import Use
from xtreemos.aem.scheduling.model import NOTHING, Resources
from xtreemos.aem.status import with_lost_data
from xtreemos.foundation.clocks import boot_clock_s, span
from xtreemos.foundation.filescope import Scope
from xtreemos.foundation.jobd.model import UNSENT, SuspendedFor, Suspension
from xtreemos.foundation.jobd.reasons import HUNG_UP, REASON_FENCED, REASON_ORPHANED, REASON_UNSENT
from xtreemos.foundation.signals import WarningSignal
from xtreemos.foundation.values.attempt_names import task_name
from xtreemos.node.volumes.attempt_lease import Lease
from xtreemos.vo.model import AWAY_S_MAX

if TYPE_CHECKING:
    from xtreemos.fabric.rpc import ClientCall, Peer, ServerCall

DYING_S = 120.0  # a program that outlives SIGTERM for longer has not taken it as a request to end
SANDBOX = 0  # attempts of jobs count from 1
UNREAD_MAX = 8  # ended jobs of one member, see `AwayBounds.backlog_bytes`
IMAGE_FILE = "software-image"  # in the folder of an attempt that runs in an image; it names the slot


@dataclass(frozen=True, slots=True)
class AwayBounds:
    """The owner's bounds for a job whose agent is away: `NodeConfig.away_s` and `away_output_bytes`."""

    wait_s: float = 0.0
    output_bytes: int = 0

    def backlog_bytes(self, new: RunningAttempt, live: Iterable[RunningAttempt]) -> int:
        """Return the buffer for each output of a new job. Ended jobs keep theirs without a slot, so their number needs its own bound."""
        if not (new.agent_roams and self.wait_s):
            return 0
        unread = sum(1 for one in live if one.agent_roams and one.exit is not None and (one.vo, one.user) == (new.vo, new.user))
        return self.output_bytes if unread < UNREAD_MAX else 0


@dataclass(slots=True)
class RunningAttempt:
    """The state that xosd holds for a live attempt. All of it can be recovered from jobd's `meta`."""

    job: str
    attempt: int
    user: str
    vo: str
    sid: str
    name: str
    leased: bool
    detached: bool
    tty: bool
    started_at: float
    state: str = "running"
    netns: str | None = None
    attached: int = 0
    left_s: float = field(default_factory=boot_clock_s)
    """When nobody followed it any more, by the clock of `Peer.heard_s`."""
    exit: dict[str, Any] | None = None
    array: str = ""
    """Of a task that shares its array's sandbox: the array's id; that sandbox is attempt SANDBOX of it."""
    keeper: int | None = None
    """Of such a task: the process whose descendants are the task's."""
    started: asyncio.Event = field(default_factory=asyncio.Event)
    reported: asyncio.Event = field(default_factory=asyncio.Event)
    """The follower of its streams has been sent its end."""
    reported_to: Peer | None = None
    """The connection of that follower."""
    gone: asyncio.Event = field(default_factory=asyncio.Event)
    """It has ended and jobd has forgotten it: its name and folder are free."""
    line: ClientCall | None = None
    """Its streams, until whoever had it started takes them (see `lines`)."""

    left: str = ""
    """Names of what keeps it going though its program has ended."""
    program_exit: dict[str, int | None] | None = None
    """The `code` and `signal` of that program."""
    why: str = ""
    """Why it has to end, if it has."""
    eviction: str = ""
    """Why the node ends it for a reason of its own, such as the node's removal. The attempt then counts as lost."""
    exited_before_eviction: bool = False
    killed_s: float | None = None
    """When it was last sent TERM or KILL, by the boot clock."""

    own_streams: bool = False
    """It has its caller's very descriptors."""
    has_display: bool = False
    part: Part | None = None
    service: str = ""
    volumes: Scope | None = None
    follower: ServerCall | None = None
    """The call of who has its streams."""
    keep_s: float | None = None
    always: bool = False
    drop_connections: bool = False
    notes: list[str] = field(default_factory=list)
    """Lines for whoever follows it first."""
    arrives: str = ""
    """It is the copy of a job that moves here, and runs when its manager names this word."""
    may_be_restored: bool = False
    """It may come from an image, whose addresses its network then gets. Only the daemon that has started it knows that."""
    is_leaving: bool = False
    """Jobd was told to end it, for it goes on elsewhere."""
    ancestors: tuple[Ancestor, ...] = ()
    anchor: Anchor | None = None
    subleased: bool = False
    again: bool = False
    """An attempt before it may have run, and it starts from the beginning."""
    into: str = ""
    within: str = ""
    is_transfer: bool = False
    """It is a sealed file transfer, which takes no job slot."""
    spare: str = ""
    """The spare sandbox that it runs in, whose jobs before have used `cpu_before_s`."""
    cpu_before_s: float = 0.0
    borrows_net: bool = False
    """Its network is that sandbox's, and not for it to give back."""
    use: Use = field(default_factory=Use)
    """Its limits, which reservations count."""
    wall_s: float | None = None
    added_s: float = 0.0
    """These two are as in the `JobSpec` whose time limit jobd enforces."""
    cores: tuple[int, ...] = ()
    """The cores that it is pinned to; none if it may use all."""
    pipes: Pipes | None = None
    expected: Resources = NOTHING
    """What it books in the ledger beyond its limits."""
    anonymous_bytes_max: int = 0
    """The most anonymous memory that a sample of this daemon has found in all its processes together."""
    gpus: int = 0
    """How many cards it books."""
    cards: tuple[str, ...] = ()
    """The UUIDs of the cards that it can open. A program beside a job has that job's cards, and books none."""
    gpu_use: GpuUse | None = None
    """The use of the booked cards, once this daemon has sampled them."""
    suspension: Suspension = field(default_factory=Suspension)
    lease: Lease = field(default_factory=Lease, compare=False)
    label: str = ""
    command: str = ""
    """Of a detached job: its label, and its user's command if `name` is a wrapper. Listings need them while its manager is silent."""
    requeue_signal: int = 0
    warning: WarningSignal | None = None
    has_run: bool = False
    """See `JobSpec.has_run`, which the signed record of a detached job lacks."""
    is_rolled_back: bool = False
    """Its start has rolled the files of earlier attempts back."""
    copy: str = ""
    """The copied folder in which it is recorded (`node.files.copies`). Its files must be durable before that record is closed."""
    away_s: float = 0.0
    """How long it asks to be kept without its agent; 0: as `orphans` does by itself."""

    is_of_former_jobd: bool = False
    """It had ended before the present jobd started, perhaps before a reboot."""
    waits_for: str = ""
    """See `JobStatus.waits_for`."""
    late_signal: int = 0
    """A signal that was sent to end the job after its processes had exited, during `JobHook.review`."""
    verdict: dict[str, Any] | None = None
    """The exit record after `JobHook.review`, from the moment at which `reviewed` is set."""
    reviewed: asyncio.Event = field(default_factory=asyncio.Event)
    unsent: asyncio.Event | None = None
    """Present if the program has exited before its follower had all output. The event is set when the rest is delivered or lost."""
    has_lost_output: bool = False
    key: str = field(init=False)
    """The name jobd knows."""

    def __post_init__(self) -> None:
        self.key = f"{self.job}.{self.attempt}"

    def waits(self, awaited: str) -> None:
        """See `waits_for`; "" ends the wait."""
        self.waits_for = awaited

    def take_limit(self, use: Use, wall_s: float, added_s: float) -> None:
        """Note that jobd has raised its time limit."""
        self.use, self.wall_s, self.added_s = use, wall_s, added_s

    def note_rollback(self) -> None:
        """See `is_rolled_back`."""
        self.is_rolled_back = True

    def note_copy(self, name: str) -> None:
        """See `copy`."""
        self.copy = name

    def note_signal(self, number: object) -> None:
        """See `late_signal` and `killed_s`."""
        if number in (SIGTERM, SIGKILL):
            self.killed_s = boot_clock_s()
        if self.exit is not None and isinstance(number, int) and number in SENT:
            self.late_signal = int(number)

    @property
    def depth(self) -> int:
        """See `JobSpec.depth`."""
        return len(parents_in(self.ancestors))

    @property
    def is_frozen(self) -> bool:
        """Whether jobd keeps it frozen, for any reason."""
        return self.suspension.since_at is not None and self.exit is None

    @property
    def ends_at(self) -> float | None:
        """When it reaches its time limit, with its past pauses."""
        return self.use.ends_at and self.use.ends_at + self.suspension.ended_s

    def is_frozen_for(self, reason: SuspendedFor) -> bool:
        """Tell whether jobd keeps it frozen for this reason."""
        return self.suspension.is_for(reason) and self.exit is None

    def take_suspension(self, row: dict[str, Any]) -> None:
        """Take from a row of jobd whether it is frozen. A jobd of an earlier version does not say."""
        self.suspension = msgspec.convert(row.get("suspension", {}), Suspension)

    @property
    def agent_roams(self) -> bool:
        """Whether it is a plain job of a machine that sleeps and pays for packets, as the length of its wait shows."""
        return self.away_s >= AWAY_S_MAX and not (self.leased or self.part)

    @property
    def container(self) -> str:
        """The name of its container and its control group."""
        return self.spare or self.key

    @property
    def task(self) -> str:
        """The name by which the mounts tell this attempt's processes from all others."""
        return task_name(f"{self.array}.{SANDBOX}", self.keeper) if self.array else self.container

    def pin_to(self, cores: tuple[int, ...]) -> None:
        """See `cores`. This has an effect only before its start."""
        self.cores = cores

    def moves_into(self, spare: str, netns: str | None, cpu_s: float) -> None:
        """It is to run in a spare sandbox."""
        self.spare, self.netns, self.cpu_before_s, self.borrows_net = spare, netns, cpu_s, True

    def moves_out(self) -> None:
        """That sandbox has ended before the attempt could start in it."""
        self.spare, self.netns, self.cpu_before_s, self.borrows_net = "", None, 0.0, False

    @property
    def is_attempt(self) -> bool:
        """Whether it is an attempt of the node's store: neither an array's sandbox nor the waiting copy of a migrating job."""
        return self.attempt != SANDBOX and not self.arrives

    @property
    def has_moved(self) -> bool:
        """It has ended here, and goes on elsewhere."""
        return self.exit is not None and "moved" in self.exit

    def leaves(self, *, after_all: bool = True) -> None:
        """See `is_leaving`."""
        self.is_leaving = after_all

    def begins_as(self, state: str) -> None:
        """Its start is over, unless jobd has told more since."""
        if self.state == "starting":
            self.state = state

    def remembers(self) -> None:
        """It goes on from a checkpoint of an attempt before, and knows what that has started."""
        self.again = False

    def hold(self) -> None:
        """It is restored, and does not run yet."""
        self.state = "held"

    def changes(self, state: str, event: dict[str, Any]) -> None:
        """Jobd tells that it runs or is stopped."""
        self.state, self.keeper, self.left = state, event.get("pid"), " ".join(event.get("left") or ())
        self.program_exit = event.get("program_exit")
        self.take_suspension(event)

    def uses_memory(self, anonymous_bytes: int) -> None:
        """Note a sample."""
        self.anonymous_bytes_max = max(self.anonymous_bytes_max, anonymous_bytes)

    def uses_gpus(self, use: GpuUse | None) -> None:
        """See `gpu_use`."""
        self.gpu_use = use

    @property
    def sampled(self) -> dict[str, int]:
        """The fields that the node's samples add to jobd's exit record."""
        return {"anonymous_bytes_max": self.anonymous_bytes_max} if self.anonymous_bytes_max else {}

    def hears_of_end(self, record: dict[str, Any] | None) -> None:
        """Its end is being written down; None: that failed, and jobd has to tell it again."""
        self.exit = record
        if record and record.pop(UNSENT, False) and not self.detached:
            self.unsent = self.unsent or asyncio.Event()

    def settle_output(self, *, is_lost: bool) -> None:
        """Note the fate of the `unsent` output. Only the first call counts."""
        if self.unsent is not None and not self.unsent.is_set():
            self.has_lost_output = is_lost
            self.unsent.set()
            if is_lost and self.verdict is not None:
                self.ends(self.verdict)

    def ends(self, record: dict[str, Any]) -> None:
        """It has ended so."""
        if self.has_lost_output:
            record = with_lost_data(record, REASON_UNSENT)
        self.exit, self.state, self.left_s = record, "exited", boot_clock_s()
        self.verdict, self.waits_for = record, ""
        self.reviewed.set()

    def abandoned(self, waited_s: float = 0.0) -> None:
        """It has to end because its agent stays away."""
        told = f"{HUNG_UP} {span(waited_s)} for a machine that is away" if self.away_s else ""
        self.why = self.why or (REASON_FENCED if self.leased else told)

    def swap_net(self, netns: str | None) -> str | None:
        """Give it a network, or none; return the one that it had."""
        before, self.netns = self.netns, netns
        return before

    def swap_line(self, line: ClientCall | None) -> ClientCall | None:
        """Give it a line, or none; return the one that it had."""
        before, self.line = self.line, line
        return before

    def attach(self, call: ServerCall, *, streams: bool = True) -> None:
        """Somebody waits for it from now on, and has its `streams`."""
        self.attached += 1
        self.follower = call if streams else self.follower

    def note_reported(self, peer: Peer) -> None:
        """Its end is sent over this connection."""
        self.reported_to = peer
        self.reported.set()

    def detach(self, call: ServerCall) -> None:
        """That call has ended."""
        self.attached -= 1
        self.follower = None if self.follower is call else self.follower
        self.left_s = call.peer.heard_s if self.leased else boot_clock_s()

    def take_over(self) -> None:
        """What was restored is the job's attempt from now on."""
        self.arrives, self.left_s = "", boot_clock_s()

    def goes_on(self, row: dict[str, Any]) -> None:
        """Jobd has let it run, and says this of it."""
        if self.exit is None:
            self.state, self.started_at = str(row["state"]), float(row["started_at"])

    def give_up(self) -> None:
        """What was restored will never be the job's attempt."""
        self.arrives = "given up"

    def say(self, text: str) -> None:
        """Tell its user a line, if somebody follows it."""
        if self.follower is not None:
            self.follower.send_event({"type": "message", "text": text})

    def revoked(self, kind: str, *, standing: bool) -> str:
        """Note that its user's right to run it has ended; return that in words, for the log. Who waits for it is told why (see `told`).

        Whoever withdraws all that a user has withdraws the user first, then each session: the first reason is the one to tell.
        """
        ended = "your membership was suspended" if standing else "an administrator or your institute ended all your sessions"
        return self.must_end(ended if kind == "user" else "its session has ended")

    def must_end(self, why: str) -> str:
        """Note why it has to end, unless a reason is known; return a line for the log."""
        self.why = self.why or why
        return f"{self.key} of {self.user} has to end: {self.why}"

    def take_cards(self, cards: tuple[str, ...]) -> None:
        """Set `cards`, before the attempt has a sandbox."""
        self.cards = cards

    @property
    def is_being_killed(self) -> bool:
        """Whether it has just been sent SIGTERM or SIGKILL."""
        return self.killed_s is not None and boot_clock_s() - self.killed_s < DYING_S

    def evict(self, why: str) -> None:
        """Set `eviction`, unless the attempt has to end for another reason, or its user has just killed it."""
        if not (self.why or self.eviction or self.is_being_killed):
            self.eviction, self.exited_before_eviction = why, self.exit is not None

    def is_cut_short_by_eviction(self, reported: dict[str, Any], reviewed: dict[str, Any]) -> bool:
        """Tell whether the eviction has ended the program, or the delivery of its data. A move or a limit may have come first."""
        if not self.eviction or reported.get("reason"):
            return False
        if self.requeue_signal and reported.get("signal") == self.requeue_signal:  # it has asked to run again
            return False
        return not self.exited_before_eviction or bool(self.late_signal and reviewed.get("signal") == self.late_signal)

    def told(self, result: Any) -> Any:
        """Return jobd's last word about it, with the reason if we know one."""
        record = result.get("exit") if isinstance(result, dict) else None
        if (
            self.why and record and (self.why not in (REASON_FENCED, REASON_ORPHANED) or record.get("signal") == SIGKILL)
        ):  # else it ended by itself just before
            record["reason"] = self.why
        if record:
            record.update(self.sampled)
        return result

    def drop_line(self) -> None:
        """Nobody took its streams, and nobody will."""
        if self.line is not None:
            self.line.peer.close()
            self.line = None


def split_key(key: str) -> tuple[str, int]:
    """Split jobd's `JOB.ATTEMPT`."""
    job, _dot, attempt = key.rpartition(".")
    return job, int(attempt)


def meta_of(running: RunningAttempt) -> dict[str, Any]:
    """Return what jobd keeps of it for a daemon that is started again."""
    return {
        "user": running.user, "vo": running.vo, "sid": running.sid, "name": running.name, "leased": running.leased,
        "detached": running.detached, "tty": running.tty, "started_at": running.started_at, "netns": running.netns,
        "array": running.array, "keep_s": running.keep_s, "always": running.always, "drop_connections": running.drop_connections, "arrives": running.arrives,
        "service": running.service, "display": running.has_display, "part": msgspec.to_builtins(running.part),
        "ancestors": running.ancestors, "again": running.again, "into": running.into, "within": running.within, "spare": running.spare, "cpu_before_s": running.cpu_before_s,
        "use": msgspec.to_builtins(running.use), "volumes": running.volumes, "cores": running.cores, "gpus": running.gpus,
        "cards": running.cards, "expected": (running.expected.cpus, running.expected.memory_bytes), "pipes": msgspec.to_builtins(running.pipes),
        "away_s": running.away_s, "anchor": msgspec.to_builtins(running.anchor), "subleased": running.subleased,
        "transfer": running.is_transfer, "label": running.label, "command": running.command, "copy": running.copy,
        "requeue_signal": running.requeue_signal, "wall_s": running.wall_s, "added_s": running.added_s, "warning": running.warning,
    }  # fmt: skip


def running_of(row: dict[str, Any], job: str, attempt: int, adopt_net: Callable[[str], str | None]) -> RunningAttempt:
    """Build it out of a row of jobd's list; `adopt_net` tells which network is still its own."""
    meta = row.get("meta") or {}
    found = RunningAttempt(
        job=job,
        attempt=attempt,
        user=str(meta.get("user", "")),
        vo=str(meta.get("vo", "")),
        sid=str(meta.get("sid", "")),
        name=str(meta.get("name", "")),
        leased=bool(meta.get("leased")),
        detached=bool(meta.get("detached")),
        tty=bool(meta.get("tty")),
        started_at=float(
            ((meta.get("keep_s") is not None or meta.get("warning")) and row.get("started_at")) or meta.get("started_at") or 0
        ),
        state=str(row.get("state", "running")),
        netns=adopt_net(row["job"]),
        array=str(meta.get("array", "")),
        keeper=row.get("pid"),
        left=" ".join(row.get("left") or ()),
        program_exit=row.get("program_exit"),
        own_streams=row.get("stdio") == "fds",
        is_of_former_jobd=row.get("stdio", "") is None,
        has_display=bool(meta.get("display")),
        part=msgspec.convert(meta.get("part"), Part | None),
        service=str(meta.get("service", "")),
        volumes=meta.get("volumes"),
        keep_s=meta.get("keep_s"),
        requeue_signal=meta.get("requeue_signal", 0),
        warning=WarningSignal(*meta["warning"]) if meta.get("warning") else None,
        wall_s=meta.get("wall_s"),
        added_s=float(meta.get("added_s", 0)),
        always=bool(meta.get("always")),
        drop_connections=bool(meta.get("drop_connections")),
        arrives=str(meta.get("arrives", "")) if row.get("state") == "held" else "",
        ancestors=ancestors_in(meta.get("ancestors")),
        anchor=msgspec.convert(meta.get("anchor"), Anchor | None),
        subleased=bool(meta.get("subleased")),
        again=bool(meta.get("again")),
        into=str(meta.get("into", "")),
        within=str(meta.get("within", "")),
        is_transfer=bool(meta.get("transfer")),
        label=str(meta.get("label", "")),
        command=str(meta.get("command", "")),
        copy=str(meta.get("copy", "")),
        spare=str(meta.get("spare", "")),
        cpu_before_s=float(meta.get("cpu_before_s", 0)),
        away_s=float(meta.get("away_s", 0)),
        gpus=int(meta.get("gpus", 0)),
        cards=tuple(meta.get("cards") or ()),
        use=msgspec.convert(meta.get("use") or (), Use),
        cores=tuple(meta.get("cores") or ()),
        expected=Resources(*meta.get("expected", ())),
        pipes=Pipes(*meta["pipes"]) if meta.get("pipes") else None,
    )
    found.take_suspension(row)
    found.started.set()
    return found
