"""This node for Prometheus: `GET /metrics`, in its text format 0.0.4. Off unless the owner names an address (`NodeConfig.metrics`).

Who may: whoever reaches that address; he learns users, job ids, programs' names and the figures that jobs tell. Jobs do not reach their own node.
The figures of jobs are those of the last look (`monitoring.samples`), so a scrape asks the kernel nothing. Those of files are
the counts of `xos fs health`, for the whole VO and without names of files. Those of `xos health` name sites and core nodes.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Literal, NamedTuple

import msgspec

from xtreemos.aem.gpu_use import CardHistory
from xtreemos.node.config import NodeConfig, metrics_at
from xtreemos.node.context import Node
from xtreemos.node.health import verdict
from xtreemos.node.health.service import FRESH_S, Health
from xtreemos.node.jobs.local import LocalJobs
from xtreemos.node.jobs.running_attempt import SANDBOX
from xtreemos.node.monitoring.samples import Samples
from xtreemos.xtreemfs.health import Report

log = logging.getLogger(__name__)

REQUEST_BYTES_MAX = 8192
REQUEST_S = 9.0
HEAD_CALLS_PER_S = 10
"""If all nodes of a VO are scraped, together they ask each head at most this often."""
OPEN_MAX = 16
_OF_VO = ("node", "vo")
_OF_JOB = (*_OF_VO, "user", "id", "program")
_OF_CARD = (*_OF_JOB, "gpu")
_OF_OSD = (*_OF_VO, "osd")
_OF_SITE = (*_OF_VO, "site")


class Family(NamedTuple):
    """The declaration of a metric, for its HELP and TYPE lines and for the manual."""

    kind: Literal["gauge", "counter"]
    text: str
    labels: tuple[str, ...] = _OF_VO


FAMILIES = {
    "xos_node_slots": Family("gauge", "The number of jobs that this node runs at most at a time.", ("node",)),
    "xos_node_jobs": Family("gauge", "Jobs that run on this node."),
    "xos_node_gpus": Family("gauge", "GPUs that this node lends.", ("node",)),
    "xos_node_gpus_booked": Family("gauge", "GPUs of this node that jobs have booked.", ("node",)),
    "xos_job_start_time_seconds": Family("gauge", "When the job's attempt started, seconds since 1970.", _OF_JOB),
    "xos_job_cpu_seconds_total": Family("counter", "CPU time of all processes of a job.", _OF_JOB),
    "xos_job_memory_bytes": Family("gauge", "Memory of all processes of a job.", _OF_JOB),
    "xos_job_io_bytes_total": Family("counter", "Bytes that the processes of a job have read and written.", _OF_JOB),
    "xos_job_gpu_busy_ratio": Family(
        "gauge", "How busy a GPU of a job is, from 0 to 1. A GPU's figure is missing while its driver does not give it.", _OF_CARD
    ),
    "xos_job_gpu_idle_seconds": Family("gauge", "For how long a GPU of a job has computed nothing.", _OF_CARD),
    "xos_job_gpu_memory_bytes": Family("gauge", "Used memory of a GPU of a job.", _OF_CARD),
    "xos_job_gpu_memory_size_bytes": Family("gauge", "Size of the memory of a GPU of a job.", _OF_CARD),
    "xos_job_value": Family("gauge", "The latest value that a job has reported with xos event.", (*_OF_JOB, "name")),
    "xos_fs_up": Family(
        "gauge", "1 if this node's mount reports on the files of the VO; without that the other xos_fs figures are missing."
    ),
    "xos_fs_problems": Family("gauge", "Problems that xos fs health lists."),
    "xos_fs_silent_metadata_servers": Family("gauge", "Metadata servers whose files are not counted."),
    "xos_fs_files": Family("gauge", "Files of the VO, including removed files that a snapshot has."),
    "xos_fs_troubled_files": Family(
        "gauge", "Files by trouble: unreachable, short, damaged, partial, outside, stuck, failing, lost.", (*_OF_VO, "trouble")
    ),
    "xos_fs_snapshot_bytes": Family("gauge", "Disk space that only snapshots hold."),
    "xos_fs_volumes_without_backup": Family("gauge", "Volumes that have no complete backup."),
    "xos_fs_oldest_backup_seconds": Family(
        "gauge", "The longest time since a volume's last complete backup, or since its creation if it has none."
    ),
    "xos_fs_osd_size_bytes": Family("gauge", "Space of an object server.", _OF_OSD),
    "xos_fs_osd_free_bytes": Family("gauge", "Free space of an object server.", _OF_OSD),
    "xos_fs_osd_damaged_blocks": Family("gauge", "Blocks of an object server that fail their checksums.", _OF_OSD),
    "xos_fs_osd_unscrubbed_seconds": Family(
        "gauge", "Time since the last scrub of an object server, or since its store was made.", _OF_OSD
    ),
    "xos_health_ok": Family("gauge", "1 if xos health finds no problem. A figure whose source does not answer is missing."),
    "xos_health_problems": Family("gauge", "Problems by area and severity: warn, unknown, fail.", (*_OF_VO, "area", "severity")),
    "xos_health_heads": Family("gauge", "Heads that a site should have. Those of the site core are the core nodes.", _OF_SITE),
    "xos_health_heads_up": Family("gauge", "Heads of a site that answer.", _OF_SITE),
    "xos_health_nodes": Family("gauge", "Registered nodes of a site.", _OF_SITE),
    "xos_health_nodes_up": Family("gauge", "Nodes that report to their site's job manager.", _OF_SITE),
    "xos_health_jobs_unfinished": Family(
        "gauge", "Detached jobs of a site that have not ended. A job that was handed to another site counts at both.", _OF_SITE
    ),
    "xos_health_jobs_queued": Family("gauge", "Detached jobs of a site that wait for a node.", _OF_SITE),
    "xos_health_queue_used_bytes": Family("gauge", "Use of a site's log of submissions.", _OF_SITE),
    "xos_health_queue_size_bytes": Family("gauge", "Bound of a site's log of submissions.", _OF_SITE),
    "xos_health_stream_used_bytes": Family("gauge", "Use of a stream of durable subscriptions or objects.", (*_OF_VO, "stream")),
    "xos_health_stream_size_bytes": Family("gauge", "Bound of a stream of durable subscriptions or objects.", (*_OF_VO, "stream")),
    "xos_health_revocations_percent": Family("gauge", "How full the list of keys is that were used after their revocation."),
    "xos_health_authority_left_seconds": Family("gauge", "Time until the VO's authority expires."),
    "xos_health_core_backup_age_seconds": Family(
        "gauge", "Time since a core node's last backup of members and jobs, or since it joined.", (*_OF_VO, "core")
    ),
    "xos_health_only_core_backup_age_seconds": Family(
        "gauge", "Time since the only core node's last backup in a repository, or since it was made.", (*_OF_VO, "core")
    ),
}
Sample = tuple[str, Mapping[str, str], float]


def exposition(samples: Iterable[Sample]) -> str:
    """Return the text for (family, labels, value). Pure."""
    lines = {name: [f"# HELP {name} {family.text}\n# TYPE {name} {family.kind}\n"] for name, family in FAMILIES.items()}
    for name, labels, value in samples:
        quoted = ",".join(f'{label}="{_escaped(text)}"' for label, text in labels.items())
        lines[name].append(f"{name}{{{quoted}}} {value!r}\n")
    return "".join(line for family in lines.values() for line in family)


def _escaped(text: str) -> str:
    return text.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")


def _samples(config: NodeConfig, jobs: LocalJobs, samples: Samples) -> Iterable[Sample]:
    live = [one for one in jobs.live.values() if one.exit is None and one.attempt != SANDBOX and not one.arrives]
    count = Counter(one.vo for one in live)
    yield "xos_node_slots", {"node": jobs.node}, jobs.slots
    yield "xos_node_gpus", {"node": jobs.node}, len(jobs.ledger.lent_cards())
    yield "xos_node_gpus_booked", {"node": jobs.node}, len(jobs.ledger.busy_cards())
    for vo in dict.fromkeys((*config.vos, *count)):
        yield "xos_node_jobs", {"node": jobs.node, "vo": vo}, count[vo]
    for one in {one.job: one for one in live}.values():
        # no arguments: they may hold secrets; no label `job`: that is Prometheus's own
        labels = {"node": jobs.node, "vo": one.vo, "user": one.user, "id": one.job, "program": one.name.partition(" ")[0]}
        yield "xos_job_start_time_seconds", labels, one.started_at
        trail = samples.known(one)
        for point in trail.points[-1:] if trail else ():
            yield "xos_job_cpu_seconds_total", labels, point.cpu_s
            yield "xos_job_memory_bytes", labels, point.memory_bytes
            yield "xos_job_io_bytes_total", labels, point.io_bytes
        for name, metric in trail.metrics.items() if trail else ():
            yield "xos_job_value", {**labels, "name": name}, metric.last
        for uuid, card in trail.cards.items() if trail else ():
            yield from card_samples({**labels, "gpu": uuid}, card)


def card_samples(labels: Mapping[str, str], card: CardHistory) -> Iterable[Sample]:
    """Return those figures of a job's card that are known now. Pure."""
    figures = {
        "xos_job_gpu_busy_ratio": card.last.busy,
        "xos_job_gpu_idle_seconds": None if card.last.busy is None else card.idle_s,
        "xos_job_gpu_memory_bytes": card.last.memory_bytes,
        "xos_job_gpu_memory_size_bytes": card.capacity_bytes,
    }
    return [(name, labels, value) for name, value in figures.items() if value is not None]


def file_samples(node: str, vo: str, report: Report | None) -> Iterable[Sample]:
    """Return the figures of `xos fs health`; `report` is None if the mount gave none. Pure."""
    labels = {"node": node, "vo": vo}
    yield "xos_fs_up", labels, int(report is not None)
    if report is None:
        return
    counts = msgspec.structs.asdict(report.files)
    yield "xos_fs_problems", labels, len(report.problems)
    yield "xos_fs_silent_metadata_servers", labels, len(report.silent)
    yield "xos_fs_files", labels, counts.pop("all")
    yield "xos_fs_snapshot_bytes", labels, report.snapshot_bytes
    yield "xos_fs_volumes_without_backup", labels, report.volumes_without_backup
    if report.oldest_backup_s is not None:
        yield "xos_fs_oldest_backup_seconds", labels, report.oldest_backup_s
    for trouble, count in counts.items():
        yield "xos_fs_troubled_files", {**labels, "trouble": trouble}, count
    for disk in report.disks:
        of_disk = {**labels, "osd": disk.node}
        yield "xos_fs_osd_size_bytes", of_disk, disk.total_bytes
        yield "xos_fs_osd_free_bytes", of_disk, disk.free_bytes
        yield "xos_fs_osd_damaged_blocks", of_disk, disk.damaged_blocks
        if disk.unscrubbed_s is not None:
            yield "xos_fs_osd_unscrubbed_seconds", of_disk, disk.unscrubbed_s


async def _vo_samples(node: Node, vo: str, health: Health) -> list[Sample]:
    """Return the figures of `xos fs health` and `xos health`."""
    labels, runtime = {"node": node.config.name, "vo": vo}, node.vos.get(vo)
    if runtime is None:
        return [("xos_fs_up", labels, 0), ("xos_health_ok", labels, 0)]
    facts = await health.collect(runtime, max(FRESH_S, runtime.node_count / HEAD_CALLS_PER_S))
    figures = [(one.name, labels | one.labels, one.value) for one in verdict.judge(facts).figures]
    return [*file_samples(facts.node, vo, facts.files), *figures]


def _response(status: str, text: str) -> bytes:
    body = text.encode()
    head = f"HTTP/1.1 {status}\r\nContent-Type: text/plain; version=0.0.4; charset=utf-8\r\nContent-Length: {len(body)}\r\nConnection: close\r\n\r\n"
    return head.encode() + body


async def serve(node: Node, jobs: LocalJobs, samples: Samples, health: Health) -> None:
    """Serve until cancelled; returns at once if the owner wants none, or the address cannot be had."""
    config, room = node.config, asyncio.Semaphore(OPEN_MAX)

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with (
            contextlib.closing(writer),
            contextlib.suppress(OSError, EOFError, asyncio.LimitOverrunError),
        ):  # no request, or none in time
            if room.locked():
                return
            async with room, asyncio.timeout(REQUEST_S):
                method, _, rest = (await reader.readuntil(b"\r\n\r\n")).partition(b" ")
                if (method, rest.partition(b" ")[0].partition(b"?")[0]) == (b"GET", b"/metrics"):
                    of_vos = await asyncio.gather(*(_vo_samples(node, vo, health) for vo in node.config.vos))
                    writer.write(_response("200 OK", exposition(itertools.chain(_samples(config, jobs, samples), *of_vos))))
                else:
                    writer.write(_response("404 Not Found", "there is only GET /metrics\n"))
                await writer.drain()

    if (address := metrics_at(config)) is None:
        return
    await jobs.wait_life()
    try:
        server = await asyncio.start_server(answer, *address, limit=REQUEST_BYTES_MAX)
    except OSError as error:
        log.warning("no metrics are served at %s: %s", config.metrics, error)
        return
    with contextlib.closing(server):
        await asyncio.Event().wait()
