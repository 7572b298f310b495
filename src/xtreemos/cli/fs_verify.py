"""`xos fs verify`: whether every read in a volume is checked against checksums."""

from __future__ import annotations

from typing import Annotated, Literal

import typer

from xtreemos.cli import context
from xtreemos.cli.fs_options import Vo, Volume, ask
from xtreemos.xtreemfs.errors import VolumeUnknown

app = typer.Typer()

HELP = "Check every read against checksums. By default the kernel reads large files of the machine's own disk directly, which is faster."


@app.command()
def verify(
    volume: Volume,
    wanted: Annotated[Literal["on", "off"] | None, typer.Argument(metavar="[on|off]", help=f"on: {HELP}")] = None,
    vo: Vo = None,
) -> None:
    """Show or set (its owner or an administrator) whether every read in a volume is checked against checksums."""

    async def work() -> None:
        is_on = wanted == "on"
        if wanted is not None:
            await ask(vo, "setverify", name=volume, on=is_on)
        elif found := [row for row in await ask(vo, "volumes") if row["name"] == volume]:
            is_on = found[0].get("verify", False)
        else:
            raise VolumeUnknown(f"there is no volume {volume[:64]!r}", "`xos fs volumes` lists them")
        reads = "all reads are checked" if is_on else "direct reads of large local files are not checked"
        print(f"in volume {volume} {reads} against checksums")

    context.guarded(lambda: context.run(work()))
