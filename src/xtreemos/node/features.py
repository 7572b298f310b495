"""Constructs the features of a node, and lists them. `Features.in_order` is the one list of components and job hooks."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from xtreemos.aem.jobspec import JobSpec
from xtreemos.aem.scheduling.holds import Hold
from xtreemos.aem.usage.machine import Booking
from xtreemos.fabric import meeting
from xtreemos.fabric.rpc import Handler
from xtreemos.foundation.identity import directory_ids
from xtreemos.foundation.identity.accounts import Accounts
from xtreemos.foundation.ipc import carrier_protocol
from xtreemos.foundation.linux.cgroups import Cgroups
from xtreemos.node import metrics, owner_settings
from xtreemos.node.address.moving import Moving
from xtreemos.node.address.reachability import Reachability
from xtreemos.node.address.relay import Relay
from xtreemos.node.admin import Admin, GuestSocket
from xtreemos.node.admission.discovery import DiscoveryService
from xtreemos.node.admission.program_log import ProgramAudit
from xtreemos.node.admission.reservations import Reservations
from xtreemos.node.admission.shares import Shares
from xtreemos.node.availability import Availability
from xtreemos.node.checkpoint.image.card_state import SameCard
from xtreemos.node.checkpoint.precopy import channel
from xtreemos.node.checkpoint.service import MoveService
from xtreemos.node.cluster.logins import ClusterLogins
from xtreemos.node.cluster.membership import Membership
from xtreemos.node.cluster.processes import ClusterProcesses
from xtreemos.node.component import Background, Component, PerVo
from xtreemos.node.config import FollowedSettings
from xtreemos.node.console.service import Consoles
from xtreemos.node.context import Node, Protocols
from xtreemos.node.core.quorum import Quorum
from xtreemos.node.core.service import CoreService
from xtreemos.node.detached.eviction_restart import EvictionRestart
from xtreemos.node.detached.launcher import Launcher
from xtreemos.node.detached.member_caps import CapEnforcer
from xtreemos.node.detached.sites import SiteJobs
from xtreemos.node.detached.unmanaged import UnmanagedCalls
from xtreemos.node.facts import MachineFacts
from xtreemos.node.fencing.foreground_leases import ForegroundLeases
from xtreemos.node.fencing.lease_enforcer import Fencing
from xtreemos.node.files.awaited import AwaitedTickets
from xtreemos.node.files.copies import CopiedFolders
from xtreemos.node.files.directory import DirService
from xtreemos.node.files.folder_homes import FolderHomes, ensure_home
from xtreemos.node.files.home_rule import HomeRule
from xtreemos.node.files.lostlocks import LostLocks
from xtreemos.node.files.outages import FileOutages
from xtreemos.node.files.results import Results
from xtreemos.node.files.scoped import ScopedVolumes
from xtreemos.node.files.servers import Files
from xtreemos.node.files.service import FileService
from xtreemos.node.files.shared import SharedVolumes
from xtreemos.node.files.timeouts import FileTimeouts
from xtreemos.node.folders.service import OwnerFolders
from xtreemos.node.gpus.service import Gpus
from xtreemos.node.gpus.utilization import CardSampler
from xtreemos.node.health.script import HealthScript
from xtreemos.node.health.service import Health
from xtreemos.node.images.jobs import Images
from xtreemos.node.jobs.attempt_store import NodeStore
from xtreemos.node.jobs.descriptors import Deposits
from xtreemos.node.jobs.groupcommit import GroupCommit
from xtreemos.node.jobs.hooks import HookChain, JobHook
from xtreemos.node.jobs.implicit_limits import ThreadLimitNotice
from xtreemos.node.jobs.local import SLOTS_PER_CPU, LocalJobs
from xtreemos.node.jobs.running_attempt import AwayBounds
from xtreemos.node.jobs.service import JobService
from xtreemos.node.jobs.spares import SpareExpiry
from xtreemos.node.lending.service import Lending
from xtreemos.node.mail.service import Mailer
from xtreemos.node.maintenance import Maintenance
from xtreemos.node.membership.audit_service import AuditService
from xtreemos.node.membership.dissolution import VoDissolution
from xtreemos.node.membership.erasures import Erasures
from xtreemos.node.membership.isolation import Isolating
from xtreemos.node.membership.personal_nodes import PersonalService
from xtreemos.node.membership.purged_groups import PurgedGroups
from xtreemos.node.membership.revocations import Revocations
from xtreemos.node.membership.sync import Memberships
from xtreemos.node.membership.temporary_vos import TemporaryJobs
from xtreemos.node.monitoring.events_socket import serve_events
from xtreemos.node.monitoring.job_clocks import JobClocks, LimitWarnings
from xtreemos.node.monitoring.processes import Processes
from xtreemos.node.monitoring.samples import Samples
from xtreemos.node.network import address_ranges
from xtreemos.node.network.firewall import JobFirewall
from xtreemos.node.network.job_networks import JobNetworks, rules_of
from xtreemos.node.output.saved_output import SavedOutput
from xtreemos.node.output.sync import OutputSync
from xtreemos.node.parts import bypass
from xtreemos.node.parts.service import Parts
from xtreemos.node.people.commands import SessionCommands
from xtreemos.node.people.defaults import with_defaults
from xtreemos.node.people.lingering import Lingering
from xtreemos.node.people.logins import Logins
from xtreemos.node.people.mapping import MappedAccounts
from xtreemos.node.people.rule_service import RuleService
from xtreemos.node.people.seats import Seats
from xtreemos.node.people.ssh_login import SshLogins
from xtreemos.node.people.vouching import Vouching
from xtreemos.node.policy.node_policy import NodePolicy
from xtreemos.node.policy.oversight import Oversight
from xtreemos.node.programs.service import Programs
from xtreemos.node.rdma.service import Rdma
from xtreemos.node.reconciliation.driver import Reconciler
from xtreemos.node.rss.attributes import MemberAttributes
from xtreemos.node.rss.service import Selection
from xtreemos.node.sandbox.containers import Containers
from xtreemos.node.sandbox.cpu_pinning import CpuPinning
from xtreemos.node.sandbox.etc_files import keep_mounted
from xtreemos.node.sandbox.host_sockets import HostSockets
from xtreemos.node.sandbox.protection import Protection
from xtreemos.node.sandbox.scratch import Scratch
from xtreemos.node.sandbox.x11 import Displays
from xtreemos.node.services.authority import Authority
from xtreemos.node.services.exposing import Ingress
from xtreemos.node.services.own_ports import OwnPorts
from xtreemos.node.services.proving import Prover
from xtreemos.node.services.reaching import Reaching
from xtreemos.node.services.receipts import Receipts
from xtreemos.node.services.serving import Serving
from xtreemos.node.services.topic_tokens import TopicAuthority, serve_topics
from xtreemos.node.sites.service import Sites
from xtreemos.node.tree.agents import Asked
from xtreemos.node.tree.service import Trees
from xtreemos.node.tree.shells import JobShells
from xtreemos.node.tree.spreading import Spreading
from xtreemos.node.usage.budgets import BudgetService
from xtreemos.node.usage.metering import Metering
from xtreemos.node.usage.service import UsageService
from xtreemos.node.usage.spending import Spending
from xtreemos.node.vo import own_release
from xtreemos.node.vo.audit_retention import expire_for_ever
from xtreemos.node.vo.unix_accounts import Guests
from xtreemos.node.volumes.home_binds import place_of
from xtreemos.vo.client import dissolution_check
from xtreemos.vo.records.grid_file import VoEntry

ONLY_FOR_QUERIES = (Containers, JobService, MoveService, NodePolicy, OwnerFolders, Parts, Rdma, Reachability, Reservations, Serving)
"""No check of `scheduling.fit` reads the attributes of these components, so the admission of a job without a query skips them."""


def _facts_of(components: list[Component], vo: str) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for component in components:
        found.update(component.facts(vo))
    return found


class Features:
    """The features of one node. A feature is an attribute only if another one needs it. `open_vo`: see `Xosd.open_vo`."""

    def __init__(self, node: Node, open_vo: Callable[[VoEntry], Awaitable[object]]) -> None:
        self._node = node
        self._has_grid_files = node.config.files == "grid"
        self.core = CoreService(node, self._of_grid)
        self.quorum = Quorum(node)
        self.sites = Sites(node)
        self._build_jobs()
        self._build_addresses()
        self._build_files()
        self._build_job_features()
        self.protection = self._protection()
        self._build_logins()
        self.admin = Admin(node, self, open_vo)
        self.health: Health = Health(node, self.core, self.admin.local_status)
        self.dissolving = VoDissolution(node, self.core, retire=self.admin.retire, closing_changed=self._wake_detached)
        listed = self.in_order()
        self.components = [one for one in listed if isinstance(one, Component)]
        self._with_facts = [one for one in self.components if type(one).facts is not Component.facts]
        self._with_checked_facts = [one for one in self._with_facts if not isinstance(one, ONLY_FOR_QUERIES)]
        self.jobs.ledger.follow_checked_facts(lambda vo: _facts_of(self._with_checked_facts, vo))
        self.jobs.use_hooks(one for one in listed if isinstance(one, JobHook))

    def _output_hooks(self) -> tuple[OutputSync, SavedOutput]:
        return OutputSync(self._node.paths.jobs), SavedOutput(self.jobs, has_files=self._has_grid_files)

    def in_order(self) -> list[Component | JobHook]:
        """Return the node's components and hooks. Each of their methods is called in this order."""
        node, jobs, settings = self._node, self.jobs, FollowedSettings(self._node.paths).now
        volumes = [SharedVolumes(node.vos), ScopedVolumes(self.home_rule)] if self._has_grid_files else []
        return [
            self.admin,  # first, so that `xos status` is answered while the others start
            self.machine,
            self.reachability,
            self.lending,
            self.maintenance,
            self.health_script,
            self.selection,
            SiteJobs(node.vos, self.selection.of),
            MemberAttributes(node.vos, jobs, self._wake_detached),
            *self._admission(),
            ProgramAudit(node.vos),
            # Jobs.
            HostSockets(node.paths, jobs),
            self.service,
            AwaitedTickets(jobs),
            self.clocks,
            LimitWarnings(jobs),
            ThreadLimitNotice(jobs.say),
            *([LostLocks(jobs, node.vos)] if self._has_grid_files else []),  # names the cause before a loss of data does
            *([FileOutages(node, jobs, self.files, self.clocks), self.results] if self._has_grid_files else []),
            self.moves.keeping,  # adds a line to a job's output before the job's end is reported
            self.moves.error_files,  # copies that line, while the mount still counts the write as the job's
            *([Spreading(jobs)] if self._has_grid_files else []),  # removes a volume while the job's ticket holds
            *self._output_hooks(),  # may delay that report, which ends the node's access to the home
            self.fencing,
            self.reconciler,
            self.foreground_leases,
            UnmanagedCalls(self.jobs, self.detached, self._node.vos),
            self.detached,  # records the end of a job before other hooks act on it
            self.networks,
            self.ssh,
            *self.samplers,
            self.metering.readings,
            self.metering,
            Processes(jobs),
            self.protection,
            Shares(node.paths, jobs.ledger, jobs.cgroups),
            SpareExpiry(jobs.spares, self._admission_rules),
            # The sandbox.
            self.homes,  # first, so that the home is requested while the others prepare
            CpuPinning(node.config.name, jobs.ledger, self.machine.shape),
            *volumes,
            FileTimeouts(node.paths, node.vos),
            self.mapped,
            self.images,  # after the home, whose ticket opens the image
            *self._gpu_hooks(),  # after the image, into which they put the driver
            OwnerFolders(node, self._is_isolated),  # after the image, whose directories a folder may replace
            Programs(jobs, self.home_rule.hand_over if self._has_grid_files else None, self.detached.manager_knows_programs),
            self.scratch,
            Containers(jobs, node.vos, settings, self.policy),  # after the hooks that show folders
            Rdma(jobs, node.vos, settings),
            self.reaching,
            Displays(jobs),
            self.parts,
            self.trees,
            self.trees.beside,
            self.lingering,
            SessionCommands(),
            JobShells(jobs, node.vos, self.cluster_logins.is_starting),
            self.moves,
            # After `moves`, which decides on a restore, and after the reviews that sync a job's files or find them lost.
            *([CopiedFolders(jobs, self.results)] if self._has_grid_files else []),
            *self._services(),
        ]

    async def _of_grid(self) -> dict[str, bool]:
        """Return what a core node tells agents about the kind of its grid."""
        return {}

    def _gpu_hooks(self) -> list[Component | JobHook]:
        """A job that is restored gets its card before its sandbox is described."""
        return [self.moves.saver.cards, SameCard(self.moves.book_saved_card), self.gpus]

    def _protection(self) -> Protection:
        config, jobs = self._node.config, self.jobs
        return Protection(
            jobs.cgroups,
            jobs.live,
            config.memory_bytes,
            jobs.ledger.is_driver,
            is_nested=lambda: jobs.nests_groups,
            is_dedicated=config.dedicated,
        )

    def _admission(self) -> list[Component | JobHook]:
        """Return the part of `in_order` that admits jobs. A user gets the first refusal."""
        return [
            self.availability,
            self.guard,
            self.policy,
            self.temporary,
            self.spending,
            self.capping,
            self.serving,
            self.reservations,
        ]

    def _services(self) -> list[Component | JobHook]:
        """Return the end of `in_order`: the services of the node."""
        node, jobs = self._node, self.jobs
        return [
            self.file_service,
            GuestSocket(node, self.admin, self.deposits),
            self.cluster,
            self.vouching,
            ClusterProcesses(jobs, node.vos, membership=self.cluster, logins=self.cluster_logins, pool=self.moves.leaving.pool),
            self.logins,
            self.consoles,
            self.moving,
            self.relay,
            PersonalService(node),
            self.ingress,
            Isolating(node, jobs=jobs, networks=self.networks, ssh=self.ssh, on_isolated=self.ingress.drop),
            self.own_ports,
            Authority(node.vos),
            TopicAuthority(node.vos),
            Receipts(jobs, node.vos),
            UsageService(node.vos),
            BudgetService(node.vos, node.spawn),
            RuleService(node.vos, self.policy, self.facts, self.spending.refusal, self.reservations.why_taken),
            self.oversight,
            AuditService(node.paths, node.vos),
            PerVo(node.spawn, "audit retention", lambda runtime: expire_for_ever(node.paths, runtime.vo, runtime.ask_cda)),
            *self._audit_forwarders(),
            *self._removers(),
            self.quorum,
            self.sites,
            self.health,
            Mailer(node, self.health),
            PerVo(node.spawn, "withdrawals", lambda runtime: self.reservations.keep_telling(runtime.vo, runtime.ask_cda)),
            Background("files in /etc", lambda: keep_mounted(jobs)),
            Background("metrics", lambda: metrics.serve(node, jobs, self.samples, self.health)),
            PerVo(node.spawn, "topics", lambda runtime: serve_topics(runtime, jobs, self.prover, self.files)),
            PerVo(node.spawn, "events", lambda runtime: serve_events(runtime.vo, jobs, self.samples)),
            PerVo(node.spawn, "release", own_release.state_for_ever),
            # This starts to read a VO's records, so the components that watch them come before it.
            Memberships(
                node, guests=jobs.guests, ssh=self.ssh, moved=self.moving.hear, quorum=self.quorum, revocations=self.revocations
            ),
            # `serve_vo` of these two waits, and other tasks may use the VO meanwhile, so they come last.
            self.core,
            self.advertising,
        ]

    def _audit_forwarders(self) -> list[Component]:
        node = self._node
        if not (address := node.config.audit_syslog):
            return []
        from xtreemos.node.vo.audit_syslog import forward_for_ever  # most nodes do not need it

        return [PerVo(node.spawn, "audit to syslog", lambda runtime: forward_for_ever(node.paths, runtime.vo, address))]

    def _removers(self) -> list[Component]:
        """Return the components that remove what is left of a VO or of a person."""
        return [PurgedGroups(self._node, self.jobs.cgroups), self.dissolving, Erasures(self._node, self.jobs)]

    # -- sums over all components ----------------------------------------------------------------------------------------

    def facts(self, vo: str) -> dict[str, Any]:
        """Return everything this node says of itself to members of a VO."""
        return _facts_of(self._with_facts, vo)

    def methods(self) -> dict[str, Handler]:
        """Return the table of the TLS listener."""
        table: dict[str, Handler] = {}
        for component in self.components:
            own = component.methods()
            assert not own.keys() & table.keys(), f"{component.label} serves a method of another component"
            table.update(own)
        return self.trees.restrict(table)

    def protocols(self) -> Protocols:
        """Return the other protocols of the TLS port."""
        return {
            meeting.MARK: self.relay.take,
            carrier_protocol.MARK: self.service.links.take,
            dissolution_check.MARK: self.dissolving.answer,
            channel.MARK: self.moves.inlets.take,
            bypass.MARK: self.parts.arrivals.take,
        }

    # -- construction ----------------------------------------------------------------------------------------------------

    def _accounts(self) -> Accounts:
        return Accounts(self._node.paths.private / "accounts.sqlite", directory=directory_ids.of_machine())

    def _cgroups(self) -> Cgroups:
        return Cgroups.detect(self._node.config.name)

    def _folder_homes(self) -> FolderHomes:
        return FolderHomes(self.policy.check_home, self.jobs.accounts.uid_for)

    def _build_jobs(self) -> None:
        node, paths, config = self._node, self._node.paths, self._node.config
        store = NodeStore(paths.private / "jobs.sqlite", config.vos)
        accounts = self._accounts()
        addresses = address_ranges.begin(paths, config)
        self.machine = MachineFacts(node)
        self.policy = NodePolicy(paths.private, lambda: node.config, self.facts, node.vos)
        self.guard = JobFirewall(config.name, rules_of(config, addresses), node.spawn)
        self.networks = JobNetworks(
            paths, addresses.ranges, self.guard, node=config.name, enabled=config.network != "none", is_isolated=self._is_isolated
        )
        self.jobs = LocalJobs(
            paths=paths,
            node=config.name,
            facts=self.facts,
            slots=0 if config.core and config.rootless else config.slots or SLOTS_PER_CPU * int(self.machine.static["cpus"]),
            store=store,
            commit=GroupCommit(store, ThreadPoolExecutor(1, "store")),
            accounts=accounts,
            guests=Guests(paths, accounts),
            cgroups=self._cgroups(),
            take_net=self.networks.take,
            give_net=self.networks.give_back,
            adopt_net=self.networks.adopt,
            ranges=addresses.ranges,
            transfers_max=0 if config.rootless else config.transfers,
            overbooking=lambda: node.config.overbook,
            away_bounds=lambda: AwayBounds(node.config.away_s, node.config.away_output_bytes),
            reserve_bytes=self.machine.reserve_bytes,
        )
        self.fencing = Fencing(self.jobs)
        self.reconciler = Reconciler(self.jobs, self.fencing)

    def _build_addresses(self) -> None:
        node = self._node
        self.lingering = Lingering(self.jobs, lambda vo, user: node.vos[vo].caps_of(user) if vo in node.vos else ())
        self.ssh = self.lingering.doors
        self.reachability = Reachability(node, self.ssh)
        self.lending = Lending(
            self.jobs,
            changed=self._wake_detached,
            holds_lock=lambda running: self.moves.saver.holds_lock(running),  # noqa: PLW0108  # built later
            may_freeze=lambda running: self.detached.may_freeze(running),  # noqa: PLW0108
        )
        self.maintenance = Maintenance(node.paths, self._wake_detached)
        self.health_script = HealthScript(FollowedSettings(node.paths).now, self._wake_detached)
        self.availability = Availability(node, self.guard, self.reachability, self.lending, self.jobs, script=self.health_script)
        self.moving = Moving(node)
        self.selection = Selection(node.vos, node.spawn)
        self.relay = Relay(lambda vo: node.config.relay_bytes_per_s if vo in node.vos and node.vos[vo].is_head else 0)
        self.serving = Serving(self.jobs, node.vos)
        self.prover = Prover(self.jobs, node.vos)
        self.own_ports = OwnPorts(
            self.jobs,
            node.vos,
            prover=self.prover,
            serving=self.serving,
            ssh=self.ssh.connections.values,
            address=lambda: node.config.address,
        )
        self.reaching = Reaching(self.jobs, node.vos, self.prover, self.own_ports)
        self.ssh.set_environment(self.reaching.tunnel_variables)
        self.ingress = Ingress(node.config.exposed, node.vos, self.reaching.dialer)

    def _build_files(self) -> None:
        node, uid_for = self._node, self.jobs.accounts.uid_for
        self.files = Files(node.paths, node.config.name, uid_for)
        self.results = Results(node, self.jobs, self.files)
        self.mapped = MappedAccounts(node, self.jobs, self.files.call)
        self.home_rule = HomeRule(self.files, self.policy, self.jobs)
        self.homes = self.home_rule if self._has_grid_files else self._folder_homes()
        self.file_service = FileService(
            node,
            files=self.files,
            home_rule=self.home_rule,
            directory=DirService(node.vos, node.config.name, self.reachability.relays, stores_by_relay=node.config.stores_by_relay),
            delegate=self.prover.keeping_tickets(self.homes.delegate),
        )
        self.scratch = Scratch(node.paths, self.jobs, lambda uid: self.jobs.guests.is_member(uid, node.config.vos, node.vos))

    def _build_job_features(self) -> None:
        node, jobs = self._node, self.jobs
        settings = FollowedSettings(node.paths).now
        self.oversight = Oversight(node.vos, lambda: settings().owners, jobs.ledger.entries)
        self.reservations = Reservations(
            jobs, self.oversight, allowed=self._may_reserve, why_void=self._why_void, changed=self._wake_detached
        )
        self.cluster = Membership(node, jobs, self.policy.trouble, self._wake_detached, self.guard.admit_vxlan)
        self.cluster_logins = ClusterLogins(jobs, self.cluster.cluster_in)
        self.vouching = Vouching(jobs, self.cluster.cluster_in)
        self.foreground_leases = ForegroundLeases(jobs, self.fencing)
        self.clocks = JobClocks(jobs, lambda vo: vo in node.vos and node.vos[vo].fabric.cut_s() > 0, self.reservations.book)
        for_agents: dict[str, Asked] = {
            "lease": self.foreground_leases.lease_of,
            "waits": self.clocks.agent_waits,
            "child": lambda account, call: self.moves.agent_starts_child(account, call),  # noqa: PLW0108  # built later
        }
        self.trees = Trees(jobs, node.vos, self._wake_detached, node.spawn, self.vouching.ticket, for_agents=for_agents)
        self.detached = Launcher(
            node,
            jobs=jobs,
            fencing=self.fencing,
            foreground=self.foreground_leases,
            machine=self.machine,
            availability=self.availability,
            reservations=self.reservations,
            see_folder=self.files.see_folder,
            card=lambda vo: self.advertising.card(vo),  # noqa: PLW0108  # it is built next
            save_s=lambda job, attempt: self.moves.preempting.save_s(job, attempt),  # noqa: PLW0108  # built later
        )
        self.reservations.announce_by(self.detached.announce)
        self.advertising: DiscoveryService = DiscoveryService(
            node,
            jobs=jobs,
            availability=self.availability,
            reachability=self.reachability,
            reservations=self.reservations,
            ssh=self.ssh,
        )
        self.parts = Parts(
            jobs, node.vos, lambda: node.config, has_networks=self.networks.enabled, is_private_peer=self.cluster.is_private_peer
        )
        self.temporary = TemporaryJobs(node, jobs, self.policy, self.networks)
        self.images = Images(node, jobs, self.home_rule.hand_over, HookChain([self.policy, self.temporary]))
        self.gpus = Gpus(node.config.name, node.paths, jobs.ledger)
        self.moves = MoveService(
            jobs,
            node.vos,
            self.detached.check_manager,
            gate=node.gate,
            gpus=self.gpus,
            is_to_preempt=self.detached.is_to_preempt,
            cut_off=self.parts.cut_off,
            show=self.images.show,
            quiet=self.serving.quiet,
            service_at=self.reaching.name_at,
            evicts=lambda: self.lending.current().evicts,
            stays=lambda running, error: EvictionRestart(jobs, self.moves.leaving, self.detached.holder_of).consider(
                running, error
            ),
            has_files=self._has_grid_files,
        )
        self.samples = Samples(jobs)
        self.samplers: list[Component] = [self.samples, CardSampler(jobs, self.samples.to_change)]
        self.metering = Metering(node, jobs, self._reserved)
        self.spending = Spending(node.vos, jobs)
        self.capping = CapEnforcer(node.vos, self.detached.by_vo)
        jobs.ledger.follow_caps(self.capping.needs_turn)
        self.deposits = Deposits(node.vos)
        self.service = JobService(jobs, self.deposits, self.moves)

    def _build_logins(self) -> None:
        node, jobs, allowed = self._node, self.jobs, self.policy.check_ssh
        make_place: Callable[[str, str, int], object] = place_of if self._has_grid_files else ensure_home
        seats = Seats(node.paths, jobs.accounts, node.vos, allowed, make_place, self.homes.home, jobs.guests.gids)
        by_ssh = SshLogins(
            jobs=jobs,
            accounts=jobs.accounts,
            vos=node.vos,
            lingering=self.lingering,
            allowed=allowed,
            seats=seats,
            make_place=make_place,
            home=self.homes.home,
            as_session=self.availability.ssh_session,
            with_defaults=self._with_defaults,
            to_cluster=self.cluster_logins.bound,
        )
        self.logins = Logins(node, by_ssh, seats)
        self.consoles = Consoles(
            node, seats, jobs.accounts.uid_for, jobs.guests.gids, lambda: self.protection.hosting if jobs.nests_groups else None
        )
        self.mapped.use_enders(self.consoles.end_all_of, self.ssh.end_all_of, self.trees.end_agent_of)
        self.revocations = Revocations(node, jobs=jobs, availability=self.availability, core=self.core, ssh=self.ssh, seats=seats)

    def _with_defaults(self, spec: JobSpec) -> JobSpec:
        return with_defaults(spec, self._node.vos[spec.vo].defaults_of(spec.user), self.jobs.facts(spec.vo))

    def _is_isolated(self, vo: str) -> bool:
        return vo in self._node.vos and self._node.vos[vo].is_isolated

    def _wake_detached(self) -> None:
        self.detached.wake()

    def _may_reserve(self, hold: Hold) -> None:
        self.availability.check_open(hold.vo)
        self.availability.check_period(hold.begins_at, hold.ends_at)
        self.maintenance.check_period(self._node.config.name, hold.ends_at)
        self.policy.check_hold(hold)
        self.spending.check_hold(hold)
        self.capping.check_hold(hold)

    def _why_void(self, hold: Hold) -> str:
        return self.policy.why_void(hold) or self.spending.refusal(hold.vo, hold.user)

    def _reserved(self, now_s: float) -> list[Booking]:
        """Reserved and held room costs nothing while its node takes no jobs."""
        usable = {vo for vo in self._node.vos if not self.availability.takes_none(vo)}
        return [one for one in self.reservations.bookings(now_s) if one.account.vo in usable]

    def _admission_rules(self) -> object:
        return (
            self.policy.version(),
            owner_settings.is_paused(self._node.paths),
            self.lending.withheld(),
            sorted(self.availability.leaving),
        )
