"""`xos fs owner`: shows or changes the owner of a volume."""

from __future__ import annotations

from typing import Annotated

import typer

from xtreemos.cli.common import context, text_formats
from xtreemos.cli.common.fs_options import Vo, Volume, ask
from xtreemos.errors import RemoteError, UsageError, XosError
from xtreemos.xtreemfs.errors import VolumeUnknown

app = typer.Typer()


@app.command()
def owner(
    volume: Volume,
    user: Annotated[str | None, typer.Argument(metavar="[USER]", help="The member who gets the volume.")] = None,
    files_of: Annotated[
        str, typer.Option("--files-of", metavar="USER", help="Also give the new owner this user's files and folders in it.")
    ] = "",
    vo: Vo = None,
) -> None:
    """Show or change (administrators) who owns a volume. Its encryption, snapshots and settings stay."""
    from xtreemos.cli.common import fs_sockets, vo_members

    async def work() -> None:
        where, name = fs_sockets.volume(vo, volume)
        if user is not None:
            member, where = vo_members.member_of(user, where)
            former, where = vo_members.member_of(files_of, where) if files_of else ("", where)
            await _change(where, name, member, former)
        elif files_of:
            raise UsageError("--files-of needs the new owner", f"xos fs owner {name} USER --files-of {files_of}")
        elif found := [row for row in await ask(where, "volumes") if row["name"] == name]:
            print(f"volume {name} belongs to {found[0]['owner']}")
        else:
            raise VolumeUnknown(f"there is no volume {name[:64]!r}", "`xos fs volumes` lists them")

    context.guarded(lambda: context.run(work()))


async def _change(vo: str | None, volume: str, user: str, files_of: str) -> None:
    try:
        answer = await ask(vo, "setowner", name=volume, user=user, files_of=files_of, after=0)
    except RemoteError as error:
        if error.code != "no-such-method":
            raise
        raise UsageError("changing an owner needs release 0.6 on this node and on the core nodes", "upgrade them first") from error
    former, files = answer["former"], answer["files"]
    print(f"volume {volume} belongs to {user}", flush=True)
    while answer["after"]:
        answer = await ask(vo, "setowner", name=volume, user=user, files_of=files_of, after=answer["after"])
        files += answer["files"]
    if files_of:
        print(f"{user} now also owns what {files_of} owned in it: {files:,} files and folders")
    elif former != user:
        text_formats.note(
            f"the files in it keep their owners; `xos fs owner {volume} {user} --files-of {former}` hands over those of {former}"
        )


def tell_volumes_of(user: str, vo: str | None) -> None:
    """List the volumes that a removed member has left behind. The removal is done, so a failure here is only a note."""
    try:
        names = [row["name"] for row in context.run(ask(vo, "volumes")) if row["owner"] == user]
    except XosError as error:
        text_formats.note(f"`xos fs volumes` lists the volumes of {user}, which cannot be read now: {error.message}")
        return
    if names:
        text_formats.note(f"these volumes of {user} stay: {', '.join(names)}")
        text_formats.note(
            f"`xos fs owner VOLUME USER --files-of {user}` hands over a shared volume, and `xos vo erase {user}` deletes the personal ones"
        )
