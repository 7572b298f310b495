"""The whole life of three VOs on two grids and two sites: founding, applying, logging in by another grid's VO, work, erasure, dissolution.

| VO | grid | core nodes | further machines |
|---|---|---|---|
| physics | first | n1, n2, n3 | n4 |
| biology | first | n1 | n2 |
| chemistry | second | n4 | n3 |

`make soak CASE=vo-life` runs it.
"""

from __future__ import annotations

import json
import os
import re

import pytest

from kits.grid import own_lab, until
from kits.people import PASSWORD, Person
from kits.traces import STATE, nats_accounts, traces

pytestmark = [
    pytest.mark.skipif(os.geteuid() != 0, reason="a lab needs root"),
    pytest.mark.soak(case="vo-life"),
    pytest.mark.timeout(1500),
]

SITES = {"n1": "s1", "n2": "s2", "n3": "s1", "n4": "s2"}
BACKUP_SECRETS = "install -D -m 600 <(echo RESTIC_PASSWORD=a-long-password) /etc/xtreemos/backup.env"


def ports(grid, node, vo):
    rows = json.loads(grid.file(node, f"{STATE}/node/services.json").read_text())
    unrelated = f" --mrc-disk {STATE}/node"  # goes with the machine's last metadata server, of whichever VO
    return [" ".join(row["argv"]).replace(unrelated, "") for row in rows if row["name"].endswith(f".{vo}")]


def wait_gone(grid, vo, accounts, words=()):
    for node in SITES:
        until(lambda node=node: f'"{vo}"' not in grid.file(node, f"{STATE}/grid.json").read_text(), f"{node} removes {vo}", 120)
    found = {}

    def is_clean():  # the agents of members who did not log out end within a minute
        found.update({node: traces(grid, node, vo, accounts=accounts, words=words) for node in SITES})
        print(found)
        return not any(found.values())

    until(is_clean, f"nothing is left of {vo}", 100)


def test_three_vos_on_two_grids_from_founding_to_dissolution():
    with own_lab(f"t5-{os.getpid()}-life", "--nodes", "4", "--sites", "2", "--bare") as grid:
        paula, boris, clara = Person(grid, "paula", "n1"), Person(grid, "boris", "n1"), Person(grid, "clara", "n4")
        paula.root("xos up")
        clara.root("xos up")
        paula.found("physics", "--site s1")
        clara.found("chemistry", "--site s2")
        paula.add("n2", "--site s2", role="--core")
        paula.add("n3", "--site s1", role="--core")
        boris.found("biology", "--site s1")
        boris.add("n2", "--site s2")
        clara.add("n3", "--site s1")
        paula.add("n4", "--site s2")
        paula.root(f"mv {STATE}/node/vo/physics/root.secret /root/root.secret")
        accounts = {vo: nats_accounts(grid, vo, node) for vo, node in (("physics", "n1"), ("biology", "n1"), ("chemistry", "n4"))}

        dave = apply_and_work(grid, paula)
        log_in_across_grids(boris, clara)
        erase(grid, paula, dave)
        dissolve_physics(grid, paula, boris)
        wait_gone(grid, "physics", accounts["physics"], ("result-91c2",))

        assert boris.works("xos run --node n2 -- cat /xos/biology/results/table") == "result-91c3\n"
        for admin, vo in ((boris, "biology"), (clara, "chemistry")):
            admin.out(f"xos vo dissolve {vo} --yes")
            admin.root(f"xos vo dissolve {vo} --finish --now --yes")
        for vo in ("biology", "chemistry"):
            wait_gone(grid, vo, accounts[vo], ("result-91c3",))
        assert "cda.close" in boris.root("xos vo audit biology -n 1000")
        paula.found("geology", "--site s1")  # a grid outlives its last VO
        assert paula.works("xos run -- hostname") == "n1\n"


def apply_and_work(grid, paula):
    dave = Person(grid, "dave", "n2")
    link = paula.works("xos vo form add --json")
    applied = dave.json(f"xos vo apply {json.loads(link)['link']} --user dave --contact dave@example.org --reason thesis")
    paula.out(f"xos vo approve {applied['id']}")
    dave.accept(applied["token"], "physics")
    dave.works("xos run --node n4 -- sh -c 'echo private-5e1d >~/diary'")
    job = dave.out("xos sub --on site==s1 -- echo private-5e1e").strip()
    dave.out(f"xos wait {job}")
    paula.out("xos fs mkvol results --mode 0755")
    paula.works(
        "xos run --on site==s2 -- sh -c 'echo result-91c2 >/xos/physics/results/first; echo result-91c3 >/xos/physics/results/table'"
    )
    return dave


def log_in_across_grids(boris, clara):
    """A member of chemistry enters biology, whose only core node knows nothing of the second grid but a link."""
    link = clara.link()
    boris.allow_private_addresses_of(clara)
    boris.out(f"xos vo trust {link} --require staff --map staff=guests")
    login = f"xos login {boris.link()} --from chemistry"
    assert b"none of the groups" in clara.sh(login).stderr
    clara.out(f"xos vo group clara staff; {login}")
    assert "guests" in clara.works("xos run --node n2 -- id")
    clara.out("xos logout --vo biology")


def erase(grid, paula, dave):
    assert "private-5e1e" in paula.out("xos ps -a")
    assert paula.json("xos vo erase dave --yes")["removed"] == ["home-dave"]
    assert dave.sh(f"{PASSWORD} xos login --password-stdin dave@physics").returncode != 0
    until(lambda: "dave" not in paula.out("xos ps -a; xos fs volumes; xos vo members"), "the member's jobs are forgotten")
    search = (
        f"grep -rlsF -e private-5e1d -e private-5e1e {STATE}/node/jobs {STATE}/node/jobs.sqlite*; ls /home | grep -F dave.physics"
    )
    for node in SITES:
        until(lambda node=node: not grid.sh(search, user=None, node=node).stdout, f"{node} erases the member's jobs")


def dissolve_physics(grid, paula, boris):
    """One of its three core nodes is off at the end. Another VO takes a volume over."""
    paula.out("xos vo dissolve physics --yes")
    until(lambda: b"is closing" in paula.sh("xos run -- true").stderr, "jobs are refused")
    assert b"is closing" in paula.sh("xos vo invite erin").stderr
    assert b"is closing" in paula.sh("xos fs mkvol late").stderr
    late = paula.sh("xos sub -- true")
    assert (late.returncode, late.stdout, b"is closing" in late.stderr) == (77, b"", True), late
    assert "VO physics is closing" in paula.out("xos status")
    assert paula.out("xos ssh-config >~/config; ssh -F ~/config n2 cat /xos/physics/results/table") == "result-91c3\n"
    paula.out("xos vo dissolve physics --undo")
    paula.works("xos run -- rm /xos/physics/results/first")
    paula.out("xos vo dissolve physics --yes")
    paula.root(f"{BACKUP_SECRETS}; xos fs backup results --to /root/vault --vo physics")
    boris.root("xos fs recover results --from /root/vault --of physics --vo biology")

    before = ports(grid, "n1", "biology"), ports(grid, "n2", "biology")
    job = boris.out("xos sub --node n2 -- sleep 1000").strip()
    assert (
        b"root key of VO physics is not on this machine"
        in grid.sh("xos vo dissolve physics --finish --now --yes", user=None).stderr
    )
    grid.lab("kill", "n3")
    paula.works("xos vo members")
    paula.root("xos vo dissolve physics --finish --now --yes --root-key /root/root.secret")
    told = paula.sh("xos vo members")
    assert re.search(b"was dissolved|not logged in", told.stderr), told  # the agent may have ended already
    grid.lab("start", "n3")
    grid.out("xos up", user=None, node="n3")
    until(lambda: "physics" not in grid.file("n2", f"{STATE}/grid.json").read_text(), "n2 removes physics", 120)
    assert (ports(grid, "n1", "biology"), ports(grid, "n2", "biology")) == before
    until(
        lambda: [row["state"] for row in boris.json("xos ps -a") if row["job"] == job] == ["running"], "the other VO's job runs on"
    )
