"""Turns the collected facts into a report. A source that gave no answer is a problem, and its figures are left out. Pure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, Literal

from xtreemos.aem.manager.ports import Fill
from xtreemos.aem.manager.retention import queue_warning
from xtreemos.fabric import subjects
from xtreemos.foundation.clocks import span
from xtreemos.foundation.namelists import first_names
from xtreemos.node.health.model import AREAS, SEVERITIES, Area, AreaState, Figure, HeadReport, Problem, Report, Severity, SiteState
from xtreemos.node.health.troubles import OTHER, SEE_STATUS, TROUBLES, Trouble
from xtreemos.vo.records.sites import CORE_SITE
from xtreemos.xtreemfs import health as files

NAMED_MAX: Final = 8
BACKUP_LATE_S: Final = 2 * 86400
STREAM_PERCENT: Final = 60
"""The logs of objects begin to refuse their largest users at 75 %."""
REPOSITORY_PERCENT: Final = 80
_START: Final = "start the machine, or run `xos status` there"

Answer = HeadReport | Literal["silent", "outdated"]


@dataclass(frozen=True, slots=True, kw_only=True)
class SiteFacts:
    """A site by the registry, with the answers of its heads. `size` is the number of heads that it should have."""

    size: int
    heads: Mapping[str, Answer]
    nodes: Collection[str]

    @property
    def reports(self) -> dict[str, HeadReport]:
        return {name: answer for name, answer in self.heads.items() if isinstance(answer, HeadReport)}

    @property
    def state(self) -> SiteState | None:
        return next((one.site for one in self.reports.values() if one.site), None)


@dataclass(frozen=True, slots=True, kw_only=True)
class Facts:
    """Everything that the collecting `node` has learned."""

    vo: str
    node: str
    troubles: Sequence[str]
    sites: Mapping[str, SiteFacts]
    """Empty if the node has not read the registry since its start."""
    files: files.Report | None
    has_files: bool = True
    """False if the VO has no metadata server."""
    failovers: Sequence[str] = ()
    authority_left_s: int
    is_authority_ending: bool = False
    has_excerpt: bool = False
    """Whether this node has to ask its heads for the list of nodes."""
    personal: Mapping[str, bool] = field(default_factory=dict)
    """The nodes for jobs of a personal grid, and whether each is connected."""


def judge(facts: Facts) -> Report:
    """Return the report for these facts."""
    return _Verdict(facts).report()


def _named(names: Collection[str]) -> str:
    return first_names(sorted(names), NAMED_MAX)


def _percent(used_bytes: int, bytes_max: int) -> int:
    return 100 * used_bytes // bytes_max


class _Verdict:
    """Collects problems and figures. The method of each area returns its summary."""

    def __init__(self, facts: Facts) -> None:
        self._facts = facts
        self._states = {name: state for name, site in facts.sites.items() if (state := site.state)}
        self._problems: list[Problem] = []
        self._figures: list[Figure] = []

    def report(self) -> Report:
        facts = self._facts
        summaries = self._summaries() if facts.sites else self._without_registry()
        self._troubles()
        self._problems.sort(key=lambda one: (-SEVERITIES.index(one.severity), AREAS.index(one.area)))
        areas: dict[str, AreaState] = {}
        for area in AREAS:
            found = [one.severity for one in self._problems if one.area == area]
            areas[area] = AreaState(found[0] if found else "ok", summaries.get(area, ""))
            for severity in SEVERITIES:
                self._figure("problems", found.count(severity), area=area, severity=severity)
        self._figure("ok", int(not self._problems))
        return Report(vo=facts.vo, node=facts.node, areas=areas, problems=self._problems, figures=self._figures)

    def _add(self, area: Area, severity: Severity, text: str, remedy: str) -> None:
        self._problems.append(Problem(area, severity, text, remedy))

    def _figure(self, name: str, value: int, **labels: str) -> None:
        self._figures.append(Figure(f"xos_health_{name}", labels, value))

    def _summaries(self) -> dict[Area, str]:
        sites = self._facts.sites
        up = {name: self._heads(name, site) for name, site in sites.items()}
        cores_up, head_count = up.pop(CORE_SITE), sum(site.size for name, site in sites.items() if name != CORE_SITE)
        return {
            "core": f"{cores_up} of {sites[CORE_SITE].size} up",
            "heads": f"{sum(up.values())} of {head_count} up" if up else "none needed: no site has a job manager of its own",
            "nodes": self._nodes(),
            "queue": self._queue(),
            "files": self._files(),
            "certificates": self._certificates(),
            "backups": f"members and jobs: {self._registry_backups()}; files: {self._file_backups()}{self._core_backup()}",
            "stores": self._stores(),
        }

    def _without_registry(self) -> dict[Area, str]:
        why = "gets no list of the VO's nodes" if self._facts.has_excerpt else "has not read the VO's registry since its start"
        for area in AREAS:
            text = f"{self._facts.node} {why}"
            self._add(area, "unknown", text, "start the core nodes or this site's heads, or ask on another node")
        return {"certificates": self._certificates()}

    def _heads(self, name: str, site: SiteFacts) -> int:
        """Judge the heads of a site, or the core nodes, and return how many are up."""
        area: Area = "core" if name == CORE_SITE else "heads"
        role = "core node" if name == CORE_SITE else f"head of site {name}"
        silent = [node for node, answer in site.heads.items() if answer == "silent"]
        up = len(site.heads) - len(silent)
        severity: Severity = "warn" if site.state or 2 * up > site.size else "fail"
        if silent:
            self._add(area, severity, f"no answer from {_named(silent)} ({role})", _START)
        if len(site.heads) < site.size:
            remedy = "invite another one with `xos vo node invite --core`" if area == "core" else "see `xos site replace --help`"
            self._add(area, severity, f"a {role} is missing: there are {len(site.heads)} of {site.size}", remedy)
        if outdated := [node for node, answer in site.heads.items() if answer == "outdated"]:
            self._add(area, "unknown", f"the release on {_named(outdated)} ({role}) does not report its health", "upgrade it")
        self._figure("heads", site.size, site=name)
        self._figure("heads_up", up, site=name)
        return up

    def _nodes(self) -> str:
        sites, up, down = self._facts.sites, list[list[str] | None](), list[str]()
        expected = {name: set(site.nodes).difference(site.state.away if site.state else ()) for name, site in sites.items()}
        for name, site in sites.items():
            self._figure("nodes", len(expected[name]), site=name)
            if state := site.state:
                own = [state.up[node] for node in site.nodes if node in state.up]  # a head is believed about its own site only
                up += own
                down += [node for node in expected[name] if node not in state.up and site.heads.get(node) != "silent"]
                self._figure("nodes_up", len(own), site=name)
        if down:
            remedy = f"{_START}; if it is gone for good: `xos vo node remove NODE`"
            self._add("nodes", "warn", f"the job manager has no reports from {_named(down)}", remedy)
        personal = self._facts.personal
        if away := [node for node, is_connected in personal.items() if not is_connected]:
            self._add(
                "nodes", "warn", f"there is no connection to {_named(away)}", "`xos personal up` tries again, and says why it fails"
            )
        summary = f"{len(up) + sum(personal.values())} of {sum(map(len, expected.values())) + len(personal)} up"
        if away_count := sum(len(site.nodes) - len(expected[name]) for name, site in sites.items()):
            summary += f"; transient nodes that are away: {away_count}"
        if unknown := sites.keys() - self._states.keys():
            for area in ("nodes", "certificates", "stores"):
                self._add(area, "unknown", f"the nodes of site {_named(unknown)} were not checked", "see the problem of the queue")
            summary = f"{len(up)} known to be up, {sum(len(sites[name].nodes) for name in unknown)} not checked"
        return summary + (f"; {up.count(None)} of an earlier release, whose troubles are not known" if None in up else "")

    def _troubles(self) -> None:
        facts, nodes_with = self._facts, defaultdict[tuple[Area, Trouble], set[str]](set)
        words, roles = dict[str, Sequence[str]](), dict[str, Area]()
        for name, site in facts.sites.items():
            if state := site.state:
                words |= {node: state.up.get(node) or () for node in site.nodes}
            words |= {node: report.troubles for node, report in site.reports.items()}
            for node in site.heads:
                roles[node] = "core" if name == CORE_SITE else "heads"
        words[facts.node] = facts.troubles
        for node, own in words.items():
            for trouble in (TROUBLES.get(word, OTHER) for word in own):
                nodes_with[trouble.area or roles.get(node, "nodes"), trouble].add(node)
        for (area, trouble), nodes in nodes_with.items():
            self._add(area, trouble.severity, f"on {_named(nodes)}, {trouble.text}", trouble.remedy)

    def _queue(self) -> str:
        fullest = 0
        for name, site in self._facts.sites.items():
            heads = _named(site.heads) or "its heads"
            if state := site.state:
                fill = Fill(*state.streams.get(subjects.SUBMIT_STREAM, (0, 1)))
                fullest = max(fullest, _percent(fill.used_bytes, fill.bytes_max))
                if warning := queue_warning(fill):
                    self._add("queue", "warn", f"at site {name}, {warning}", "let waiting jobs finish, or end some with `xos kill`")
                self._figure("jobs_unfinished", state.unfinished_jobs, site=name)
                self._figure("jobs_queued", state.queued_jobs, site=name)
                self._figure("queue_used_bytes", fill.used_bytes, site=name)
                self._figure("queue_size_bytes", fill.bytes_max, site=name)
            elif "outdated" in site.heads.values():
                self._add("queue", "unknown", f"the job manager of site {name} may run an earlier release", f"upgrade {heads}")
            else:
                remedy = f"start the machines that do not answer, or read `xos status` and xosd.log on {heads}"
                self._add("queue", "fail", f"no job manager of site {name} answers", remedy)
        states = self._states.values()
        jobs = (
            f"unfinished jobs: {sum(one.unfinished_jobs for one in states):,}, queued: {sum(one.queued_jobs for one in states):,}"
        )
        return f"{jobs}; {fullest}% full" if states else ""

    def _stores(self) -> str:
        """Only the core's fabric has streams beside the queue."""
        core = self._states.get(CORE_SITE)
        if core is None:
            return ""
        self._figure("revocations_percent", core.revocations_percent)
        if core.revocations_percent >= STREAM_PERCENT:
            text = f"clients keep connecting with revoked keys, whose list is {core.revocations_percent}% full"
            self._add("stores", "warn", text, "`xos vo renew --new-keys` voids those keys, and ends all logins")
        streams = core.streams
        for stream in sorted(streams.keys() - {subjects.SUBMIT_STREAM}):
            self._figure("stream_used_bytes", streams[stream][0], stream=stream)
            self._figure("stream_size_bytes", streams[stream][1], stream=stream)
            if (percent := _percent(*streams[stream])) < STREAM_PERCENT:
                continue
            if word := stream.partition("KEPT_")[2]:
                text = f"the backlog of durable subscriptions to the topics {word}.> is {percent}% full"
                self._add(
                    "stores",
                    "warn",
                    text,
                    f"read them, or remove one that `xos topics durable {word}` lists with `xos topics drop`",
                )
            else:
                text = f"the log {stream} of replicated and shared objects is {percent}% full"
                self._add("stores", "warn", text, "have members delete the objects that they no longer need")
        return "disks of nodes, audit logs, revocations, topics and objects"

    def _files(self) -> str:
        facts = self._facts
        if not facts.has_files:
            return "the VO has no file system"
        if facts.files is None:
            text = f"no mount process on {facts.node} reports on the files"
            for area in ("files", "backups"):
                self._add(area, "unknown", text, f"ask on a core node, or see `xos status` on {facts.node}")
            return ""
        for finding in files.findings(facts.files):
            self._add("files", "fail" if finding.is_outage else "warn", finding.text, finding.remedy)
        for line in facts.failovers:
            self._add("files", "warn", line, f"start the core node or head that is away; if it is up, {SEE_STATUS}")
        if facts.files.silent:
            return ""
        free_bytes = sum(disk.free_bytes for disk in facts.files.disks if disk.is_up)
        return f"files: {facts.files.files.all:,}; {free_bytes / 2**30:,.1f} GiB free"

    def _certificates(self) -> str:
        left_s = self._facts.authority_left_s
        self._figure("authority_left_seconds", left_s)
        summary = f"the VO's authority expires in {span(left_s)}" if left_s > 0 else "the VO's authority has expired"
        if self._facts.is_authority_ending:
            remedy = f"run `xos vo renew {self._facts.vo} --root-key FILE` on a core node"
            self._add("certificates", "warn" if left_s > 0 else "fail", f"{summary}; nobody can log in without it", remedy)
        return summary

    def _registry_backups(self) -> str:
        for name, site in self._facts.sites.items():
            what = "members and jobs" if name == CORE_SITE else f"the queue of site {name}"
            for node, one in site.reports.items():
                if one.backup_age_s is not None and one.backup_age_s > BACKUP_LATE_S:
                    text = f"{node} has not backed up {what} for {span(one.backup_age_s)}"
                    self._add("backups", "warn", text, f"run `xos vo backup {self._facts.vo}` there")
        reports = self._facts.sites[CORE_SITE].reports
        ages = {node: one.backup_age_s for node, one in reports.items() if one.backup_age_s is not None}
        for node, age_s in ages.items():
            self._figure("core_backup_age_seconds", age_s, core=node)
        return f"{span(min(ages.values()))} without a backup" if ages else "unknown"

    def _core_backup(self) -> str:
        for node, report in self._facts.sites[CORE_SITE].reports.items():
            if backup := report.core_backup:
                self._figure("only_core_backup_age_seconds", backup.age_s, core=node)
                if backup.age_s > BACKUP_LATE_S:
                    lack = f"has had no backup for {span(backup.age_s)}" if backup.exists else "has no backup"
                    remedy = f"run `xos fs backup --all --to REPOSITORY --every night` on {node}"
                    self._add("backups", "warn", f"{node}, the only core node, {lack}", remedy)
                return "; the only core node: " + (f"{span(backup.age_s)} without a backup" if backup.exists else "no backup")
        return ""

    def _file_backups(self) -> str:
        report, core = self._facts.files, self._states.get(CORE_SITE)
        if core is None:
            self._add("backups", "unknown", "the nightly backups were not checked", "see the problem of the queue")
        plans = core.backups if core else []
        if any(one.has_failed for one in plans):
            self._add("backups", "warn", "a nightly backup of files has failed", "`xos fs backups` on a core node names the cause")
        if (percent := max((one.disk_percent for one in plans), default=0)) >= REPOSITORY_PERCENT:
            text = f"the disk of a backup repository was {percent}% full after its last nightly backup"
            self._add("backups", "warn", text, "run `xos fs rmbackups`, and give the schedule --keep-daily")
        if report is None or report.oldest_backup_s is None:
            return "unknown" if report is None and self._facts.has_files else "no volumes"
        age = span(report.oldest_backup_s)
        if report.oldest_backup_s > BACKUP_LATE_S:
            remedy = "run `xos fs backup --all --to REPOSITORY --every night` on a core node"
            self._add("backups", "warn", f"a volume has had no complete backup for {age}", remedy)
        return f"{age} without a backup" + (", none scheduled" if core and not plans else "")
