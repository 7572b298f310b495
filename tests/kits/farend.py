"""The real program of a far end, as a local process."""

import sys

from xtreemos.transfer import launch
from xtreemos.transfer.farend import FarEnd

ARGV = (sys.executable, *launch.ARGV[1:])


async def local(home, modules=(), *, before: str = "", idle_s: int = launch.IDLE_S) -> FarEnd:
    """`before` is Python that runs in the far end before it serves, for example to make it lie."""
    source = launch.program(tuple(modules), idle_s).replace(b";serving.main(", f";exec({before!r});serving.main(".encode())
    return await launch.spawn(ARGV, source, cwd=str(home))
