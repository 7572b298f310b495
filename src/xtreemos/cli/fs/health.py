"""`xos fs health` and `xos fs repair-limit`: the state of the VO's files, and the bandwidth of their repair."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from xtreemos.cli.common import context
from xtreemos.cli.common import text_formats as text
from xtreemos.cli.common.fs_options import Json, Vo, ask
from xtreemos.cli.fs.disks import storage_settings
from xtreemos.errors import EXIT_FAILURE

if TYPE_CHECKING:
    from xtreemos.xtreemfs.health import Disk, Report

app = typer.Typer()


@app.command()
def health(
    paths: Annotated[
        bool, typer.Option("--paths", help="Name the files: those of your volumes, or all for an administrator.")
    ] = False,
    as_json: Json = False,
    vo: Vo = None,
) -> None:
    """Show whether the files of the VO are safe: replicas, damage, failing repairs, scrubs, backups and full disks.

    The exit code is 0 if there is no problem, and 1 otherwise.
    """

    async def work() -> bool:
        import msgspec

        from xtreemos.xtreemfs.health import Report

        found = await ask(vo, "health", paths=paths)
        report = msgspec.convert(found, Report)
        text.show({"healthy": not report.problems, **found}, as_json, screen(report, with_paths=paths))
        return not report.problems

    if not context.run(work()):
        raise typer.Exit(EXIT_FAILURE)


def screen(report: Report, *, with_paths: bool) -> str:
    """Return a report for people."""
    from xtreemos.xtreemfs.health import FILE_PROBLEMS

    count = len(report.problems)
    lines = [
        f"{count} {'problem' if count == 1 else 'problems'}:" if count else "healthy",
        *(f"  {line}" for line in report.problems),
    ]
    lines += ["repairs fail with:", *(f"  {reason}" for reason in report.reasons)] if report.reasons else []
    lines += [f"{report.files.all:,} files; snapshots hold {text.size(report.snapshot_bytes)}B of disk space", _backups(report), ""]
    rows = [(disk.node, disk.state, text.size(disk.free_bytes), disk.damaged_blocks, _scrub(disk)) for disk in report.disks]
    lines.append(text.table(("node", "state", "free", "damaged", "last scrub"), rows))
    files = report.files
    if report.paths:
        lines += ["", *(f"{path}: {trouble}" for path, trouble in report.paths)]
    elif not with_paths and any(getattr(files, name) for name in FILE_PROBLEMS):
        lines += ["", "`xos fs health --paths` names the files"]
    return "\n".join(lines)


def _scrub(disk: Disk) -> str:
    if not disk.scrubbed_at or disk.unscrubbed_s is None:
        return "?" if disk.scrubbed_at is None else "never"
    return f"{_span(disk.unscrubbed_s)} ago"


def _backups(report: Report) -> str:
    if report.oldest_backup_s is None:
        return "there are no volumes to back up"
    return (
        f"longest time without a backup: {_span(report.oldest_backup_s)}; volumes that have none: {report.volumes_without_backup}"
    )


def _span(seconds: int) -> str:
    hours = seconds // 3600
    return f"{hours} h" if hours < 48 else f"{hours // 24} days"


@app.command()
def repair_limit(
    rate: Annotated[
        str | None, typer.Argument(metavar="[SIZE]", help="Set (administrators): bytes a second, such as 50M, or none.")
    ] = None,
    as_json: Json = False,
    vo: Vo = None,
) -> None:
    """Show or set the average bandwidth that repair, drain and balancing may use in the whole VO."""

    async def work() -> None:
        changes = {} if rate is None else {"repair_bytes_s": text.parse_size(rate, "SIZE")}
        limit = (await storage_settings(vo, changes))["repair_bytes_s"]
        words = f"repair copies at most {text.size(limit)}B a second" if limit else "the bandwidth of repair has no limit"
        text.show({"repair_bytes_s": limit}, as_json, words)

    context.run(work())
