"""`xos fs home` and `xos fs site-replicas`: the site that stores a home, and the sites that keep replicas of a volume."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Final, Literal

import typer

from xtreemos.cli import context
from xtreemos.cli import fs_text as text
from xtreemos.cli.fs_options import Json, Vo, Volume, ask
from xtreemos.errors import RemoteError, UsageError, XosError
from xtreemos.foundation.filescope import checkpoints_of, home_of
from xtreemos.xtreemfs.errors import VolumeUnknown

app = typer.Typer()

CORE: Final = "core"  # `vo.sites.CORE_SITE`, which would slow down the start of every command
SITE_HELP: Final = (
    "Store its metadata on the heads of this site, and by default its data at that site. The heads can read and change all of it."
)
REPLICAS_HELP: Final = "Each site that reads a file of the volume gets a replica of all its files."


def parameter(site: str | None) -> dict[str, str]:
    """Return `--site` as a parameter of a call. UsageError: it is empty."""
    if site == "":
        raise UsageError("--site is empty", f"name a site of `xos site list`, or {CORE}")
    return {} if site is None else {"site": site}


def check_made(made: Mapping[str, Any], site: str | None) -> None:
    """Raise XosError if a node of an earlier release has ignored `--site`."""
    if site not in (None, made.get("site", CORE)):
        raise XosError(
            f"volume {made['name']} was created on the core nodes, because a node of an earlier release knows no --site",
            f"remove it with `xos fs rmvol {made['name']}`, and upgrade that node",
        )


async def _row(vo: str | None, volume: str) -> dict[str, Any] | None:
    return next((row for row in await ask(vo, "volumes", name=volume) if row["name"] == Path(volume).name), None)


async def _remove_if_empty(vo: str | None, name: str) -> bool:
    """Remove a volume that has neither files nor snapshots; tell whether that was done."""
    if (await ask(vo, "snapshots", name=name))["snapshots"]:
        return False
    try:
        await ask(vo, "rmvol", name=name, force=False)
    except RemoteError as error:
        if error.code != "ENOTEMPTY":
            raise
        return False
    return True


@app.command()
def home(
    user: Annotated[str, typer.Argument(metavar="[USER]", help="Another member, or an invited one (administrators).")] = "",
    site: Annotated[str | None, typer.Option("--site", metavar="SITE", help=f"{SITE_HELP} `core` is the default.")] = None,
    as_json: Json = False,
    vo: Vo = None,
) -> None:
    """Show or choose the site of your home. An empty home moves at once; for another one the choice applies when it is removed."""

    async def work() -> None:
        from xtreemos.cli.vo_members import member_of

        member, of_vo = member_of(user, vo) if user else ("", vo)
        chosen = await context.agent_call("cda", {"method": "home_site", "params": {"user": member, **parameter(site)}}, vo=of_vo)
        member, wanted, name = chosen["user"], chosen["site"], home_of(chosen["user"])
        row = await _row(of_vo, name)
        present = None if row is None else row.get("site", CORE)
        if site is not None and present not in (None, wanted):
            shelf = await _row(of_vo, checkpoints_of(member, None))
            if not await _remove_if_empty(of_vo, name):
                raise XosError(
                    f"the next home of {member} will be at site {wanted}, but the present one has files or snapshots and stays at site {present}",
                    f"copy the files to another volume, type `xos fs rmvol --force {name}`, and copy them back",
                )
            if shelf is not None and shelf["owner"] == member and shelf.get("site", CORE) != wanted:
                await _remove_if_empty(of_vo, shelf["name"])
            present = None
        words = f"is at site {present}" if present else f"is created at site {wanted} when it is next used"
        later = "" if present in (None, wanted) else f"; the next one will be at site {wanted}"
        text.show({"user": member, "site": present, "chosen": wanted}, as_json, f"the home of {member} {words}{later}")

    context.run(work())


@app.command("site-replicas")
def site_replicas(
    volume: Volume,
    wanted: Annotated[Literal["on", "off"] | None, typer.Argument(metavar="[on|off]", help=f"on: {REPLICAS_HELP}")] = None,
    as_json: Json = False,
    vo: Vo = None,
) -> None:
    """Show or set (its owner or an administrator) whether a volume keeps a replica at each site that reads it."""

    async def work() -> None:
        if (row := await _row(vo, volume)) is None:
            raise VolumeUnknown(f"there is no volume {volume[:64]!r}", "`xos fs volumes` lists them")
        is_on = row.get("site_replicas", False) if wanted is None else wanted == "on"
        if wanted is not None:
            await ask(vo, "setsitereplicas", name=volume, on=is_on)
        readers = row.get("readers", []) if is_on else []
        words = (
            f"a replica at each site that reads it: {', '.join(readers) or 'none so far'}"
            if is_on
            else "no replicas for reading sites"
        )
        text.show(
            {"volume": row["name"], "site_replicas": is_on, "readers": readers}, as_json, f"volume {row['name']} keeps {words}"
        )

    context.run(work())
