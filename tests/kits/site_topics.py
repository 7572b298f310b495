"""Topics at a site of two machines before, during and after an outage of the core node n1."""

from __future__ import annotations

import shlex
from dataclasses import dataclass, field

from kits.grid import Grid, until
from kits.sites import SETTLE_S

IN_JOB = "python3 /run/xos/app/xtreemos/topics.py"
RULES = """forbid (principal, action in [Action::"publish", Action::"listen"], resource)
when { context.topic == Topic::"payroll" } unless { principal == User::"alice" };"""


@dataclass
class SiteTopics:
    """Bob, whose home is at the site, reads on `head` and publishes on `node`. Alice works on n1. Readers print into files."""

    grid: Grid
    head: str
    node: str
    _readers: dict[str, tuple[str, str]] = field(default_factory=dict)
    """The machine and the user, by name."""

    def _sh(self, script: str, node: str, user: str = "bob"):
        return self.grid.sh(f"cd /; {script}", node=node, user=user, timeout_s=SETTLE_S)

    def _listen(self, name: str, command: str, node: str, user: str = "bob") -> None:
        self._readers[name] = node, user
        self._sh(f"{command} >/tmp/{name}.heard 2>/tmp/{name}.err </dev/null & echo $! >/tmp/{name}.pid", node, user)

    def heard(self, name: str) -> list[str]:
        """Return the values that a reader has printed."""
        return [line.split()[-1] for line in self._sh(f"cat /tmp/{name}.heard", *self._readers[name]).stdout.decode().splitlines()]

    def _reach(self, readers: list[str], topic: str, value: str, node: str, user: str = "bob") -> None:
        """Publish numbered values until all these readers have received one."""
        numbers = iter(range(10_000))

        def has_arrived() -> bool:
            print(self._sh(f"xos pub {topic} {value}-{next(numbers)}", node, user).stderr)
            return all(any(one.startswith(f"{value}-") for one in self.heard(name)) for name in readers)

        until(has_arrived, f"{readers} receive {value}", SETTLE_S)

    def prepare(self) -> None:
        """Restrict a topic, and start a reader at the site and one on the core node."""
        self.grid.out(f"echo {shlex.quote(RULES)} >/tmp/topics.cedar && xos vo policy --set /tmp/topics.cedar")
        self._listen("early", "xos topic '>'", self.head)
        self._listen("far", "xos topic '>'", "n1", "alice")
        self._reach(["early", "far"], "news", "before", self.node)
        self._reach(["far"], "payroll.may", "restricted", "n1", "alice")

    def use_without_the_core(self) -> None:
        """New logins' programs and new jobs use a new topic. Whatever needs a core node says so."""
        self._listen("job", f"xos run --files none --node {self.head} -- {IN_JOB} topic 'fresh.>'", self.head)
        self._listen("filter", "xos topic 'fresh.>' --where 'value!=none'", self.head)
        readers = ["early", "job", "filter"]
        self._reach(readers, "fresh.a", "during", self.node)
        detached = f"xos wait $(xos sub --files none --node {self.node} -- {IN_JOB} pub fresh.b detached)"
        assert self._sh(detached, self.node).returncode == 0
        until(lambda: all("detached" in self.heard(name) for name in readers), "the job's message arrives")
        for command in ("xos pub payroll.may forged", "xos topic 'payroll.>' -n 1", "xos topic 'fresh.>' --durable kept -n 0"):
            refused = self._sh(command, self.head)
            assert (refused.returncode, b"core node, and none is reachable" in refused.stderr) == (69, True), refused

    def finish(self) -> None:
        """The same readers hear the other site again, and none has received anything twice."""
        readers = list(self._readers)
        self._reach(readers, "fresh.c", "from-afar", "n1", "alice")
        self._reach(readers, "fresh.d", "after", self.node)
        assert self._sh("xos pub payroll.may forged", self.head).returncode == 77
        self._reach(readers, "fresh.e", "last", self.node)
        for name, (node, user) in self._readers.items():
            heard = self.heard(name)
            assert len(set(heard)) == len(heard), (name, heard)
            assert "forged" not in heard
            self._sh(f"kill $(cat /tmp/{name}.pid)", node, user)
        assert "detached" not in self.heard("far")
        assert not any(one.startswith("restricted") for one in self.heard("early"))
        self.grid.out("xos vo policy --set /dev/null")
