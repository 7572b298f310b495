"""`python -m xtreemos.node.xosd --dir DIR`: the daemon of one node. It runs the components that `features` lists.

It may be killed or upgraded at any time: jobs live under jobd, what was accepted is in the store, what is true of the VO is in the
fabric; everything here is built again from those three.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import os
import signal
import sys
from pathlib import Path

from xtreemos.errors import XosError
from xtreemos.foundation.daemon import run_daemon
from xtreemos.foundation.paths import NodePaths
from xtreemos.node import repairs, spares
from xtreemos.node.config import carries, load_node
from xtreemos.node.context import Node
from xtreemos.node.daemons import refresh_services
from xtreemos.node.features import Features
from xtreemos.node.membership import vo_purge
from xtreemos.node.vo.runtime import VoRuntime
from xtreemos.vo.records.grid_file import VoEntry

log = logging.getLogger("xtreemos.node.xosd")


class Xosd:
    """The daemon. `main` runs until it is told to end."""

    def __init__(self, directory: Path) -> None:
        vo_purge.finish_marked(NodePaths(directory))  # blocks; nothing else runs yet
        repairs.repair_databases(NodePaths(directory))
        self._node = Node(NodePaths(directory), refresh_services)
        features = Features
        if self._node.config.rootless:
            from xtreemos.node.rootless_features import RootlessFeatures  # a full node needs none of its modules

            features = RootlessFeatures
        self._features = features(self._node, self.open_vo)

    async def main(self) -> int:
        """Serve until a signal arrives, a component asks for a restart, or a task fails."""
        node, loop = self._node, asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, node.stopping.set)
        await self._start()
        log.info("node %s serves %s", node.config.name, ", ".join(node.vos) or "no VO yet")
        node.spawn(repairs.watch(node.paths), "spare copies")
        await node.stopping.wait()
        for component in self._features.components:
            component.close()
        await node.close()
        return 0

    async def _start(self) -> None:
        node, features = self._node, self._features
        for component in features.components:
            await component.startup()
        await self._open_vos()
        await node.listen(features.methods(), features.protocols())
        for component in features.components:
            node.spawn(component.run(), component.label)
        for component in features.components:
            await component.finish_startup()
        node.opened.set()

    async def _open_vos(self) -> None:
        node = self._node
        for vo in node.config.vos:
            try:
                await self.open_vo(node.entry_of(vo))
            except XosError as error:  # the others are served
                node.unserved[vo] = error
                log.error("VO %s is not served: %s", vo, error.line())  # noqa: TRY400  # the line says it; a traceback says no more

    async def open_vo(self, entry: VoEntry) -> None:
        """Serve a VO from now on.

        Raises:
            BadKeyFile: its keys on this node cannot be used; nothing else has changed.
        """
        node = self._node
        core = carries(node.paths, node.config, entry.vo)
        runtime = await VoRuntime.open(node=node.config.name, entry=entry, folder=node.vo_folder(entry.vo), core=core)
        if runtime.is_head:
            _load_head_role()
        node.vos[entry.vo] = runtime
        node.unserved.pop(entry.vo, None)
        for component in self._features.components:
            await component.serve_vo(runtime)


def _load_head_role() -> None:
    from xtreemos.node import head_modules  # noqa: F401


def _directory() -> Path:
    parser = argparse.ArgumentParser(prog="xosd")
    parser.add_argument("--dir", type=Path, required=True)
    return Path(parser.parse_args().dir)


def load_roles() -> None:
    """Import what a core node needs besides. A successor does so while its predecessor still serves."""
    if load_node(NodePaths(_directory())).core:
        _load_head_role()


def main() -> int:
    """Entry point of the process."""
    directory = _directory()
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s: %(message)s", stream=sys.stderr)

    async def run() -> int:
        os._exit(await Xosd(directory).main())  # else threads would be waited for that look into a file system whose server is away

    try:
        for line in repairs.repair_files(NodePaths(directory), spares.Moment.RESTART):
            log.warning("%s", line)
        load_roles()
        return run_daemon(run())
    except XosError as error:
        log.critical("%s", error.line())
        return error.exit_code


if __name__ == "__main__":
    sys.exit(main())
