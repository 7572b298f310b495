"""The first steps on a machine without a node: the log-in, `xos doctor`, and the secrets among its variables."""

from __future__ import annotations

import json

import pytest

from kits.grid import LABS

BY_PYTHON = """python - <<'E'
import os
from xtreemos.futures import Grid
from xtreemos.jobs import Jobs, Wanted
os.environ["JOBS_TOKEN"] = "hush-up"
os.system("xos wait " + Jobs().submit(Wanted(argv=["true"], inherit=True))[0])
os.environ["POOL_TOKEN"] = "hush-up"
with Grid(workers=1) as grid:
    assert grid.submit(os.getenv, "POOL_TOKEN").result() == "hush-up"
E"""


@pytest.mark.story
def test_a_member_logs_in_by_a_nodes_grid_file_or_by_the_link(module_laptop, grid):
    laptop, password = module_laptop, json.loads((LABS / grid.name / "users.json").read_text())["alice"].encode()
    assert json.loads(laptop.file(".config/xtreemos/grid.json").read_text())["node"] == "n1"
    done = laptop.sh("xos login alice@demo --password-stdin", stdin=password)
    assert (done.returncode, done.stderr) == (0, b"")
    assert "USER@LINK" in laptop.out("xos logout && rm .config/xtreemos/grid.json && xos doctor")
    link = grid.out("xos vo link", user="bob").strip()
    said = laptop.out(f"xos login alice@{link} --password-stdin && MY_TOKEN=hush-up xos doctor", stdin=password)
    for words in ("logged in as alice@demo", "a core node answers", "jobs get MY_TOKEN", "This machine is a client"):
        assert words in said


def test_secrets_are_named_once_and_the_setting_holds_them_back(laptop):
    prefix = "export XOS_CWD=home GITHUB_TOKEN=hush-up PLAIN=seen\n"
    show = "-- sh -c 'echo $PLAIN $GITHUB_TOKEN'"
    both = f"xos run {show} && xos logs -f $(xos sub {show})"
    held = laptop.sh(f"{prefix}export XOS_ENV_EXCLUDE=secrets; {both} && xos run --env GITHUB_TOKEN {show}")
    assert (held.stdout, held.stderr) == (b"seen\nseen\nseen hush-up\n", b"")
    told = laptop.sh(f"{prefix}{both} && {BY_PYTHON}")
    assert (told.returncode, told.stdout) == (0, b"seen hush-up\n" * 2), told
    assert [told.stderr.count(word) for word in (b"GITHUB_TOKEN", b"JOBS_TOKEN", b"POOL_TOKEN", b"hush-up")] == [1, 1, 1, 0]
    assert b"XOS_ENV_EXCLUDE=secrets" in told.stderr
    found = laptop.out("echo hush-up >~/.control; grep -rls hush-up ~ $XDG_RUNTIME_DIR; rm ~/.control")
    assert [path.rpartition("/")[2] for path in found.splitlines()] == [".control"]
