"""Copies the logs of a lab, since `xos lab down` removes them."""

from __future__ import annotations

import contextlib
import shutil
from pathlib import Path

from xtreemos.foundation.paths import SEATS
from xtreemos.lab import store
from xtreemos.lab.launch import is_alive

AGENT_LOGS = ("run/user/*/xtreemos/*.log", f"{SEATS.relative_to('/')}/*/*.log")


def copy_logs(lab_name: str, folder: Path) -> None:
    """Copy the logs of each machine's daemons and agents to a subfolder with its name. Raises NoSuchLab."""
    lab = store.load(lab_name)
    for machine in lab.machines:
        target = folder / machine.name
        target.mkdir(parents=True, exist_ok=True)
        logs = {path.name: path for path in (store.node_dir(lab, machine) / "log").rglob("*.log")}
        if machine.init and is_alive(machine.init):
            found = [path for pattern in AGENT_LOGS for path in Path(f"/proc/{machine.init.pid}/root").glob(pattern)]
            logs |= {"-".join(path.parts[-3:]): path for path in found}
        for name, path in logs.items():
            with contextlib.suppress(FileNotFoundError):  # a logout has just removed it
                shutil.copyfile(path, target / name)
