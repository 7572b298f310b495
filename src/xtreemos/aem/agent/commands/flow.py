"""`xos flow`: run a workflow. `aem/flow` does the work."""

from __future__ import annotations

from typing import TYPE_CHECKING

from xtreemos.aem import options

if TYPE_CHECKING:
    from argparse import Namespace

    from xtreemos.aem.agent.api import JobsApi
    from xtreemos.aem.agent.commands.invocation import Invocation


def parser() -> options.Parser:
    """Declare the options."""
    made = options.command_parser(
        "flow",
        "Run the steps of a TOML file, each after the steps that it needs. "
        "A later call runs only the steps that failed or changed, and the steps that depend on them.",
        json=False,
    )
    made.add_argument("file", metavar="FILE", help="the TOML file that describes the steps")
    made.add_argument("-d", "--detach", action="store_true", help="return after submitting; Ctrl-C also leaves a flow running")
    made.add_argument("--cwd", metavar="DIR", help="the working directory of steps without a key `cwd`; `copy` sends this folder")
    action = made.add_mutually_exclusive_group()
    action.add_argument("--all", action="store_true", help="run all steps, including those that are done")
    action.add_argument("--stop", action="store_true", help="end the flow's jobs")
    action.add_argument("--watch", action="store_true", help="submit nothing; show progress until the flow's jobs have ended")
    action.add_argument("--show", action="store_true", help="submit nothing; print the state of each step")
    action.add_argument("--svg", action="store_true", help="like --show, as an SVG drawing")
    action.add_argument("--json", action="store_true", help="like --show, as JSON")
    return made


async def run(api: JobsApi, args: Namespace, call: Invocation) -> int:
    """Run the flow."""
    from xtreemos.aem.flow.command import FlowCommand  # few sessions run flows, and this import would delay every log-in

    return await FlowCommand(api, call).run(args)
