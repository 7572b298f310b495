"""A node's daemon is started again: what `xos status` says meanwhile, and that the old one does not hold up the new one."""

import asyncio
import subprocess
import sys
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from xtreemos.cli.common import context
from xtreemos.cli.machine import node
from xtreemos.foundation.paths import NodePaths
from xtreemos.node.admin import Admin
from xtreemos.node.config import NodeConfig, save_node
from xtreemos.node.network.firewall import JobFirewall


@pytest.mark.parametrize("grows", [True, False])
def test_vos_that_are_not_open_yet_are_shown(monkeypatch, capsys, tmp_path, grows):
    config = NodeConfig(name="n1", address="10.0.0.1", core=True, vos=["demo", "physics"])
    jobs = SimpleNamespace(running_count=0, free=1, life="1@2")
    paths = NodePaths(tmp_path)
    daemon = MagicMock(config=config, vos={}, unserved={}, opened=asyncio.Event(), paths=paths)
    features = MagicMock(jobs=jobs, guard=JobFirewall("n1", None, MagicMock()), policy=SimpleNamespace(report=lambda **_who: ("", [])))
    features.reconciler.stuck, features.reconciler.trouble = list, ""
    features.core.fabric_store = None
    features.quorum.grows, features.core.fabric_disk, features.scratch.trouble, features.moving.doubt = grows, None, "", ""
    features.lending.status, features.consoles.trouble = dict, ""
    features.maintenance.begins_at, features.health_script.trouble = 0, ""
    save_node(paths, config)
    monkeypatch.setattr("xtreemos.node.admin.servers.services", lambda *_words: [])
    monkeypatch.setattr(context, "node_status", lambda: Admin(daemon, features, None)._status(MagicMock()))
    node.status()
    said = capsys.readouterr().out.splitlines()[1:]
    assert said[:2] == ["VO demo: is being opened", "VO physics: is being opened"]
    assert [line.split(":")[0] for line in said[2:]] == ["the grid grows to three core nodes"] * grows


def test_a_command_waits_for_a_daemon_that_is_started_again(monkeypatch, tmp_path):
    tries = []

    async def connect(socket):
        tries.append(socket)
        if len(tries) < 3:
            raise context.Unreachable("nobody listens")
        return MagicMock(call=answer)

    async def answer(*_words, **_more):
        return "up"

    monkeypatch.setattr("xtreemos.fabric.rpc.connect_unix", connect)
    monkeypatch.setattr("xtreemos.node.supervisor.supervise.read_pids", lambda _run: {"supervise": {}} if tries else {})
    assert asyncio.run(context.node_status()) == "up"
    monkeypatch.setattr("xtreemos.node.supervisor.supervise.read_pids", lambda _run: {})
    tries.clear()
    with pytest.raises(context.Unreachable, match="no node is up"):
        asyncio.run(context.node_status())


def test_a_daemon_ends_though_a_file_system_does_not_answer_it(tmp_path):
    script = """
import asyncio, time
from xtreemos.node import xosd

class Daemon:
    def __init__(self, _folder): ...
    async def main(self):
        self.look = asyncio.create_task(asyncio.to_thread(time.sleep, 600))
        await asyncio.sleep(0.1)
        return 3

xosd.Xosd, xosd.load_roles = Daemon, lambda: None
xosd.main()
"""
    done = subprocess.run([sys.executable, "-c", script, "--dir", str(tmp_path)], check=False, timeout=60)
    assert done.returncode == 3
