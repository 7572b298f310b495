"""The verdict of `xos health`, its screen, and the early warnings of one machine."""

from __future__ import annotations

import dataclasses
import os
import re
from types import SimpleNamespace

import msgspec
import pytest
import typer

from generated import metrics as metrics_page
from kits.manual import DOCS
from xtreemos.cli import health as command
from xtreemos.errors import UsageError
from xtreemos.foundation.paths import NodePaths
from xtreemos.node import metrics
from xtreemos.node.config import NodeConfig, SharedConsole
from xtreemos.node.health import local, troubles
from xtreemos.node.health.model import AREAS, CoreBackup, HeadReport, NightlyBackup, Report, SiteState
from xtreemos.node.health.verdict import Facts, SiteFacts, judge
from xtreemos.xtreemfs import health as files
from xtreemos.xtreemfs.directory.interface import State
from xtreemos.xtreemfs.model import OsdRecord
from xtreemos.xtreemfs.protocol.health import FileCounts, Health

DAY_S = 86400
UP = {"c1": [], "c2": [], "c3": [], "n1": []}
FILES = files.report(State(), {}, 0)


def core(heads=None, **state) -> SiteFacts:
    site = SiteState(**{"up": UP, "streams": {"JOBSUB": (1, 100), "LOG0": (1, 100)}} | state)
    answers = {
        "c1": HeadReport(site=site, backup_age_s=60, core_backup=CoreBackup(exists=True, age_s=60)),
        "c2": HeadReport(),
        "c3": HeadReport(),
    }
    return SiteFacts(size=3, heads=answers | (heads or {}), nodes=list(UP))


def report(of_core=None, head=None, **changes) -> Report:
    far = SiteFacts(size=1, heads={"h1": head or HeadReport(site=SiteState(up={"h1": []}))}, nodes=["h1"])
    sites = {"core": of_core or core(), "far": far}
    facts = Facts(vo="demo", node="c1", troubles=(), sites=sites, files=FILES, authority_left_s=900 * DAY_S)
    return judge(dataclasses.replace(facts, **changes))


UNCHECKED = dict.fromkeys(("nodes", "certificates", "stores"), "unknown")
CASES = {
    "is healthy": (report(), {}),
    "no answer from c2 (core node)": (report(core({"c2": "silent"})), {"core": "warn"}),
    "no answer from c1, c2": (
        report(core({"c1": "silent", "c2": "silent"})),
        {"core": "fail", "queue": "fail", "backups": "unknown", **UNCHECKED},
    ),
    "no answer from h1 (head of site far)": (report(head="silent"), {"heads": "fail", "queue": "fail", **UNCHECKED}),
    "no job manager of site far": (report(head=HeadReport()), {"queue": "fail", **UNCHECKED}),
    "upgrade h1": (report(head="outdated"), {"heads": "unknown", "queue": "unknown", **UNCHECKED}),
    "there are 1 of 3": (report(dataclasses.replace(core(), heads={"c1": core().heads["c1"]})), {"core": "warn"}),
    "no reports from c3, n1": (report(core(up={"c1": [], "c2": []})), {"nodes": "warn"}),
    "4 of 4 up; transient nodes that are away: 1": (report(core(up={"c1": [], "c2": [], "c3": []}, away=["n1"])), {}),
    "on n1, the clock": (report(core(up=UP | {"n1": ["clock", "disk-low"]})), {"nodes": "fail", "stores": "warn"}),
    "1 of an earlier release": (report(core(up=UP | {"n1": None})), {}),
    "on c1, the fabric is unreachable": (report(troubles=["cut-off"]), {"core": "fail"}),
    "at site core, the job queue is 80% full": (report(core(streams={"JOBSUB": (80, 100)})), {"queue": "warn"}),
    "xos topics durable sim": (report(core(streams={"KEPT_sim": (60, 100)})), {"stores": "warn"}),
    "revoked keys": (report(core(revocations_percent=60)), {"stores": "warn"}),
    "no mount process": (report(files=None), {"files": "unknown", "backups": "unknown"}),
    "no file system": (report(files=None, has_files=False), {}),
    "all storage nodes are up": (
        report(files=files.report(State(), {"c1": Health(files=FileCounts(unreachable=1))}, 0)),
        {"files": "fail"},
    ),
    "start the storage nodes": (
        report(
            files=files.report(
                State(osds={"n1": OsdRecord(node="n1", address="", state="away")}),
                {"c1": Health(files=FileCounts(unreachable=1))},
                DAY_S,
            )
        ),
        {"files": "fail"},
    ),
    "xos vo renew demo": (report(authority_left_s=DAY_S, is_authority_ending=True), {"certificates": "warn"}),
    "xos vo backup demo": (report(core({"c2": HeadReport(backup_age_s=3 * DAY_S)})), {"backups": "warn"}),
    "h1 has not backed up the queue of site far": (
        report(head=HeadReport(site=SiteState(up={"h1": []}), backup_age_s=3 * DAY_S)),
        {"backups": "warn"},
    ),
    "c1, the only core node, has no backup": (
        report(core({"c1": HeadReport(site=core().state, core_backup=CoreBackup(exists=False, age_s=3 * DAY_S))})),
        {"backups": "warn"},
    ),
    "the only core node, has had no backup for": (
        report(core({"c1": HeadReport(site=core().state, core_backup=CoreBackup(exists=True, age_s=3 * DAY_S))})),
        {"backups": "warn"},
    ),
    "the only core node: no backup": (
        report(core({"c1": HeadReport(site=core().state, core_backup=CoreBackup(exists=False, age_s=60))})),
        {},
    ),
    "xos fs backups": (report(core(backups=[NightlyBackup(has_failed=True)])), {"backups": "warn"}),
    "xos fs rmbackups": (report(core(backups=[NightlyBackup(disk_percent=85)])), {"backups": "warn"}),
    "--every night": (report(files=msgspec.structs.replace(FILES, oldest_backup_s=3 * DAY_S)), {"backups": "warn"}),
    "has 1 problem": (report(sites={}), dict.fromkeys(AREAS, "unknown")),
}


@pytest.mark.parametrize("words", CASES)
def test_each_fault_and_each_missing_answer_marks_its_areas(words):
    found, states = CASES[words]
    assert {area: row.state for area, row in found.areas.items() if row.state != "ok"} == states
    assert words in command.screen(found)
    assert f"xos_health_ok{{}} {int(not states)}\n" in metrics.exposition(map(msgspec.structs.astuple, found.figures))


def test_a_head_is_not_believed_about_the_health_of_another_site():
    liar = HeadReport(troubles=["\x1b[2J"], site=SiteState(up={"h1": [], "n1": ["clock"]}, streams={"\x1b[2J": (1, 1)}))
    texts = [one.text for one in report(core(up={"c1": [], "c2": [], "c3": []}), liar).problems]
    assert texts == [f"on h1, {troubles.OTHER.text}", "the job manager has no reports from n1"]


def test_a_silent_site_has_no_figures_of_jobs_and_nodes_that_are_up():
    names = {one.name for one in report(head="silent").figures if one.labels.get("site") == "far"}
    assert names == {"xos_health_heads", "xos_health_heads_up", "xos_health_nodes"}


def test_the_manual_names_every_figure_and_every_trouble():
    page = metrics_page.pages()["reference/metrics.md"]
    assert set(re.findall(r"xos_health_\w+", page)) == {one.name for one in report().figures}
    assert [word for word in (*troubles.TROUBLES, *AREAS) if f"`{word}`" not in page] == []
    assert [one.name for one in report().figures if {"node", "vo", *one.labels} != set(metrics.FAMILIES[one.name].labels)] == []
    assert set() < set(re.findall(r"xos_\w+", (DOCS / "run/health.md").read_text())) <= metrics.FAMILIES.keys()


def test_only_the_problems_of_ignored_areas_leave_the_exit_code_alone(monkeypatch, capsys):
    async def ask(_vo):
        return msgspec.to_builtins(CASES["xos fs backups"][0])

    monkeypatch.setattr(command, "_ask", ask)
    command.health(["backups"])
    assert re.search(r"backups +ignored", capsys.readouterr().out)
    with pytest.raises(typer.Exit):
        command.health(["nodes"])
    with pytest.raises(UsageError, match="no area 'backup'"):
        command.health(["backup"])


@pytest.mark.parametrize(
    ("free_mib", "free_inodes", "settings", "words"),
    [
        (50_000, 500, {}, {"audit"}),
        (50_000, 500, {"audit_bytes": 1}, set()),
        (50_000, 500, {"audit_syslog": "/missing"}, {"audit", "syslog"}),
        (4_000, 500, {}, {"audit", "disk-low"}),
        (50_000, 50, {}, {"audit", "disk-low"}),
        (1, 500, {}, {"audit", "disk-full"}),
        (50_000, 500, {"console": SharedConsole(origin="", certificate="/missing")}, {"audit", "web-certificate"}),
    ],
)
def test_a_machine_warns_early(tmp_path, monkeypatch, free_mib, free_inodes, settings, words):
    paths = NodePaths(tmp_path)
    (paths.private / "vo/demo").mkdir(parents=True)
    with (paths.private / "vo/demo/audit.jsonl").open("wb") as log:
        log.truncate(local.AUDIT_BYTES + 1)
    disk = SimpleNamespace(f_frsize=1 << 20, f_blocks=100_000, f_bavail=free_mib, f_files=1000, f_favail=free_inodes)
    monkeypatch.setattr(os, "statvfs", lambda _folder: disk)
    assert local.warnings(paths, NodeConfig(name="n1", address="", **settings), "demo", 0) == words


@pytest.mark.parametrize(("life_days", "last_quiet_day"), [(30, 22), (90, 67), (365, 335)])
def test_a_certificate_is_reported_only_after_its_usual_renewal(life_days, last_quiet_day):
    assert [local.is_late(0, life_days * DAY_S, (last_quiet_day + more) * DAY_S) for more in (0, 1)] == [False, True]
