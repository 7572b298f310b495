"""`xos vo portal`: the VO's announcements, links, apps and script templates for the console."""

from __future__ import annotations

from typing import Annotated

import typer

from xtreemos.cli.common import context
from xtreemos.cli.common.fs_options import Vo
from xtreemos.cli.common.vo_members import ask
from xtreemos.errors import XosError

app = typer.Typer()


@app.command()
def portal(
    file: Annotated[
        str, typer.Argument(metavar="[FILE]", help="The new TOML file, or - for standard input (administrators).")
    ] = "",
    vo: Vo = None,
) -> None:
    """Show or replace the file with the announcements, links, apps and script templates of the console."""

    async def work() -> None:
        from xtreemos.console.agent import NOT_OFFERED
        from xtreemos.vo.cda.settings.portal import OLD_CORE

        try:
            present = await ask("portal", {}, vo)
        except XosError as error:
            if error.code not in NOT_OFFERED:
                raise
            raise XosError(OLD_CORE, "upgrade them first") from error
        if not file:
            print(present["text"], end="")
            return
        from xtreemos.console import portalfile
        from xtreemos.foundation import documents

        answer = await ask("set_portal", portalfile.read(*documents.read_argument(file)), vo)
        print(f"edition {answer['edition']} of the portal is published")

    context.run(work())
