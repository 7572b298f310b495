"""Every method of every server is called by every kind of caller, and each outcome is compared with `kits.methods`."""

from __future__ import annotations

import json
import os
import subprocess

import pytest

from kits import direct, methods
from kits.grid import LABS, own_lab, until

pytestmark = [pytest.mark.skipif(os.geteuid() != 0, reason="a lab needs root"), pytest.mark.waits]

GUESTS = f"""
export XOS_AGENT_DIR=/tmp/carol; mkdir -m 700 $XOS_AGENT_DIR
printf '%s\\n' {direct.PASSWORD} {direct.PASSWORD} | xos vo accept --password-stdin $invite
echo {direct.PASSWORD} | xos login --password-stdin carol@phys
xos fs accept lent@demo --vo phys
"""
RULES = f"""
permit (principal, action, resource);
forbid (principal, action in [Action::"publish", Action::"listen"], resource)
when {{ context.topic == Topic::"{methods.TOPIC}" }} unless {{ principal == User::"bob" }};
"""
PROPERTY = f"""
set -e
xos fs mkvol {methods.VOLUME} --mode 0700 --copies 1 >&2
(cd /xos/demo/{methods.VOLUME}; umask 077; echo text > secret; cp /bin/true program; sync secret program)
ended=$(xos sub -- true); xos wait $ended; echo $ended
xos sub --node n1 -- sleep 1000
xos sub --node n1 --name {methods.SERVICE} --port 8080 -- sleep 1000
xos sub --node n2 -- sleep 1000
"""


def prepare(grid) -> dict[str, str]:
    """Give the guest's VO another volume, and the member everything that the rows name. Return the jobs."""
    grid.out("xos vo oldest-release any")  # the table shows the most that each caller can get
    invite = json.loads(grid.out("xos vo create phys --admin carol --json", user=None))["invite"]
    grid.out(f"set -e; xos fs mkvol lent; xos fs share lent --with phys; invite={invite}; {GUESTS}")
    grid.out("cat > rules; xos vo policy --set rules", stdin=RULES.encode())
    jobs = dict(zip(("ended", "target", "service", "job"), grid.out(PROPERTY, user="bob").split(), strict=True))
    jobs["adminjob"] = grid.out("xos sub --node n2 -- sleep 1000").strip()
    until(lambda: sum(row["state"] == "running" for row in json.loads(grid.out("xos ps -a --json"))) == 4, "the jobs run")
    return jobs


@pytest.fixture(scope="module")
def outcomes():
    with own_lab(f"t5-{os.getpid()}-guards", "--nodes", "2", "--core", "1") as grid:
        jobs = prepare(grid)
        parallel = grid.inside(
            "n1", "xos", "run", "--nodes", "2", "--", "sh", "-c", "echo $XOS_JOB $XOS_NODE; exec cat", user="bob"
        )
        with subprocess.Popen(parallel, env=grid.env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as job:
            jobs["parallel"], first_node = job.stdout.readline().split()
            passwords = json.loads((LABS / grid.name / "users.json").read_text())
            setting = direct.Setting(passwords, grid.file("n2", f"{direct.KEYS}/node.secret").read_bytes(), jobs, first_node)
            return direct.run_in(grid, "n1", "kits.direct", setting, timeout_s=300)


@pytest.mark.timeout(400)
@pytest.mark.parametrize("server", methods.TABLES)
def test_every_method_admits_and_refuses_the_callers_that_its_row_names(outcomes, server):
    table = {row.method + row.variant: " ".join(methods.expected(server, row).values()) for row in methods.TABLES[server]}
    found = outcomes[server]
    wrong = [f"{name}: the table says {cells}, the server {found[name]}" for name, cells in table.items() if found[name] != cells]
    assert not wrong, "\n".join([f"columns: {' '.join(methods.expected(server, methods.TABLES[server][0]))}", *wrong])
