"""A daemon's successor: a process that imports the daemon's modules while its predecessor still serves, and then waits for its turn.

It writes one line to standard output: LOADED, or the error. A byte on standard input makes it the daemon. It exits when the
supervisor closes its input, or when the command that asked for it (`node.succession`) closes its output.

A supervisor starts the successors of later releases, too. So keep `command` and this protocol working.
"""

from __future__ import annotations

import os
import select
import sys

FOLDER = "successors"
"""In the node's run directory. It has LIST, and for each service a FIFO of that name, which is the successor's standard output."""
LIST = "services.json"
LOADED = "loaded"
LINGER_S = 1.0  # the command may notice the end of the last predecessor before the supervisor does
_REPORT_CHARS_MAX = 500


def command(argv: tuple[str, ...]) -> tuple[str, ...]:
    """Return the command line of the successor of `python -m MODULE ...`. The module must define `main()`, and may define `load_roles()`."""
    return (argv[0], "-c", f"from {__name__} import main; main()", *argv[1:])


def main() -> None:
    """Load the daemon, wait, and run it."""
    import importlib  # the supervisor does without it

    report = os.dup(1)
    os.dup2(2, 1)
    del sys.argv[:2]
    try:
        module = importlib.import_module(sys.argv[0])
        run = (importlib.import_module(f"{sys.argv[0]}.__main__") if hasattr(module, "__path__") else module).main
        if hasattr(module, "load_roles"):
            module.load_roles()
    except Exception as error:
        _report(report, f"{type(error).__name__}: {error}")
        raise
    _report(report, LOADED)
    if _wait_turn(report):
        os.close(report)
        with open(os.devnull, "rb") as null:
            os.dup2(null.fileno(), 0)
        sys.exit(run())


def _report(report: int, text: str) -> None:
    try:
        os.write(report, f"{text[:_REPORT_CHARS_MAX]}\n".encode(errors="replace"))
    except BrokenPipeError:  # `_wait_turn` notices that, too
        return


def _wait_turn(report: int) -> bool:
    poll = select.poll()
    poll.register(0, select.POLLIN)
    poll.register(report, select.POLLERR)
    poll.poll()
    return bool(select.select([0], [], [], LINGER_S)[0] and os.read(0, 1))
