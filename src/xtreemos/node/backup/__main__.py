"""`python -m xtreemos.node.backup GRID_FOLDER`: one nightly run. xosd starts it, with an `Order` on standard input.

If something has failed, it prints one line about that and exits with 1.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

import msgspec

from xtreemos.errors import XosError
from xtreemos.foundation.paths import NodePaths
from xtreemos.node.backup import access, core_backup, pruning, saving
from xtreemos.node.backup.restic import Restic
from xtreemos.node.backup.schedule import Order

NICE = 10


def main() -> int:
    """Make the backups and remove the outdated ones; return the exit code."""
    order = msgspec.json.decode(sys.stdin.buffer.read(), type=Order)
    paths, plan = NodePaths(Path(sys.argv[1])), order.plan
    os.nice(NICE)
    errors = []
    try:
        if not plan.volume:  # first, because the volumes can take all day
            core_backup.back_up(paths, order.vo, plan.repository, plan.limit_s)
    except XosError as error:
        errors.append(f"the core node: {error.line()}")
    if order.since is None:
        sys.stdout.write("; ".join(errors))
        return int(bool(errors))
    try:
        restic = Restic(plan.repository, paths.restic_cache)
        with access.opened(paths, order.vo) as mount:
            run = saving.Saving(mount, restic, plan.limit_s)
            failed = [row for row in run.run(plan.volume, since=order.since) if row.error]
    except XosError as error:
        sys.stdout.write("; ".join([error.line(), *(one for one in errors if not one.endswith(error.line()))]))
        return 1
    more = f" (and {len(failed) - 1} more volumes)" if len(failed) > 1 else ""
    errors += [f"volume {row.volume}{more}: {row.error}" for row in failed[:1]]
    try:
        if plan.keep:  # also after a failure, whose cause may be a full repository
            pruning.prune(restic, order.vo, plan.volume, plan.keep)
    except XosError as error:
        errors.append(f"old backups were not removed: {error.line()}")
    sys.stdout.write("; ".join(errors))
    return int(bool(errors))


if __name__ == "__main__":
    sys.exit(main())
