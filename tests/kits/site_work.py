"""Every kind of job, as bob runs it at a site of two machines while the core node is cut off."""

from __future__ import annotations

import json
from dataclasses import dataclass

from kits.grid import Grid, until
from kits.sites import SETTLE_S, wait_on_fabric

SCRIPTS = {
    "tree": "j=$(xos sub --count 2 -- xos run -- sh -c 'echo leaf >> leaves') && xos wait $j >&2 && cat leaves",
    "listen": "hostname -I > address; exec python3 -m http.server 8000",
    "kept": "life=$(date +%N); echo $life > life; sync life; until test -e stop; do sleep 0.5; done; echo $life",
    "later": "touch waiting; until test -e back; do sleep 0.5; done; until xos run -- cat page; do sleep 1; done",
    "page": "hello",
}


@dataclass
class SiteWork:
    """Bob is logged in on `head`, and `node` is the site's other machine."""

    grid: Grid
    site: str
    head: str
    node: str
    _service: str = ""
    _later: str = ""

    def _out(self, script: str) -> str:
        return self.grid.out(f"set -e; cd; {script}", node=self.head, user="bob", timeout_s=2 * SETTLE_S).strip()

    def _output_of(self, job: str) -> str:
        return self._out(f"j={job}; xos wait $j >&2 || {{ xos logs $j >&2; exit 1; }}; xos logs $j")

    def prepare(self) -> None:
        """Do what needs a core node: choose the site of the home, and name a service."""
        self.grid.out(f"cd /; xos fs home --site {self.site} && xos run -- true", node=self.head, user="bob")
        for name, text in SCRIPTS.items():
            self.grid.home(self.head, name, "bob").write_text(f"{text}\n")
        self._service = self._out(f"xos sub --node {self.head} --always --name bobs --port 8080 -- python3 -m http.server 8080")

    def run_every_kind(self) -> None:
        """Run parallel and spread jobs and three generations of children, and connect to a service and to a job's port."""
        there = f"--node {self.node}"
        assert self._out(f"xos run {there} -- sh tree").split() == ["leaf", "leaf"]
        for printed in (
            self._out("xos run --nodes 2 --each -- hostname"),
            self._output_of("$(xos sub --nodes 2 --each -- hostname)"),
        ):
            assert {"p0", "p1"} <= set(printed.split()), printed
        assert "hello" in self._output_of("$(xos sub --spread -- sh -c 'cat page')")
        listener = self._out(f"xos sub --node {self.head} -- sh listen; until test -s address; do sleep 0.2; done")
        fetch = "curl -sS --retry 20 --retry-all-errors --retry-delay 1 bobs:8080/page $(cut -d' ' -f1 address):8000/page"
        assert self._out(f"xos run {there} -- {fetch}").count("hello") == 2
        assert self._output_of(f"$(xos sub {there} -- {fetch})").count("hello") == 2
        self._out(f"xos kill {listener}")
        self._later = self._out(f"xos run -- xos sub --node {self.head} -- sh later; until test -e waiting; do sleep 0.2; done")

    def restore_after_a_death(self) -> None:
        """Cut the power of the node under bob's first job with `--keep`, which then continues on the head."""
        job = self._out("xos sub --keep 5s --lost-after 30s -- sh kept; until test -s life; do sleep 0.2; done")
        if json.loads(self._out(f"xos ps --json {job}"))[0]["node"] != self.node:
            self._out(f"xos migrate {job} {self.node}")
        until(
            lambda: any(not row.get("incomplete") for row in json.loads(self._out("xos checkpoint --json"))),
            "the job is saved",
            SETTLE_S,
        )
        life = self._out("cat life")
        self.grid.lab("kill", self.node)
        try:
            self._out("touch stop")
            assert life in self._output_of(job).split()
        finally:
            self.grid.lab("start", self.node)
        wait_on_fabric(self.grid, self.node, self.site)

    def finish(self) -> None:
        """With the core node back, a child from the outage still gets its credentials from the head."""
        self._out(f"xos kill {self._service}; touch back")
        assert "hello" in self._output_of(self._later)
