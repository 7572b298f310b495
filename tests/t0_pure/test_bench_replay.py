"""`bench/replay.py` with a log of three jobs, whose schedule can be worked out by hand."""

import gzip
import json
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = Path(__file__).resolve().parents[2] / "bench/replay.py"
LOG = """\
; MaxProcs: 4
1   0 0 1000 2 -1 -1 2 1000 -1 1 1 1 -1 -1 -1 -1 -1
2  10 0  100 4 -1 -1 4  100 -1 1 2 1 -1 -1 -1 -1 -1
3  20 0  500 1 -1 -1 1  600 -1 1 3 1 -1 -1 -1 -1 -1
4  30 0   -1 1 -1 -1 1  600 -1 5 3 1 -1 -1 -1 -1 -1
"""


def replay(path):
    return subprocess.run([sys.executable, SCRIPT, path, "--json"], capture_output=True, text=True, check=False)


def test_both_schedulers_fill_the_gap(tmp_path):
    (path := tmp_path / "log.swf.gz").write_bytes(gzip.compress(LOG.encode()))
    figures = json.loads(replay(path).stdout)
    for name in ("xos", "easy"):
        assert (figures[name]["mean_wait_s"], figures[name]["wide_mean_wait_s"]) == pytest.approx((330, 495))


def test_another_kind_of_file_is_refused(tmp_path):
    (path := tmp_path / "log.swf").write_text("1 2 three\n")
    done = replay(path)
    assert (done.returncode, "cannot be read as a log" in done.stderr) == (2, True)
