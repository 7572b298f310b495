"""`python -m xtreemos.node.slurm.pilot FOLDER KEY`: the batch job. It runs a node without root on a local disk, until that ends."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Final

import msgspec

from xtreemos.errors import XosError
from xtreemos.fabric import gateway
from xtreemos.foundation.gpus import VISIBLE
from xtreemos.foundation.paths import NodePaths
from xtreemos.foundation.util.atomic_files import write_atomically
from xtreemos.names import pilot_label
from xtreemos.node.folders import store as folders
from xtreemos.node.gpus import probe
from xtreemos.node.pools.supply import Report
from xtreemos.node.rootless import life
from xtreemos.node.rootless_config import Cluster, Role
from xtreemos.node.slurm import cards, joining
from xtreemos.node.slurm.commands import Slurm
from xtreemos.node.slurm.exchange import Exchange, end_mark
from xtreemos.node.slurm.forwarding import find_way
from xtreemos.node.slurm.model import LIMIT_S_MAX, SlurmError
from xtreemos.vo.pki.tokens import parse_token

log = logging.getLogger("xtreemos.node.slurm.pilot")

LOOK_S: Final = 0.25
LOG_BYTES: Final = 4096


def _ends_at(cluster: Cluster, job: str) -> int:
    """Slurm before 23.02 tells the end only when it is asked."""
    now_at, told = int(time.time()), os.environ.get("SLURM_JOB_END_TIME")
    return min(now_at + LIMIT_S_MAX, int(told)) if told else now_at + Slurm(cluster.programs).left_s(job)


def _allotted(cluster: Cluster) -> Cluster:
    """The machines of a partition may differ from the one that Slurm named at the join."""
    cpus = int(os.environ.get("SLURM_CPUS_ON_NODE", cluster.shape.cpus))
    megabytes = int(os.environ.get("SLURM_MEM_PER_NODE", "0")) or cpus * int(os.environ.get("SLURM_MEM_PER_CPU", "0"))
    shape = msgspec.structs.replace(cluster.shape, cpus=cpus, memory_bytes=megabytes << 20 or cluster.shape.memory_bytes)
    return msgspec.structs.replace(cluster, shape=shape)


def _cards() -> dict[str, int]:
    if not os.environ.get("SLURM_JOB_GPUS"):
        return {}
    found = cards.allotted(os.environ, nvml := probe.ask_nvml())
    log.info("the pilot lends these GPUs: %s", ", ".join(found) or f"none; {nvml.trouble or f'{VISIBLE} names no whole card'}")
    return found


def _join(paths: NodePaths, exchange: Exchange, key: str) -> None:
    if (order := exchange.order(key)) is None:
        raise SlurmError(f"{exchange.folder} has no order for this pilot", "it was withdrawn, or the home is not shared")
    exchange.report(key, Report(phase="starting"))
    job = os.environ["SLURM_JOB_ID"]
    role = Role(cluster=_allotted(order.cluster), pilot=key, ends_at=_ends_at(order.cluster, job), cards=_cards())
    if (way := asyncio.run(find_way(parse_token(order.token).endpoints, exchange.door()))) is not None:
        write_atomically(paths.dir / "gateway", msgspec.json.encode(way))
        os.environ[gateway.VARIABLE] = str(paths.dir / "gateway")
    log.info("the grid is reached %s", "directly" if way is None else f"through {way.host}:{way.port}")
    joining.enrol(paths, order.token, pilot_label(order.cluster.label, job), role)
    with folders.editing(paths) as shown:
        shown.update((one.path, one) for one in order.folders)


def _serve(paths: NodePaths) -> None:
    mark = end_mark(paths)
    with life.foreground(paths) as supervisor:
        while not mark.exists() and supervisor.poll() is None:
            with contextlib.suppress(subprocess.TimeoutExpired):
                supervisor.wait(LOOK_S)
        log.info("the pilot ends: %s", mark.read_text() if mark.exists() else "its supervisor has ended")
        mark.touch()


def main(folder: str, key: str) -> int:
    """Entry point of the process."""
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    exchange, trouble = Exchange(folder), ""
    paths = NodePaths(Path(tempfile.mkdtemp(prefix="xos-", dir="/tmp")))  # TMPDIR may be shared, or too long for sockets
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, lambda _number, _frame: end_mark(paths).write_text("Slurm has signalled it"))
    try:
        _join(paths, exchange, key)
        _serve(paths)
        life.keep_output(paths)  # for the login node to serve
    except (XosError, OSError) as error:
        trouble = str(error)[:300]
        log.critical("%s", error.line() if isinstance(error, XosError) else error)
    for path in sorted(paths.log.glob("*.log")):  # the local disk is gone with the allocation
        log.info("the end of %s:\n%s", path.name, path.read_bytes()[-LOG_BYTES:].decode(errors="replace"))
    life.down(paths)  # if this raises, jobs may live, and the login node waits for Slurm's word
    exchange.report(key, Report(phase="ended", trouble=trouble))
    shutil.rmtree(paths.dir)
    return int(bool(trouble))


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
