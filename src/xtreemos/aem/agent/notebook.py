"""`xos notebook`: JupyterLab as a service of the user's own, started unless it runs, and shown in his browser.

It asks for no token: only its user reaches the service, only his programs the port on his machine, and Jupyter refuses pages of other sites by itself.
"""

from __future__ import annotations

import re

from xtreemos.aem import options

PORT = 8888
OPTIONS = {"on": "EXPR", "node": "NAME", "cpus": "N", "memory": "SIZE", "gpus": "N", "time": "TIME", "cwd": "DIR", "env": "NAME[=VALUE]"}
JUPYTER = ["jupyter", "lab", "--no-browser", "--ip=127.0.0.1", f"--port={PORT}", "--ServerApp.port_retries=0", "--IdentityProvider.token="]


def submission(user: str, words: list[str]) -> tuple[str, list[str]]:
    """Return the name of a user's notebook, and the words for `xos sub` that start it. Pure. Raises UsageError, HelpWanted."""
    text = "Start JupyterLab on a node, unless yours runs, and show it in your browser. It runs on when you log out; File > Shut Down ends it."
    parser = options.Parser(prog="xos notebook", description=text)
    for option, what in OPTIONS.items():
        parser.add_argument(f"--{option}", metavar=what, action="append", help="as for `xos sub`")
    parser.add_argument("--vo", action="append", help=options.HIDDEN)
    given = [f"--{option}={value}" for option, values in vars(parser.parse_args(words)).items() for value in values or ()]
    name = f"notebook-{re.sub('[^a-z0-9]', '-', user)}".rstrip("-")
    return name, [*given, f"--name={name}", f"--port={PORT}", "--retry=3", "--", *JUPYTER]
