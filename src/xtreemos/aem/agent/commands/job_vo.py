"""`xos job-vo`: a job creates or ends a temporary VO of its own. `xosaga.temporary_vo` calls it in a job.

In a foreground job the command stays for as long as the VO does. Its connection keeps the job on the node whose agent renews the lease.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from xtreemos.aem import options
from xtreemos.errors import UsageError
from xtreemos.foundation import query

if TYPE_CHECKING:
    from argparse import Namespace

    from xtreemos.aem.agent.api import JobsApi
    from xtreemos.aem.agent.commands.invocation import Invocation


def parser() -> options.Parser:
    """Declare the options."""
    about = "In a job: create a temporary VO that ends with this job, and print it as one line of JSON."
    made = options.command_parser("job-vo", f"{about} In a foreground job, the VO lasts only while this command runs.", json=False)
    made.add_argument("name", metavar="NAME", help="the name of the VO and of its volume")
    made.add_argument("--member", metavar="USER", action="append", default=[], help="a further member; may be repeated")
    made.add_argument("--on", metavar="EXPR", action="append", default=[], help="its nodes match this, and this job's --on")
    made.add_argument("--isolated", action="store_true", help="isolate its network, volumes, topics and services")
    made.add_argument("--rules-text", metavar="TEXT", default="", help="further rules for its jobs, in Cedar")
    made.add_argument("--end", action="store_true", help="end the VO now: its jobs end, and its volume is removed")
    return made


async def run(api: JobsApi, args: Namespace, call: Invocation) -> int:
    """Create the VO, or end it."""
    from xtreemos.aem.agent.temporary import HoldingApi  # the agent has loaded it, and `--help` does without

    if not isinstance(api, HoldingApi) or api.own_job is None:
        raise UsageError("this command is for jobs", "where you are logged in, write: xos vo create NAME --for JOB")
    wanted = {"members": args.member, "where": query.all_of(args.on), "isolated": args.isolated, "rules": args.rules_text}
    if not args.end:
        await api.holder.keep_for(api.own_job, {"name": args.name, **wanted}, lambda made: call.write(json.dumps(made) + "\n"))
    elif any(wanted.values()):
        raise UsageError("--end takes only the name of the VO")
    else:
        await api.holder.end({"name": args.name})
    return 0
