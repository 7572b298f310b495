"""The command group `xos fs`, for volumes and their files: arguments, prompts and tables.

The modules beside this one do the work, and are loaded when needed.
"""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Annotated, Any

import typer

from xtreemos.cli.common import context
from xtreemos.cli.common import text_formats as text
from xtreemos.cli.common.confirmation import Yes, confirm, is_attended
from xtreemos.cli.common.fs_options import Json, Vo, Volume
from xtreemos.cli.common.fs_options import ask as _ask
from xtreemos.cli.fs import (
    async_metadata,
    backup,
    drain,
    encryption,
    health,
    owner,
    remote,
    replication,
    share,
    sites,
    snapshots,
    verify,
    volatile,
)
from xtreemos.cli.fs import disks as disks_commands
from xtreemos.errors import PermissionRefused, RemoteError, UsageError, XosError
from xtreemos.remotefs import model as grid_paths

app = typer.Typer(help="The grid's files: volumes, quotas, mounts, health.", no_args_is_help=True)


# Paths are taken as words (`parser=Path`): click would look at the file first, and wait for a server that is away as long as we do again.

_run = context.run

app.add_typer(remote.app)
app.add_typer(owner.app)
app.add_typer(share.app)
app.add_typer(sites.app)
app.add_typer(async_metadata.app)
app.add_typer(verify.app)
app.add_typer(backup.app)
app.add_typer(replication.app)
app.add_typer(disks_commands.app)
app.add_typer(drain.app)
app.add_typer(encryption.app)
app.add_typer(health.app)
app.add_typer(snapshots.app)
app.add_typer(volatile.app)


# -- volumes -------------------------------------------------------------------------------------------------------------


@app.command()
def mkvol(
    name: Annotated[str, typer.Argument(metavar="NAME", help="a-z, 0-9, . _ -, not beginning with home-, and neither home nor none.")],
    width: Annotated[int, typer.Option(metavar="N", help="The stripe width: the number of object servers over which each new file is striped.")] = 1,
    object_size: Annotated[str, typer.Option("--object", metavar="SIZE", help="The stripe size.")] = "4M",
    placement: Annotated[str, typer.Option(metavar="near|spread", help="New files: on the writer's node, or evenly.")] = "near",
    copies: Annotated[int | None, typer.Option("--replicas", "--copies", metavar="N", help=f"{replication.HELP} 2 by default.")] = None,
    spread: Annotated[str | None, typer.Option(metavar="owner|site|node", help=replication.SPREAD)] = None,
    disks: Annotated[list[str] | None, typer.Option(metavar="QUERY", help=f"{disks_commands.HELP} If repeated, all must hold.")] = None,
    quota: Annotated[str, typer.Option(metavar="SIZE", help="The volume's quota; none by default.")] = "none",
    mode: Annotated[
        str | None, typer.Option(metavar="MODE", help="Permissions of its top folder; 0700 by default, 2770 with --group.")
    ] = None,
    group: Annotated[
        str,
        typer.Option(
            metavar="GROUP",
            help="Share the volume with this group of the VO. New files are group-writable whatever the umask, "
            "unless a program creates them with a narrower mode, as cp does.",
        ),
    ] = "",
    sync_names: Annotated[bool, typer.Option("--sync-metadata", "--sync-names", help=async_metadata.SYNC_HELP)] = False,
    create_ahead: Annotated[bool, typer.Option("--async-metadata", "--create-ahead", help="The default: the opposite of --sync-metadata.")] = False,
    verify: Annotated[bool, typer.Option("--verify", help=verify.HELP)] = False,
    encrypt: Annotated[bool, typer.Option("--encrypt", help=encryption.HELP)] = False,
    site: Annotated[str | None, typer.Option("--site", metavar="SITE", help=sites.SITE_HELP)] = None,
    site_replicas: Annotated[bool, typer.Option("--site-replicas", help=sites.REPLICAS_HELP)] = False,
    as_json: Json = False,
    vo: Vo = None,
) -> None:
    """Create a volume of your own. It appears at /xos/VO/NAME on every node."""

    async def work() -> None:
        if placement not in ("near", "spread"):
            raise UsageError(f"--placement {placement[:20]!r} is neither near nor spread")
        if sync_names and create_ahead:
            raise UsageError("--sync-metadata and --async-metadata exclude each other")
        policy: dict[str, bool | int | str] = {
            "width": width,
            "object_bytes": text.parse_size(object_size, "--object"),
            "placement": placement,
            "ahead": not sync_names,
        }
        policy |= replication.policy(copies, spread)
        policy |= {"disks": disks_commands.checked(*disks)} if disks else {}
        policy |= {"verify": True} if verify else {}  # older servers refuse the field
        policy |= {"encrypt": True} if encrypt else {}
        policy |= {"site_replicas": True} if site_replicas else {}
        policy["quota_bytes"] = text.parse_size(quota, "--quota")
        try:
            bits = text.parse_mode(mode or ("2770" if group else "0700"))
            made = await _ask(vo, "mkvol", name=name, mode=bits, policy=policy, group=group, **sites.parameter(site))
        except RemoteError as error:
            if error.code == "EEXIST":
                raise UsageError(f"a volume {name} exists already", "`xos fs volumes` lists them") from error
            raise
        sites.check_made(made, site)
        text.show(made, as_json, f"volume {made['name']} is at {made['path']} (metadata on {made['mrc']})")
        if disks is not None or site:
            for line in disks_commands.warnings(await _ask(vo, "disks", name=name)):
                text.note(line)
        elif width > 1 or (copies or 1) > 1:
            for line in replication.shortfalls(await replication.servers(vo), width, copies):
                text.note(line)

    _run(work())


@app.command()
def rmvol(
    name: Volume,
    force: Annotated[bool, typer.Option("--force", help="With everything in it.")] = False,
    yes: Yes = False,
    vo: Vo = None,
) -> None:
    """Remove a volume (its owner or an administrator); one that is not empty only with --force, after a question."""

    async def look() -> tuple[str, str]:
        """Return what is in it, and what must be asked before that goes."""
        try:
            whole = (await _ask(vo, "volstat", name=name))[0]
        except RemoteError as error:
            if error.code not in ("volume-lost", "volume-pending") or not force:
                raise
            return "", f"{error.message}. Give volume {name} up for good?"
        files = whole["files_used"] - 1
        what = f"{files} files, {text.size(whole['bytes_used'])}B"
        home = f" (the home of {name.removeprefix('home-')}, who gets a new, empty one)" if name.startswith("home-") else ""
        return what, f"Remove volume {name}{home} with {what}, for good?" if files > 0 else ""

    def work() -> None:
        what, question = _run(look())
        if force and question:
            confirm(question, yes=yes, required=True)  # in no event loop: Ctrl-C ends it
        elif not question and is_attended() and _run(_ask(vo, "snapshots", name=name))["snapshots"]:
            confirm(f"Volume {name} is empty, but its snapshots will be deleted. Remove it?", yes=yes)
        _run(remove(what))

    async def remove(what: str) -> None:
        try:
            await _ask(vo, "rmvol", name=name, force=force)
        except RemoteError as error:
            if error.code == "ENOTEMPTY":
                raise XosError(f"volume {name} is not empty: {what}", "--force removes it with all of them") from error
            raise
        print(f"volume {name} is removed")

    context.guarded(work)


async def volumes_with_use(vo: str | None) -> list[dict[str, Any]]:
    """Return the volumes of a VO with `used_bytes` and `used_files`. These are None, and `trouble` says why, if a server does not answer."""
    from xtreemos.cli.common import fs_sockets
    from xtreemos.xtreemfs.volume_usage import with_use

    async with fs_sockets.choose(vo).peer("users") as peer:
        return await with_use(peer.call, await peer.call("volumes", timeout_s=fs_sockets.CALL_S))


@app.command()
def volumes(as_json: Json = False, vo: Vo = None) -> None:
    """List the volumes of the VO with their owners, usage, quotas and locations.

    WIDTH is the number of nodes over which a new file is striped; `near` stores it on the node that creates it, and `spread` evenly.
    MRC is the node whose metadata server has the volume.
    """

    async def work() -> None:
        text.list_volumes(await volumes_with_use(vo), as_json)

    _run(work())


@app.command()
def quota(
    volume: Volume,
    user: Annotated[str | None, typer.Option(metavar="U", help="Of this user in the volume; else of the whole volume.")] = None,
    most: Annotated[str | None, typer.Option("--bytes", metavar="SIZE", help="Set the limit of bytes; none removes it.")] = None,
    files: Annotated[str | None, typer.Option(metavar="N", help="Set the limit of files, folders and links; none removes it.")] = None,
    as_json: Json = False,
    vo: Vo = None,
) -> None:
    """Show or set the quota of a volume, or of a user in it. Setting is for its owner and administrators.

    Each column MOST is the limit for the column before it.
    """

    async def work() -> None:
        rows = await _ask(vo, "volstat", name=volume, user=user or "")
        if most is not None or files is not None:
            old = next((row for row in rows if row["user"] == (user or "")), {"bytes_max": 0, "files_max": 0})
            bytes_max = old["bytes_max"] if most is None else text.parse_size(most, "--bytes")
            files_max = old["files_max"] if files is None else text.parse_count(files, "--files")
            await _ask(vo, "setquota", name=volume, user=user or "", bytes_max=bytes_max, files_max=files_max)
            rows = await _ask(vo, "volstat", name=volume)
        if user is not None:
            rows = [row for row in rows if row["user"] == user]
            if not rows:
                text.note(f"{user} has no files and no limit in {volume}, or you may not see them")
        text.list_quotas(rows, Path(volume).name, as_json)

    _run(work())


@app.command()
def stat(
    path: Annotated[list[Path], typer.Argument(metavar="PATH...", parser=Path, help="A file or folder in the grid.")],
    as_json: Json = False,
) -> None:
    """Show a file's owner, layout, object servers, lease and data that is not yet written back."""

    def work() -> None:
        from xtreemos.cli.fs import stat

        stat.show(path, as_json)

    context.guarded(work)


@app.command()
def events(
    volume: Volume,
    after: Annotated[int, typer.Option(metavar="N", help="Begin after change N, if it is still known; -1: from now on.")] = -1,
    vo: Vo = None,
) -> None:
    """Follow the changes of a volume (its owner, administrators): a line of JSON for each, until it is removed or Ctrl-C."""

    async def work() -> None:
        from xtreemos.cli.common import fs_sockets

        of_vo, name = fs_sockets.volume(vo, volume)
        async with fs_sockets.choose(of_vo).peer("users") as peer:
            async for row in peer.open("events", {"name": name, "after": after}).events():
                if isinstance(row.get("name"), bytes):
                    row["name"] = os.fsdecode(row["name"])
                print(json.dumps(row), flush=True)
        text.note(f"volume {volume} was removed")

    _run(work())


# -- mounts --------------------------------------------------------------------------------------------------------------


@app.command()
def mount(
    volume: Annotated[str | None, typer.Argument(metavar="[[WHAT]", help="A grid path such as results: (by default your home); for root of a node, a volume.")] = None,
    folder: Annotated[Path | None, typer.Argument(metavar="DIR]", parser=Path, help="Where; without it the mounts are listed.")] = None,
    root: Annotated[
        bool, typer.Option("--root", help="Act as root of the volume: plain uids, any owner. For imports and backups.")
    ] = False,
    owner: Annotated[str | None, typer.Option("--as", metavar="USER", help="With --root: by the ticket of this user.")] = None,
    read_only: Annotated[bool, typer.Option("--read-only", help="Refuse changes.")] = False,
    everything: Annotated[bool, typer.Option("--all", help="Mount all volumes of the VO, a folder each.")] = False,
    program: Annotated[str, typer.Option("--with", metavar="sshfs|rclone", help="By default sshfs, if it is installed.")] = "",
    node: remote.Node = "",
    as_json: Json = False,
    vo: Vo = None,
) -> None:
    """Mount files of the grid at a folder of this machine, or list such mounts.

    `xos fs mount DIR` and `xos fs mount VOLUME:PATH DIR` need neither root nor a node: they use sshfs or rclone.
    `xos fs mount VOLUME DIR` is for root of a node; with --root it uses the ticket of the volume's owner, who must be logged in there.
    """

    def work() -> None:
        if volume is None:
            if everything or program or node:
                raise UsageError("say where to mount it", "xos fs mount DIR")
            _list_mounts(as_json)
            return
        place = grid_paths.parse(volume)
        if folder is None and (place or (_is_root_of_node() and not everything)):
            raise UsageError("say where to mount it", f"xos fs mount {volume if place else 'VOLUME'} DIR")
        if (everything and folder) or ((program or node) and folder and not place):
            raise UsageError("--all takes no volume, and --with and --node take it as VOLUME:", "see `xos fs mount --help`")
        if place or folder is None:
            if root or owner:
                raise UsageError("--root and --as are for root of a node", "xos fs mount --root VOLUME DIR")
            place = place or grid_paths.GridPath("" if everything else grid_paths.HOME)
            remote.mount(vo, place, folder or Path(volume), read_only=read_only, program=program, node=node)
            return
        if os.geteuid() != 0:
            raise PermissionRefused(context.ROOT_NEEDED, f"without root, add a colon: xos fs mount {volume}: {folder}")
        from xtreemos.cli.fs import mount

        record = mount.mount(vo, volume, folder, root=root, owner=owner, read_only=read_only)
        power = f" as its root, by the ticket of {record.owner}" if record.owner else ""
        print(f"volume {record.volume} is mounted at {record.dir}{power}")

    context.guarded(work)


def _list_mounts(as_json: bool) -> None:
    rows, table = remote.mount_rows()
    if _is_root_of_node():
        from xtreemos.cli.fs import mount

        if found := mount.rows():
            rows, table = found + rows, f"{mount.text_of(found)}\n{table}".rstrip("\n")
    text.show(rows, as_json, table or "nothing is mounted by `xos fs mount`")


def _is_root_of_node() -> bool:
    return os.geteuid() == 0 and context.node_paths().private.exists()


@app.command()
def umount(
    folder: Annotated[Path, typer.Argument(metavar="DIR", parser=Path, help="Where it is mounted.")],
    lazy: Annotated[bool, typer.Option("--lazy", help="Detach the mount at once; it ends when the last open file is closed.")] = False,
) -> None:
    """Unmount what `xos fs mount` mounted. For root's mount of a volume, returns when everything written is safe on disk."""
    if remote.umount(folder, lazy=lazy):
        return

    def work() -> None:
        from xtreemos.cli.fs import mount

        how = _run(mount.umount(folder, lazy=lazy))
        print(f"{folder} is unmounted; {how}")

    context.guarded(work)


# -- in and out ----------------------------------------------------------------------------------------------------------

Jobs = Annotated[int, typer.Option(metavar="N", min=1, max=64, help="How many files at a time.")]
Verify = Annotated[bool, typer.Option("--verify", help="Read everything again and compare.")]
Inside = Annotated[str, typer.Argument(metavar="VOLUME[:DIR]", help="A folder in a volume or in `home`, or its path below /xos; it is made if need be.")]


@app.command("import")
def import_(
    source: Annotated[Path, typer.Argument(metavar="SRC", parser=Path, help="A folder (its contents are copied) or a file.")],
    target: Inside,
    jobs: Jobs = 8,
    verify: Verify = False,
    vo: Vo = None,
) -> None:
    """Copy files into a volume: modes, times, xattrs, links and holes are kept. After an interruption the same command resumes.

    If SRC itself is a link, what it leads to is copied; links below it stay links.
    Owners are preserved only if root imports through a mount made by `xos fs mount --root`.
    Otherwise a file without an ACL inherits the group and ACLs of its target directory. In a group's volume, group-readable files become group-writable.
    """

    def work() -> None:
        from xtreemos.cli.fs import import_export

        place = import_export.place_of(vo, target, follow=True)
        import_export.transfer("imported", source, place, threads=jobs, verify=verify, follow=True)

    context.guarded(work)


@app.command()
def export(
    source: Annotated[
        str, typer.Argument(metavar="VOLUME[:DIR]", help="A folder in a volume or in `home` (its contents are copied) or a file, also by its path below /xos.")
    ],
    target: Annotated[Path, typer.Argument(metavar="DEST", parser=Path, help="A folder; it is made if need be.")],
    jobs: Jobs = 8,
    verify: Verify = False,
    vo: Vo = None,
) -> None:
    """Copy files out of a volume, as `import` does into one."""

    def work() -> None:
        from xtreemos.cli.fs import import_export

        import_export.transfer("exported", import_export.place_of(vo, source), target, threads=jobs, verify=verify)

    context.guarded(work)


# -- health --------------------------------------------------------------------------------------------------------------


@app.command()
def scrub(
    node: Annotated[
        str | None, typer.Option(metavar="NODE", help="Which object server: from a core node any, else this one.")
    ] = None,
    as_json: Json = False,
    vo: Vo = None,
) -> None:
    """Verify all data of an object server against its checksums (root). The scrub runs at a low priority."""

    def work() -> None:
        from xtreemos.cli.fs import check

        context.need_root()
        answer = _run(check.scrub(vo, node))
        if as_json:
            print(json.dumps(answer, indent=1))
            raise typer.Exit(1 if answer["damaged"] else 0)
        raise typer.Exit(check.tell_scrub(answer))

    context.guarded(work)


@app.command()
def fsck(
    repair: Annotated[bool, typer.Option("--repair", help="Repair the inconsistencies; the metadata server is stopped meanwhile.")] = False,
    adopt: Annotated[
        str | None, typer.Option("--adopt", metavar="USER", help="With --repair: give the files of unknown volumes to this member.")
    ] = None,
    vo: Vo = None,
) -> None:
    """Check this node's metadata server against itself and against all object servers (root of a core node or of a head).

    Without --repair the volumes stay in use. The exit code is 1 if an inconsistency remains.
    """

    def work() -> None:
        from xtreemos.cli.fs import check

        context.need_root()
        raise typer.Exit(_run(check.check(vo, repair=repair, adopter=adopt)))

    context.guarded(work)


@app.command()
def osds(as_json: Json = False, vo: Vo = None) -> None:
    """List the object servers of the VO: state, space and last heartbeat."""

    async def work() -> None:
        from xtreemos.cli.common import fs_sockets
        from xtreemos.cli.fs import top

        rows = await top.osds(fs_sockets.choose(vo))
        text.show(rows, as_json, top.osds_text(rows))

    _run(work())


@app.command()
def top(
    once: Annotated[bool, typer.Option("--once", help="Print one sample, which takes a second, and exit.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON, a line each second.")] = False,
    vo: Vo = None,
) -> None:
    """Show the file system's activity on this node, refreshed every second: requests, bytes, unsent data, leases, and the space of all servers."""

    async def work() -> None:
        from xtreemos.cli.common import fs_sockets
        from xtreemos.cli.fs import top

        await top.top(fs_sockets.choose(vo), once=once, as_json=as_json)

    _run(work())
