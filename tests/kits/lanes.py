"""Which worker of pytest-xdist gets which file.

Scenarios (t3) wait for most of their time, for a lease to end or a frozen server to be given up; the other tiers compute far more.
So scenarios, and files with the mark `waits`, have workers of their own, which fill the gaps that the others leave on the processors.
A worker whose lane is empty goes on with the files of the other lane, so that all workers end together. tools/test.sh starts them.
"""

from __future__ import annotations

from collections.abc import Iterable

from xdist.scheduler import LoadGroupScheduling  # type: ignore[import-untyped]
from xdist.workermanage import WorkerController  # type: ignore[import-untyped]

SCENARIOS = ("waits-", "t3-")  # how their groups begin: tests/conftest.py makes one of each file
LONG = ("waits-", "t5-shared")


def is_for_scenarios(node: WorkerController) -> bool:
    """Tell whether a worker was started by `--tx popen//scenarios`."""
    return bool(node.gateway.spec.scenarios)


def next_group(queue: Iterable[str], *, for_scenarios: bool) -> str:
    """Choose a worker's next file: its own lane first, and within a lane the long groups first, then the order of the queue."""
    return min(queue, key=lambda group: (group.startswith(SCENARIOS) != for_scenarios, not group.startswith(LONG)))


class Lanes(LoadGroupScheduling):  # type: ignore[misc]  # xdist has no types
    """Each worker gets the file that `next_group` chooses. Where no worker is for scenarios, the files go out in their order."""

    def _assign_work_unit(self, node: WorkerController) -> None:
        if any(map(is_for_scenarios, self.nodes)):
            self.workqueue.move_to_end(next_group(self.workqueue, for_scenarios=is_for_scenarios(node)), last=False)
        super()._assign_work_unit(node)
