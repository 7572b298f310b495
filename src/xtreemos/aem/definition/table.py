"""The options of a job, one row each.

The rows give the flags of `xos run` and `xos sub`, the keys of flows and of `Wanted.options`, the `#XOS` lines of batch
scripts, the console's form and the reference.
"""

from __future__ import annotations

import itertools
import operator
from collections.abc import Callable, Iterable, Mapping
from dataclasses import KW_ONLY, dataclass
from typing import Any, Final, Literal

from xtreemos.aem import folders, spread
from xtreemos.aem.definition import values
from xtreemos.aem.definition.model import JobDefinition
from xtreemos.aem.detached_options import PRIORITY_MAX
from xtreemos.aem.jobspec import PARTS_MAX, check_label
from xtreemos.foundation import filescope, gpus, query
from xtreemos.names import ARRAY_TASKS_MAX, check_reservation, check_service, check_within

COPIES_MAX: Final = 100
CHECKPOINTS: Final = "checkpoints"
PLAIN: Final = JobDefinition([])


@dataclass(frozen=True, slots=True)
class Option:
    """One option, which sets a `field` of `JobDefinition`. Without a `metavar` it takes no value."""

    flag: str
    field: str
    help: str
    metavar: str = ""
    _: KW_ONLY
    short: str = ""
    name: str = ""
    """The standard name, if `flag` is only an alias of it. Keys and the words for other nodes keep `flag`, which all releases know."""
    only: Literal["run", "sub"] | None = None
    read: Callable[[str], Any] = str
    """Checks and converts one value. The result is cached, so it must depend on the text alone."""
    write: Callable[[Any], str] = str
    """The inverse of `read`."""
    bare: Any = None
    """The value of the flag alone. With a `metavar`, this makes the value optional."""
    join: Callable[[list[Any]], Any] | None = None
    """Makes the option repeatable, and combines its values."""
    sets: Callable[[Any], dict[str, Any]] | None = None
    """Returns the fields for a value, if that is more than an assignment to `field`."""
    texts: Callable[[JobDefinition], list[str]] | None = None
    """The inverse of `sets` or `join`, where `write` is not enough."""
    spec: str = ""
    """The field of `JobSpec` that carries the value unchanged."""
    requires: str | Callable[[Any], str] = ""
    """The query that nodes must match for this option, or a function of the value that returns it."""
    child: Literal["least", "default"] | None = None
    """A child job gets the smaller of its own and its parent's value, or its parent's by default."""
    to_parts: bool = False
    """The driver of a detached parallel job passes the option on to `xos run`."""
    again: bool = False
    """`xos sub --again` accepts the option."""
    in_flows: bool = True
    in_scripts: Literal["yes", "own", "no"] = "no"
    """Whether the `#XOS` line of a batch script takes the option; "own": the batch systems have a directive for it."""
    form: tuple[str, str] | None = None
    """The label and the hint of its own field in the console."""

    @property
    def shown(self) -> str:
        """Its name in help and messages."""
        return self.name or self.flag

    @property
    def key(self) -> str:
        """Its name in flows, forms and Python."""
        return self.flag.lstrip("-")

    def is_set(self, job: JobDefinition) -> bool:
        """Tell whether a definition differs from the default in this option."""
        return bool(getattr(job, self.field) != getattr(PLAIN, self.field))

    def words(self, job: JobDefinition) -> list[str]:
        """Return the words that ask for a definition's value of this option."""
        value = getattr(job, self.field)
        if not self.is_set(job):
            return []
        if not self.metavar:
            return [self.flag] if value == (self.bare is None) else []
        texts = self.texts(job) if self.texts else map(self.write, value if isinstance(value, list | tuple) else [value])
        return [f"{self.flag}={text}" for text in texts]


OPTIONS: Final = (
    # Resources
    Option(
        "--cpus",
        "cpus",
        "book N cores and limit the job to them; fractions are allowed",
        "N",
        read=float,
        write=values.number_text,
        spec="cpus",
        again=True,
        to_parts=True,
        child="least",
        form=("Cores", "For example 4"),
        in_scripts="own",
    ),
    Option(
        "--no-smt",
        "no_smt",
        "with --cpus: put each booked core on a physical core of its own, as far as the node has free ones",
        spec="no_smt",
        again=True,
        to_parts=True,
        in_scripts="yes",
    ),
    Option(
        "--memory",
        "memory_bytes",
        "the memory limit, for example 2G",
        "SIZE",
        read=values.size_bytes,
        write=values.size_text,
        spec="memory_bytes",
        again=True,
        to_parts=True,
        child="least",
        form=("Memory", "For example 8G"),
        in_scripts="own",
    ),
    Option(
        "--time",
        "wall_s",
        "the wall-clock limit, for example 90s, 10m, 1h30m, 1:30:00 or 2-12 (days-hours); a bare number is seconds",
        "TIME",
        read=values.duration_s,
        write=values.duration_text,
        spec="wall_s",
        again=True,
        form=("Time limit", "For example 2h"),
        in_scripts="own",
    ),
    Option(
        "--signal",
        "warning",
        "warn the job before its time limit, a preemption or a shutdown, for example USR1@5m (default notice: 60s)",
        "SIGNAL[@NOTICE]",
        read=values.warning_signal,
        texts=lambda job: [values.warning_text(job.warning)] if job.warning else [],
        spec="warning",
        again=True,
        to_parts=True,
        in_scripts="yes",
    ),
    Option(
        "--gpus",
        "gpus",
        "book N GPUs, such as 1 or '2:memory>=40G'",
        "N[:EXPR]",
        read=values.gpu_request,
        sets=lambda asked: {"gpus": min(asked[0], gpus.GPUS_MAX) or None, "gpu_query": asked[1]},
        texts=lambda job: [gpus.request_text(job.gpus, job.gpu_query)] if job.gpus else [],
        again=True,
        to_parts=True,
        form=("GPUs", "For example 1"),
        in_scripts="own",
    ),
    # Placement
    Option(
        "--on",
        "where",
        "use only nodes that match this query, for example 'cpus>=8 and arch==x86_64'; if repeated, all must hold",
        "EXPR",
        read=values.query_text,
        join=query.all_of,
        again=True,
        to_parts=True,
        form=("Machines that match", "For example site==s1"),
        in_scripts="yes",
    ),
    Option(
        "--node",
        "node",
        "run on this node, or on any machine of this cluster",
        "NAME",
        spec="node",
        again=True,
        form=("One machine", "Its name"),
        in_scripts="own",
    ),
    Option(
        "--reservation",
        "reservation",
        "run in this reservation (see `xos reserve`); the job ends when the reservation does",
        "ID",
        read=check_reservation,
        spec="reservation",
        again=True,
        child="default",
        in_scripts="yes",
    ),
    Option(
        "--within",
        "within",
        "run in this temporary VO (see `xos vo temporary`); the job ends with it",
        "NAME",
        read=check_within,
        spec="within",
        child="default",
        form=("Temporary VO", ""),
        in_scripts="yes",
    ),
    Option(
        "--into",
        "into",
        "run inside one of your running jobs, sharing its processes, network and working directory",
        "JOB",
        only="run",
    ),
    Option("--part", "part", "with --into: run as an additional part of that parallel job, on any node", only="run"),
    # Shape
    Option(
        "--count",
        "count",
        "submit an array of N tasks; each finds its index, from 0, in XOS_INDEX",
        "N",
        only="sub",
        read=values.whole("--count", 1, ARRAY_TASKS_MAX),
        sets=lambda count: {"count": count, "array": True},
        form=("Tasks", "Each has its $XOS_INDEX"),
        in_scripts="own",
    ),
    Option(
        "--at-once",
        "at_once",
        "with --count: run at most N tasks at the same time",
        "N",
        only="sub",
        read=values.whole("--at-once", 1, ARRAY_TASKS_MAX),
        again=True,
        in_scripts="own",
    ),
    Option(
        "--nodes",
        "nodes",
        "run a parallel job with N parts, p0 to pN-1, on N nodes; part p0 runs the program",
        "N",
        read=values.whole("--nodes", 1, PARTS_MAX),
        to_parts=True,
        in_scripts="own",
    ),
    Option("--each", "each", "with --nodes: run the program in every part (the default for torchrun)", to_parts=True),
    Option(
        "--lose-part", "lose_part", "with --nodes: continue when a part other than p0 fails or is lost", again=True, to_parts=True
    ),
    Option(
        "--spread",
        "spread",
        "run the programs that the job starts on all nodes within --node and --on",
        spec="spreads",
        requires=spread.FACT,
        again=True,
    ),
    Option(
        "--local-shm",
        "local_shm",
        "with --spread: do not share POSIX shared memory between these programs",
        spec="local_shm",
        again=True,
    ),
    Option("--adopt", "adopt", "adopt descendant jobs whose parent has ended", spec="adopts", again=True, in_scripts="yes"),
    Option(
        "--independent",
        "independent",
        "inside a job: give the new job the cores, memory and time that it asks for, as sbatch does",
        only="sub",
        spec="independent",
        in_flows=False,
    ),
    # Restarts
    Option(
        "--retry",
        "retry",
        "if the node fails, start the job again on another node, at most N times (default: 3)",
        "N",
        read=int,
        bare=3,
        spec="retry",
        again=True,
        to_parts=True,
        in_scripts="yes",
    ),
    Option(
        "--keep",
        "keep_s",
        "checkpoint the job at this interval; if its node fails, restore the latest checkpoint on another node",
        "TIME",
        name="--checkpoint-every",
        read=values.duration_s,
        write=values.duration_text,
        bare=0.0,
        spec="keep_s",
        requires=CHECKPOINTS,
        again=True,
        to_parts=True,
        in_scripts="yes",
    ),
    Option(
        "--repeatable-children",
        "repeatable_children",
        "declare that the job's child jobs can safely run twice, so that they do not prevent a restore",
        spec="repeatable_children",
        again=True,
        in_scripts="yes",
    ),
    Option(
        "--lost-after",
        "lost_after_s",
        "retry the job, or give it up, when its node has been unreachable this long (default: 1h, and 23s to 10m before a "
        "retry; `xos run` also reads $XOS_LOST_AFTER)",
        "TIME",
        read=values.duration_s,
        write=values.duration_text,
        spec="lost_after_s",
        again=True,
        in_scripts="yes",
    ),
    Option(
        "--drop-connections",
        "drop_connections",
        "allow migration even while the job has network connections, which are then closed",
        spec="drop_connections",
        again=True,
        to_parts=True,
        in_scripts="yes",
    ),
    Option(
        "--requeue-signal",
        "requeue_signal",
        "queue the job again, under the same id, when signal N has ended it",
        "N",
        only="sub",
        read=values.signal_number,
        spec="requeue_signal",
        again=True,
    ),
    Option(
        "--always", "always", "restart the job whenever it ends or its node fails, until `xos kill`", only="sub", in_flows=False
    ),
    Option(
        "--check",
        "check",
        "with --always: a health check that runs beside the job; three consecutive failures restart the job",
        "COMMAND",
        only="sub",
        in_flows=False,
    ),
    Option(
        "--check-every",
        "check_s",
        "the interval and timeout of the health check (default: 10s)",
        "TIME",
        only="sub",
        read=values.duration_s,
        write=values.duration_text,
        in_flows=False,
    ),
    # Software and files
    Option(
        "--image",
        "image",
        "run in this image (see `xos image`); `mine`: with this machine's software, `node`: with the node's; the default is "
        "XOS_IMAGE, then `xos vo image`",
        "NAME|REF",
        read=values.image_name,
        again=True,
        form=("Image", "A stored image's name"),
        in_scripts="yes",
    ),
    Option(
        "--env",
        "env",
        "set an environment variable, without VALUE to its local value; may be repeated",
        "NAME[=VALUE]",
        short="-e",
        read=values.variable,
        join=list,
        to_parts=True,
        in_scripts="own",
    ),
    Option(
        "--cwd",
        "cwd",
        "the working directory; `home` is your home in the grid, `new` is a new empty directory, and `copy` is a copy of this "
        "folder, whose results come back",
        "DIR",
        read=lambda text: text or None,
        in_scripts="own",
    ),
    Option("--back", "back", "with --cwd copy: fetch only these results; may be repeated", "PATTERN", join=list, in_flows=False),
    Option(
        "--files",
        "files",
        "give the job only these volumes, for example results:rw,home:ro, or `none`; may be repeated",
        "VOLUME:ro|rw,...",
        join=filescope.joined,
        requires=filescope.FACT,
        again=True,
        form=("Only these volumes", "For example home:ro"),
        in_scripts="yes",
    ),
    Option(
        "--folder",
        "folders",
        "use a node whose owner shows you this folder, for example /data; may be repeated",
        "PATH",
        read=folders.check_path,
        join=tuple,
        spec="folders",
        requires=folders.query_for,
        again=True,
        in_scripts="yes",
    ),
    Option(
        "--file-timeouts",
        "file_timeouts",
        "let file calls fail after 15 to 30 s when a file server is unreachable; by default they wait",
        spec="file_timeouts",
        again=True,
        child="default",
        in_scripts="yes",
    ),
    # Input and output
    Option(
        "--output",
        "output",
        "write standard output and standard error to this file; %%j is the job's id, %%A its array, %%a its index, %%N its node",
        "FILE",
        short="-o",
        only="sub",
        again=True,
        form=("Output file", "For example logs/%j.out"),
        in_scripts="own",
    ),
    Option("--no-stdin", "no_stdin", "give the program no standard input (like ssh -n)", short="-n", in_flows=False),
    Option(
        "--tty",
        "force_tty",
        "allocate a remote terminal even if standard input or output is not a terminal",
        short="-t",
        only="run",
    ),
    Option("--no-tty", "force_tty", "do not allocate a remote terminal", short="-T", only="run", bare=False),
    Option("-X", "display", "forward your X11 display; the program gets full access to it", only="run"),
    Option("-x", "display", "do not forward your X11 display, even to a graphical program", only="run", bare=False),
    Option("--times", "times", "when the program ends, print its real, user and system time, like `time -p`", only="run"),
    # Schedule
    Option(
        "--after",
        "after",
        "start after this job or array has succeeded (:ok, the default), has ended in any way (:any), has failed (:failed) or "
        "has started (:started); with :each, every task waits for the success of the task with its index; takes several jobs, and may be repeated; "
        "name=PATTERN waits for the end of all your earlier jobs with such a name, and singleton for those with the name of this job",
        "JOB[:any]",
        read=values.awaited_jobs,
        only="sub",
        join=list,
        in_flows=False,
        in_scripts="own",
    ),
    Option(
        "--begin",
        "begin_at",
        "do not start before this time: `2h` from now, `18:00`, or `2027-01-31T18:00`",
        "TIME",
        only="sub",
        sets=lambda text: {"begin_at": values.begin_at(text)},
        write=values.time_text,
        again=True,
        in_scripts="own",
    ),
    Option(
        "--hold",
        "hold",
        "submit the job held: it starts only after `xos release`",
        only="sub",
        again=True,
        in_flows=False,
        in_scripts="own",
    ),
    Option(
        "--priority",
        "priority",
        "of your own waiting jobs, those with a higher priority start first (default: 0); other users are not affected",
        "N",
        only="sub",
        read=values.whole("--priority", -PRIORITY_MAX, PRIORITY_MAX),
        again=True,
        in_scripts="own",
    ),
    Option(
        "--notify",
        "notify",
        "when the job ends, notify you by the VO's mail or else its webhook (me:fail: only after a failure; mail, mail:fail: never by the webhook), post to this URL, or send mail to this address through XOS_SMTP; may be repeated",
        "me|URL|ADDRESS",
        only="sub",
        join=list,
        in_flows=False,
        form=("Notify at the end", "me, me:fail or a URL"),
        in_scripts="yes",
    ),
    # Services
    Option(
        "--name",
        "name",
        "make the job a service: other jobs and `xos forward` reach its --port by this name",
        "NAME",
        only="sub",
        read=lambda text: text and check_service(text),
        spec="service",
        requires="serves",
        in_flows=False,
    ),
    Option(
        "--port",
        "port",
        "the port on which the service listens",
        "PORT",
        only="sub",
        read=values.whole("--port", 0, 65535),
        in_flows=False,
    ),
    Option(
        "--share",
        "share",
        "who may connect to the service: owner (default), group:NAME, vo, or world, which lets a node's owner expose it publicly",
        "WHO",
        only="sub",
        read=values.audience,
        in_flows=False,
    ),
    Option(
        "--copies",
        "copies",
        "run N replicas of the service under one name, and restart each one when it ends",
        "N",
        name="--replicas",
        only="sub",
        read=values.whole("--replicas", 1, COPIES_MAX),
        sets=lambda count: {"copies": count, "count": count, "array": True, "always": True},
        in_flows=False,
    ),
    Option(
        "--standby",
        "standby",
        "run one instance of the service; after a node failure, a replacement starts once the old instance's lease has expired",
        only="sub",
        sets=lambda _: {"standby": True, "always": True},
        in_flows=False,
    ),
    # Listings
    Option(
        "--label",
        "label",
        "a name of your choice, which `xos ps` shows and `xos ps --label` selects",
        "NAME",
        only="sub",
        read=check_label,
        spec="label",
        again=True,
        in_flows=False,
        form=("Label", ""),
        in_scripts="own",
    ),
    Option(
        "--show-as",
        "command",
        "for programs that submit a wrapper: the command that listings show",
        "TEXT",
        only="sub",
        spec="command",
        again=True,
        in_flows=False,
    ),
    Option(
        "--note",
        "notes",
        "for programs: text that `xos ps --json` returns in `notes`",
        "NAME=VALUE",
        only="sub",
        join=lambda notes: dict(note.partition("=")[::2] for note in notes),
        texts=lambda job: [f"{name}={value}" for name, value in job.notes.items()],
        spec="notes",
    ),
    # The command itself
    Option(
        "--again",
        "again",
        "take jobs or arrays in place of a program, and resubmit those that failed; tasks keep their XOS_INDEX",
        only="sub",
        again=True,
        in_flows=False,
    ),
    Option(
        "--later",
        "later",
        "keep the job in this machine's outbox, and submit it once when there is a network",
        only="sub",
        in_flows=False,
    ),
    Option(
        "--why",
        "why",
        "start nothing: show what the job needs, which node would run it, and why the others would not",
        in_flows=False,
    ),
    Option("--json", "json", "with --why: print the explanation as JSON", in_flows=False),
    Option("--vo", "vo", "the VO to use, if you are logged in to several", "VO", again=True, in_flows=False),
)
BY_FLAG: Final = {option.flag: option for option in OPTIONS}
STANDARD_NAMES: Final = {option.flag: option.name for option in OPTIONS if option.name}
CARRIED: Final = tuple(option for option in OPTIONS if option.spec)
STEP_OPTIONS: Final = {option.shown.lstrip("-"): option for option in OPTIONS if option.in_flows and option.only != "run"}
OLDER_STEP_KEYS: Final = {option.key: key for key, option in STEP_OPTIONS.items() if option.key != key}
"""Keys of earlier releases that a flow still accepts, each with its present name."""
_BY_FIELD: Final = {option.field: option for option in OPTIONS}
_values_of: Final = operator.attrgetter(*(option.field for option in OPTIONS))
_PLAIN_VALUES: Final = _values_of(PLAIN)


def options_set(job: JobDefinition) -> Iterable[Option]:
    """Return the options for which `Option.is_set` holds."""
    return itertools.compress(OPTIONS, map(operator.ne, _values_of(job), _PLAIN_VALUES))


def fields_of(found: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of a definition for the results of `Option.read`, which are given by `Option.field`."""
    fields: dict[str, Any] = {}
    for name, read in found.items():
        option = _BY_FIELD[name]
        value = option.join(read) if option.join else read
        fields |= option.sets(value) if option.sets else {name: value}
    return fields


def words_of(job: JobDefinition, options: Iterable[Option]) -> list[str]:
    """Return the words that ask for a definition's values of these options."""
    return [word for option in options for word in option.words(job)]
