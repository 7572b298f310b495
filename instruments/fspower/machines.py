"""A lab of four machines, three of them core nodes, whose disks forget what was not synced; and what their people type when one has died."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any, Self

from instruments.fsgrid import wait_for
from xtreemos.lab import disks, store

NODES = ("n1", "n2", "n3", "n4")
CORES = NODES[:3]
USER = "alice"
STEP_S = 300.0


class Machines:
    """The lab, for the time of a `with`. RuntimeError: a command has failed, or something did not come about."""

    def __init__(self, name: str, *, encrypt: bool = False) -> None:
        self.name, self._encrypt = name, encrypt
        self.volumes: dict[str, str] = {}
        """Core node -> path of a volume whose names it keeps; the user's home is among them, unless they are to be encrypted."""

    def __enter__(self) -> Self:
        try:
            self.lab("up", "--nodes", str(len(NODES)), "--with", "forgetful-disk")
            self._make_volumes()
        except BaseException:
            self.lab("down")
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.lab("down")

    def _make_volumes(self) -> None:
        number = 0
        if not self._encrypt:
            self.volumes = {row["mrc"]: row["path"] for row in self.ask("n1", "fs volumes") if row["name"] == f"home-{USER}"}
        while len(self.volumes) < len(CORES):  # the name decides where it is kept
            number += 1
            made = self.ask("n1", f"fs mkvol v{number}{' --encrypt' * self._encrypt}")
            self.volumes.setdefault(made["mrc"], made["path"])

    def lab(self, *words: str) -> None:
        """Type `xos lab WORDS`."""
        _run([sys.executable, "-m", "xtreemos.cli", "lab", *words, "--name", self.name])

    def inside(self, node: str, *argv: str, user: str = USER) -> list[str]:
        """Return the words that run a program on a machine; `user` "" is its root."""
        return [
            sys.executable,
            "-m",
            "xtreemos.lab.enter",
            "--name",
            self.name,
            node,
            *(("--user", user) if user else ()),
            "--",
            *argv,
        ]

    def sh(self, node: str, script: str, *, user: str = USER, stdin: bytes = b"") -> bytes:
        """Run a script; return what it printed."""
        return _run(self.inside(node, "bash", "-ec", script, user=user), stdin)

    def ask(self, node: str, command: str) -> Any:
        """Return what `xos COMMAND --json` says."""
        return json.loads(self.sh(node, f"xos {command} --json"))

    @property
    def logs(self) -> dict[str, Path]:
        """The folder of each machine's logs."""
        return {node: store.lab_dir(self.name) / "nodes" / node / "log" for node in NODES}

    # -- after a death ---------------------------------------------------------------------------------------------------

    def take_out(self, node: str, by: str) -> None:
        """The disk of a machine that is off is lost: it gets an empty one, and the administrator takes it out of the VO."""
        disks.make(store.lab_dir(self.name) / "nodes" / node / "state")
        self.sh(by, f"xos vo resource remove {node}")

    def take_in(self, node: str, by: str) -> None:
        """A machine with an empty disk is switched on and joins, as what it was."""
        core = "--core" if node in CORES else ""
        self.lab("start", node)
        token = self.ask(by, f"vo resource invite {core}")["token"]
        self.sh(node, f"xos join - {core} --yes", user="", stdin=f"{token}\n".encode())

    def wait_whole(self, by: str) -> None:
        """Wait until any one machine may die: all give space, and all names have standbys."""

        def is_whole() -> bool:
            if any("nobody could take" in line for row in self.ask(by, "status")["vos"] for line in row["names"]):
                return False
            return [row["state"] for row in self.ask(by, "fs osds")] == ["online"] * len(NODES)

        wait_for(is_whole, "a whole grid", STEP_S)

    def wait_copied(self, by: str, folders: list[str], *, but: str = "") -> None:
        """Wait until each file in these folders has two copies, none on the machine `but`."""
        script = f"find {' '.join(folders)} -type f -exec getfattr --absolute-names -n user.xtreemfs.copies {{}} +"
        short: list[str] = []

        def are_copied() -> bool:
            found = [block.splitlines() for block in self.sh(by, script).decode().strip().split("\n\n")]
            short[:] = [f"{name} {copies}" for name, copies in found if len({*copies.split('"')[1].split()} - {but}) < 2]
            return not short

        try:
            wait_for(are_copied, "two copies of each file", STEP_S)
        except RuntimeError as error:
            raise RuntimeError(f"{error}; {len(short)} lack one: {short[:5]}") from error


def _run(argv: list[str], stdin: bytes = b"") -> bytes:
    done = subprocess.run(argv, input=stdin, capture_output=True, check=False, timeout=STEP_S)
    if done.returncode:
        raise RuntimeError(f"{' '.join(argv[3:])[:300]}: {done.stderr.decode(errors='replace').strip()[-1000:]}")
    return done.stdout
