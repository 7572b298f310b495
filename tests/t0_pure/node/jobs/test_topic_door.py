"""What jobs see of us is enough for programs, with a Python that has nothing else."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys

from xtreemos.foundation.tools import modules
from xtreemos.node.jobs.topic_door import CLIENT


def test_programs_in_jobs_can_use_topics_groups_and_batch_commands(tmp_path):
    for name in CLIENT:
        target = tmp_path / "xtreemos" / name
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(modules() / "xtreemos" / name, target)
    program = f"import sys; sys.path.insert(0, {str(tmp_path)!r}); import xtreemos.durable, xtreemos.futures, xtreemos.jobs, xtreemos.oss, xtreemos.xosaga, xtreemos.replicated, xtreemos.topics as t; t.topic('a', where='value>1')"
    subprocess.run([sys.executable, "-I", "-S", "-B", "-c", program], check=True)
    batch = [
        sys.executable,
        "-I",
        "-S",
        "-B",
        str(tmp_path / "xtreemos/adapters/batch/__main__.py"),
        "slurm",
        "sbatch",
        "--version",
    ]
    assert subprocess.run(
        batch, check=True, capture_output=True, env={"PATH": "/usr/bin:/bin:" + os.path.dirname(sys.executable)}
    ).stdout
    lazy = "import xtreemos.adapters.drmaa, xtreemos.aem.scheduling.lookahead"
    subprocess.run([sys.executable, "-I", "-S", "-B", "-c", f"{program}; {lazy}"], check=True)
