"""The binds of containers."""

from __future__ import annotations

from xtreemos.foundation.sandbox import Bind, SandboxSpec, SystemTree
from xtreemos.node.jobs.containers import ADDED, BINDS, with_containers


def test_containers_get_the_jobs_folders_and_the_users_binds_but_not_those_of_a_parent():
    env = ((BINDS, "/of-parent,/home/a/x:/data:ro"), (ADDED, "/of-parent"))
    work = tuple(Bind("/source", place) for place in ("/xos", "/apps", "/data", "/tmp", "/run/xos/app", "/etc/hosts", "/home/a"))
    sandbox = SandboxSpec(5, 5, "n1", ("true",), env, "/home/a", "/", "/f", "/i", "", SystemTree((), ()), work=work)
    assert dict(with_containers(sandbox).env) == {BINDS: "/apps,/xos,/home/a/x:/data:ro", ADDED: "/apps,/xos"}
