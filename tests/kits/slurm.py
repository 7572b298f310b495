"""The Slurm cluster of a lab that was started `--with slurm`."""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Iterator

from kits.grid import Grid, until

NODE = "hpc_alice"
OPTIONS = ("--nodes", "1", "--with", "slurm")
FOLDER = "~/.local/state/xtreemos/slurm/*"


class Cluster:
    """As its ordinary account and its administrator use it."""

    def __init__(self, grid: Grid) -> None:
        self.grid = grid
        grid.out("xos vo personal limit 64")

    def out(self, script: str, **how) -> str:
        """Run a script as the account, by default on the login node."""
        return self.grid.out(script, **{"node": "login", "user": None, **how})

    def token(self) -> bytes:
        return json.loads(self.grid.out("xos vo personal invite --json"))["token"].encode()

    def queue(self) -> list[str]:
        """The ids of Slurm's jobs. Root asks, so `calls` does not count it."""
        return self.out("squeue -h -o %i", user="root").split()

    def calls(self) -> int:
        """The account's calls so far, as the controller has counted them."""
        found = re.search(r"^\s*me\s+\(\s*\d+\) count:(\d+)", self.out("sdiag", user="root"), re.MULTILINE)
        return int(found[1]) if found else 0

    @contextlib.contextmanager
    def joined(self, options: str) -> Iterator[None]:
        """Let the cluster be NODE."""
        self.out(f"xos join --slurm - --name hpc {options}", stdin=self.token())
        try:
            yield
        except BaseException:
            print(self.grid.sh("xos ps -a | tail").stdout.decode())
            print(self.out(f"squeue; tail -n 60 {FOLDER}/*.log $(find ~/.local/state -name xosd.log); true"))
            raise
        finally:
            self.grid.kill_all()
            self.out("xos leave --user")
            until(lambda: not self.queue(), "the pilots are cancelled", 90)
