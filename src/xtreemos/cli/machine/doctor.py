"""`xos doctor`: what this machine can do as part of a grid, what it lacks, what that costs, how to mend it."""

from __future__ import annotations

import asyncio
import json as json_module
import os
import sys
from collections.abc import Sequence
from dataclasses import asdict, replace
from textwrap import wrap

from rich.console import Console
from rich.text import Text

from xtreemos.cli.common.context import has_sys_admin, node_paths, node_status
from xtreemos.cli.common.node_problems import full_disks, troubles
from xtreemos.cli.machine import doctor_client
from xtreemos.errors import EXIT_FAILURE, PermissionRefused, UsageError, XosError
from xtreemos.foundation.doctor.probe import examine, probe_job_rules, probe_vxlan
from xtreemos.foundation.network.addresses import dead_interface
from xtreemos.foundation.paths import NodePaths, has_node
from xtreemos.foundation.platform import can_run_node
from xtreemos.foundation.terminal_text import unfiltered
from xtreemos.foundation.tools import need_node
from xtreemos.foundation.util.checks import Check, ok
from xtreemos.foundation.util.formats import NewerFormat
from xtreemos.node import ownerfiles
from xtreemos.node.config import NodeConfig, complaints, load_node, private_networks
from xtreemos.node.gpus import doctor as gpu_doctor
from xtreemos.node.gpus import self_test_results
from xtreemos.node.gpus.lending import AUTO, NONE
from xtreemos.node.network import address_ranges
from xtreemos.node.rdma import devices as rdma
from xtreemos.node.rootless.settings import has_own_node, own_paths
from xtreemos.node.supervisor.supervise import read_pids
from xtreemos.node.trial import run_trial_job, try_containers

_COLOURS = {"ok": "green", "warn": "yellow", "fail": "bold red"}
_PERSONAL = "personal grid"
_STATE_COLUMNS = 6
_TEXT_COLUMNS_MIN = 30


def table(checks: Sequence[Check], width: int) -> Text:
    """Lay the rows out for a terminal of `width` columns. What to type is one unbroken line, to be copied; text of the machine is never markup."""
    shown = Text()
    margin = _STATE_COLUMNS + 2 + max((len(check.name) for check in checks), default=0)
    for check in checks:
        said = [check.detail, *([f"costs: {check.cost}"] if check.cost else [])]
        lines = [line for text in said for line in wrap(text, max(width - margin, _TEXT_COLUMNS_MIN))]
        lines += [f"fix:   {check.mend}"] if check.mend else []
        shown.append(check.state.ljust(_STATE_COLUMNS), _COLOURS[check.state])
        shown.append(check.name.ljust(margin - _STATE_COLUMNS) + f"\n{' ' * margin}".join(lines) + "\n")
    return shown


def summary(checks: Sequence[Check]) -> str:
    """Say in one line what the table means."""
    failed = dict.fromkeys(check.name for check in checks if check.state == "fail")
    warned = dict.fromkeys(check.name for check in checks if check.state == "warn")
    if failed:
        return f"This machine cannot be a node yet: fix {', '.join(failed)}."
    return f"This machine can be a node; less than all works: {', '.join(warned)}." if warned else "This machine can be a node."


def _of_node() -> list[Check]:
    """Return what is wrong with the node on this machine."""
    full = full_disks(node_paths())
    try:
        return full + troubles(asyncio.run(node_status()))
    except NewerFormat as error:
        return [*full, Check("kept files", "fail", error.message, "", error.hint)]
    except XosError:  # none is up: what the machine lacks for one is said by the other rows
        return full + _of_owners_files()


def _of_owners_files() -> list[Check]:
    """Return the rows about the owner's files that a running node would report."""
    from xtreemos.vo.policy.cedar import load_site

    paths = node_paths()
    if not os.access(paths.private, os.X_OK):
        return []
    site = load_site(paths.private)
    return troubles({"vos": [], "policy": site.problem, "mistakes": [*ownerfiles.mistakes(paths), *site.unmatched]})


def _settings() -> tuple[NodeConfig | None, list[Check]]:
    """Return the node's settings, and a row for each mistake that `xos up` would name in them."""
    try:
        config = load_node(node_paths())
        return config, [Check("node.json", "fail", line) for line in complaints(node_paths(), config)]
    except UsageError as error:
        return None, [Check("node.json", "fail", error.message, "", error.hint)]
    except (XosError, PermissionError):  # no node yet, or the caller is not root; `_of_node` reports a newer format
        return None, []


def _has_private_peers() -> bool:
    try:
        return bool(json_module.loads((node_paths().private / "cluster.json").read_bytes()).get("private_peers"))
    except (OSError, ValueError):  # no cluster, or the caller is not root
        return False


def _of_machine(config: NodeConfig | None) -> list[Check]:
    """Return the rows for the machine. The kernel is asked for a running node's rules, because jobs also run while xosd is dead."""
    if config is not None and config.network == "none":
        return [replace(row, state="warn") if (row.name, row.state) == ("nft", "fail") else row for row in examine()]
    is_running = os.geteuid() == 0 and read_pids(str(node_paths().run))
    ranges, of_addresses = address_ranges.examine(node_paths(), config)
    of_vxlan = [probe_vxlan()] if config is not None and (private_networks(config) or _has_private_peers()) else []
    return [*([probe_job_rules()] if is_running else []), *examine(ranges), *of_addresses, *of_vxlan]


def _of_link(config: NodeConfig | None) -> list[Check]:
    if config is None or not (interface := dead_interface(config.address)):
        return []
    detail = f"{interface}, which has this node's address {config.address}, has no link"
    return [Check("link", "fail", detail, "no other machine reaches this node", f"check the cable; ip link set {interface} up")]


def _of_devices(config: NodeConfig | None) -> list[Check]:
    of_gpus = gpu_doctor.examine(config.gpus if config else AUTO, self_test_results.read(node_paths()))
    rows = [*of_gpus, *rdma.examine(config.rdma if config else NONE)]
    return [*rows, *try_containers()] if config and config.containers else rows


def _of_folders(paths: NodePaths) -> list[Check]:
    from xtreemos.node.folders import probes, store

    try:
        found = probes.troubles(store.read(paths)) if os.access(paths.private / store.FILE, os.R_OK) else {}
    except XosError as error:
        return [Check("folders", "warn", error.message, "no folder is shown to jobs", error.hint)]
    return [Check("folders", "warn", trouble, f"jobs cannot use {path}", probes.ADVICE) for path, trouble in found.items()]


def _of_sockets() -> list[Check]:
    import asyncio
    import tempfile

    from xtreemos.node.sandbox import host_sockets

    if os.geteuid():  # only root may make an overlay
        return []
    with tempfile.TemporaryDirectory(dir="/run") as empty:
        findings = asyncio.run(host_sockets.survey_of(node_paths(), empty).findings())
    troubles = {place: finding for place, finding in findings.items() if isinstance(finding, str)}
    cure = "remove the cause (`modprobe overlay`, if that module is missing), or mount it below /srv and use `xos folder add`"
    return [
        Check("overlays", "warn", f"{place!r}: {why}", host_sockets.effect_of(place, why), cure) for place, why in troubles.items()
    ]


def _of_logins(paths: NodePaths) -> list[Check]:
    from xtreemos.foundation import userdb
    from xtreemos.foundation.identity import directory_ids
    from xtreemos.foundation.values import console_origin
    from xtreemos.node.people import ssh_doctor

    sources = ["files", directory_ids.RECORDS, *userdb.directories()]
    users, groups = userdb.load_snapshot(str(paths.snapshot)) if os.access(paths.snapshot, os.R_OK) else ([], [])
    numbers = [console_origin.FRONT_UID, *(one["uid"] for one in users if "gid" not in one), *(one["gid"] for one in groups)]
    return [*directory_ids.examine(numbers, sources), *ssh_doctor.examine()]


def _as_node() -> list[Check]:
    config, mistakes = _settings()
    of_node = [row for row in _of_node() if not any(row.detail.startswith(one.detail) for one in mistakes)]
    of_machine = [*_of_machine(config), *_of_logins(node_paths()), *_of_devices(config), *_of_folders(node_paths())]
    return [*_of_link(config), *of_node, *mistakes, *of_machine, *_of_sockets(), run_trial_job()]


def _without_root() -> list[Check]:
    from xtreemos.cli.machine import rootless  # a client lacks its modules

    return rootless.examine() + _of_folders(own_paths())


def _in_container() -> list[Check]:
    """Return the rows for a root that cannot run a full node: those of a personal grid, and those of a client."""
    from xtreemos.node.rootless import life  # a client lacks its modules

    try:
        life.check_system()
        personal = ok(_PERSONAL, "it works here: xos personal up")
    except XosError as error:
        personal = Check(_PERSONAL, "fail", error.message, "no jobs run on this machine", error.hint)
    full = Check("full node", "warn", "root lacks CAP_SYS_ADMIN here, as in a container", "no full node and no lab can run")
    return [personal, full, *doctor_client.examine()]


def _container_summary(checks: Sequence[Check]) -> str:
    failed = ", ".join(dict.fromkeys(check.name for check in checks if check.state == "fail"))
    verdict = f"Fix {failed}." if failed else "This machine can run a personal grid, or be a client."
    return f"{verdict} To see what it lacks for a full node: xos doctor --node"


def _of_gpu_checkpoints() -> list[Check]:
    from xtreemos.node.checkpoint import gpu_self_test
    from xtreemos.node.gpus import lending, probe

    need_node("--gpu-checkpoints")
    if os.geteuid():
        raise PermissionRefused("only root can test the checkpoints of GPUs", "use sudo")
    config = load_node(node_paths())
    return gpu_self_test.run(node_paths(), lending.lent(probe.find_cards().cards, config.gpus))


def _gpu_summary(checks: Sequence[Check]) -> str:
    if failed := {check.name for check in checks if check.state == "fail"}:
        is_of_step = not failed <= {"card", "driver", "tool", "machine"}
        return (
            "The self-test has not passed. To report that, send this output to the maintainers."
            if is_of_step
            else "The self-test could not run."
        )
    return "The self-test has passed, so this node checkpoints jobs with one GPU until its driver changes."


def doctor(json: bool = False, *, as_node: bool = False, user: bool = False, gpu_checkpoints: bool = False) -> int:
    """Check this machine and print the table; return 0 if nothing failed, else 1."""
    if as_node or user:
        need_node("--node" if as_node else "--user")
    user = user or (not as_node and has_own_node())
    is_root = can_run_node() and os.geteuid() == 0
    if gpu_checkpoints:
        checks, summarise = _of_gpu_checkpoints(), _gpu_summary
    elif user:
        checks, summarise = _without_root(), summary
    elif as_node or (can_run_node() and has_node(node_paths().dir)) or (is_root and has_sys_admin()):
        checks, summarise = _as_node(), summary
    elif is_root:
        checks, summarise = _in_container(), _container_summary
    else:
        checks, summarise = doctor_client.examine(), doctor_client.summary
    if json:
        print(json_module.dumps([asdict(check) for check in checks], indent=1))
    else:
        console = Console(file=unfiltered(sys.stdout), highlight=False)
        console.print(table(checks, console.width), soft_wrap=True)
        console.print(Text(summarise(checks)))
    return EXIT_FAILURE if any(check.state == "fail" for check in checks) else 0
