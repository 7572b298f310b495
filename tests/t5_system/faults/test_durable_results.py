"""The power fails around the success of detached jobs whose programs never sync."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from kits.grid import own_lab, until

pytestmark = [pytest.mark.story, pytest.mark.integrity, pytest.mark.timeout(400)]
STORAGE = ("n2", "n3")
PAUSE = "tail -f /dev/null"
WRITER = f'exec >"$1"; seq 20000; {PAUSE}; echo last'
RESULT = "".join(f"{number}\n" for number in range(1, 20001)) + "last\n"
SUBMIT = f"""set -e; xos fs mkvol two --disks 'node==n2 or node==n3' >&2; cd /xos/demo/two; echo '{WRITER}' >writer; sync writer
    xos sub --node n2 --count 2 -o task.%a -- sh -c 'seq 20000; {PAUSE}; echo last'
    xos sub --node n1 -- xos run --node n3 -- sh writer child
    xos sub --on 'node!=n1' --nodes 2 -- sh -c '$XOS_RSH p1 "cd $PWD; sh writer rank"'"""


@pytest.fixture(scope="module")
def lab():
    with own_lab(f"t5-{os.getpid()}-results", "--nodes", "3", "--core", "1", "--with", "forgetful-disk", timeout_s=300) as grid:
        yield grid


def on_storage(work):
    with ThreadPoolExecutor() as threads:
        return list(threads.map(work, STORAGE))


def paused(lab, node):
    return lab.sh("pgrep -x tail", user=None, node=node).stdout.decode().split()


def go_on(lab, node):
    lab.out(f"kill -PIPE {' '.join(paused(lab, node))}", user=None, node=node)


def test_results_are_whole_if_all_replicas_lose_power_at_the_moment_of_success(lab):
    jobs = " ".join(lab.out(SUBMIT).split())
    until(lambda: sum(len(paused(lab, node)) for node in STORAGE) == 4, "all programs are about to end", 120)
    on_storage(lambda node: go_on(lab, node))
    lab.out(f"cd /; xos wait {jobs}")
    on_storage(lambda node: lab.out(f"kill -STOP {lab.pid(node, 'osd.demo')}", user=None, node=node))  # else it syncs by itself
    logged = lab.out("cd /; job=$(xos sub --node n3 -- sh -c 'seq 20000; echo last') && xos wait $job && echo $job").strip()
    for step in ("kill", "start"):
        for node in STORAGE:
            lab.lab(step, node)
    for name in ("task.0", "task.1", "child", "rank"):
        assert lab.out(f"xos run -n --node n1 -- cat /xos/demo/two/{name}", timeout_s=180) == RESULT, name
    assert lab.out(f"xos logs {logged}") == RESULT
