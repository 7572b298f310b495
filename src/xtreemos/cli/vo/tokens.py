"""`xos vo token`: the VO's open invitations, resets, join tokens and robots' tokens."""

from __future__ import annotations

from typing import Annotated, Any

import typer

from xtreemos.cli.common import context
from xtreemos.cli.common import text_formats as text
from xtreemos.cli.common.fs_options import Json
from xtreemos.cli.common.vo_members import Vo, asker
from xtreemos.foundation.clocks import moment
from xtreemos.vo.client.member_calls import Ask, ask_new

app = typer.Typer(help="List and revoke open invitations, resets, join tokens and robots' tokens.", no_args_is_help=True)


async def fetch(ask: Ask) -> list[dict[str, Any]]:
    """Return all open tokens, those that expire first at the top."""
    rows: list[dict[str, Any]] = []
    while True:
        page = await ask_new(ask, "tokens", {"after": rows[-1]["id"] if rows else ""})
        rows += page["tokens"]
        if not page["more"]:
            return sorted(rows, key=lambda row: row["expires_at"])


def _holder(row: dict[str, Any]) -> str:
    return str(row["user"] or f"{row['uses_left']} machine{'' if row['uses_left'] == 1 else 's'}")


@app.command("list")
def list_(as_json: Json = False, vo: Vo = None) -> None:
    """List the VO's open tokens and their makers (administrators). No secret is shown."""
    rows = context.run(fetch(asker(vo)))
    cells = [(row["id"], row["kind"], _holder(row), row["made_by"] or "-", moment(row["expires_at"])) for row in rows]
    text.show(rows, as_json, text.table(("id", "kind", "for", "maker", "until"), cells) if rows else "the VO has no open token")


@app.command()
def revoke(
    token: Annotated[str, typer.Argument(metavar="ID", help="The token's id, from `xos vo token list`.")], vo: Vo = None
) -> None:
    """Revoke one open token (administrators). A robot's sessions and jobs end with its token."""
    row = context.run(ask_new(asker(vo), "revoke_token", {"id": token}))
    ended = "; the robot's sessions and jobs have ended" if row["kind"] == "robot" else ""
    print(f"the {row['kind']} token for {_holder(row)} is revoked{ended}")
