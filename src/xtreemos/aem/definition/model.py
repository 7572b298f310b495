"""The definition of a job, which every client builds and `compiler` turns into a `JobSpec`."""

from __future__ import annotations

from dataclasses import dataclass, field

from xtreemos.aem.detached_options import CHECK_S
from xtreemos.foundation.gpus import count_in
from xtreemos.foundation.signals import WarningSignal
from xtreemos.images.model import ImageRef


@dataclass(frozen=True, slots=True)
class JobDefinition:
    """A job as its user asks for it. `argv` and `where` have nothing that other options imply.

    `env` rows are NAME=VALUE, or NAME to take the caller's value. Outboxes store this record, so its fields keep their names.
    """

    argv: list[str]
    vo: str | None = None
    cpus: float | None = None
    memory_bytes: int | None = None
    wall_s: float | None = None
    where: str | None = None
    node: str | None = None
    env: list[str] = field(default_factory=list)
    cwd: str | None = None
    retry: int = 0
    no_stdin: bool = False
    gpus: int | None = None
    """None: as many as `where` demands."""
    gpu_query: str = ""
    remark: str = ""
    """Tells the user of an option that acts otherwise than usual."""
    force_tty: bool | None = None
    times: bool = False
    count: int = 1
    array: bool = False
    """It is one, also if `count` is 1: --count was given."""
    lost_after_s: float | None = None
    again: bool = False
    """`argv` are names of jobs, of which those that failed run once more."""
    keep_s: float | None = None
    drop_connections: bool = False
    folders: tuple[str, ...] = field(default=(), kw_only=True)
    repeatable_children: bool = field(default=False, kw_only=True)
    no_smt: bool = field(default=False, kw_only=True)
    file_timeouts: bool = field(default=False, kw_only=True)
    display: bool | None = None
    """None: if the program is one with windows."""
    nodes: int = 0
    """How many parts it has, each on a node of its own; 0: it is no parallel job."""
    each: bool = False
    lose_part: bool = False
    needs: str | None = None
    """A query beside `where` that no user has typed."""
    folder_ids: tuple[str, ...] = ()
    """The identities of the owner's folders that it uses without `--folder`."""
    stream_files: tuple[str, ...] = field(default=(), kw_only=True)
    """The files that the script of a JSDL document opens as standard streams."""
    catalogue: str = ""
    """The catalogue of the grid shell that has supplied these options, as users call it."""
    why: bool = False
    """Only explain where the job would run, with `json` as JSON."""
    json: bool = False
    after: list[str] = field(default_factory=list)
    """Names of jobs, each perhaps with `:ok` or `:any`."""
    always: bool = False
    check: str = ""
    check_s: float = CHECK_S
    notify: list[str] = field(default_factory=list)
    name: str = ""
    """Of the service that it is, with `port`, `share` and `standby`."""
    port: int = 0
    share: str = "owner"
    standby: bool = False
    adopt: bool = False
    independent: bool = field(default=False, kw_only=True)
    into: str | None = None
    part: bool = False
    """It is one more part of the parallel job `into`."""
    reservation: str = ""
    within: str = ""
    """The temporary VO, as NAME or NAME.ID."""
    files: str | None = None
    """The only volumes that it may use, see `filescope.parse`."""
    label: str = ""
    command: str = ""
    """What listings show in place of `argv`, which is a wrapper."""
    at_once: int = 0
    """At most so many tasks of the array run at the same time; 0: no limit."""
    begin_at: float = 0.0
    hold: bool = field(default=False, kw_only=True)
    priority: int = field(default=0, kw_only=True)
    notes: dict[str, str] = field(default_factory=dict)
    requeue_signal: int = 0
    warning: WarningSignal | None = field(default=None, kw_only=True)
    output: str | None = None
    """The file for both outputs of a detached job, see `redirect`."""
    image: str = ""
    """The name or reference of an image, or `node`. With an image, `argv` may be empty."""
    image_ref: ImageRef | None = None
    """What the agent has resolved that to."""
    back: list[str] = field(default_factory=list)
    """With `--cwd copy`: patterns of the only results to fetch."""
    later: bool = False
    job: str = ""
    """The id that the outbox has given the job."""
    spread: bool = False
    local_shm: bool = False
    copies: int = 0
    link: tuple[str, str] | None = None
    """A symbolic link that the job makes first, and its target: the original path of a copied folder leads to the copy."""
    resume: str = ""
    """The checkpoint that is restored in place of a start."""
    defaulted: tuple[str, ...] = field(default=(), compare=False)
    """The fields whose values are defaults of the VO or a group."""
    given: tuple[str, ...] = field(default=(), compare=False)
    """The `Option.field` of each option on the command line, even if its value is the default."""

    @property
    def gpu_count(self) -> int:
        """How many cards it books: those of `--gpus`, or else those that its queries demand."""
        return max(count_in(self.where), count_in(self.needs)) if self.gpus is None else self.gpus
