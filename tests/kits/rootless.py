"""Nodes without root in a lab's machines, each under a local account of its own. Never run one outside a lab."""

from __future__ import annotations

import contextlib
import json
import shlex
from collections.abc import Iterator

from kits.container import LONG
from kits.grid import USER, Grid

NO_NAMESPACES = (
    "unshare -Ur sh -c 'echo 1 >/proc/sys/user/max_user_namespaces; exec unshare --map-user=$0 --map-group=$0 \"$@\"' $UID "
)
"""Before a command: it can make no user namespace. The limit belongs to a namespace of its own, not to the host."""


class Lender:
    """An ordinary account on a lab's machine, and the node that it runs for a member."""

    def __init__(self, grid: Grid, machine: str, uid: int, member: str = USER) -> None:
        self.grid, self.machine, self.uid, self.member = grid, machine, uid, member
        self.node, self.home = f"u{uid}_{member}", f"/home/u{uid}{LONG}"
        self.folder = f"{self.home}/.local/state/xtreemos/joined-*"
        self._root = "root" if machine == "laptop" else None
        grid.out(f"install -d -m 700 -o {uid} -g {uid} {self.home}", node=machine, user=self._root)
        grid.out("xos vo personal limit 64")

    def out(self, script: str, **how) -> str:
        """Run a script as the account; it must succeed. Return both outputs."""
        become = f"cd {self.home}; HOME=$PWD setpriv --reuid={self.uid} --regid={self.uid} --clear-groups"
        return self.grid.out(f"{become} bash -c {shlex.quote(script)} 2>&1", node=self.machine, user=self._root, **how)

    def token(self) -> bytes:
        return self.grid.out("xos vo personal invite", user=self.member).encode()

    @contextlib.contextmanager
    def joined(self, options: str = "", before: str = "") -> Iterator[str]:
        """Run the node; yields the output of `xos join`."""
        said = self.out(f"{before}xos join --user --name u{self.uid} {options} -", stdin=self.token(), timeout_s=120)
        try:
            yield said
        except BaseException:
            print(self.out(f"tail -n 30 {self.folder}/log/*"))
            raise
        finally:
            self.out("xos leave --user")

    def use(self, script: str) -> str:
        """Run a script as the member on n1, where `run` and `sub` go to this node. Return both outputs."""
        verbs = "".join(f'{verb}() {{ xos {verb} --node {self.node} "$@"; }}; ' for verb in ("run", "sub"))
        return self.grid.out(f"cd; exec 2>&1; {verbs}{script}", user=self.member, timeout_s=120)

    def pid(self, service: str) -> int:
        return json.loads(self.out(f"cat {self.folder}/run/pids.json"))[service]["pid"]

    def processes(self, command: str) -> list[int]:
        """The account's processes whose whole command line matches."""
        return [int(pid) for pid in self.out(f"pgrep -u {self.uid} -xf '{command}' || true").split()]
