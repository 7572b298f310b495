"""The option `--user` of `xos join`, `up`, `down`, `status`, `leave` and `doctor`: the caller's node without root."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from xtreemos.cli.common.confirmation import confirm
from xtreemos.cli.common.node_problems import full_disks, troubles
from xtreemos.cli.machine import slurm
from xtreemos.errors import UsageError, XosError
from xtreemos.foundation.linux.mountinfo import mount_list, mount_rows
from xtreemos.foundation.util.checks import Check, ok
from xtreemos.node import daemons, start
from xtreemos.node.config import is_node
from xtreemos.node.rootless import gpu_choice, life, trial
from xtreemos.node.rootless.settings import FOLDER_VARIABLE, check_folder, own_paths
from xtreemos.node.rootless_config import Rootless
from xtreemos.node.slurm.exchange import Exchange
from xtreemos.node.slurm.joining import clear_up
from xtreemos.node.vo.joining import say


def _refuse_others(given: Mapping[str, Any], *known: str) -> None:
    for name, value in given.items():
        if name not in (*known, "user") and value is not None and value is not False:
            raise UsageError(f"--{name.replace('_', '-')} does not go with --user", "a node without root has no such setting")


def join(token: str, label: str, address: str, given: Mapping[str, Any]) -> None:
    """Join and start. `given` has the command's parameters, here and below."""
    _refuse_others(given, "token", "name", "yes", "no_sandbox", "unenforced_limits", *slurm.OPTIONS)
    if given["slurm"]:
        slurm.join(token, label, given)
        return
    wanted = Rootless(sandbox=not given["no_sandbox"], takes_limits=given["unenforced_limits"])
    life.enrol(own_paths(), token, label=label, address=address, wanted=wanted)
    print(f"node {life.up(own_paths())['node']} is up, and runs only your jobs")


def up(given: Mapping[str, Any]) -> None:
    """Start or restart the node."""
    _refuse_others(given, "restart", "gpus", *(["grid_name"] if given["grid_name"] == "grid" else []))
    has_changed = given["gpus"] is not None and gpu_choice.store(own_paths(), gpu_choice.choose(given["gpus"]))
    print(f"node {life.up(own_paths(), restart=given['restart'] or has_changed)['node']} is up")
    if notice := gpu_choice.wait_lent(own_paths()):
        say(notice)


def down(within_s: float) -> bool:
    """Stop the node; tell whether it ran."""
    check_folder(own_paths().dir)
    with start.emptied(own_paths(), within_s) if life.running_supervisor(own_paths()) else contextlib.nullcontext():
        had_jobs = any(own_paths().run.glob("trees/*"))  # the records of `ProcessTrees`: the daemon may not answer
        has_run = life.down(own_paths())
    if has_run and had_jobs:
        say("the jobs that ran here are lost; those with --retry start again")
    return has_run


def status() -> dict[str, Any]:
    """Return the node's status."""
    return life.status(own_paths())


def slurm_lines() -> list[str]:
    """Return the status of the node's Slurm cluster, if it is a login node. Slurm is not asked."""
    if (role := life.load(own_paths())[1].slurm) is None:
        return []
    count = len(Exchange(role.cluster.folder).pilots())
    return [f"Slurm login node; pilots pending or running: {count}; `xos ps` shows their jobs", *slurm.describe(role.cluster)]


def own_troubles(found: Mapping[str, Any]) -> list[Check]:
    """Return what is wrong with the running node, with remedies that name the commands for it."""
    rows = [*full_disks(own_paths()), *troubles(found)]
    return [dataclasses.replace(row, mend=re.sub(r"\bxos (up|down|leave)\b", r"\g<0> --user", row.mend)) for row in rows]


def leave(given: Mapping[str, Any], *, yes: bool) -> None:
    """Leave the VO, and remove the node."""
    _refuse_others(given, "vo", "drain")
    config, wanted = life.load(own_paths())
    if wanted.slurm is not None and given["drain"]:
        raise UsageError("a Slurm cluster cannot be drained", "wait for your jobs with `xos wait`, then leave")
    if given["vo"] not in (None, *config.vos):
        raise UsageError(f"node {config.name} is not in VO {given['vo']}", "see `xos status --user`")
    confirm(f"Remove node {config.name}, with its keys and with job output that it cannot save in your home?", yes=yes)
    life.leave(own_paths(), drain=given["drain"])
    print(f"node {config.name} has left, and its state is removed")
    if wanted.slurm is not None:
        clear_up(wanted.slurm.cluster)


def _volatile_state(folder: Path) -> list[Check]:
    """Warn if the node's folder is in memory, as on a machine without a disk."""
    device = next(one for one in (folder, *folder.parents) if os.path.exists(one)).stat().st_dev
    if not any(os.makedev(*row.device) == device and row.kind in ("tmpfs", "ramfs") for row in mount_rows(mount_list())):
        return []
    mend = f"before you join, name a folder on a local disk in {FOLDER_VARIABLE}"
    return [Check("state", "warn", f"{folder} is in memory", "after a reboot the node must join again", mend)]


def examine() -> list[Check]:
    """Return the rows of `xos doctor --user`."""
    paths = own_paths()
    try:
        life.check_machine()
        check_folder(paths.dir)
        if not is_node(paths):
            return trial.checks(trial.find_obstacles(Rootless()), Rootless()) + _volatile_state(paths.dir)
        config, wanted = life.load(paths)
        if wanted.slurm is not None:  # what its pilots would lose on a machine like this one
            wanted = replace(wanted, sandbox=wanted.slurm.cluster.sandbox)
        found = trial.find_obstacles(wanted)
        rows = trial.checks(found, wanted) + _volatile_state(paths.dir)
        if daemons.supervisor_pid(paths) is None:
            return [Check("node", "warn", f"{config.name} is down", "it takes no jobs", "xos up --user"), *rows]
        if wanted.slurm is None and (wanted.level == "plain", config.files == "local") != tuple(map(bool, found)):
            now = f"it runs at level {wanted.level} with a {config.files} home"
            rows.append(Check("level", "warn", "the node started under other conditions", now, "xos down --user; xos up --user"))
        return [ok("node", f"{config.name} is up"), *rows, *own_troubles(life.status(paths))]
    except XosError as error:
        return [Check("node", "fail", error.message, "", error.hint)]
