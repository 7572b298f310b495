"""`xos fs drain`: moves the files of an object server to others, so that its machine may go."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from xtreemos.cli.common import context
from xtreemos.cli.common import text_formats as text
from xtreemos.cli.common.fs_options import Json, Vo, ask
from xtreemos.cli.fs import repair
from xtreemos.errors import TryLater, XosError

if TYPE_CHECKING:
    from xtreemos.cli.fs.check import Servers

app = typer.Typer()

LOOK_S: Final = 1.0
KNOWN_S: Final = 120.0
"""Until the metadata servers have counted what is there."""
STUCK_LOOKS: Final = 5


class NowhereToGo(TryLater):
    """Files cannot move from an object server, for no other one has room for them. Give more space on another machine (`xos up --storage`), and say it again."""

    code = "nowhere-to-go"


@app.command()
def drain(
    node: Annotated[str | None, typer.Argument(metavar="[NODE]", help="By default this machine.")] = None,
    stop: Annotated[bool, typer.Option("--stop", help="Stop the drain, and accept new files again.")] = False,
    vo: Vo = None,
) -> None:
    """Move a node's files to other nodes, for example before it leaves the VO (root of it or of a core node).

    Ctrl-C only stops waiting; the drain continues.
    """
    context.guarded(context.need_root)
    context.run(_drain(vo, node, stop=stop))


@app.command()
def lost(
    nodes: Annotated[list[str], typer.Argument(metavar="NODE...", help="Machines that have, or had, files.")],
    as_json: Json = False,
    vo: Vo = None,
) -> None:
    """List the files that are lost if some nodes or their disks do not return, because no other replica can be read (administrators)."""

    async def work() -> None:
        found = await ask(vo, "onlyat", node=nodes[0], others=nodes[1:])
        size = text.size(found["bytes"])
        lines = [f"{found['files']:,} files ({size}B) have no readable replica outside {', '.join(nodes)}", *found["names"]]
        if more := found["files"] - len(found["names"]):
            lines.append(f"and {more:,} more")
        text.show(found, as_json, "\n".join(lines))
        for mrc in found["silent"]:
            text.note(f"the metadata server on {mrc} does not answer: there may be more")

    context.run(work())


async def _drain(vo: str | None, node: str | None, *, stop: bool) -> None:
    from xtreemos.cli.common import fs_sockets
    from xtreemos.cli.fs import check

    async with check.Servers(fs_sockets.choose(vo)) as servers:
        where = node or servers.node
        await tell(servers, where, on=not stop)
        if stop:
            print(f"the files on {where} stay, and new ones go there again")
            return
        moved = await wait_empty(servers, where)
    # A few files may have moved before the first count.
    print(f"{where} is empty: {moved:,} files have moved" if moved else f"{where} is empty: no file is left to move")


async def tell(servers: Servers, node: str, *, on: bool) -> None:
    """Have the files of an object server move from now on, or stay."""
    from xtreemos.xtreemfs.protocol import calls
    from xtreemos.xtreemfs.protocol.repair import OsdDrain

    peer = await servers.known_osd(node)
    await peer.call("osd.drain", calls.params(OsdDrain(on=on)), timeout_s=30)


async def wait_empty(servers: Servers, node: str) -> int:
    """Show how far it is until no file is there any more; return how many have moved. NowhereToGo: the others have no room."""
    try:
        return await _follow(servers, node)
    except asyncio.CancelledError:  # Ctrl-C
        text.note(f"the files on {node} keep moving: the same command waits for that, `xos fs drain --stop` ends it")
        raise


async def _follow(servers: Servers, node: str) -> int:
    """The time left is the metadata servers' word: small files move first, so their count says little."""
    from xtreemos.cli.fs import check, top

    first, stuck, loop = None, 0, asyncio.get_running_loop()
    until_s = loop.time() + KNOWN_S
    with check.bar("files", guesses=False) as progress:
        task = progress.add_task(f"emptying {node}", total=None, left="")
        while True:
            rows = await top.osds(servers.place)
            row = next((row for row in rows if row["node"] == node), None)
            left = row["to_move"] if row is not None and row["leaving"] else None
            if left == 0:
                return first or 0
            if left is None and loop.time() > until_s:
                raise TryLater(f"how many files are on {node} is not known yet", "they move all the same: see `xos fs osds`")
            if left is not None and row is not None:
                first = max(first or 0, left)
                progress.update(task, total=first, completed=first - left, left=repair.time_left(row["copying"]["left_s"]).lstrip(", "))
                failing = row["copying"].get("failing", 0)
                stuck = stuck + 1 if 0 < row["copying"]["lacking"] <= row["copying"]["stuck"] + failing else 0
                if stuck >= STUCK_LOOKS and failing:
                    raise TryLater(f"{left:,} files cannot move from {node} yet: their repair fails", "see `xos fs health`")
                if stuck >= STUCK_LOOKS:
                    raise NowhereToGo(f"{left:,} files cannot move from {node}: no other object server that their volumes allow has room")
            await asyncio.sleep(LOOK_S)


async def before_leaving(vo: str) -> None:
    """Move what files have here to other machines, as far as that goes."""
    from xtreemos.cli.common import fs_sockets
    from xtreemos.cli.fs import check

    async with check.Servers(fs_sockets.choose(vo)) as servers:
        if servers.node not in servers.state.osds:
            return
        try:
            await tell(servers, servers.node, on=True)
            await wait_empty(servers, servers.node)
            await _wait_removed(vo)
        except XosError as error:  # what stays is told next
            text.note(error.line())


async def _wait_removed(vo: str) -> None:
    """The old copies go some moments after the new ones came."""
    from xtreemos.cli.fs import check

    for _look in range(10):
        if not await check.files_here(vo):
            return
        await asyncio.sleep(LOOK_S)


def forget(vo: str) -> None:
    """This machine has left: if it joins again, its disks take files as before."""
    from xtreemos.node.config import load_node
    from xtreemos.xtreemfs.osd.drain import NAME

    paths = context.node_paths()
    for folder in (paths.private / "fs" / vo / "osd", *(Path(disk, vo) for disk in load_node(paths).disks)):
        (folder / NAME).unlink(missing_ok=True)
