"""Which worker of pytest-xdist gets which file.

Scenarios (t3) wait for most of their time, for a lease to end or a frozen server to be given up; the other tiers compute far more.
So scenarios, and files with the mark `waits`, have workers of their own, which fill the gaps that the others leave on the processors. tools/test.sh starts them.
"""

from __future__ import annotations

from xdist.scheduler import LoadGroupScheduling  # type: ignore[import-untyped]
from xdist.workermanage import WorkerController  # type: ignore[import-untyped]

SCENARIOS = ("t3-", "waits-")  # how their groups begin: tests/conftest.py makes one of each file


def is_for_scenarios(node: WorkerController) -> bool:
    """Tell whether a worker was started by `--tx popen//scenarios`."""
    return bool(node.gateway.spec.scenarios)


class Lanes(LoadGroupScheduling):  # type: ignore[misc]  # xdist has no types
    """Each worker gets the next file of its kind, and ends when there is none. Where all workers are of one kind, they take all files."""

    def _assign_work_unit(self, node: WorkerController) -> None:
        kinds = {is_for_scenarios(one) for one in self.nodes if not one.shutting_down}
        fitting = (group for group in self.workqueue if len(kinds) == 1 or group.startswith(SCENARIOS) == is_for_scenarios(node))
        group = next(fitting, None)
        if group is None:
            node.shutdown()
            return
        self.workqueue.move_to_end(group, last=False)
        super()._assign_work_unit(node)
