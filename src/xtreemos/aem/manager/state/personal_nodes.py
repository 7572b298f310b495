"""The manager's personal nodes. They are kept out of its table, so that their reports can affect only their member's jobs. Pure."""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Callable, Mapping
from typing import cast

from xtreemos.aem.manager.state.placement import Job, NodeView
from xtreemos.aem.scheduling import pilots


class PersonalNodes:
    """By member. `is_live` tells whether a node may get jobs now."""

    def __init__(self, is_live: Callable[[NodeView], bool]) -> None:
        self._is_live = is_live
        self._nodes: dict[str, dict[str, NodeView]] = {}

    def add(self, node: NodeView) -> None:
        """Enter a node that the manager has just heard of."""
        self._nodes.setdefault(node.member, {})[node.name] = node

    def beside(self, job: Job, shared: Mapping[str, NodeView]) -> Mapping[str, NodeView]:
        """Return the `shared` nodes and the live personal nodes of a job's user. Services and parallel jobs need full nodes."""
        if job.user not in self._nodes or job.parts is not None or job.request.service:
            return shared
        own = {name: node for name, node in self._nodes[job.user].items() if self._is_live(node)}
        return ChainMap(own, cast("dict[str, NodeView]", shared))

    def is_misfit(self, job: Job) -> bool:
        """Tell whether a job needs root, or more time than one of its user's pilots has."""
        nodes = filter(self._is_live, self._nodes.get(job.user, {}).values())
        return any(job.request.needs_root or pilots.check_time(job.request, node.state()) for node in nodes)

    def job_count(self, user: str) -> int:
        """Return how many jobs are placed on a member's nodes. They are not in the member's account."""
        return sum(len(node.jobs) for node in self._nodes.get(user, {}).values())

    def remove(self, node: NodeView) -> None:
        """Forget a node that has ended."""
        del self._nodes[node.member][node.name]
        if not self._nodes[node.member]:
            del self._nodes[node.member]
