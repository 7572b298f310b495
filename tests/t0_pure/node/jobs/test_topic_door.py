"""What jobs see of us is enough for programs, with a Python that has nothing else."""

from __future__ import annotations

import shutil
import subprocess
import sys

from xtreemos.foundation.tools import modules
from xtreemos.node.jobs.topic_door import CLIENT


def test_programs_in_jobs_can_use_topics_and_groups(tmp_path):
    for name in CLIENT:
        target = tmp_path / "xtreemos" / name
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(modules() / "xtreemos" / name, target)
    program = f"import sys; sys.path.insert(0, {str(tmp_path)!r}); import xtreemos.durable, xtreemos.futures, xtreemos.jobs, xtreemos.oss, xtreemos.xosaga, xtreemos.replicated, xtreemos.topics as t; t.topic('a', where='value>1')"
    subprocess.run([sys.executable, "-I", "-S", "-B", "-c", program], check=True)
