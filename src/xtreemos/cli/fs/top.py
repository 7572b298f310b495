"""`xos fs top` and `osds`: what this node's mount does, and what the object servers have. Rates are differences of two looks."""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections.abc import Callable
from typing import Any

import msgspec
from rich.console import Console
from rich.live import Live
from rich.text import Text

from xtreemos.cli.common import text_formats
from xtreemos.cli.common.fs_sockets import Place
from xtreemos.cli.fs import repair
from xtreemos.errors import RemoteError, Unreachable
from xtreemos.fabric.rpc import NoSuchMethod
from xtreemos.foundation.terminal_text import safe_text, unfiltered
from xtreemos.xtreemfs.model import OsdRecord
from xtreemos.xtreemfs.protocol.repair import Lacking

EVERY_S = 1.0
RATES = {"requests": "requests", "read_bytes": "read", "written_bytes": "written"}
MOST = 5  # kinds of requests and of errors that are shown


async def osds(place: Place) -> list[dict[str, Any]]:
    """Return a row per object server: what the directory knows of it, and how many old copies it has, by name."""
    status = await place.ask("status")
    try:
        struck = await place.ask("struck")
    except RemoteError as error:
        if error.code != NoSuchMethod.code:
            raise
        struck = {}  # this node's mount process is of an earlier version
    try:
        copying = await place.ask("repairs")
    except RemoteError as error:
        if error.code != NoSuchMethod.code:
            raise
        copying = msgspec.structs.asdict(Lacking())
    leaving = dict(copying.pop("leaving"))
    more = {told["node"]: {"old_copies": struck.get(told["node"], 0), "to_move": leaving.get(told["node"]) if told.get("leaving") else 0} for told in status["osd_records"]}
    rows = [{**_osd_row(told), **more[told["node"]], "copying": copying} for told in status["osd_records"]]
    return sorted(rows, key=lambda row: str(row["node"]))


def _osd_row(told: dict[str, Any]) -> dict[str, Any]:
    record, now_s = msgspec.convert(told, OsdRecord), time.time()
    more = {"state": record.state_at(now_s), "age_s": max(0, int(now_s) - record.beat_at)}
    return {**msgspec.to_builtins(record), **more, "used_bytes": record.used_bytes if record.used_bytes >= 0 else None}


def _used(row: dict[str, Any]) -> str:
    """Return what the files of an object server take; one of an older version does not say."""
    return "?" if row["used_bytes"] is None else text_formats.size(row["used_bytes"])


def osds_text(rows: list[dict[str, Any]]) -> str:
    """Return object servers for people."""
    lines = [
        (
            row["node"],
            row["state"],
            _used(row),
            text_formats.size(row["free_bytes"]),
            row["damaged_blocks"],
            f"{row['age_s']} s ago",
            row["address"],
        )
        for row in rows
    ]
    return "\n".join([text_formats.table(("node", "state", "used", "free", "damaged", "heard", "address"), lines), *_on_damage(rows), *_on_copies(rows), *repair.lines(rows)])


def _on_copies(rows: list[dict[str, Any]]) -> list[str]:
    """Return lines about copies that missed a change."""
    return [
        f"{row['node']} has {row['old_copies']} {'copy' if row['old_copies'] == 1 else 'copies'} that missed a change: others are read instead"
        for row in rows
        if row.get("old_copies")
    ]


def _on_damage(rows: list[dict[str, Any]]) -> list[str]:
    """Return lines that say what to do about damaged blocks."""
    return [
        f"{row['node']} has damaged blocks: `xos fs scrub --node {row['node']}` says of which files (root of a core node)"
        for row in rows
        if row["damaged_blocks"]
    ]


def sample(status: dict[str, Any], before: dict[str, Any] | None, took_s: float) -> dict[str, Any]:
    """Return one row of `top`: counts, and (after a first look) rates per second."""
    copied = ("vo", "up_s", "errors", "bugs", "outstanding", "lock_waits", "inodes", "open_files", "locks", "mrcs")
    row = {name: status[name] for name in (*copied, "dirty_bytes", "ahead_bytes", "read_bytes", "written_bytes")}
    row["operations"], row["requests"] = status["requests"], sum(status["requests"].values())
    row["leases"] = sum(one["leases"] for one in status["mrcs"].values())
    row["osds"] = sorted(map(_osd_row, status["osd_records"]), key=lambda one: str(one["node"]))
    row["osd_links"] = status["osds"]
    if before is not None:
        now, then = ({**one, "requests": sum(one["requests"].values())} for one in (status, before))
        row["per_s"] = {word: round((now[name] - then[name]) / took_s, 1) for name, word in RATES.items()}
    return row


def _most(counts: dict[str, int]) -> str:
    """Return the largest counts by name."""
    rows = sorted(counts.items(), key=lambda row: -row[1])[:MOST]
    return ", ".join(f"{name} {count}" for name, count in rows)


def screen(row: dict[str, Any]) -> str:
    """Return a row of `top` for people."""
    rates = row.get("per_s") or dict.fromkeys(RATES.values(), 0.0)
    hours, minutes = divmod(row["up_s"] // 60, 60)
    bugs = f", {row['bugs']} bugs (see the log)" if row["bugs"] else ""
    waits = f", {row['lock_waits']} wait for locks" if row["lock_waits"] else ""
    lines = [
        f"VO {row['vo']} on this node, up {hours}:{minutes:02d}, {row['requests']} requests{bugs}",
        f"  {rates['requests']:.0f} requests/s, {row['outstanding']} under way{waits}; {_most(row['operations'])}",
        f"  read {text_formats.size(rates['read'])}B/s, written {text_formats.size(rates['written'])}B/s (to and from the object servers)",
        f"  {text_formats.size(row['dirty_bytes'])}B not yet sent, {text_formats.size(row['ahead_bytes'])}B read ahead, {row['open_files']} open files",
        f"  {row['inodes']} inodes known, {row['leases']} leases, {row['locks']} locks; errors told: {_most(row['errors']) or 'none'}",
        "",
    ]
    mrcs = [
        (name, "up" if one["up"] else "away", one["calls"], one["failures"], one["leases"], one["recalls"], one["waiting"])
        for name, one in sorted(row["mrcs"].items())
    ]
    if mrcs:
        lines += [text_formats.table(("metadata", "state", "calls", "failures", "leases", "recalls", "waiting"), mrcs), ""]
    rows = []
    for one in row["osds"]:
        link = row["osd_links"].get(one["node"], {"calls": 0, "failures": 0, "up": False})
        rows.append(
            (
                one["node"],
                one["state"],
                _used(one),
                text_formats.size(one["free_bytes"]),
                one["damaged_blocks"],
                link["calls"],
                link["failures"],
            )
        )
    lines += [text_formats.table(("objects", "state", "used", "free", "damaged", "calls", "failures"), rows), *_on_damage(row["osds"])]
    return "\n".join(lines)


async def top(place: Place, *, once: bool, as_json: bool) -> None:
    """Show again and again what happens, until Ctrl-C; in a file or a pipe one below the other. `once`: one look, with the rates of a second."""
    console = Console(file=unfiltered(sys.stdout))
    if once or as_json or not console.is_terminal or console.is_dumb_terminal:
        gap = "" if once else "\n"
        await _look(place, lambda row: print(json.dumps(row) if as_json else screen(row) + gap, flush=True), once=once)
        return
    with Live(console=console, auto_refresh=False, screen=True) as live:
        await _look(place, lambda row: live.update(Text(safe_text(screen(row))), refresh=True), once=False)


async def _look(place: Place, show: Callable[[dict[str, Any]], None], *, once: bool) -> None:
    before, at = None, time.monotonic()
    while True:
        try:
            status = await place.ask("status")
        except Unreachable:
            if before is None or once:
                raise
            await asyncio.sleep(EVERY_S)  # it starts again: a live view outlives that
            continue
        now = time.monotonic()
        if before is not None or not once:
            show(sample(status, before, max(now - at, 1e-3)))
        if once and before is not None:
            return
        before, at = status, now
        await asyncio.sleep(EVERY_S)
