"""`python -m xtreemos.foundation.rootless RUN JOBS INIT [CRUN]`: jobd on a node without root. Without CRUN, jobs are plain processes."""

from __future__ import annotations

import os
import resource
import sys
from pathlib import Path

from xtreemos.foundation.jobd.driver import Jobd
from xtreemos.foundation.jobd.sealed import SealedProgram
from xtreemos.foundation.rootless.runtime import Tethered
from xtreemos.foundation.rootless.trees import ProcessTrees


def main() -> None:
    """Serve until SIGTERM."""
    run, jobs, init, *crun = map(Path, sys.argv[1:])
    os.umask(0o077)
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    trees = ProcessTrees(run)
    trees.forget_all()
    runtime = Tethered(SealedProgram(init.with_name("tether")), init, run / "crun", trees, crun[0] if crun else None)
    runtime.state_dir.mkdir(exist_ok=True)
    Jobd(run / "jobd.sock", jobs, runtime, trees).serve()


if __name__ == "__main__":
    main()
