"""`xos fs backup`, `backups`, `rmbackups` and `recover`: volumes in a restic repository outside the grid. For root of a core node."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal, TypeVar

import msgspec
import typer

from xtreemos.cli.common import context
from xtreemos.cli.common import text_formats as text
from xtreemos.cli.common.confirmation import Yes, confirm
from xtreemos.cli.common.fs_options import Json, Vo
from xtreemos.errors import EXIT_FAILURE, UsageError, XosError

if TYPE_CHECKING:
    from xtreemos.foundation.paths import NodePaths
    from xtreemos.node.backup.recovering import Recovered
    from xtreemos.node.backup.repository import Repository
    from xtreemos.node.backup.restic import Restic
    from xtreemos.node.backup.saving import Saved

app = typer.Typer()
Row = TypeVar("Row", "Saved", "Recovered")

SECRETS = Path("/etc/xtreemos/backup.env")
WHERE = "A folder, sftp:USER@HOST:FOLDER, or s3:https://HOST/BUCKET."
_LEFT_OUT = {
    "recovered": "it was recovered before; name it to recover it again",
    "exists": "it still exists; name it to get its backup as a folder",
    "removed": "it was removed before the last backup; name it, or add --removed",
}
OneVolume = Annotated[str, typer.Argument(metavar="[VOLUME]", help="Name of the volume.", show_default=False)]
FormerVo = Annotated[str, typer.Option("--of", metavar="VO", help="The VO that made the backups, if it had another name.")]
KeepDaily = Annotated[int, typer.Option(metavar="N", min=0, help="Keep one backup of each of the last N days that have any.")]
KeepWeekly = Annotated[int, typer.Option(metavar="N", min=0, help="The same for weeks.")]
KeepMonthly = Annotated[int, typer.Option(metavar="N", min=0, help="The same for months.")]
Secrets = Annotated[
    Path,
    typer.Option(
        metavar="FILE",
        parser=Path,
        help="A file that only root can read, with lines NAME=VALUE: RESTIC_PASSWORD, and for S3 AWS_ACCESS_KEY_ID and "
        "AWS_SECRET_ACCESS_KEY.",
    ),
]


@app.command()
def backup(
    to: Annotated[str, typer.Option("--to", metavar="REPOSITORY", help=f"{WHERE} It is made if it does not exist.")],
    volume: OneVolume = "",
    everything: Annotated[
        bool, typer.Option("--all", help="All volumes, except those of checkpoints, and the only core node.")
    ] = False,
    every: Annotated[
        Literal["night", "never"] | None,
        typer.Option(metavar="night|never", help="night: now, and from now on every night. never: end that, and back nothing up."),
    ] = None,
    time_limit: Annotated[str, typer.Option(metavar="TIME", help="The backup of a volume fails if it takes longer.")] = "6h",
    keep_daily: KeepDaily = 0,
    keep_weekly: KeepWeekly = 0,
    keep_monthly: KeepMonthly = 0,
    secrets: Secrets = SECRETS,
    as_json: Json = False,
    vo: Vo = None,
) -> None:
    """Back volumes up to a place outside the grid (root of a core node): from a snapshot, incrementally and encrypted."""

    def work() -> None:
        from xtreemos.node.backup import access, repository, restic, retention, saving

        keep = retention.Keep(keep_daily, keep_weekly, keep_monthly)
        if any(keep) and every != "night":
            raise UsageError("the --keep-* options go with --every night", "`xos fs rmbackups` removes old backups once")
        of_vo, name = _chosen(vo, volume, everything=everything)
        if every == "never":
            plan = {"vo": of_vo, "volume": name, "location": repository.check_location(to)}
            context.run(context.admin_call("backup.unschedule", plan))
            text.show([], as_json, "that nightly backup is ended; the repository keeps its backups")
            return
        target, limit_s, paths = repository.load(to, secrets), _seconds(time_limit), context.node_paths()
        engine = restic.Restic(target, paths.restic_cache)
        planned = {row["repository"] for row in context.run(context.admin_call("backup.schedules", {"vo": of_vo}))}
        with access.opened(paths, of_vo) as mount:
            if name:
                saving.require_volume(mount, name)
            _prepare(engine, target.location, is_planned=target.location in planned)
            has_failed = everything and not _back_up_core(paths, of_vo, target, limit_s)
            rows = _report(saving.Saving(mount, engine, limit_s).run(name), _saved_line, as_json=as_json)
        if every == "night":
            nightly = {"volume": name, "repository": target, "limit_s": limit_s, "keep": keep if any(keep) else None}
            context.run(context.admin_call("backup.schedule", {"vo": of_vo, "plan": nightly}))
            text.note("a core node repeats this every night; `xos fs backups` shows how that went")
            if target.folder:
                text.note("only the core nodes that have this folder can do so")
        _exit(rows)
        if has_failed:
            sys.exit(EXIT_FAILURE)

    context.guarded(work)


@app.command()
def recover(
    source: Annotated[str, typer.Option("--from", metavar="REPOSITORY", help=WHERE)],
    volume: OneVolume = "",
    everything: Annotated[
        bool, typer.Option("--all", help="All volumes in the repository that are lost and were not recovered yet.")
    ] = False,
    wanted: Annotated[str, typer.Option("--backup", metavar="ID", help="This backup, instead of the newest complete one.")] = "",
    partial: Annotated[
        bool, typer.Option("--partial", help="If some files cannot be restored, put the rest into a folder recovered-DATE-partial.")
    ] = False,
    removed: Annotated[
        bool, typer.Option("--removed", help="With --all: also volumes that were removed before the last backup.")
    ] = False,
    without: Annotated[
        list[str] | None,
        typer.Option(metavar="PATH", help="Leave out this file or folder, named from the volume's top. Repeatable."),
    ] = None,
    force: Annotated[bool, typer.Option("--force", help="Begin even if the files are longer than the free space.")] = False,
    site: Annotated[
        str, typer.Option("--site", metavar="SITE", help="Recover the volume at this site, or at `core`, instead of its own.")
    ] = "",
    former_vo: FormerVo = "",
    secrets: Secrets = SECRETS,
    as_json: Json = False,
    vo: Vo = None,
) -> None:
    """Bring volumes back from their backups (root of a core node). In a volume that has files, the backup becomes a new folder."""

    def work() -> None:
        from xtreemos.node.backup import recovering, repository

        of_vo, name = _chosen(vo, volume, everything=everything)
        if (wanted or without or site) and everything:
            raise UsageError("--site, --backup and --without are for one volume", "name that volume instead of --all")
        paths = tuple(os.path.normpath(path) for path in without or ())
        if any(path.split("/")[0] in {"", ".", ".."} for path in paths):
            raise UsageError("--without takes a path from the top of the volume", "write for example --without images/disk.img")
        target = repository.load(source, secrets)
        request = recovering.Request(
            former_vo or of_vo, name, wanted, partial=partial, removed=removed, without=paths, force=force, site=site
        )
        found = recovering.recover(context.node_paths(), of_vo, target, request)
        _exit(_report(found, lambda row: _recovered_line(row, of_vo), as_json=as_json))

    context.guarded(work)


@app.command()
def backups(
    source: Annotated[str, typer.Option("--from", metavar="REPOSITORY", help=f"List the backups in this repository. {WHERE}")] = "",
    secrets: Secrets = SECRETS,
    as_json: Json = False,
    vo: Vo = None,
) -> None:
    """List the nightly backups and how they last went, or the backups in a repository (root of a core node)."""

    def work() -> None:
        from xtreemos.node.backup import repository

        of_vo, _all = _chosen(vo, "", everything=True)
        if source:
            _list_stored(repository.load(source, secrets), as_json=as_json)
            return
        rows = context.run(context.admin_call("backup.schedules", {"vo": of_vo}))
        lines = [(row["volume"] or "(all)", row["repository"], _kept(row), _time(row["done_at"]), _state(row)) for row in rows]
        none = "no backups are made every night: see `xos fs backup --help`"
        text.show(rows, as_json, text.table(("volume", "repository", "keeps", "last success", "last run"), lines) if rows else none)

    context.guarded(work)


@app.command()
def rmbackups(
    source: Annotated[str, typer.Option("--from", metavar="REPOSITORY", help=WHERE)],
    volume: OneVolume = "",
    everything: Annotated[bool, typer.Option("--all", help="All volumes in the repository.")] = False,
    keep_daily: KeepDaily = 0,
    keep_weekly: KeepWeekly = 0,
    keep_monthly: KeepMonthly = 0,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show what would be removed.")] = False,
    yes: Yes = False,
    former_vo: FormerVo = "",
    secrets: Secrets = SECRETS,
    as_json: Json = False,
    vo: Vo = None,
) -> None:
    """Remove old backups from a repository (root of a core node). The newest complete backup of each volume always stays."""

    def work() -> None:
        from xtreemos.node.backup import pruning, repository, restic, retention

        of_vo, name = _chosen(vo, volume, everything=everything)
        keep = retention.Keep(keep_daily, keep_weekly, keep_monthly)
        if not any(keep):
            raise UsageError("say which backups are kept", "give for example --keep-daily 14 --keep-monthly 12")
        if not dry_run:
            volumes = f"volume {name}" if name else "all volumes"
            confirm(f"The older backups of {volumes} will be deleted; --dry-run counts them. Remove them?", yes=yes)
        engine = restic.Restic(repository.load(source, secrets), context.node_paths().restic_cache)
        rows = pruning.prune(engine, former_vo or of_vo, name, keep, dry_run=dry_run)
        lines = [(row.volume, str(len(row.kept)), str(len(row.removed))) for row in rows]
        header = ("volume", "kept", "would be removed" if dry_run else "removed")
        text.show(msgspec.to_builtins(rows), as_json, text.table(header, lines))

    context.guarded(work)


def _seconds(duration: str) -> float:
    seconds = text.parse_duration(duration)
    if seconds <= 0:
        raise UsageError("the time limit must be above 0")
    return seconds


def _prepare(engine: Restic, location: str, *, is_planned: bool) -> None:
    """Make the repository if there is none. One that a schedule names has existed, so its disk may just not be mounted."""
    from xtreemos.node.backup import restic

    if is_planned:
        try:
            engine.probe()
        except XosError as error:
            hint = "a schedule names this repository, so no new one is made; for a new one, end that with --every never"
            raise restic.ResticFailed(error.line(), hint) from error
    elif engine.create():
        text.note(f"made a new repository at {location}")
        if engine.version() < restic.RAW_LINKS_SINCE:
            text.note("this restic changes the targets of symbolic links that are not UTF-8; version 0.16 or newer keeps them")


def _back_up_core(paths: NodePaths, vo: str, target: Repository, limit_s: float) -> bool:
    """Back this node up if it is the only core node. Return False after a failure, which must not stop the volumes' backups."""
    from xtreemos.node.backup import core_backup

    try:
        made = core_backup.back_up(paths, vo, target, limit_s, is_named_by_root=True)
    except XosError as error:
        text.note(f"the core node: {error.line()}")
        return False
    if made:
        text.note(f"backup {made} has this core node with its keys; keep the repository's location and secrets on another machine")
        if target.folder and target.folder.stat().st_dev == paths.dir.stat().st_dev:
            text.note("the repository is on the same disk as the node, and would be lost with it")
    return True


def _chosen(vo: str | None, volume: str, *, everything: bool) -> tuple[str, str]:
    """Return the VO, and the volume's name or "" for all."""
    from xtreemos.cli.common import fs_sockets
    from xtreemos.node.backup import access

    if bool(volume) == everything:
        raise UsageError("name one volume, or give --all")
    context.need_root()
    vo, name = fs_sockets.volume(vo, volume)
    of_vo = fs_sockets.choose(vo).vo
    access.require_core(context.node_paths(), of_vo)
    return of_vo, name


def _list_stored(target: Repository, *, as_json: bool) -> None:
    from xtreemos.node.backup import catalog, restic

    rows = catalog.backups_in(restic.Restic(target, context.node_paths().restic_cache).snapshots())
    header = ("backup", "vo", "volume", "owner", "state of", "files", "size", "")
    lines = [
        (
            row.id,
            row.vo,
            row.volume,
            row.owner,
            _time(row.at),
            str(row.file_count),
            _size(row.bytes),
            "" if row.complete else "incomplete",
        )
        for row in rows
    ]
    table = text.table(header, lines) if rows else "the repository has no backups"
    text.show(msgspec.to_builtins(rows), as_json, table)


def _report(outcomes: Iterable[Row], line_of: Callable[[Row], str], *, as_json: bool) -> list[Row]:
    """Print each volume's outcome when it is known, or all of them at the end as JSON."""
    rows = []
    for row in outcomes:
        rows.append(row)
        if row.error:
            print(f"xos: volume {row.volume}: {row.error}", file=sys.stderr)
        elif not as_json:
            print(f"{row.volume}: {line_of(row)}", flush=True)
    if as_json or not rows:
        text.show(msgspec.to_builtins(rows), as_json, "the VO has no volumes")
    return rows


def _exit(rows: Iterable[Saved | Recovered]) -> None:
    if any(row.error for row in rows):
        sys.exit(EXIT_FAILURE)


def _size(count: int) -> str:
    return f"{text.size(count)}B"


def _saved_line(row: Saved) -> str:
    files = "1 file" if row.files == 1 else f"{row.files} files"
    return f"backup {row.backup}, {files} with {_size(row.bytes)}; {row.files_read} read, {_size(row.bytes_added)} added"


def _recovered_line(row: Recovered, vo: str) -> str:
    if row.left_out:
        return f"left out, since {_LEFT_OUT[row.left_out]}"
    newer = f"; the newer backup {row.skipped} is incomplete" if row.skipped else ""
    return f"the state of {_time(row.at)} is in {Path('/xos', vo, row.volume, row.folder)}{newer}"


def _time(at: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M", time.localtime(at)) if at else "-"


def _kept(row: dict[str, Any]) -> str:
    return ", ".join(f"{count} {period}" for period, count in (row.get("keep") or {}).items() if count) or "all"


def _state(row: dict[str, Any]) -> str:
    last = f"failed on {row['node']}: {row['error']}" if row["error"] else f"succeeded on {row['node']}" if row["node"] else ""
    if row["running_on"]:
        return f"running on {row['running_on']} since {_time(row['running_since'])}" + (f"; the one before {last}" if last else "")
    return last or "none yet"
