"""Columns as Slurm prints them, which many programs read: `squeue`, `sacct` and `sinfo`. Pure; times are of this machine's zone."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from xtreemos.adapters.batch import hostlists
from xtreemos.adapters.batch.injob import clock, moment
from xtreemos.adapters.batch.options import number
from xtreemos.adapters.batch.words import PARTITION
from xtreemos.aem import released_texts
from xtreemos.errors import UsageError
from xtreemos.jobs.model import Job, State

STATES: dict[State, tuple[str, str, str]] = {
    State.WAITING: ("PD", "PENDING", "Resources"),
    State.RUNNING: ("R", "RUNNING", "None"),
    State.SUSPENDED: ("S", "SUSPENDED", "None"),
    State.AWAY: ("R", "RUNNING", "NodeDown"),  # clients would take NODE_FAIL for the end, and start the job a second time
    State.DONE: ("CD", "COMPLETED", "None"),
    State.FAILED: ("F", "FAILED", "NonZeroExitCode"),
    State.CANCELLED: ("CA", "CANCELLED", "None"),
    State.TIME_LIMIT: ("TO", "TIMEOUT", "TimeLimit"),
    State.MEMORY_LIMIT: ("OOM", "OUT_OF_MEMORY", "None"),
    State.LOST: ("NF", "NODE_FAIL", "NodeDown"),
    State.REFUSED: ("F", "FAILED", "BadConstraints"),
}
"""Slurm's short and long word for each state, and its reason: one word, as programs split lines at blanks."""
LIVE_STATES = {word for state, words in STATES.items() if not state.is_end for word in words[:2]}
_OTHER_STATES = (
    "ALL BF BOOT_FAIL CF CONFIGURING CG COMPLETING DL DEADLINE PR PREEMPTED RD RESV_DEL_HOLD RF REQUEUE_FED RH REQUEUE_HOLD "
    "RQ REQUEUED RS RESIZING RV REVOKED SI SIGNALING SE SPECIAL_EXIT SO STAGE_OUT ST STOPPED"
)
"""Valid in a filter, but no job is ever in one of them."""
_TOO_SMALL = r"has (?!booked)[^;()]* (?:cores|of memory), [^;()]* are wanted"
_CLOSED = "takes no new jobs|will be paused for maintenance"
_UNAVAILABLE = (
    rf"no node that matches takes jobs now|node \S+ (?:{_CLOSED}|.*; see `xos nodes`)",
    rf"the job wants [^(]* can take it now \((?!.*: it (?!{_CLOSED}))",
)
_WAITS = {
    f"^waiting: (?:{'|'.join(_UNAVAILABLE)})": "ReqNodeNotAvail",  # first, since a health script's message can be any text
    "waiting: for job": "Dependency",
    r"the cap of \S+ is \S+ core": "AssocGrpCpuLimit",
    r"the cap of \S+ is \S+ GPU": "AssocGrpGRES",
    r"the cap of \S+ is \S+ job": "AssocGrpJobsLimit",
    "its start time": "BeginTime",
    "--at-once": "JobArrayTaskLimit",
    "no node that matches takes jobs now|is not here": "ReqNodeNotAvail",
    rf"no node matches|^waiting: node \S+ {_TOO_SMALL}|can take it now \((?:[^;:()]*: it {_TOO_SMALL};?)+\)": "BadConstraints",
    "^waiting: refused by (?!site |.*(?:has booked|no free job slot))": "ReqNodeNotAvail",
}
"""Patterns of the manager's reasons, with Slurm's word for each."""
_LIMITS = {"time": "wall_s", "cpus": "cpus", "mem": "memory_bytes", "gpus": "gpus", "nodes": "nodes"}
"""The key in `Job.limits` for each note."""


def job_id(job: Job) -> str:
    """Return `NUMBER`, or `NUMBER_TASK` of an array's task."""
    return str(job.number) if job.task is None else f"{job.array_number}_{job.task}"


def exit_code(job: Job) -> str:
    """Return `CODE:SIGNAL`."""
    lost = job.state.is_end and job.code is None and job.signal is None and job.state is not State.CANCELLED
    return f"{1 if lost else job.code or 0}:{job.signal or 0}"


def reason(job: Job) -> str:
    """Return Slurm's word for why a job waits or has ended. It is only displayed, so it may rest on the manager's wording."""
    if job.is_held:
        return "JobHeldUser"
    if job.state is State.CANCELLED and released_texts.says_skipped(job.reason):
        return "DependencyNeverSatisfied"
    waits = (word for pattern, word in _WAITS.items() if job.state is State.WAITING and re.search(pattern, job.reason))
    return next(waits, STATES[job.state][2])


def figure(job: Job, name: str, default: int = 0) -> int:
    """Return a number that a batch command has recorded when it submitted the job, or else the job's own limit."""
    if re.fullmatch(r"[0-9]{1,18}", text := job.notes.get(name, "")):
        return int(text)
    if not (value := job.limits.get(_LIMITS.get(name, ""))):
        return default
    if name == "cpus":
        return math.ceil(value) * figure(job, "nodes", 1)
    return math.ceil(value / (1 << 20) if name == "mem" else value)


def size_text(kib: int, unit: str) -> str:
    """Return a size in the unit K, M, G, T or P."""
    value = kib / 1024 ** "KMGTP".index(unit)
    return f"{value:.0f}{unit}" if value.is_integer() else f"{value:.2f}{unit}"


@dataclass(frozen=True, slots=True)
class Column:
    """`title` stands above it; `text` makes it of a job."""

    title: str
    text: Callable[[Job], str]


def _noted(name: str, default: str = "") -> Callable[[Job], str]:
    return lambda job: job.notes.get(name, default)


def _used_s(job: Job) -> float:
    return max(0.0, job.elapsed_s - job.paused_s)


def _limit(job: Job, used_s: float = 0.0, *, padded: bool = False) -> str:
    return clock(max(0.0, figure(job, "time") - used_s), padded=padded) if figure(job, "time") else "UNLIMITED"


def _priority(job: Job) -> int:
    """Slurm's priorities have 32 bits and no sign, and that of a held job is 0."""
    return 0 if job.is_held else (1 << 31) + job.priority


def _memory_mib(job: Job) -> int:
    """Return the memory that a job asks for on all its nodes together."""
    return figure(job, "mem") * figure(job, "nodes", 1)


def _tres(job: Job) -> str:
    memory = f",mem={_memory_mib(job)}M" if _memory_mib(job) else ""
    nodes = figure(job, "nodes", 1)
    gpus = f",gres/gpu={figure(job, 'gpus') * nodes}" if figure(job, "gpus") else ""
    return f"cpu={figure(job, 'cpus', 1)}{memory},node={nodes}{gpus}"


COLUMNS: dict[str, Column] = {
    "jobid": Column("JOBID", job_id),
    "jobidraw": Column("JOBID", lambda job: str(job.number)),
    "arrayjobid": Column("ARRAY_JOB_ID", lambda job: str(job.array_number)),
    "arraytaskid": Column("ARRAY_TASK_ID", lambda job: "N/A" if job.task is None else str(job.task)),
    "name": Column("NAME", lambda job: job.name),
    "username": Column("USER", lambda job: job.user),
    "statecompact": Column("ST", lambda job: STATES[job.state][0]),
    "state": Column("STATE", lambda job: STATES[job.state][1]),
    "reason": Column("REASON", reason),
    "reasonlist": Column(
        "NODELIST(REASON)", lambda job: job.node if job.node and job.state is not State.AWAY else f"({reason(job)})"
    ),
    "nodelist": Column("NODELIST", lambda job: job.node),
    "batchhost": Column("EXEC_HOST", lambda job: "".join(hostlists.expand(job.node)[:1]) or "n/a"),
    "partition": Column("PARTITION", _noted("partition", PARTITION)),
    "account": Column("ACCOUNT", _noted("account")),
    "qos": Column("QOS", _noted("qos", "normal")),
    "comment": Column("COMMENT", _noted("comment")),
    "wckey": Column("WCKEY", _noted("wckey")),
    "reservation": Column("RESERVATION", _noted("reservation")),
    "cluster": Column("CLUSTER", _noted("clusters", PARTITION)),
    "numnodes": Column("NODES", lambda job: str(figure(job, "nodes", 1))),
    "numcpus": Column("CPUS", lambda job: str(figure(job, "cpus", 1))),
    "nice": Column("NICE", lambda job: str(-job.priority)),
    "prioritylong": Column("PRIORITY", lambda job: str(_priority(job))),
    "priority": Column("PRIORITY", lambda job: f"{_priority(job) / ((1 << 32) - 1):.14f}"),
    "numtasks": Column("TASKS", _noted("tasks", "1")),
    "minmemory": Column("MIN_MEMORY", lambda job: f"{figure(job, 'mem')}M" if figure(job, "mem") else "0"),
    "gres": Column("TRES_PER_NODE", lambda job: f"gres:gpu:{figure(job, 'gpus')}" if figure(job, "gpus") else "N/A"),
    "alloctres": Column("TRES_ALLOC", _tres),
    "timeused": Column("TIME", lambda job: clock(_used_s(job))),
    "timelimit": Column("TIME_LIMIT", _limit),
    "timelimitraw": Column("TimelimitRaw", lambda job: str(math.ceil(figure(job, "time") / 60) or "UNLIMITED")),
    "timeleft": Column("TIME_LEFT", lambda job: _limit(job, _used_s(job))),
    "submittime": Column("SUBMIT_TIME", lambda job: moment(job.submitted_at)),
    "starttime": Column("START_TIME", lambda job: moment(job.started_at or job.expected_start_at)),
    "start": Column("START_TIME", lambda job: moment(job.started_at)),
    "schednodes": Column("SCHEDNODES", lambda _job: "(null)"),
    "endtime": Column("END_TIME", lambda job: moment(job.ended_at)),
    "exitcode": Column("EXIT_CODE", exit_code),
    "elapsed": Column("Elapsed", lambda job: clock(job.elapsed_s, padded=True)),
    "elapsedraw": Column("ElapsedRaw", lambda job: str(int(job.elapsed_s))),
    "totalcpu": Column("TotalCPU", lambda job: clock(job.cpu_s, padded=True)),
    "usercpu": Column("UserCPU", lambda job: "" if job.user_s is None else clock(job.user_s, padded=True)),
    "systemcpu": Column("SystemCPU", lambda job: "" if job.system_s is None else clock(job.system_s, padded=True)),
    "reqmem": Column("ReqMem", lambda job: f"{_memory_mib(job)}M" if _memory_mib(job) else "0"),
    "cputime": Column("CPUTime", lambda job: clock(job.elapsed_s * figure(job, "cpus", 1), padded=True)),
    "cputimeraw": Column("CPUTimeRAW", lambda job: str(int(job.elapsed_s) * figure(job, "cpus", 1))),
    "maxrss": Column("MaxRSS", lambda job: f"{job.memory_bytes >> 10}K"),
}
_SAME = {
    "jobarrayid": "jobid", "jobname": "name", "user": "username", "nnodes": "numnodes", "allocnodes": "numnodes", "ncpus": "numcpus",
    "alloccpus": "numcpus", "reqcpus": "numcpus", "submit": "submittime", "end": "endtime",
    "ntasks": "numtasks", "reqnodes": "numnodes",
    "reqtres": "alloctres", "tres-alloc": "alloctres", "tres-per-node": "gres", "exit_code": "exitcode",
}  # fmt: skip
LETTERS = {
    "i": "jobid", "A": "jobidraw", "F": "arrayjobid", "K": "arraytaskid", "j": "name", "u": "username", "t": "statecompact",
    "T": "state", "r": "reason", "R": "reasonlist", "N": "nodelist", "B": "batchhost", "P": "partition", "a": "account", "q": "qos",
    "k": "comment", "D": "numnodes", "C": "numcpus", "M": "timeused", "l": "timelimit", "V": "submittime", "S": "starttime",
    "e": "endtime", "L": "timeleft", "m": "minmemory", "b": "gres", "w": "wckey", "v": "reservation", "Y": "schednodes",
    "y": "nice", "Q": "prioritylong", "p": "priority",
    "c": "mincpus", "d": "mintmpdisk", "E": "dependency", "f": "feature", "g": "groupname", "G": "groupid", "h": "oversubscribe",
    "H": "sockets", "I": "cores", "J": "threads", "n": "reqnodelist", "o": "command", "O": "contiguous", "s": "selectjobinfo",
    "U": "userid", "W": "licenses", "x": "excnodes", "X": "corespec", "z": "sct", "Z": "workdir",
}  # fmt: skip
_SACCT_TITLES = (
    "JobID JobIDRaw JobName User State Reason NodeList Partition Account QOS Comment WCKey Reservation Cluster NNodes AllocNodes "
    "ReqNodes NCPUS AllocCPUS ReqCPUS NTasks ReqMem AllocTRES ReqTRES Timelimit Submit Start End ExitCode Elapsed "
    "ElapsedRaw TotalCPU UserCPU SystemCPU CPUTime CPUTimeRAW MaxRSS TimelimitRaw Priority"
)
_UNRECORDED_TITLES = (
    "AdminComment AllocGRES AssocID AveCPU AveCPUFreq AveDiskRead AveDiskWrite AvePages AveRSS AveVMSize BlockID Constraints "
    "ConsumedEnergy ConsumedEnergyRaw Container DBIndex Eligible Extra FailedNode Flags GID Group Layout Licenses MaxDiskRead "
    "MaxDiskReadNode MaxDiskReadTask MaxDiskWrite MaxDiskWriteNode MaxDiskWriteTask MaxPages MaxPagesNode MaxPagesTask MaxRSSNode "
    "MaxRSSTask MaxVMSize MaxVMSizeNode MaxVMSizeTask McsLabel MinCPU MinCPUNode MinCPUTask Planned PlannedCPU PlannedCPURAW QOSRAW "
    "ReqCPUFreq ReqCPUFreqGov ReqCPUFreqMax ReqCPUFreqMin ReqGRES ReservationId Reserved Restarts ResvCPU ResvCPURAW StdErr StdIn "
    "StdOut SubmitLine Suspended SystemComment DerivedExitCode TRESUsageInAve TRESUsageInMax TRESUsageInMaxNode TRESUsageInMaxTask "
    "TRESUsageInMin TRESUsageInMinNode TRESUsageInMinTask TRESUsageInTot TRESUsageOutAve TRESUsageOutMax TRESUsageOutMaxNode "
    "TRESUsageOutMaxTask TRESUsageOutMin TRESUsageOutMinNode TRESUsageOutMinTask TRESUsageOutTot UID WCKeyID WorkDir "
    "ACCRUE_TIME ALLOC_SID BATCH_FLAG BOARDS_PER_NODE BURST_BUFFER BURST_BUFFER_STATE CLUSTER_FEATURE COMMAND CONTIGUOUS CORES "
    "CORE_SPEC CPU_FREQ CPUS_PER_TASK CPUS-PER-TASK CPUS-PER-TRES DEADLINE DELAY_BOOT DEPENDENCY DERIVED_EC ELIGIBLE_TIME EXC_NODES "
    "FEATURE GROUP_ID GROUP_NAME HET_JOB_ID HET_JOB_ID_SET HET_JOB_OFFSET LAST_SCHED_EVAL MAX_CPUS MAX_NODES MEM-PER-TRES MIN_CPUS "
    "MIN_TIME MIN_TMP_DISK NETWORK NTPERBOARD NTPERCORE NTPERNODE NTPERSOCKET ORIGIN ORIGIN_RAW OVER_SUBSCRIBE PENDING_TIME "
    "PREEMPT_TIME PREFER PROFILE REBOOT REQ_NODELIST REQ_SWITCH REQUEUE RESIZE_TIME RESTART_CNT RESV_PORT SCT SELECT_JOBINFO SOCKETS "
    "SPERBOARD THREADS TRES-BIND TRES-FREQ TRES-PER-JOB TRES-PER-SOCKET TRES-PER-STEP TRES-PER-TASK USER_ID WAIT4SWITCH"
)
UNRECORDED = {title.lower().replace("_", ""): title for title in _UNRECORDED_TITLES.split()}
"""The other columns of Slurm's `sacct` and `squeue`. They have no values here, and a format that has some still works."""
NO_VALUE = "N/A"
SACCT_TITLES = {title.lower(): title for title in _SACCT_TITLES.split()}
SQUEUE = "%.20i %.9P %.8j %.8u %.2t %.10M %.6D %R"
SQUEUE_LONG = "%.20i %.9P %.8j %.8u %.8T %.10M %.10l %.6D %R"
SQUEUE_START = "%.20i %.9P %.8j %.8u %.2t %.19S %.6D %20Y %R"
SACCT = "JobID%-20,JobName%10,Partition%10,Account%10,AllocCPUS%10,State%10,ExitCode%8"
SACCT_BRIEF = "JobID%-20,State%10,ExitCode%8"
SACCT_LONG = f"{SACCT},NNodes%8,ReqMem%10,MaxRSS%10,Elapsed%10,TotalCPU%10,Timelimit%10,Start%19,End%19,NodeList%15"
_SACCT_WIDTHS = dict.fromkeys(("submit", "start", "end"), "19")
WIDTH_MAX = 4096


def column(name: str) -> Column:
    """Return the column of this name, in whichever case; raises UsageError."""
    known = COLUMNS.get(_SAME.get(name.lower(), name.lower()))
    if known is None and name.lower() in UNRECORDED:
        return Column(UNRECORDED[name.lower()], lambda _job: NO_VALUE)  # one word, as programs split lines at blanks
    if known is None:
        raise UsageError(f"there is no column {name[:40]!r} here", f"there are: {', '.join(sorted(COLUMNS))}")
    return known


def unrecorded(names: Iterable[str]) -> list[str]:
    """Return the remark on those of these columns that have no values, if there are any."""
    titles = dict.fromkeys(UNRECORDED[name] for name in map(str.lower, names) if name in UNRECORDED and name not in COLUMNS)
    return [f"the grid does not record {', '.join(titles)}"] if titles else []


class Field(NamedTuple):
    """One column of a format, and the text that follows it. A width of 0 fits the value."""

    name: str
    width: int
    right: bool
    suffix: str = ""


def letter_fields(form: str, letters: Mapping[str, str]) -> tuple[str, list[Field]]:
    """Return the leading text and the fields of `-o`: `%[[.]WIDTH]LETTER`, with a point for right alignment. Raises UsageError."""
    pieces = re.split(r"%(\.?)([0-9]*)#?([A-Za-z])", form)
    fields = []
    for right, width, letter, rest in zip(*(pieces[at::4] for at in (1, 2, 3, 4)), strict=True):
        if letter not in letters:
            raise UsageError(f"there is no column %{letter} here", f"there are: {' '.join(f'%{one}' for one in letters)}")
        fields.append(Field(letters[letter], number(width or "0", "a width", most=WIDTH_MAX), bool(right), rest))
    return pieces[0], fields


def named_fields(form: str) -> tuple[str, list[Field]]:
    """The same for `-O`: `NAME[:[.][WIDTH][SUFFIX]]`, with commas between. A column without a suffix ends in a space."""
    fields = []
    for name, colon, rest in (one.strip().partition(":") for one in form.split(",") if one.strip()):
        right, digits, suffix = re.split(r"^(\.?)([0-9]*)", rest, maxsplit=1)[1:]
        width = number(digits or ("0" if colon else "20"), "a width", most=WIDTH_MAX)
        fields.append(
            Field(name.lower(), width, bool(right), suffix)
            if suffix or not width
            else Field(name.lower(), width - 1, bool(right), " ")
        )
    return "", fields


def line(lead: str, fields: Sequence[Field], cells: Iterable[str]) -> str:
    """Return one line of a table."""
    return lead + "".join(_cut(text, one.width, right=one.right) + one.suffix for one, text in zip(fields, cells, strict=True))


def _cut(text: str, width: int, *, right: bool, mark: str = "") -> str:
    """Fill a column. Numbers of jobs are longer here than the usual width: what is digits is never cut."""
    if 0 < width < len(text) and not re.fullmatch(r"\d+(_\d+)?", text):
        text = text[: width - len(mark)] + mark
    return text.rjust(width) if right else text.ljust(width)


def squeue_lines(jobs: Iterable[Job], lead: str, fields: Sequence[Field], *, header: bool) -> list[str]:
    """Return the lines of `squeue`."""
    columns = [column(one.name) for one in fields]
    titles = [line(lead, fields, (one.title for one in columns))] if header else []
    return titles + [line(lead, fields, (one.text(job) for one in columns)) for job in jobs]


def sacct_rows(jobs: Iterable[Job], form: str, unit: str) -> tuple[list[int], list[list[str]]]:
    """Return the widths and the rows, titles first, of `sacct -o NAME[%WIDTH],...`. A negative width aligns left."""
    asked = [(name.lower(), column(name), width) for name, _, width in (one.partition("%") for one in re.findall(r"[^,\s]+", form))]

    def cell(name: str, one: Column, job: Job) -> str:
        if name not in COLUMNS and name in UNRECORDED:
            return ""
        if unit and name in ("maxrss", "reqmem"):
            return size_text(job.memory_bytes >> 10 if name == "maxrss" else _memory_mib(job) << 10, unit)
        return _limit(job, padded=True) if name == "timelimit" else one.text(job)

    widths = [
        number(text.removeprefix("-") or _SACCT_WIDTHS.get(name, "12"), "a width", most=WIDTH_MAX) * (-1 if "-" in text else 1)
        for name, _, text in asked
    ]
    titles = [SACCT_TITLES.get(name, one.title) for name, one, _ in asked]
    return widths, [titles, *([cell(name, one, job) for name, one, _ in asked] for job in jobs)]


def aligned(widths: Sequence[int], row: Sequence[str], mark: str = "") -> str:
    """Return a row of `sacct` in columns. A cell that is cut ends in `mark`."""
    return "".join(_cut(text, abs(width), right=width > 0, mark=mark) + " " for width, text in zip(widths, row, strict=True))


def sort_key(text: str) -> list[tuple[int, str]]:
    """Order cells so that numbers, times and durations compare by value."""
    return [
        (len(text) * bool(re.fullmatch(r"[0-9:-]+", text)), ""),
        *((len(run), run) if run.isdigit() else (0, run) for run in re.split(r"([0-9]+)", text)),
    ]


def state_filter(states: Sequence[str]) -> Callable[[Job], bool]:
    """Return the test for these states, as users of Slurm write them; none named: the job has not ended. Raises UsageError."""
    asked = {one.upper() for one in states}
    if unknown := asked - {word for words in STATES.values() for word in words[:2]} - set(_OTHER_STATES.split()):
        raise UsageError(f"Invalid job state specified: {min(unknown)[:40]}")
    return lambda job: not job.state.is_end if not asked else "ALL" in asked or bool(asked & set(STATES[job.state][:2]))
