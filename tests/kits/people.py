"""People who found VOs and work in them, on the machines of a bare lab."""

from __future__ import annotations

import json
import re
import shlex

from kits.grid import Grid, until
from kits.traces import STATE

PASSWORD = "echo correct-horse-5 |"


class Person:
    """Somebody who types commands on one machine, from a local account; `root` types as its owner."""

    def __init__(self, grid: Grid, name: str, node: str) -> None:
        self.grid, self.name, self.node = grid, name, node
        self.root(f"useradd -m -s /bin/bash {name}-local")

    def root(self, script):
        print(f"root@{self.node}: {script[:100]}")
        return self.grid.out(f"set -e; {script}", user=None, node=self.node, timeout_s=240)

    def sh(self, script):
        print(f"{self.name}@{self.node}: {script[:100]}")
        account = f"{self.name}-local"
        become = f"cd /tmp; HOME=/home/{account} setpriv --reuid {account} --regid {account} --clear-groups"
        done = self.grid.sh(f"{become} bash -ec {shlex.quote(script)}", user=None, node=self.node, timeout_s=240)
        print(done.stderr.decode(errors="replace"), end="")
        return done

    def out(self, script):
        done = self.sh(script)
        assert done.returncode == 0, done
        return done.stdout.decode()

    def json(self, script):
        return json.loads(self.out(f"{script} --json"))

    def link(self):
        return re.search(r"xos1\.\S+", self.out("xos vo trust"))[0]

    def accept(self, token, vo):
        self.out(f"{PASSWORD} xos vo accept --password-stdin {token}; {PASSWORD} xos login --password-stdin {self.name}@{vo}")

    def found(self, vo, options=""):
        self.accept(json.loads(self.root(f"xos vo create {vo} --admin {self.name} {options} --json"))["invite"], vo)

    def add(self, node, options="", *, role=""):
        token = self.json(f"xos vo resource invite {role} {options}")["token"]
        self.grid.out(f"xos join {role} {token} --yes", user=None, node=node, timeout_s=240)

    def works(self, script):
        """Wait until a command succeeds: machines that have just joined or restarted need a moment."""
        return until(lambda: (done := self.sh(script)).returncode == 0 and done, script, 90).stdout.decode()

    def allow_private_addresses_of(self, other):
        """As the owner of this core node, let it contact the core nodes of another person's VO."""
        settings = self.grid.file(self.node, f"{STATE}/node/node.json")
        endpoints = [f"https://{one}" for one in next(row for row in other.json("xos vo list") if row["default"])["endpoints"]]
        settings.write_text(json.dumps({**json.loads(settings.read_text()), "private_providers": endpoints}))
