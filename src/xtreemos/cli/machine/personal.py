"""`xos personal`: a grid for one person, which needs no privilege."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING, Annotated

import typer

from xtreemos.cli.common import context, text_formats
from xtreemos.cli.common.confirmation import Yes, confirm
from xtreemos.cli.common.fs_options import Json
from xtreemos.errors import XosError, error_report
from xtreemos.foundation.paths import personal_dir
from xtreemos.foundation.tools import need_node

if TYPE_CHECKING:
    from xtreemos.node.personal.state import Places

app = typer.Typer(help="Your own grid, without root: on this machine, and on those that you reach by ssh.", no_args_is_help=True)
Gpus = Annotated[
    str | None,
    typer.Option(
        metavar="all|none|N,...|UUID,...",
        help="The NVIDIA GPUs of the machine that jobs can book, by the numbers or UUIDs that nvidia-smi prints. The choice is kept.",
    ),
]


@contextlib.contextmanager
def _own_grid() -> Iterator[Places]:
    """Yield the caller's grid. Errors become one line."""
    try:
        need_node()
        from xtreemos.node.personal.state import Places

        yield Places(personal_dir())
    except XosError as error:
        context.fail(error)
    except OSError as error:
        context.fail(XosError(f"{error.filename or personal_dir()}: {error.strerror or error}", "correct that and try again"))


@app.command()
def up(
    nodes: Annotated[
        int | None, typer.Option(metavar="N", min=1, max=16, help="Run N nodes on this machine, to try out a grid of several.")
    ] = None,
    new_ports: Annotated[
        bool, typer.Option("--new-ports", help="Choose other ports, for a machine on which they are taken.")
    ] = False,
    gpus: Gpus = None,
) -> None:
    """Start your personal grid and log in to it. The first call founds it."""
    with _own_grid() as places:
        from xtreemos.foundation.gpus import VISIBLE
        from xtreemos.node.gpus import device_order
        from xtreemos.node.personal import grid

        record = grid.up(places, nodes, new_ports=new_ports, gpus=gpus)
        if record.gpus:
            print(f"jobs can book these GPUs of this machine: {device_order.names(record.gpus)}")
            if gpus is None and VISIBLE in os.environ:
                hint = "to lend only the GPUs that the variable names, add --gpus all"
                print(f"xos: your {VISIBLE} does not change that earlier choice; {hint}", file=sys.stderr)
        print(f"your grid is up, and you are logged in as {record.user}@personal; try: xos run -- hostname")


@app.command()
def add(
    machines: Annotated[list[str], typer.Argument(metavar="[USER@]HOST...", help="Machines that ssh reaches without a prompt.")],
    gpus: Gpus = None,
) -> None:
    """Add machines over ssh, and install XtreemOS in your account there if necessary."""
    with _own_grid() as places:
        from xtreemos.node.personal import grid

        exit_code = 0
        for destination in machines:
            try:
                print(f"node {grid.add(places, destination, gpus)} is up", flush=True)
            except XosError as error:
                print(error_report(error, os.environ), file=sys.stderr)
                exit_code = error.exit_code
        sys.exit(exit_code)


@app.command()
def status(as_json: Json = False) -> None:
    """Show whether your personal grid is up, and which of its nodes are connected."""
    with _own_grid() as places:
        from xtreemos.node.gpus import device_order
        from xtreemos.node.personal import grid

        found = grid.status(places)
        rows = [(row["node"], row["ssh"] or "this one", "yes" if row["connected"] else "no") for row in found["nodes"]]
        if any(row["gpus"] for row in found["nodes"]):
            names = [device_order.names([device_order.LentCard(**card) for card in row["gpus"]]) for row in found["nodes"]]
            with_cards = [(*cells, cards) for cells, cards in zip(rows, names, strict=True)]
            table = text_formats.table(("node", "machine", "connected", "gpus"), with_cards)
        else:
            table = text_formats.table(("node", "machine", "connected"), rows)
        text_formats.show(found, as_json, f"your grid in {found['folder']} is {'up' if found['up'] else 'down'}\n{table}")


@app.command()
def down() -> None:
    """Stop your personal grid on all machines. Running jobs end; waiting jobs and those with a retry left run after the next start."""
    with _own_grid() as places:
        from xtreemos.node.personal import grid

        grid.down(places)
        print("your grid is down")


@app.command()
def remove(
    machine: Annotated[str | None, typer.Argument(metavar="[HOST]", help="Remove only this added machine.")] = None,
    yes: Yes = False,
    force: Annotated[bool, typer.Option("--force", help="Continue if a machine cannot be reached.")] = False,
) -> None:
    """Remove your personal grid with its jobs and their logs, or one of its machines. Your own files stay."""
    with _own_grid() as places:
        from xtreemos.node.personal import grid

        if machine is not None:
            grid.remove_host(places, machine, force=force)
            print(f"{machine} is removed")
            return
        places.load()
        confirm("Remove your grid with all its jobs and their logs?", yes=yes, required=True)
        grid.remove(places, force=force)
        print("your grid is removed")
