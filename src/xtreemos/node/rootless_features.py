"""The components and job hooks of a node without root: those of a full node that need no privilege and no right in the VO."""

from __future__ import annotations

import asyncio
from pathlib import Path

from xtreemos.aem.scheduling.rootless import LENDS_GPUS, PERSONAL_GRID
from xtreemos.foundation.identity.accounts import Accounts
from xtreemos.foundation.linux.cgroups import Cgroups
from xtreemos.foundation.rootless.trees import ProcessTrees
from xtreemos.node.admin import GuestSocket
from xtreemos.node.component import Component, PerVo
from xtreemos.node.features import Features
from xtreemos.node.files.copies import CopiedFolders
from xtreemos.node.files.folder_homes import FolderHomes
from xtreemos.node.files.scoped import ScopedVolumes
from xtreemos.node.files.shared import SharedVolumes
from xtreemos.node.folders.service import OwnerFolders
from xtreemos.node.jobs.hooks import JobHook
from xtreemos.node.membership.audit_service import AuditService
from xtreemos.node.membership.personal_nodes import PersonalService
from xtreemos.node.membership.sync import Memberships
from xtreemos.node.monitoring.events_socket import serve_events
from xtreemos.node.monitoring.job_clocks import LimitWarnings
from xtreemos.node.monitoring.processes import Processes
from xtreemos.node.output.saved_output import SavedOutput
from xtreemos.node.personal.jobs import AccountJobs
from xtreemos.node.personal.state import Places
from xtreemos.node.programs.service import Programs
from xtreemos.node.rootless import cards
from xtreemos.node.rootless.jobs import BatchTmpdirs, OwnAccounts, RootlessJobs, make_local_home
from xtreemos.node.rootless.settings import kept_output
from xtreemos.node.sandbox.cpu_pinning import CpuPinning
from xtreemos.node.slurm import allocation
from xtreemos.node.usage.budgets import BudgetService
from xtreemos.node.usage.service import UsageService
from xtreemos.node.vo import own_release


class RootlessFeatures(Features):
    """The other features are constructed, too, but are never started."""

    async def _of_grid(self) -> dict[str, bool]:
        """The record also knows the GPUs of a machine that is not connected, or whose driver has not answered yet."""
        record = await asyncio.to_thread(Places(self._node.paths.dir.parent).load)
        return {PERSONAL_GRID: True, LENDS_GPUS: record.lends_gpus}

    def in_order(self) -> list[Component | JobHook]:
        """The order is that of `Features.in_order`."""
        node, jobs = self._node, self.jobs
        assert node.config.rootless is not None
        jobs.ledger.follow_caps(lambda _spec: False)  # the node is its member's own
        role, part = node.config.rootless.slurm, node.config.rootless.personal_grid
        of_files: list[Component | JobHook] = [
            SharedVolumes(node.vos),
            ScopedVolumes(self.home_rule),
            Programs(jobs, self.home_rule.hand_over, self.detached.manager_knows_programs),
            CopiedFolders(jobs, self.results),
        ]
        return [
            self.admin,
            self.machine,
            self.reachability,
            RootlessJobs(node.config, jobs, self.moves),
            self.health_script,
            self.availability,
            self.policy,
            self.service,
            LimitWarnings(jobs),
            *([self.results] if self._has_grid_files else []),
            self.moves.error_files,
            SavedOutput(
                jobs,
                has_files=self._has_grid_files,
                kept=kept_output() if role and not role.pilot else None,
                reads_spools=bool(part),
            ),
            *cards.features(node, jobs.ledger),
            *allocation.features(node, jobs, self.detached, self.availability),
            self.fencing,
            self.reconciler,
            self.detached,
            *self.samplers,
            Processes(jobs),
            self.homes,
            BatchTmpdirs(),
            CpuPinning(node.config.name, jobs.ledger, self.machine.shape),
            AccountJobs(node.config.name, part, node.paths.run) if part else OwnerFolders(node, self._is_isolated),
            *(of_files if self._has_grid_files else []),
            *([self.trees] if node.config.rootless.level == "namespace" else []),  # a ghost finds its node below /run/xos
            self.file_service,
            GuestSocket(node, self.admin, self.deposits),
            PerVo(node.spawn, "events", lambda runtime: serve_events(runtime.vo, jobs, self.samples)),
            *(self._core_services() if node.config.core else []),
            Memberships(
                node, guests=jobs.guests, ssh=self.ssh, moved=self.moving.hear, quorum=self.quorum, revocations=self.revocations
            ),
            *([self.core] if node.config.core else []),
            self.advertising,
        ]

    def _core_services(self) -> list[Component | JobHook]:
        """Return what the core node of a personal grid adds."""
        node = self._node
        return [
            self.relay,
            PersonalService(node),
            UsageService(node.vos),
            BudgetService(node.vos, node.spawn),
            AuditService(node.paths, node.vos),
            self.health,
            PerVo(node.spawn, "release", own_release.state_for_ever),
        ]

    def _accounts(self) -> Accounts:
        return OwnAccounts(self._node.paths.private / "accounts.sqlite", self._node.config)

    def _cgroups(self) -> Cgroups:
        return ProcessTrees(self._node.paths.run)

    def _folder_homes(self) -> FolderHomes:
        assert self._node.config.rootless is not None
        make = (lambda *_: Path.home()) if self._node.config.rootless.personal_grid else make_local_home
        return FolderHomes(self.policy.check_home, self.jobs.accounts.uid_for, make)
