"""Machines of a lab on which years have passed: their time of day is later than the host's, for every program, the servers that are not ours included.

Only the time of day: what waits or counts seconds goes on as it does (`wallclock/*.c`). A machine keeps its shift until it is switched off,
unless it was started for a `jump`.
"""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Iterable, Mapping
from pathlib import Path

from kits.grid import LABS, ROOT, Grid

CODE = ROOT / "tests" / "wallclock"
REAL_SERVER = "/etc/nats-server.real"
DAY_S = 86400
SHIFT_FILE = "shift.bin"
ADDS_SHIFT = bytes.fromhex("7507488106")
"""What stands before the shift in the code of `shifted_exec.c`."""


def _build(source: str, target: Path, *options: str) -> None:
    subprocess.run(["cc", "-O2", *options, str(CODE / source), "-o", str(target)], check=True)


def _with_values(source: str, values: Mapping[str, float]) -> str:
    for name, value in values.items():
        source, found = re.subn(rf"^({name}\b.*?) = .*$", rf"\1 = {value}", source, flags=re.MULTILINE)
        assert found == 1, name
    return source


def switch_off(grid: Grid, *nodes: str) -> None:
    """Shut machines down in good order."""
    for node in nodes:
        grid.sh("xos down", user=None, node=node)
        grid.lab("kill", node)


def switch_on(
    grid: Grid, node: str, shift_s: int, lives: Mapping[str, Mapping[str, float]] | None = None, *, jumps: bool = False
) -> None:
    """Switch a machine on, `shift_s` later than the host, and start its node. `lives`: module -> constant -> another value, in seconds."""
    record = LABS / grid.name / "lab.json"
    record.write_text(
        json.dumps(json.loads(record.read_text()) | {"bare": True})
    )  # else its node would start before its clock is set
    grid.lab("start", node)
    etc = grid.file(node, "/etc")
    _build("shifted.c", etc / "shifted.so", "-shared", "-fPIC", f"-DSHIFT_S={shift_s}")
    _build("shifted_exec.c", etc / "nats-server", f"-DSHIFT_S={shift_s}", f'-DREAL="{REAL_SERVER}"')
    (etc / "ld.so.preload").write_text("/etc/shifted.so\n")
    if jumps:
        let_jump(etc)
    for number, (module, values) in enumerate((lives or {}).items()):
        source = ROOT / "src" / "xtreemos" / module
        (etc / f"lives{number}.py").write_text(_with_values(source.read_text(), values))
        grid.out(f"mount --bind /etc/lives{number}.py {source}", user=None, node=node)
    shift_server(grid, node)
    grid.out("xos up", user=None, node=node)


def let_jump(etc: Path) -> None:
    """Give the programs that start from now on, on the machine with this /etc, a clock that `jump` can shift."""
    (etc / SHIFT_FILE).write_bytes(bytes(4))
    _build("shifted.c", etc / "jumping.so", "-shared", "-fPIC", f'-DSHIFT_FILE="/etc/{SHIFT_FILE}"')
    (etc / "ld.so.preload").write_text("/etc/jumping.so\n")


def jump(etcs: Iterable[Path], servers: Iterable[Path], shift_s: int) -> None:
    """Shift the clocks of running machines, and of their nats-servers, which are named by their folders in /proc."""
    shift = shift_s.to_bytes(4, "little")
    for etc in etcs:
        with (etc / SHIFT_FILE).open("r+b") as file:
            file.write(shift)
    for server in servers:
        begin, end = (int(at, 16) for at in re.search(r"(\w+)-(\w+) .*\[vdso\]", (server / "maps").read_text()).groups())
        with (server / "mem").open("r+b", buffering=0) as memory:
            memory.seek(begin)
            memory.seek(begin + memory.read(end - begin).index(ADDS_SHIFT) + len(ADDS_SHIFT))
            memory.write(shift)


def shift_server(grid: Grid, node: str) -> None:
    """Give the nats-server of the grid's checkout the shifted clock of a machine that `switch_on` has started."""
    server = Path(grid.python).with_name("nats-server")
    mounts = f"{{ test -e {REAL_SERVER} || touch {REAL_SERVER}; }} && mount --bind {server} {REAL_SERVER} && mount --bind /etc/nats-server {server}"
    grid.out(mounts, user=None, node=node)
