"""The listings that commands print. Records in, text out; the clock is read for ages, nothing else."""

from __future__ import annotations

import dataclasses
import functools
import json
import re
import time
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from xtreemos.aem.agent.runs.control import each_status
from xtreemos.aem.agent.runs.control.job_names import batch_task_name
from xtreemos.aem.discovery import groups
from xtreemos.aem.jobspec import NARROW_PARTS_MAX
from xtreemos.aem.scheduling import pilots
from xtreemos.aem.scheduling.fit import names_text
from xtreemos.aem.scheduling.lookahead import PAUSE_AT
from xtreemos.aem.scheduling.model import node_words, why_withheld
from xtreemos.aem.status import JobStatus, gpu_use_of_parts, protection_of_parts
from xtreemos.foundation import gpus
from xtreemos.foundation.clocks import moment, span
from xtreemos.foundation.signals import signal_name
from xtreemos.foundation.terminal_text import safe_lines
from xtreemos.foundation.util.argument_encoding import bytes_of
from xtreemos.foundation.util.grid_clock import off_line
from xtreemos.foundation.values import attested_attributes
from xtreemos.names import member_of, task_index
from xtreemos.transfer import launch, sealed

if TYPE_CHECKING:
    from xtreemos.aem.agent.api import RelayTraffic
    from xtreemos.aem.agent.runs.control.checkpoint_and_migration import Checkpoint
    from xtreemos.aem.discovery.nodes import Candidate
    from xtreemos.aem.scheduling.explanation import Explanation

_FAR_ENDS = frozenset(" ".join(argv) for argv in (launch.ARGV, sealed.ARGV))
FAILURES_TOLD = 10
INCOMPLETE = "the list may be incomplete"


def is_own_transfer(status: JobStatus) -> bool:
    """Tell whether a job is a far end that a log-in has started in the foreground. Listings show those only on request.

    Any job can have this command line. But a job can start only jobs with ancestors, and a foreground job ends with its log-in.
    """
    return status.command in _FAR_ENDS and not (status.detached or status.ancestors or status.parent or status.wrapper)


def job_json(status: JobStatus) -> dict[str, Any]:
    """Return a job as `xos ps --json` prints it: of its ancestors only the ids, the eldest first."""
    return status.to_wire() | {"ancestors": [one.job for one in status.ancestors]}


def node_json(one: Candidate) -> dict[str, Any]:
    """Return a node as `xos nodes --json` prints it."""
    return {**one.row(), "attested": attested_of(one), "release": one.release and str(one.release)}


def explanation(found: Explanation, *, as_json: bool) -> bytes:
    """Return the output of `--why`."""
    return bytes_of(json.dumps(dataclasses.asdict(found), indent=1) + "\n" if as_json else found.text())


def fold_parts(statuses: Sequence[JobStatus]) -> list[JobStatus]:
    """Return one row for each parallel job, with the usage of all parts: that of its driver if it is detached, else of its first part.

    A part of a foreground job that has failed by itself keeps its row, which names its node.
    """
    drivers = {status.job for status in statuses if status.parts}
    jobs: dict[str, list[JobStatus]] = {}
    parts = [status for status in statuses if status.part_of]
    if not (drivers or parts):
        return list(statuses)
    for status in statuses:
        if not status.part_of:
            jobs.setdefault(status.job, []).append(status)
        elif (starter := status.started_by or (status.exit or {}).get("started_by")) in drivers:
            jobs.setdefault(str(starter), []).append(status)
        else:
            jobs.setdefault(status.job if status.has_failed_alone else status.part_of, []).append(
                each_status.with_failure(status, parts)
            )
    return [_one_row(rows) if len(rows) > 1 or rows[0].parts else rows[0] for rows in jobs.values()]


def _one_row(rows: Sequence[JobStatus]) -> JobStatus:
    driver = next((one for one in rows if one.parts), None)
    if driver is not None:
        return with_parts(driver, rows)
    return _job_of_parts(rows)


def with_parts(driver: JobStatus, others: Sequence[JobStatus]) -> JobStatus:
    """Return a detached parallel job with the nodes and the usage of its running parts; `reason` lists them."""
    parts = [one for one in others if one.part_of and one.ancestors and not one.has_ended and one.started_by == driver.job]
    parts = [one for one in parts if one.ancestors[-1].attempt == driver.attempt]
    if driver.has_ended:
        return driver.having(node=f"{driver.parts} nodes") if driver.parts > 1 and (driver.exit or {}).get("parts") else driver
    if not parts or driver.state != "running":
        return driver
    whole = _job_of_parts(parts)
    driver = driver.having(**protection_of_parts(parts), **gpu_use_of_parts(parts))
    return driver.having(cpu_s=whole.cpu_s, memory_bytes=whole.memory_bytes, node=whole.node, reason=whole.reason)


def _job_of_parts(statuses: Sequence[JobStatus]) -> JobStatus:
    parts = sorted(statuses, key=lambda one: one.part or 0)
    places = [f"p{one.part} on {one.node}" for one in parts]
    where = names_text(places) if len(places) > NARROW_PARTS_MAX else ", ".join(places)
    stays = next((f"; p{one.part} {why}" for one in parts if (why := one.hindrance("cannot move"))), "")
    stalled = [one for one in parts if one.frozen and not one.has_ended] or [one for one in parts if one.waits_for]
    waits = f"p{stalled[0].part} {stalled[0].reason}" if stalled else ""
    waits = next((one.reason for one in parts if one.state == "away"), waits)
    count = len({one.node for one in parts})
    live = next((one for one in parts if not one.has_ended), parts[0])  # with --each, the first part may end early
    return live.having(
        **protection_of_parts(parts),
        **gpu_use_of_parts(parts),
        job=parts[0].job,
        cpu_s=sum(one.cpu_s for one in parts),
        memory_bytes=sum(one.memory_bytes for one in parts),
        node=f"{count} nodes" if count > 1 else parts[0].node,
        reason="; ".join(filter(None, (parts[0].exit_reason, waits, where))) + stays,
    )


def as_tree(statuses: Sequence[JobStatus]) -> list[JobStatus]:
    """Return each job after its parent, with its command indented as by `ps f`. An ended job stays below the job that started it."""
    shown = {status.job for status in statuses}
    children: dict[str | None, list[JobStatus]] = {}
    for status in statuses:
        parent = status.parent or status.started_by
        children.setdefault(parent if parent in shown else None, []).append(status)
    drawn: list[JobStatus] = []

    def add(parent: str | None, depth: int) -> None:
        for status in children.pop(parent, ()):
            indent = "    " * (depth - 1) + " \\_ " if depth else ""
            drawn.append(status.having(command=indent + status.command))
            add(status.job, depth + 1)

    add(None, 0)
    return drawn + [status for rest in children.values() for status in rest]  # those that name each other as ancestors


def since(statuses: Sequence[JobStatus], at: float) -> list[JobStatus]:
    """Return the jobs that are alive or ended since `at`; an array stays whole if one of its tasks is among them."""

    def is_later(status: JobStatus) -> bool:
        return not status.has_ended or (status.fold or status).last_at >= at

    arrays = {status.array for status in statuses if status.array and is_later(status)}
    return [status for status in statuses if is_later(status) or status.array in arrays]


def _age(seconds: int) -> str:
    hours, rest = divmod(seconds, 3600)
    return f"{hours}:{rest // 60:02d}:{rest % 60:02d}" if hours else f"{rest // 60}:{rest % 60:02d}"


def size_text(count: float) -> str:
    """Say so many bytes, as `1.5M`."""
    return f"{count / (1 << 20):.1f}M" if count < 1 << 30 else f"{count / (1 << 30):.1f}G"


def _state(status: JobStatus) -> str:
    if not status.has_ended:
        return "frozen" if status.frozen else status.state or "?"
    if status.signal:
        return signal_name(status.signal).removeprefix("SIG").lower()
    if status.was_skipped or status.outcome == "rejected":
        return "skipped" if status.was_skipped else "rejected"
    if status.code is None:
        return "killed" if status.was_killed else "lost"  # before it started, or nobody knows
    return f"exit {status.shell_code}"


def fold_arrays(statuses: Sequence[JobStatus], *, ended: bool) -> list[JobStatus]:
    """Return what `xos ps` shows: an array as one row where its first task stands, and with `ended` also what is over."""
    arrays: dict[str, list[JobStatus]] = {}
    for status in statuses:
        if status.array:
            arrays.setdefault(status.array, []).append(status)
    folded = []
    for status in statuses:
        if not status.array:
            if ended or not status.has_ended:
                folded.append(status)
        elif (tasks := arrays.pop(status.array, None)) and (ended or not all(task.has_ended for task in tasks)):
            folded.append(_array_row(tasks))
    return folded


def _kind(status: JobStatus) -> str:
    if status.has_ended:
        return "failed" if status.has_failed else "done"
    return "frozen" if status.frozen else status.state


def _array_row(tasks: list[JobStatus]) -> JobStatus:
    """Sum up the tasks of an array: memory is that of those that run, of an array that is over the most that one had."""
    count = Counter[str]()
    for task in tasks:
        count[_kind(task)] += task.fold.count if task.fold else 1
    sums = [task.fold or task for task in tasks]
    kinds = dict.fromkeys(("done", "failed", "running", *count))
    live = [task for task in tasks if not task.has_ended]
    nodes = sorted({node for task in live or tasks for node in (task.fold.nodes if task.fold else (task.node,)) if node})
    ended_at = max(one.ended_at or 0.0 for one in sums)
    memory = [(task.fold or task).memory_bytes for task in live or tasks]
    return tasks[0].having(
        job=tasks[0].array,
        node=nodes[0] if len(nodes) == 1 else f"{len(nodes)} nodes" if nodes else "",
        state="running" if count["running"] else _kind(live[0]) if live else "failed" if count["failed"] else "done",
        started_at=min((one.started_at for one in sums if one.started_at), default=None) if live or ended_at else None,
        exit=None if live else {"ended_at": ended_at},
        cpu_s=sum(one.cpu_s for one in sums),
        memory_bytes=sum(memory) if live else max(memory),
        reason=live[0].reason if live and not count["running"] else next((task.reason for task in live if task.waits_for), ""),
        frozen=False,
        stays="",
        checkpoint_at=None,
        checkpoint_trouble="",
        fold=None,
        command=f"{count.total()} tasks: {', '.join(f'{count[kind]} {kind}' for kind in kinds if count[kind])}: {tasks[0].command}",
    )


def name_tasks(statuses: Sequence[JobStatus]) -> list[JobStatus]:
    """Return rows that call the tasks of arrays by their numbers."""
    return [one.having(job=batch_task_name(one) or f"{one.array}.{one.index}") if one.array else one for one in statuses]


def failures_line(array: str, tasks: Sequence[JobStatus]) -> str:
    """Say which of the ended tasks of an array failed; "" if none did."""
    failed = [(batch_task_name(task) or task_index(task.job), task) for task in tasks if task.has_failed]
    if not failed:
        return ""
    told = [f"{name} ({_state(task)}{task.exit_reason and f': {task.exit_reason}'})" for name, task in failed[:FAILURES_TOLD]]
    rest = f" and {len(failed) - len(told)} more: see `xos ps {array}`" if len(failed) > len(told) else ""
    return f"array {array}: {len(failed)} of {len(tasks)} tasks failed: {', '.join(told)}{rest}"


def _remark(status: JobStatus) -> str:
    """No job moves from a personal node, so that is no news."""
    if not member_of(status.node):
        return status.hindrance("cannot move")
    return f"started again: {status.before[-1].what}" if status.restarts and status.before else ""


def _cells(status: JobStatus, now_at: float) -> tuple[str, float | None, str]:
    """Return a job's state, its elapsed time and the note behind its command."""
    record = status.exit
    is_plain = status.state == "ended" and status.outcome == "exited" and not (status.reason or status.stays or status.before)
    if is_plain and record and not (status.was_skipped or record.get("reason") or record.get("signal") or record.get("cancelled")):
        code, ended_at = record.get("code"), record.get("ended_at")
        if code is not None and ended_at and status.started_at:  # most rows of a long table, without the dozen calls below
            return f"exit {code}", max(0.0, ended_at - status.started_at), ""
    note = status.reason or status.exit_reason or _remark(status)
    return _state(status), status.elapsed_s(now_at), _with_protection(note, status, now_at)


def _with_protection(note: str, status: JobStatus, now_at: float) -> str:
    """Put the age of the last checkpoint before a note, since a terminal cuts the line. A reason is not given twice."""
    if not (protection := status.protection(now_at)):
        return note
    if note and re.sub(r"\d+", "", status.checkpoint_trouble.partition(";")[0]) in re.sub(r"\d+", "", note):  # sizes change
        protection = protection.partition(":")[0]
    return "; ".join(filter(None, (protection, note)))


def ps_table(statuses: Sequence[JobStatus], width: int | None, *, users: bool = False, dates: bool = False) -> str:
    """Return the listing of `xos ps`; lines cut at `width` columns if it is a terminal.

    `users`: say whose each job is; `dates`: say when it ended.
    """
    node_width = max([10, *(len(node or "") for node in {status.node for status in statuses})])
    label_width = max(map(len, {status.label for status in statuses}), default=0)
    columns = {  # None: the table lacks that column
        "JOB": -14, "USER": -10 if users else None, "NODE": -node_width, "STATE": -9, "ENDED": -16 if dates else None, "TIME": 8,
        "CPU": 8, "MEM": 8, "LABEL": -max(label_width, len("LABEL")) if label_width else None,
    }  # fmt: skip
    layout = "".join("%.0s" if size is None else f"%{size}s " for size in columns.values()) + "%s"
    lines, now_at = [layout % (*columns, "COMMAND")], time.time()
    age, size = functools.cache(_age), functools.cache(size_text)  # many rows have the same
    for status in statuses:
        state, elapsed_s, note = _cells(status, now_at)
        if status.part and status.part_of not in (None, status.job):
            note = "; ".join(filter(None, (f"part p{status.part} of job {status.part_of}", note)))
        cells = (
            status.job, status.user, status.node or "-", state, moment(status.ended_at) if dates and status.ended_at else "-",
            "-" if elapsed_s is None else age(int(elapsed_s)), f"{status.cpu_s:.2f}s", size(status.memory_bytes), status.label or "-",
            f"{status.command}   ({note})" if note else status.command,
        )  # fmt: skip
        lines.append(layout % cells)
    return safe_lines([line[:width] for line in lines] if width else lines) + "\n"


def checkpoints_table(rows: Sequence[Checkpoint]) -> str:
    """Return the listing of `xos checkpoint`."""
    lines = [f"{'ID':<14} {'JOB':<14} {'AGE':>10} {'SIZE':>8} COMMAND"]
    lines += [
        f"{row['id']:<14} {row['job']:<14} {span(time.time() - row['made_at']):>10} {size_text(row['bytes']):>8} {row['command']}"
        for row in rows
    ]
    return safe_lines(lines) + "\n"


def attested_of(one: Candidate) -> dict[str, Any]:
    """Return the attested attributes among a node's facts."""
    return {name: one.facts[name] for name in attested_attributes.NAMES if name in one.facts}


def _attested_text(one: Candidate) -> str:
    return " ".join(
        f"{name}={','.join(value) if isinstance(value, list) else value}" for name, value in attested_of(one).items() if value
    )


def has_failing_jobs(one: Candidate) -> bool:
    """Tell whether a node reports that the manager keeps some work from it."""
    return isinstance(words := one.facts.get("troubles"), list) and "failing" in words


def pause_note(facts: Mapping[str, Any], as_text: Callable[[float], str] = moment) -> str:
    """Return the words for a node's announced pause; "" if it has none."""
    at = facts.get(PAUSE_AT)
    return f"will be paused for maintenance at {as_text(at)}" if isinstance(at, int) and 0 < at < 1 << 35 else ""


def _cards_cell(machines: Sequence[Candidate]) -> str:
    """Return the free and all cards of a node or a cluster; "" if it has none. A login node states the size of a future pilot."""
    counts = [gpus.free_and_lent(one.facts) for one in machines if pilots.STATE not in one.facts]
    if not (lent := sum(lent for _, lent in counts)):
        return ""
    return f"{'?' if any(free is None for free, _ in counts) else sum(free or 0 for free, _ in counts)}/{lent}"


def nodes_table(
    nodes: Sequence[Candidate], excluded: Collection[str] = (), machines: Mapping[str, Sequence[Candidate]] | None = None
) -> str:
    """Return the listing of `xos nodes`: hints, then attested values if any node has some.

    `excluded`: nodes outside the user's standing `--on`. `machines`: those of each row that stands for a cluster.
    """
    machines = machines or {}
    cards = {one.node: _cards_cell(machines.get(one.node, [one])) for one in nodes}
    gpus_column = f" {{:>{max(len('GPUS'), *map(len, cards.values()))}}}" if any(cards.values()) else ""
    tags = {one.node: ",".join(one.facts.get("tags", [])) for one in nodes}
    width = max([len("TAGS"), *map(len, tags.values())])
    wide = max([12, *map(len, tags)])
    sizes = f"{'CPUS':>5} {'LOAD':>6} {'MEMORY':>8} {'FREE':>8}{gpus_column.format('GPUS')}"
    lines = [f"{'NODE':<{wide}} {sizes} {'ARCH':<8} {'JOBS':>5} {'TAKES':>5} {'BOOKED':>8} RELEASE TAGS"]
    if any(map(attested_of, nodes)):
        lines[0] += " " * (width - len("TAGS")) + " ATTESTED"
    for one in nodes:
        facts = one.facts
        booked = "?" if one.ledger is None else size_text(one.ledger.used.memory_bytes)
        lines.append(
            f"{one.node:<{wide}} {facts.get('cpus', '?'):>5} {facts.get('load', 0):>6} {size_text(facts.get('memory', 0)):>8} {size_text(facts.get('memory_free', 0)):>8}"
            f"{gpus_column.format(cards[one.node] or '-')} "
            f"{facts.get('arch', '?'):<8} {one.running:>5} {one.free:>5} {booked:>8} {one.release or '?'!s:<7} "
            + (f"{tags[one.node]:<{width}} {_attested_text(one)}" if attested_of(one) else tags[one.node])
            + (groups.size_note(machines[one.node]) if one.node in machines else "")
            + ("  outside your standing --on" if one.node in excluded else "")
            + (
                ""
                if facts.get("reachable", True)
                else "  by relay"
                if one.relays
                else f"  cannot be reached at {one.address}:{one.port}"
            )
            + (f"  {off_line(one.node, facts['clock_off'])}" if facts.get("clock_off") else "")
            + ("  some jobs fail here at once" if has_failing_jobs(one) else "")
            + (f"  {note}" if (note := pause_note(facts)) else "")
            + ("  drained" if facts.get("drained") else "")
            + (f"  {why}" if (why := why_withheld(facts) or node_words(one.closed)) else "")
        )
    return safe_lines(lines) + "\n"


def folded_table(nodes: Sequence[Candidate], excluded: Collection[str] = ()) -> str:
    """Return `nodes_table` with one row for all machines of a cluster."""
    if not (machines := groups.by_group(nodes)):
        return nodes_table(nodes, excluded)
    outside = {name for name, own in machines.items() if all(one.node in excluded for one in own)}
    return nodes_table(groups.fold(nodes), (set(excluded) - machines.keys()) | outside, machines)


def late_rows(nodes: Sequence[str]) -> str:
    """Return the rows that follow `nodes_table` for late nodes."""
    return "".join(f"{node:<12} no answer\n" for node in nodes)


def nodes_json(nodes: Sequence[Candidate], late: Sequence[Candidate]) -> list[dict[str, Any]]:
    """Return the rows of the nodes that have answered, and then the last answers of the late ones."""
    return [*map(node_json, nodes), *(node_json(one) | {"silent": True} for one in late)]


def top_screen(
    jobs: Sequence[JobStatus],
    nodes: Sequence[Candidate],
    width: int | None,
    relayed: Sequence[RelayTraffic] = (),
    late: Sequence[str] = (),
) -> str:
    """Return one screen of `xos top`."""
    cpus = sum(int(one.facts.get("cpus", 0)) for one in nodes)
    running = sum(one.running for one in nodes)
    head = f"xos top - {time.strftime('%H:%M:%S')}, {len(nodes)} nodes, {cpus} cores, {running} jobs running in the VO, {len(jobs)} yours\n\n"
    busiest = sorted(jobs, key=lambda status: -status.cpu_s)
    carried = "".join(
        f"{row['relay']} relays for {row['node']}: {row['connections']} connections, {size_text(row['bytes'])} so far, at most {size_text(row['bytes_per_s_max'])}/s\n"
        for row in relayed
    )
    return head + folded_table(nodes) + late_rows(late) + carried + "\n" + ps_table(busiest, width)
