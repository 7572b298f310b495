"""`xos core backups` and `restore`: the only core node from the repository of `xos fs backup`. For root of any machine."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer

from xtreemos.cli.common import context
from xtreemos.cli.common import text_formats as text
from xtreemos.cli.common.confirmation import Yes, confirm
from xtreemos.cli.common.fs_options import Json
from xtreemos.cli.fs.backup import SECRETS, WHERE, Secrets
from xtreemos.cli.machine import node
from xtreemos.errors import UsageError

if TYPE_CHECKING:
    from xtreemos.foundation.paths import NodePaths
    from xtreemos.node.restore.installation import Journal
    from xtreemos.node.restore.preparation import Prepared

app = typer.Typer(help="Restore the only core node from its nightly backup.", no_args_is_help=True)

Source = Annotated[str, typer.Option("--from", metavar="REPOSITORY", help=f"The repository of `xos fs backup --all`. {WHERE}")]
_TRIAL = "Only check the backup: restore it into a temporary folder, open its databases, and delete that folder."
_REPLACE = "Stop the damaged node that is on this machine, and move its state aside. The contents of files that it stores are kept."


@app.command()
def backups(source: Source, secrets: Secrets = SECRETS, as_json: Json = False) -> None:
    """List the backups of core nodes in a repository (root)."""

    def work() -> None:
        context.need_root()
        from xtreemos.node.backup import core_catalog, repository
        from xtreemos.node.restore import installation

        target = repository.load(source, secrets)
        engine = installation.open_repository(context.node_paths(), target)
        rows = core_catalog.backups_in(engine.snapshots())
        lines = [(row.id, row.node, row.vo, _time(row.at), row.release, _time(row.founded_at)) for row in rows]
        table = text.table(("backup", "node", "vo", "state of", "release", "founded"), lines)
        text.show(msgspec.to_builtins(rows), as_json, table if rows else "the repository has no backup of a core node")
        if not as_json and (holders := [row.id for row in rows if row.has_root_key]):
            text.note(f"these backups contain a VO's root key: {' '.join(holders)}")
            text.note("when that key is stored offline and a newer backup lacks it, remove them with `restic forget --prune ID...`")

    context.guarded(work)


@app.command()
def restore(
    source: Source,
    wanted: Annotated[str, typer.Option("--backup", metavar="ID", help="This backup, instead of the newest one.")] = "",
    trial: Annotated[bool, typer.Option("--trial", help=_TRIAL)] = False,
    replace: Annotated[bool, typer.Option("--replace", help=_REPLACE)] = False,
    address: Annotated[str | None, typer.Option(help="IP address at which others reach this machine, if it has several.")] = None,
    secrets: Secrets = SECRETS,
    yes: Yes = False,
) -> None:
    """Make this machine the only core node again, as it was at its backup, and start it (root)."""

    def work() -> None:
        context.need_root()
        from xtreemos.node.backup import core_catalog, repository
        from xtreemos.node.restore import installation

        if trial and (replace or address):
            raise UsageError("a trial changes nothing, so it takes neither --replace nor --address")
        paths, given = context.node_paths(), node.given_address(address)
        if not trial and paths.restore_journal.exists():
            text.note("the interrupted restore is completed, with the backup that it had chosen")
            _start(paths, installation.resume(paths), given)
            return
        if replace:
            confirm("The jobs on this node end, and all changes since the backup are lost. Replace the node?", yes=yes)
        elif not trial and installation.has_state(paths):
            hint = "start it with `xos up`, check the backup with --trial, or give up the node's state with --replace"
            raise UsageError(f"this machine has a node in {paths.dir}", hint)
        engine = installation.open_repository(paths, repository.load(source, secrets))
        backup = core_catalog.choose(core_catalog.backups_in(engine.snapshots()), wanted)
        if trial:
            _describe(installation.try_out(paths, engine, backup))
            print("the backup can be restored; nothing was changed")
        else:
            context.need_privileges()
            _start(paths, installation.restore(paths, engine, backup), given)

    context.guarded(work)


def _time(at: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M", time.localtime(at))


def _describe(prepared: Prepared) -> None:
    print(f"backup {prepared.backup.id} has node {prepared.backup.node} as of {_time(prepared.backup.at)}")
    for one in prepared.vos:
        print(f"VO {one.vo}: members: {one.members}, nodes: {one.nodes}", flush=True)


def _start(paths: NodePaths, journal: Journal, address: str | None) -> None:
    """Say what the operator must know before the start, which can fail and be repeated by `xos up`."""
    from xtreemos.node import start

    _describe(journal.prepared)
    if journal.replaced:
        text.note(f"the earlier state, with its keys and its audit log, is in {paths.dir / journal.replaced}; delete it later")
    for one in journal.prepared.vos:
        if one.has_root_key:
            text.note(f"the root key of VO {one.vo} is on this machine again: {paths.private / 'vo' / one.vo / 'root.secret'}")
    text.note("everybody must log in again; repeat all suspensions, removals and revocations of tokens since the backup")
    text.note("also repeat any later `xos vo renew --new-keys` or `xos vo dissolve`: the backup's keys and VOs are valid again")
    text.note("the owner's rules and shared folders of this node are those of the backup, too")
    node.settle_address(paths, address)
    status = start.up(paths)
    print(f"node {status['node']} is up ({status['address']})")
    print("when all storage nodes are up, run `xos fs fsck --repair`: it lists the files that have changed since the backup")
