"""Which file of /tmp wins when a job arrives where one of that name is."""

import stat
import tarfile
from types import SimpleNamespace

import pytest

from xtreemos.node.moves.tmpfiles import OPEN, OWN, replaces


@pytest.mark.parametrize(
    ("headers", "changed_at", "wins"),
    [({OWN: OPEN}, 5.0, True), ({OWN: "1"}, 10.5, True), ({OWN: "1"}, 10.0, False), ({OWN: "1"}, 5.0, False), ({}, 20.0, False)],
)
def test_an_old_copy_never_replaces_what_another_program_has_written_since(headers, changed_at, wins):
    member = tarfile.TarInfo("tmp/x")
    member.pax_headers, member.mtime = headers, changed_at
    assert replaces(member, SimpleNamespace(st_mode=stat.S_IFREG, st_mtime=10.0)) is wins
