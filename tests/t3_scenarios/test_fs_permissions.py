"""After changes of modes, owners and ACLs, mounts refuse and grant exactly what a local disk does. Long: `make soak CASE=permissions`."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from functools import partial
from typing import NamedTuple

import pytest

from instruments import fsperms
from instruments.fsgrid import FsGrid, wait_for
from instruments.fsperms import Step
from instruments.posix import libc
from instruments.posix.model import CALLERS, OTHER, OWNER, ROOT, Caller, Facts
from instruments.posix.suite import host_facts
from kits.fsgrid import on_mounts
from kits.membermounts import ALICE, BOB, two_nodes
from xtreemos.xtreemfs.model import VolumePolicy

FIRST_SEED, PROGRAM_COUNT = int(os.environ.get("XOS_SIM_FIRST", "1")), int(os.environ.get("XOS_PERMISSION_SEEDS", "8"))

pytestmark = [*on_mounts(timeout_s=300 + 3 * PROGRAM_COUNT), pytest.mark.integrity]


class Mounts(NamedTuple):
    """Two mounts of a volume that is open to all, and the users who work there."""

    grid: FsGrid
    paths: list[str]
    facts: Facts
    callers: tuple[str, ...]


@contextlib.contextmanager
def root_mounts(*, ahead: bool = True) -> Iterator[Mounts]:
    with FsGrid(mounts=2, policy=VolumePolicy(ahead=ahead)) as grid:
        grid.paths[0].chmod(0o777)
        yield Mounts(grid, list(map(str, grid.paths)), host_facts(), CALLERS)


@contextlib.contextmanager
def member_mounts() -> Iterator[Mounts]:
    ids = {OWNER: ALICE.uid, OTHER: BOB.uid}
    facts = Facts({name: Caller(name, uid, uid) for name, uid in (ids | {ROOT: 0}).items()}, ids)
    with two_nodes() as nodes:
        for node in nodes:  # this grid has no list of members, so an ACL can name only users who have acted on the node
            node.mount.ask("home", {"user": BOB.user, "uid": BOB.uid})
        nodes[0].ask("mkvol", name="open", mode=0o777, policy={"ahead": True})
        wait_for((nodes[1].top / "open").exists, "the volume on the second node")
        yield Mounts(nodes[0].grid, [str(node.top / "open") for node in nodes], facts, tuple(ids))


@pytest.mark.parametrize(
    "mounted",
    [
        pytest.param(root_mounts, id="root"),
        pytest.param(member_mounts, id="members"),
        pytest.param(partial(root_mounts, ahead=False), id="synchronous", marks=pytest.mark.soak(case="permissions")),
    ],
)
def test_random_changes_of_permissions_leave_no_stale_refusal_and_no_stale_grant(mounted):
    with mounted() as mounts:
        fsperms.check(mounts.paths, range(FIRST_SEED, FIRST_SEED + PROGRAM_COUNT), mounts.facts, mounts.callers)
        assert [name for name, text in mounts.grid.logs() if "Traceback" in text or "asynchronously are lost" in text] == []


def given_and_taken_back(earlier: int, last: int) -> list[tuple]:
    """All these changes wait in one batch with the file's creation, into which a mount may fold a mode."""
    return [(ROOT, "chown", OTHER, -1), (ROOT, "chmod", earlier), (ROOT, "chown", ROOT, -1), (ROOT, "chmod", last)]


def after_losing_set_ids(mode: int, *change: object) -> list[tuple]:
    """The truncation clears the set-id bits, which a mount reports later."""
    return [(ROOT, "chmod", mode), (OTHER, "truncate", 2), (ROOT, *change)]


STORIES = {
    "opened by chmod": given_and_taken_back(0o444, 0o666),
    "closed by chmod": given_and_taken_back(0o666, 0o600),
    "opened by an ACL": after_losing_set_ids(0o4222, "setacl", "access", "u::rw-,g::rw-,o::rw-"),
    "closed by an ACL": after_losing_set_ids(0o4666, "setacl", "access", "u::rw-,g::---,o::---"),
    "given away": after_losing_set_ids(0o2666, "chown", OWNER, -1),
}


def test_changes_of_a_new_files_permissions_take_effect_in_their_order():
    uses = [("open", "file", os.O_RDWR | os.O_APPEND), ("utimensat", libc.AT_FDCWD, "file", None, 0), ("lstat", "file")]
    differences = {}
    with root_mounts() as mounts:
        for name, changes in STORIES.items():
            steps = [Step(0, ROOT, ("many", ".", 30)), Step(0, ROOT, ("spew", "file", b"text"))]  # a stream has long batches
            steps += [Step(0, who, (call, "file", *args)) for who, call, *args in changes]
            steps += [Step(mount, OTHER, use) for mount in (0, 1) for use in uses]
            if story := fsperms.difference(steps, mounts.paths, mounts.facts):
                differences[name] = story[-2:]
    assert not differences, str(differences)


def test_a_temporary_file_in_another_members_folder_costs_no_later_file():
    work = [("many", ".", 30), ("spew", "temporary", b""), ("unlink", "temporary"), ("spew", "result", b"text")]
    steps = [*(Step(0, OTHER, words) for words in work), Step(1, OWNER, ("slurp", "result")), Step(1, OWNER, ("names", "."))]
    with member_mounts() as mounts:
        story = fsperms.difference(steps, mounts.paths, mounts.facts)
    assert not story, "\n".join(story)
