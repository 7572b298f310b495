"""How a job's use of its GPUs is summed up and shown, and how `xos nodes` counts cards."""

import msgspec
import pytest

from xtreemos.adapters.batch.seff import seff
from xtreemos.aem import gpu_use, usage_samples
from xtreemos.aem.agent.commands import stat
from xtreemos.aem.agent.commands.listings import fold_parts, folded_table, job_json
from xtreemos.aem.agent.runs.control.details import JobDetails
from xtreemos.aem.detached.model import PartsEnd
from xtreemos.aem.discovery.nodes import Candidate
from xtreemos.aem.gpu_use import GpuUse, Reading
from xtreemos.aem.manager.state.parallel import with_parts
from xtreemos.aem.status import JobLimits, JobStatus
from xtreemos.aem.usage_samples import Point, UsageHistory
from xtreemos.console import drawing
from xtreemos.jobs.model import job_of
from xtreemos.node import metrics

G = 1 << 30
JOB = "jaaaaaaaabaaa"
WORKS, RESTS, UNKNOWN = Reading(0.8, 30 * G, 40 * G), Reading(0.0, 0, 40 * G), Reading()


def history(*cards, every_s=20.0):
    """Return the history of a job whose cards give these readings."""
    kept = UsageHistory()
    for step, readings in enumerate(zip(*cards, strict=True), 1):
        kept.add_readings({f"GPU-{number}": one for number, one in enumerate(readings)}, every_s)
        if kept.is_due(step * every_s):
            kept.add(Point(step * every_s, 0.0, 0, 0), {})
    return msgspec.msgpack.decode(msgspec.msgpack.encode(kept), type=UsageHistory)


def running(use, **fields):
    return JobStatus(job=JOB).having(job=JOB, state="running", started_at=1.0, gpu_use=use, **fields)


def ended(use):
    return JobStatus(job=JOB).having(job=JOB, state="ended", started_at=1.0, exit={"code": 0, "gpu_use": msgspec.to_builtins(use)})


def page(status, kept=None):
    return stat.page(status, JobDetails(kept or UsageHistory()), 81.0).splitlines()


def report(status):
    job = job_of(job_json(status))
    return [line for line in seff([str(job.number)], lambda: [job]).lines if "GPU" in line]


def test_stat_and_seff_point_out_the_card_that_idles():
    kept = history([Reading(0.0, 2 * G, 40 * G), WORKS, WORKS, WORKS], [RESTS] * 4)
    lines = page(running(kept.gpu_use()), kept)
    assert lines[3:6] == [
        "gpus     2 booked; busy: now 40%, mean 30%, peak 80%",
        "         memory: now 30.0G, mean 23.0G, peak 30.0G of 80.0G",
        "warning  1 of the 2 booked GPUs has been idle for 60 s",
    ]
    assert lines[-3:] == [
        "    GPU UUID            BUSY         MEMORY",
        "      0 GPU-0           ▁▇▇▇     60% ▁▆▆▆   30.0G",
        "      1 GPU-1           ▁▁▁▁      0% ▁▁▁▁    0.0M  idle",
    ]
    assert report(ended(kept.gpu_use())) == [
        "GPUs: 2",
        "GPU Utilization: mean 30%, peak 80%",
        "GPU Memory Utilized: mean 23.00 GB, peak 30.00 GB of 80.00 GB",
        "WARNING: 1 of the 2 booked GPUs was idle for the job's last 60 s.",
    ]


@pytest.mark.parametrize(
    ("readings", "idle_count"),
    [
        ([RESTS] * 4, 1),
        ([RESTS] * 3, 0),
        ([*[RESTS] * 9, Reading(0.01)], 0),
        ([*[RESTS] * 9, UNKNOWN], 0),
        ([RESTS, *[UNKNOWN] * 9, RESTS], 0),
        ([Reading(None, 0, G)] * 9, 0),
    ],
)
def test_only_a_minute_of_known_rest_is_idleness(readings, idle_count):
    assert history(readings).gpu_use().idle_count == idle_count


def test_unknown_readings_are_shown_as_such_and_do_not_lower_the_mean():
    kept = history([WORKS, WORKS, UNKNOWN])
    assert "gpus     1 booked; busy: now unknown, mean 80%, peak 80%" in page(running(kept.gpu_use()), kept)
    assert [(one.title, one.last, one.peak) for one in drawing.plots_of(kept)[2:]] == [
        ("GPU 0", "unknown", "80%"),
        ("GPU 0 memory", "unknown", "30 GiB"),
    ]
    kept = history([WORKS] * 9, [UNKNOWN] * 9)
    lines = page(running(kept.gpu_use()), kept)
    assert lines[3:6] == ["gpus     2 booked; busy: unknown", "         memory: unknown", ""]
    assert lines[-1].split() == ["1", "GPU-1", "unknown", "unknown"]


def test_the_cards_of_a_node_of_an_earlier_release_are_unknown():
    status = running(None, limits=JobLimits(gpus=2))
    assert "gpus     2 booked; busy: unknown" in page(status)
    assert report(status) == ["GPU Utilization: unknown", "GPU Memory Utilized: unknown"]
    assert report(running(None)) == [line for line in page(running(None)) if "gpus" in line] == []


def test_a_long_run_keeps_few_points_but_every_reading_counts():
    kept = history([Reading(1.0, 9 * G), *[Reading(0.5, G), Reading(0.0, G)] * 5000], every_s=2.0)
    [card] = kept.cards.values()
    assert len(card.points) <= usage_samples.POINTS_MAX
    assert card.points[-1].busy == pytest.approx(0.25, abs=0.01)
    assert (card.use().busy_mean, card.use().busy_max, card.use().memory_bytes_max) == (pytest.approx(0.25, abs=0.001), 1, 9 * G)


def test_a_parallel_job_has_the_cards_of_all_parts():
    uses = [history([WORKS] * 4).gpu_use(), history([RESTS] * 4).gpu_use()]
    [row] = fold_parts([running(use, part_of=JOB, part=n) for n, use in enumerate(uses)])
    assert (row.gpus_used.count, row.gpus_used.busy, row.gpus_used.idle_count) == (2, 0.4, 1)
    record = with_parts({"code": 0}, PartsEnd(job=JOB, attempt=1, how="ended", gpu_use=row.gpus_used))
    assert JobStatus(job=JOB, state="ended", exit=record).gpus_used == row.gpus_used.ended()
    assert gpu_use.combined([uses[0], None]) == GpuUse(2)


@pytest.mark.parametrize(
    "said", ["x", [1], {"busy_mean": float("nan")}, {"busy_max": 7}, {"count": 0}, {"idle_s": float("inf")}, {"capacity_bytes": -1}]
)
def test_malformed_figures_of_a_node_are_not_shown(said):
    assert page(ended(said)) == page(ended(None))
    assert report(ended(said)) == []
    with pytest.raises(msgspec.ValidationError):
        JobStatus.from_wire({"job": JOB, "gpu_use": said})


def test_a_card_history_that_a_node_has_made_up_is_drawn_safely():
    cards = {"\x1b[2J": {"busy": [1, 1e18, 1e18], "capacity_bytes": 1, "points": [[5, 1, 1 << 60], [5, None, 0]]}, "none": {}}
    kept = msgspec.convert({"cards": cards}, UsageHistory)
    assert "\x1b" not in "".join(page(running(None), kept))
    assert [one.title for one in drawing.plots_of(kept)] == ["GPU 0 memory"]


def test_the_metrics_leave_out_what_is_unknown():
    rests, mute = history([RESTS] * 3, [Reading(None, G, 2 * G)] * 3).cards.values()
    text = metrics.exposition([*metrics.card_samples({"gpu": "a"}, rests), *metrics.card_samples({"gpu": "b"}, mute)])
    assert [line.removeprefix("xos_job_gpu_") for line in text.splitlines() if not line.startswith("#")] == [
        'busy_ratio{gpu="a"} 0.0',
        'idle_seconds{gpu="a"} 40.0',
        'memory_bytes{gpu="a"} 0',
        f'memory_bytes{{gpu="b"}} {G}',
        f'memory_size_bytes{{gpu="a"}} {40 * G}',
        f'memory_size_bytes{{gpu="b"}} {2 * G}',
    ]


def test_nodes_shows_free_and_lent_cards_if_any_node_has_some():
    def node(name, count=None, busy=(), **facts):
        cards = {} if count is None else {"gpu_cards": [f"GPU-{n} nvidia 1M 580 A100" for n in range(count)], "gpus_busy": busy}
        return Candidate(name, "192.0.2.1", 7601, facts=cards | facts)

    without = [node("bare", 0), node("liar", gpus="{0}"), node("login", gpus=4, slurm="")]
    assert "GPUS" not in folded_table(without)
    nodes = [*without, node("new", 2, ["GPU-1", "GPU-kept"]), node("old", gpus=3)]
    nodes += [node(f"hall-{n}", 8, ["GPU-0"], cluster="hall") for n in range(10)]
    cells = {line.split()[0]: line.split()[5] for line in folded_table(nodes).splitlines()}
    assert cells == {"NODE": "GPUS", "bare": "-", "hall": "70/80", "liar": "-", "login": "-", "new": "1/2", "old": "?/3"}
