"""`xos whoami`: show the session."""

from __future__ import annotations

from typing import TYPE_CHECKING

from xtreemos.aem import options
from xtreemos.foundation.clocks import moment

if TYPE_CHECKING:
    from argparse import Namespace

    from xtreemos.aem.agent.api import JobsApi
    from xtreemos.aem.agent.commands.invocation import Invocation


def parser() -> options.Parser:
    """Declare the options."""
    return options.command_parser(
        "whoami", "Show your user name, VO and roles, when your session expires, and the release of its agent."
    )


async def run(api: JobsApi, args: Namespace, call: Invocation) -> int:
    """Print the session."""
    me = api.whoami()
    if args.json:
        await call.write_json(me)
        return 0
    valid = f"valid until {moment(me['ends_at'])}"
    if me["revoked"]:
        valid = f"{'over' if me['over'] else 'revoked'}: log in again"
    valid = f"in job {me['job']}" if "job" in me else valid
    await call.write(
        f"{me['user']}@{me['vo']}  session {me['sid'][:8]}  roles {','.join(me['roles'])}  {valid}  release {me['release']}\n"
    )
    if me["others"]:
        await call.write(f"also logged in to {', '.join(me['others'])}: xos --vo VO ..., or xos vo default VO\n")
    return 0
