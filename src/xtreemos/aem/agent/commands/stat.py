"""`xos stat`: what the VO's manager and a job's node know of it, as one page."""

from __future__ import annotations

import itertools
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import msgspec

from xtreemos.aem import end_message, options
from xtreemos.aem.agent.commands.listings import size_text, with_parts
from xtreemos.aem.agent.runs.control.details import why_there
from xtreemos.aem.detached.model import NoManager
from xtreemos.aem.gpu_use import CardHistory, CardPoint
from xtreemos.aem.status import JobStatus
from xtreemos.aem.usage_samples import Point, UsageHistory
from xtreemos.foundation.clocks import moment, span
from xtreemos.foundation.terminal_text import safe_lines

if TYPE_CHECKING:
    from argparse import Namespace

    from xtreemos.aem.agent.api import JobsApi
    from xtreemos.aem.agent.commands.invocation import Invocation
    from xtreemos.aem.agent.runs.control.details import JobDetails

BARS = "▁▂▃▄▅▆▇█"
WIDTH = 16
EVENTS_SHOWN = 10
STDERR_LINES = 5


def parser() -> options.Parser:
    """Declare the options."""
    made = options.command_parser(
        "stat", "Show a job's resource usage over time, where it ran and why, and the events that it reported with `xos event`."
    )
    made.add_argument("job", metavar="JOB", help="a job id, or one task as ARRAY.7")
    return made


async def failure_line(api: JobsApi, status: JobStatus, called: str) -> str:
    """Return the line about a failed job, with the end of its standard error if its node still has that."""
    details = await api.details(status, trail=False)
    return "; ".join([end_message.line(status, called, details.stderr), *advice(details)])


def advice(details: JobDetails) -> list[str]:
    """Return what the job's node has said about going on after the job's end, if anything."""
    return [one.text for one in details.notices[-1:] if one.is_advice]


async def run(api: JobsApi, args: Namespace, call: Invocation) -> int:
    """Print the job's page. Without the manager, only the job's node contributes to it."""
    try:
        status = await api.get_one(args.job, all_users=True)
    except NoManager as outage:
        if args.json or len(found := await api.on_nodes([args.job])) != 1:
            raise
        await call.write(page(found[0], await api.details(found[0]), time.time()))
        raise NoManager(outage.message, "this page has only what the job's node knows") from outage
    details = await api.details(status)
    if status.parts:
        status = await _with_parts(api, status)
    await (call.write_json(_json(status, details)) if args.json else call.write(page(status, details, time.time())))
    return 0


async def _with_parts(api: JobsApi, driver: JobStatus) -> JobStatus:
    """Return a detached parallel job with the usage of its parts. Its `node` stays that of the driver."""
    if driver.lacks_use_of_parts and driver.started_at:  # only a listing has the ended parts
        return next((one for one in await api.list(ended_since=driver.started_at) if one.job == driver.job), driver)
    return driver if driver.has_ended else with_parts(driver, await api.list(movability=True)).having(node=driver.node)


def _json(status: JobStatus, details: JobDetails) -> dict[str, Any]:
    trail = details.trail
    processes = [{**msgspec.structs.asdict(one), "points": _maps(one.points)} for one in trail.processes.values()]
    metrics = {name: {"last": one.last, "count": one.count, "points": one.points} for name, one in trail.metrics.items()}
    return status.to_wire() | {
        "why": why_there(status, details),
        "points": _maps(trail.points),
        "processes": processes,
        "gpu_use": msgspec.to_builtins(status.gpus_used),
        "gpu_cards": [_card_json(uuid, card, has_ended=status.has_ended) for uuid, card in trail.cards.items()],
        "metrics": metrics,
        "events": trail.events,
        "notices": [(one.at, one.text) for one in details.notices],
        "failure": end_message.line(status, "", details.stderr) if status.has_failed else None,
        "stderr": details.stderr,
        "unknown": details.unknown,
    }


def _card_json(uuid: str, card: CardHistory, *, has_ended: bool) -> dict[str, Any]:
    use = card.use().ended() if has_ended else card.use()
    return {"uuid": uuid, **msgspec.structs.asdict(use), "points": _maps(card.points)}


def _maps(points: Sequence[Point | CardPoint]) -> list[dict[str, Any]]:
    return [msgspec.structs.asdict(point) for point in points]


def _live_state(status: JobStatus) -> str:
    return status.state if status.parts and status.state == "running" else status.reason or status.state


def page(status: JobStatus, details: JobDetails, now_at: float) -> str:
    """Return what `xos stat` prints. Pure."""
    trail, took_s, why = details.trail, status.elapsed_s(now_at), why_there(status, details)
    state = end_message.line(status, "", details.stderr) if status.has_ended else f"job {status.job}: {_live_state(status)}"
    lines = [state, f"command  {status.command}"]
    lines += [f"label    {status.label}"] if status.label else []
    if status.parts:
        lines.append(
            f"parts    {(status.exit or {}).get('parts') or (status.state == 'running' and status.reason) or status.parts}"
        )
    elif status.node:
        lines.append(f"node     {status.node}" + (f": {why}" if why else ""))
    lines += [f"restarts {status.restarts}"] if status.restarts else []
    lines += [f"before   on {one.node}: {one.what}" for one in reversed(status.before)]
    if took_s is not None:
        lines.append(f"used     {span(took_s)}, {status.cpu_s:.2f} s of CPU, {size_text(status.memory_bytes)}")
        lines += _against_request(status, took_s, trail)
    lines += _gpu_lines(status)
    lines += [f"saved    {protection}"] if (protection := status.protection(now_at)) else []
    lines += [f"notice   {moment(one.at)}: {one.text}" for one in details.notices[-EVENTS_SHOWN:]]
    lines += [f"figures  not known: {details.unknown}"] if details.unknown else []
    if trail.points and not status.parts:  # the driver's own processes are not the user's
        lines += ["", *_usage(trail, min(status.started_at or now_at, trail.points[0].at - 0.5))]
    lines += _card_lines(trail)
    lines += [""] * bool(trail.metrics)
    for name, metric in trail.metrics.items():
        values = [value for _, value in metric.points] + [metric.last] * bool((metric.count - 1) % metric.each)
        lines.append(f"{name:<23} {sparkline(values):<{WIDTH}} {metric.last:g} ({min(values):g} to {max(values):g})")
    lines += [""] * bool(trail.events)
    lines += [f"{time.strftime('%H:%M:%S', time.localtime(at))} {text}" for at, text in trail.events[-EVENTS_SHOWN:]]
    if details.stderr and (status.has_failed or status.restarts):
        lines += ["", "end of standard error:", *(f"  {one}" for one in details.stderr.splitlines()[-STDERR_LINES:])]
    return safe_lines(one.rstrip() for one in lines) + "\n"


def _against_request(status: JobStatus, took_s: float, trail: UsageHistory) -> list[str]:
    """Return the line that compares a job's use with its limits, if it has any."""
    if (limits := status.limits) is None:
        return []
    shares = []
    if limits.wall_s:
        shares.append(f"{span(limits.wall_s)} ({max(0.0, took_s - status.paused_s) / limits.wall_s:.0%} used)")
    if cores := (limits.cpus or 0) * limits.nodes:
        shares.append(f"{cores:g} core{'s' * (cores != 1)} ({status.cpu_s / max(0.01, took_s) / cores:.0%} used)")
    if memory_bytes := (limits.memory_bytes or 0) * limits.nodes:
        peak_bytes = max([status.memory_bytes, *(point.memory_bytes for point in trail.points)])
        shares.append(f"{size_text(memory_bytes)} ({peak_bytes / memory_bytes:.0%} used at the peak)")
    return [f"asked    {', '.join(shares)}"] if shares else []


def _gpu_lines(status: JobStatus) -> list[str]:
    """Return the lines on all of a job's cards together."""
    if (use := status.gpus_used) is None:
        return []
    idle = use.idle_text(has_ended=status.has_ended)
    return [
        f"gpus     {use.count} booked; busy: {use.busy_text(has_ended=status.has_ended)}",
        f"         memory: {use.memory_text(size_text, has_ended=status.has_ended)}",
        *([f"warning  {idle}"] if idle else []),
    ]


def _card_lines(trail: UsageHistory) -> list[str]:
    """Return a line for each card, with the job's number for it. The figures are the mean use and the peak memory."""
    count = min(WIDTH, max((len(card.points) for card in trail.cards.values()), default=0))
    if not count:
        return []
    lines = ["", f"{'GPU':>7} {'UUID':<15} {'BUSY':<{count + 8}} MEMORY"]
    for number, (uuid, card) in enumerate(trail.cards.items()):
        use, size = card.use(), len(card.points)
        parts = [card.points[place * size // count : (place + 1) * size // count] for place in range(count)]
        shares = ([point.busy for point in part if point.busy is not None] for part in parts)
        busy = [sum(known) / len(known) if known else None for known in shares]
        memory = [max((point.memory_bytes for point in part if point.memory_bytes is not None), default=None) for part in parts]
        mean = "unknown" if use.busy_mean is None else f"{use.busy_mean:.0%}"
        peak = "unknown" if use.memory_bytes_max is None else size_text(use.memory_bytes_max)
        top = max(use.capacity_bytes or 0, *(one or 0 for one in memory))
        lines.append(
            f"{number:>7} {uuid[:15]:<15} {_bars(busy, 0, 1)} {mean:>7} {_bars(memory, 0, top)} {peak:>7}"
            + ("  idle" if use.idle_count else "")
        )
    return lines


def _usage(trail: UsageHistory, began_at: float) -> list[str]:
    """Return a line for the whole job and one for each process, all on the same axis of time; figures are the highest, of I/O the total."""
    count = min(WIDTH, len(trail.points))
    edges = [began_at, *(trail.points[(place + 1) * len(trail.points) // count - 1].at for place in range(count))]
    series = [
        ("", "all", began_at, trail.points),
        *((str(one.pid), one.name, one.started_at, one.points) for one in trail.processes.values()),
    ]
    lines = [f"{'PID':>7} {'PROCESS':<15} {'CPU':<{count + 6}} {'MEMORY':<{count + 8}} I/O"]
    for pid, name, started_at, points in series:
        steps = list(itertools.pairwise([Point(min(started_at, points[0].at - 0.01), 0.0, 0, 0), *points]))
        parts = [[step for step in steps if begin < step[1].at <= end] for begin, end in itertools.pairwise(edges)]
        cpu, moved = ([_rate(part, field) for part in parts] for field in ("cpu_s", "io_bytes"))
        memory = [max((point.memory_bytes for _, point in part), default=None) for part in parts]
        most_cpu, most_memory = max(one or 0 for one in cpu), max(one or 0 for one in memory)
        lines.append(
            f"{pid:>7} {name:<15} {_bars(cpu, 0, max(1.0, most_cpu))} {most_cpu:>5.0%} {_bars(memory, 0, most_memory)} {size_text(most_memory):>7} "
            f"{_bars(moved, 0, max(one or 0 for one in moved))} {size_text(max(point.io_bytes for point in points)):>7}"
        )
    return lines


def _rate(steps: list[tuple[Point, Point]], total: str) -> float | None:
    """Return by how much a total grew each second."""
    if not steps:
        return None
    first, last = steps[0][0], steps[-1][1]
    return max(0.0, float(getattr(last, total) - getattr(first, total)) / max(0.01, last.at - first.at))


def sparkline(values: Sequence[float]) -> str:
    """Draw values from the lowest to the highest, of many every so-and-so-manieth; the first and the last are among them."""
    count = min(WIDTH, len(values))
    return _bars([values[place * (len(values) - 1) // max(1, count - 1)] for place in range(count)], min(values), max(values))


def _bars(values: Sequence[float | None], low: float, high: float) -> str:
    size = high / 2 - low / 2  # halves, as the whole may be beyond the largest number
    return "".join(
        " " if one is None else BARS[round((one / 2 - low / 2) / size * (len(BARS) - 1)) if size else 0] for one in values
    )
