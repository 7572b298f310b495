"""Whether this node takes new jobs of a VO at all."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from xtreemos.aem.jobspec import JobSpec
from xtreemos.node import owner_settings
from xtreemos.node.address.reachability import Reachability
from xtreemos.node.context import Node
from xtreemos.node.health.script import HealthScript
from xtreemos.node.jobs import auxiliary_jobs
from xtreemos.node.jobs.hooks import JobHook
from xtreemos.node.jobs.local import LocalJobs
from xtreemos.node.jobs.refusals import NodeLeaves, OwnerRefuses
from xtreemos.node.jobs.running_attempt import RunningAttempt
from xtreemos.node.lending.hours import parse
from xtreemos.node.lending.service import Lending
from xtreemos.node.network.firewall import JobFirewall
from xtreemos.vo.errors import VoClosing


class Availability(JobHook):
    """Refuses jobs while the node is paused, is not lent, fails its health script or leaves their VO, and while that VO is closing."""

    def __init__(
        self, node: Node, guard: JobFirewall, reachability: Reachability, lending: Lending, jobs: LocalJobs, *, script: HealthScript
    ) -> None:
        self._script = script
        self._jobs = jobs
        self._lending = lending
        self._node = node
        self._guard = guard
        self._reachability = reachability
        self.leaving: set[str] = set()
        """VOs of which this node takes no new programs, because it waits for the last ones to end."""
        self._ssh_sessions: set[str] = set()
        self._departures: list[str | None] = []
        """The VO of each departure under way; None for all VOs."""

    @contextlib.contextmanager
    def departing(self, vo: str | None) -> Iterator[None]:
        """Refuse the jobs of a VO, or of all VOs, during the block. That includes those that wait here for a slot."""
        self._departures.append(vo)
        try:
            yield
        finally:
            self._departures.remove(vo)

    def _departs(self, vo: str) -> bool:
        return None in self._departures or vo in self._departures

    def _departing(self) -> NodeLeaves:
        return NodeLeaves(f"node {self._node.config.name} is about to depart", "use another node")

    @contextlib.contextmanager
    def ssh_session(self, job: str) -> Iterator[None]:
        """Admit this job even if its VO is closing: members without a node of their own copy their files out by ssh."""
        self._ssh_sessions.add(job)
        try:
            yield
        finally:
            self._ssh_sessions.discard(job)

    def admit(self, spec: JobSpec) -> None:
        if self.is_closing(spec.vo) and spec.job not in self._ssh_sessions and not auxiliary_jobs.is_sealed(spec):
            # A detached job that was submitted earlier waits, because the VO may reopen.
            raise NodeLeaves(f"VO {spec.vo} is closing") if spec.detached else VoClosing.of(spec.vo, "jobs")
        self.check_open(spec.vo)
        self._check_lent()

    async def before_start(self, running: RunningAttempt) -> None:
        if self._departures and self._departs(running.vo):
            raise self._departing()
        if running.detached and not running.arrives:  # it may have waited here since the machine was lent
            self._check_lent()
            if self._script.trouble:
                raise self._unhealthy()

    def check_period(self, begins_at: float, ends_at: float) -> None:
        """Raise OwnerRefuses if the owner's hours do not cover a reservation."""
        if not (machine := self._lending.current()).lends_throughout(begins_at, ends_at):
            hours = parse(machine.terms.hours).text()
            raise OwnerRefuses(
                f"node {self._node.config.name} is lent only {hours}, in its local time", "choose another time or node"
            )

    def _check_lent(self) -> None:
        if withheld := self._lending.withheld():
            raise NodeLeaves(f"node {self._node.config.name} {withheld}", "use another node, or let the job wait with `xos sub`")

    def _unhealthy(self) -> NodeLeaves:
        return NodeLeaves(f"node {self._node.config.name} takes no new jobs because {self._script.trouble}", "use another node")

    def check_open(self, vo: str) -> None:
        """Raise NodeLeaves if the node is paused, departs, leaves the VO or fails its health script."""
        if vo in self.leaving:
            raise NodeLeaves(f"node {self._node.config.name} is leaving VO {vo}", "use another node")
        if owner_settings.is_paused(self._node.paths):
            raise NodeLeaves(f"the owner of node {self._node.config.name} has paused it", "use another node")
        if self._departures and self._departs(vo):
            raise self._departing()
        if self._script.trouble:
            raise self._unhealthy()

    def is_closing(self, vo: str) -> bool:
        """Tell whether a VO is being dissolved."""
        return vo in self._node.vos and "closing.vo" in self._node.vos[vo].public

    def takes_none(self, vo: str) -> bool:
        """Tell whether schedulers must avoid this node: it is unreachable, paused, not lent or leaving, or its clock, firewall, jobd or health script fails."""
        return bool(self.why_closed(vo))

    def why_closed(self, vo: str) -> str:
        """Return why the node `takes_none`, as words behind its name; "" if it takes jobs."""
        vos = self._node.vos
        if vo in self.leaving:
            why = "it is leaving the VO"
        elif owner_settings.is_paused(self._node.paths):
            why = "its owner has paused it"
        elif self._departures and self._departs(vo):
            why = "it is about to depart"
        elif self._script.trouble:
            why = self._script.trouble
        elif vo in vos and vos[vo].clock_off_s != 0:
            why = "its clock is wrong"
        elif self._guard.trouble:
            why = "its firewall rules for jobs are missing"
        elif self._jobs.is_jobd_silent:
            why = "its jobd does not answer"
        elif self._reachability.is_shut(vo) and not self._reachability.relays(vo):
            why = "it cannot be reached"
        else:
            return self._lending.withheld()
        return f"takes no new jobs because {why}"
