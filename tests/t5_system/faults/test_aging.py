"""A grid on small disks runs XOS_AGING_JOBS jobs beside a service that never ends, and its memory and disk use level off.

The longest bounded history fills with 50,000 jobs on a node. Only a run of 200,000 jobs therefore shows slow growth; a short run
shows that the queue's space is reused.
"""

from __future__ import annotations

import os

import pytest

from kits.grid import Grid, own_lab, until
from kits.submissions import SUBMIT_LARGE

JOBS = int(os.environ.get("XOS_AGING_JOBS", "200000"))
ROUNDS = 20
LARGE_JOBS = 12
"""These are killed while they wait, in each round. Together they exceed the 64 MiB that the queue has on a small disk."""
SINGLE_JOBS = JOBS // ROUNDS // 20
TASKS = JOBS // ROUNDS - SINGLE_JOBS - LARGE_JOBS
NODES = ("n1", "n2")
STATE = "/var/lib/xtreemos/node"
SLACK_MB = 16
"""nats-server frees the space of some deleted submissions only every two minutes."""
ROUND = f"""set -e; {SUBMIT_LARGE}
for _ in $(seq {LARGE_JOBS}); do job=$(submit_large --after $service); xos kill $job; done
for _ in $(seq {SINGLE_JOBS}); do xos sub -n -- echo single; done >/tmp/jobs
xos sub -n --count {TASKS} -- echo task >>/tmp/jobs
xargs -n 2000 xos wait </tmp/jobs
xos ps -a >/dev/null"""


def _use_mb(grid: Grid) -> dict[str, int]:
    """Return the resident memory of the long-lived processes, and the disk use without the users' files, which have quotas."""
    scripts = {("n1", "agent"): "ps -u alice.demo -o rss=,args= | grep xtreemos.aem.agent"}
    for node in NODES:
        scripts[node, "disk"] = f"du -sk --exclude=fs --exclude=scratch {STATE} || true"  # files vanish meanwhile
        for service in ("xosd", "jobd", "nats-server"):
            if pid := grid.pid(node, service):
                scripts[node, service] = f"ps -o rss= {pid}"
    return {" ".join(key): int(grid.out(script, user=None, node=key[0]).split()[0]) >> 10 for key, script in scripts.items()}


@pytest.mark.soak(case="aging")
@pytest.mark.timeout(600 + JOBS // 10)
def test_memory_and_disk_use_level_off():
    with own_lab(f"t5-{os.getpid()}-aging", "--nodes", "2", "--core", "1", "--with", "small-disk") as grid:
        service = grid.out("xos sub -n --always -- sleep infinity").strip()
        early = grid.out("job=$(xos sub -n -- echo early); xos wait $job; echo $job", user="bob").strip()
        samples = []
        for _ in range(ROUNDS):
            grid.out(f"service={service}; {ROUND}", timeout_s=120 + TASKS)
            samples.append(_use_mb(grid))
            print(samples[-1], flush=True)
        assert grid.out(f"xos logs {early}", user="bob") == "early\n"
        grid.out("xos up --restart", user=None)
        until(lambda: b"running" in grid.sh(f"xos ps {service}").stdout, "the next manager has the service")
    # Compaction and garbage collection make the figures rise and fall, so peaks are compared.
    peaks = {name: [max(one[name] for one in part) for part in (samples[:-6], samples[-6:])] for name in samples[0]}
    assert {name: (before, after) for name, (before, after) in peaks.items() if after > 1.1 * before + SLACK_MB} == {}
