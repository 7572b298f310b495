"""On which nodes the jobs that transfer files may run, if the VO has encrypted volumes."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from xtreemos.aem.agent.runs.submission.filework import FileWork
from xtreemos.aem.definition.model import JobDefinition
from xtreemos.aem.discovery import registry as registry_module
from xtreemos.aem.discovery.nodes import NoNode
from xtreemos.errors import Unreachable
from xtreemos.foundation import query
from xtreemos.transfer import launch
from xtreemos.xtreemfs.errors import NoFilesHere

NODES = ("core1", "head1", "head2", "here", "lender")
ANY = set(NODES)
HOME = {"name": "home-alice", "owner": "alice", "site": "core"}
PLAIN = {"name": "plain", "owner": "bob", "site": "core"}


def sealed(name, owner="bob", site="core"):
    return {"name": name, "owner": owner, "site": site, "encrypted": True}


def allowed(rows, *volumes, standing="", here="", down=(), oldest="0.4", encrypts_homes=False, is_job=False, **options):
    """Return the nodes that the query of a transfer in these volumes admits. "" stands for all volumes."""

    def giving(value):
        return lambda: asyncio.sleep(0, value)

    async def call(node, *_more):
        assert node != "lender", "only trusted nodes say which volumes are encrypted"
        if node in down:
            raise Unreachable("down")
        return rows

    registry = SimpleNamespace(
        site="a",
        oldest_release=oldest,
        standing_on=giving(standing),
        encrypts_homes=giving(encrypts_homes),
        core_nodes=giving(["core1"]),
        heads=giving({"core": ["core1"], "a": ["head1"], "b": ["head2"]}),
    )
    words = launch.command(["true"], vo="demo", paths=[f"/xos/demo/{name}" for name in volumes])
    job = JobDefinition(argv=["true"], env=[word.removeprefix("--env=") for word in words if word.startswith("--env=")], **options)
    work = FileWork("alice", SimpleNamespace(call=call), registry, here, is_job=is_job)
    job = asyncio.run(work.resolved(job))
    assert asyncio.run(work.resolved(job)) == job
    return {node for node in NODES if query.parse(job.where).matches({"node": node})}


@pytest.mark.parametrize(
    ("rows", "volume", "nodes"),
    [
        ([HOME, PLAIN, sealed("x")], "plain/file", ANY),
        ([HOME, sealed("x")], "x/file", {"core1"}),
        ([HOME, sealed("x", site="b")], "x", {"core1", "head2"}),
        ([sealed("home-alice", "alice", "a"), sealed("x", site="b")], "x", {"core1"}),
        ([sealed("home-alice", "alice"), PLAIN], "plain", {"core1"}),
        ([HOME, PLAIN, sealed("own", "alice")], "plain", {"core1"}),
        ([HOME, sealed("x")], "", {"core1"}),
        ([HOME, sealed("home-bob"), sealed("checkpoints-bob")], "", ANY),
        ([HOME], "just-made", {"core1"}),
    ],
)
def test_a_transfer_that_could_open_an_encrypted_volume_runs_where_its_keys_are(rows, volume, nodes):
    assert allowed(rows, volume) == nodes
    assert allowed(rows, volume, here="here") == nodes | {"here"}


def test_the_user_may_name_any_node_but_does_not_name_one_by_its_size():
    rows = [HOME, sealed("x")]
    assert allowed(rows, "x", node="lender") == ANY
    assert allowed(rows, "x", standing="(release>=0.4) and (owner==clinic or node==lender)") == ANY
    for standing in ("release>=0.4", "owner==clinic or cpus>4", "not site==b", "tag==safe"):
        assert allowed(rows, "x", standing=standing) == {"core1"}


def test_a_site_without_its_core_still_transfers_and_silence_counts_as_encrypted():
    assert allowed([sealed("home-alice", "alice", "a")], down=["core1"]) == {"core1", "head1"}
    assert allowed([HOME], down=["core1"]) == ANY
    assert allowed([HOME], down=NODES) == {"core1"}
    assert allowed([HOME], here="here", is_job=True) == {"core1", "here"}
    assert allowed([HOME], down=NODES, oldest="") == ANY, "such a VO has no encrypted volume"


def test_a_home_that_the_transfer_creates_follows_the_default_of_the_vo():
    assert allowed([PLAIN], encrypts_homes=True) == {"core1"}
    assert allowed([PLAIN]) == ANY


def in_a_core(heads, call, here=""):
    """Return a function that gives the query of a transfer in the home, in a VO that may have encrypted volumes."""
    registry = SimpleNamespace(site="core", oldest_release="0.4", standing_on=lambda: asyncio.sleep(0, ""), heads=heads)
    work = FileWork("alice", SimpleNamespace(call=call), registry, here)

    async def where():
        return (await asyncio.wait_for(work.resolved(JobDefinition(argv=["true"], env=["XOS_FILE_WORK="])), 3)).where

    return where


def test_a_plain_transfer_waits_neither_for_a_silent_core_node_nor_for_the_registry(monkeypatch):
    monkeypatch.setattr(registry_module, "FRESH_S", -1.0)
    answers = [{"core": ["silent", "core2"]}]

    async def heads():
        if not answers:
            raise Unreachable("the registry has no majority")
        return answers.pop()

    async def call(node, *_more):
        return await asyncio.Future() if node == "silent" else [HOME]

    async def twice(where):
        return [await where(), await where()]

    assert asyncio.run(twice(in_a_core(heads, call))) == [None, None]


def test_only_the_core_nodes_can_say_that_a_grid_has_no_volumes():
    async def unknown():
        raise Unreachable("down")

    async def call(*_more):
        raise NoFilesHere("no files of the grid")

    assert asyncio.run(in_a_core(lambda: asyncio.sleep(0, {"core": ["core1"]}), call, "box_alice")()) is None
    with pytest.raises(NoNode):
        asyncio.run(in_a_core(unknown, call, "box_alice")())
