"""`xos fs replicas`: the replication factor of a volume, which is the number of object servers that store each file."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from xtreemos import urls
from xtreemos.cli import topics
from xtreemos.cli.common import context
from xtreemos.cli.common import text_formats as text
from xtreemos.cli.common.fs_options import Json, Vo, ask
from xtreemos.cli.fs.stat import refused
from xtreemos.errors import UsageError
from xtreemos.foundation import platform
from xtreemos.foundation.paths import GRID_FILES
from xtreemos.foundation.terminal_text import safe_line

app = typer.Typer()
ATTRIBUTE: Final = "xtreemfs.wish"

HELP: Final = "The replication factor: how many replicas each file has, on different nodes."
SPREAD: Final = "Where additional replicas go: to other owners and sites if possible (owner, the default), to other sites (site), or to any other node (node)."
SPREADS: Final = ("owner", "site", "node")


def policy(copies: int | None, spread: str | None) -> dict[str, bool | int | str]:
    """Return the fields of a volume's policy that were said. UsageError: there is no such spread."""
    if spread is not None and spread not in SPREADS:
        raise UsageError(f"--spread {spread[:20]!r} is none of {', '.join(SPREADS)}")
    return ({"copies": copies} if copies is not None else {}) | ({"spread": spread} if spread is not None else {})


async def servers(vo: str | None) -> int:
    """Return how many object servers the VO has."""
    from xtreemos.cli.common import fs_sockets
    from xtreemos.cli.fs import top

    return len([row for row in await top.osds(fs_sockets.choose(vo)) if row["state"] != "away"])


def too_few(there: int, copies: int) -> str:
    """Return what is said when a wish cannot be carried out yet."""
    return f"there are {there} object servers: files have {_copies(there)} until there are {copies}"


def shortfalls(there: int, width: int, copies: int | None) -> list[str]:
    """Return what the maker of a volume is told who asks for more than so many object servers can give."""
    from xtreemos.xtreemfs.model import COPIES_OF_NEW

    wanted, found = copies or 1, []
    if there < wanted:
        found.append(too_few(there, wanted))
    elif there < width * wanted:
        found.append(f"there are {there} object servers, not {width * wanted}: new files are striped over fewer until there are more")
    if copies is None and there < width * COPIES_OF_NEW:
        found.append(f"its files have 1 copy: {COPIES_OF_NEW} of that width take {width * COPIES_OF_NEW} object servers")
    return found


def _copies(count: int) -> str:
    return f"{count} {'copy' if count == 1 else 'copies'}"


def _is_volume(words: str) -> bool:
    path = Path(os.path.normpath(words))
    return path.is_absolute() and path.parent.parent == GRID_FILES


def _wish(path: Path, wanted: int | None) -> int:
    """Return how many copies of a file are wished for, or of what is made in a folder; set it first if it is said."""
    try:
        platform.need_xattrs()
        if wanted is not None:
            os.setxattr(path, ATTRIBUTE, str(wanted).encode(), follow_symlinks=False)
        return int(os.getxattr(path, ATTRIBUTE, follow_symlinks=False))
    except OSError as error:
        if error.errno in {errno.ENODATA, errno.ENOTSUP, errno.EINVAL}:
            raise UsageError(f"{path} is no file or folder of the grid, or has no {wanted} copies") from error
        raise refused(path, error) from error


@app.command("replicas")
@app.command(hidden=True)
def copies(
    path: Annotated[str, typer.Argument(metavar="PATH", help="A volume, by its name or path, or a file or folder in one.")],
    wanted: Annotated[
        int | None, typer.Argument(metavar="[N]", help=f"Set it. {HELP} 0, for a file or folder: as its volume.")
    ] = None,
    spread: Annotated[str | None, typer.Option(metavar="owner|site|node", help=SPREAD)] = None,
    as_json: Json = False,
    vo: Vo = None,
) -> None:
    """Show or set (the owner) the replication factor of a volume, of the new files in a folder, or of one file.

    New files follow at once. Existing files are replicated in the background, and stay usable.

    Of `xos://VO/objects/NAME`, `services/NAME` or durable `topics/TOPIC` it shows how many core nodes store it; with N it fails if they are fewer.
    """
    if (stored := urls.on_core_nodes(path)) is not None:
        if spread is not None or vo not in (None, stored.vo):
            raise UsageError("--spread is for whole volumes, and a whole name says its VO")
        topics.show_copies(stored, wanted, as_json=as_json)
        return

    async def work() -> None:
        if "/" in path and not _is_volume(path):
            if spread is not None:
                raise UsageError("--spread is for whole volumes")
            wish = _wish(Path(path), wanted)
            text.show({"path": path, "copies": wish}, as_json, safe_line(f"{path}: {_copies(wish)}"))
            return
        name = Path(path).name
        row = await _row(vo, path, name)
        if wanted is not None or spread is not None:
            said = policy(wanted, spread)
            await ask(vo, "setcopies", name=path, copies=wanted or row["copies"], spread=said.get("spread", ""))
            row = {**row, "copies": wanted or row["copies"], "spread": spread or row["spread"]}
        there = await servers(vo)
        shown = {"volume": name, "copies": row["copies"], "spread": row["spread"], "servers": there}
        text.show(shown, as_json, f"files of volume {name} have {_copies(row['copies'])}")
        if there < row["copies"] and not as_json:
            text.note(too_few(there, row["copies"]))

    context.run(work())


async def _row(vo: str | None, path: str, name: str) -> dict[str, Any]:
    rows = await ask(vo, "volumes", name=path)
    found = next((row for row in rows if row["name"] == name), None)
    if found is None:
        raise UsageError(f"there is no volume {name[:64]!r}", "`xos fs volumes` lists them; for a file or folder write ./NAME")
    return {"copies": 1, "spread": "owner", **found}
