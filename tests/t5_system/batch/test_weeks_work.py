"""A researcher's week gives the same bytes on a grid that loses a node as on one machine: `make soak CASE=weeks-work`."""

from __future__ import annotations

import io
import json
import os
import subprocess
import tarfile

import pytest

from kits.capturing import keep_small
from kits.grid import own_lab, until
from xtreemos.names import array_of

pytestmark = [
    pytest.mark.soak(case="weeks-work"),
    pytest.mark.timeout(1500),
]

PROJECT = {
    "Makefile": "sim: sim.o\nsim.o: sim.c\n",
    "sim.c": r"""
        #include <stdio.h>
        #include <stdlib.h>
        #include <unistd.h>
        #define FACTOR 6364136223846793005u
        int main(int count, char **words) {  /* sim SEED STEPS [GATE]: waits after half of the steps until the file GATE exists */
            unsigned long state = atol(words[1]), steps = atol(words[2]);
            for (unsigned long step = 0; step < steps; step++) {
                printf("%lu %lu\n", step, state = state * FACTOR + 1);
                if (count < 4) continue;
                fflush(stdout), usleep(100000);
                while (step == steps / 2 && access(words[3], F_OK)) usleep(100000);
            }
        }
    """,
    "task": 'set -e; [ $(($XOS_INDEX % 17)) != 3 ] || [ -e repaired ]\n./sim $XOS_INDEX 50 >runs/$XOS_INDEX; echo "$XOS_INDEX $(tail -1 runs/$XOS_INDEX)" | tee -a all\n',
    "mean.py": "import sys\nprint(sum(int(line.split()[1]) for name in sys.argv[1:] for line in open(name)) // len(sys.argv))\n",
    "report.toml": """
        [means]
        run = "venv/bin/python mean.py runs/$XOS_INDEX* > mean$XOS_INDEX"
        reads = ["runs", "mean.py"]
        makes = "mean$XOS_INDEX"
        count = 3

        [report]
        run = "cat mean0 mean1 mean2 | sort > report"
        reads = ["mean0", "mean1", "mean2"]
        makes = "report"
    """,
}
REBUILD = "sed -i s/6364136223846793005u/2862933555777941757u/ sim.c; {make}"
ON_ONE_MACHINE = f"""
    make -s; python3 -m venv venv; mkdir runs; touch repaired gate
    for index in $(seq 0 199); do XOS_INDEX=$index sh task; done >printed
    ./sim 7 200 gate >long
    {REBUILD.format(make="make -s")}; ./sim 0 50 >runs/0
    for index in 0 1 2; do venv/bin/python mean.py runs/$index* >mean$index; done; cat mean0 mean1 mean2 | sort >report
"""
RESULTS = "sort -n all | sha256sum; sha256sum printed long report mean? runs/*"


def test_a_weeks_work_gives_the_same_bytes_as_on_one_machine(tmp_path):
    for name, text in PROJECT.items():
        (tmp_path / name).write_text(text)
    with tarfile.open(fileobj=(archive := io.BytesIO()), mode="w") as tar:
        tar.add(tmp_path, "week")
    expected = subprocess.run(
        ["bash", "-ec", f"{ON_ONE_MACHINE}{RESULTS}"], cwd=tmp_path, check=True, capture_output=True, text=True
    )

    with own_lab(f"week{os.getpid()}", "--nodes", "3", "--core", "1", "--unkind", timeout_s=400) as grid:

        def do(script: str) -> str:
            return grid.out(f"set -e; cd ~/week; {script}", timeout_s=600).strip()

        for node in ("n2", "n3"):  # they differ, so `--keep` captures their software
            keep_small(grid, node)
        grid.out("tar x --no-same-owner", stdin=archive.getvalue())
        do("xos run --node n3 -- make -s; xos run --node n3 -- python3 -m venv venv; mkdir runs")
        long = do("xos sub --on 'node!=n1' --keep 3s -- sh -c 'exec ./sim 7 200 gate >long'")
        sweep = array_of(do("xos sub --count 200 --at-once 20 --label sweep -- sh task").split()[0])
        assert do(f"xos wait {sweep} 2>/dev/null || wc -l <all") == "188"
        do(f"touch repaired; xos sub --again {sweep}; xos wait {sweep}; xos flow report.toml")

        until(lambda: json.loads(do("xos checkpoint --json")), "the long run has a checkpoint")
        do(f"{REBUILD.format(make='xos run -- make -s')}; touch gate")
        until(lambda: int(do("wc -l <long")) > 110, "it has written beyond its gate")
        do("sync long runs/* all sim")
        grid.lab("kill", failed := grid.row(long)["node"])
        do(f"xos wait {long}")

        do("xos run -- ./sim 0 50 >runs/0; xos flow report.toml")
        do(f"xos logs {sweep} | awk '{{print $(NF-2), $(NF-1), $NF}}' | sort -n >printed")  # without the index that `xos logs` adds
        assert do(RESULTS) == expected.stdout.strip()
        assert grid.row(long)["node"] != failed
