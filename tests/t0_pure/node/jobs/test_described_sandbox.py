"""The node's findings about its machine reach the bundle of a job."""

import pytest

from xtreemos.aem.jobspec import JobSpec
from xtreemos.foundation.paths import NodePaths
from xtreemos.foundation.sandbox import SystemTree, bundle_config
from xtreemos.node.jobs.hooks import Start
from xtreemos.node.jobs.running import Running
from xtreemos.node.jobs.sandbox import Sandboxes


@pytest.fixture(autouse=True)
def _without_compiled_init(monkeypatch):
    monkeypatch.setattr("xtreemos.node.jobs.sandbox.native", lambda name: f"/native/{name}")


def bundle(folder, **options):
    paths = NodePaths(folder)
    paths.private.mkdir()
    sandboxes = Sandboxes(paths, "n1", lambda user, _vo: user)
    sandboxes.screen(SystemTree(("/opt", "/var/lib", "/var/cache"), (), empty="/run/empty"), ("/opt/db/socket",))
    spec = JobSpec(job="j" + "a" * 12, vo="demo", user="alice", argv=["true"], **options)
    running = Running(spec.job, 1, "alice", "demo", "", "", False, False, False, 0.0)
    start = Start(spec, running, uid=1000, folder=folder / "job")
    return bundle_config(sandboxes.describe(start, groups=(), cgroup="/job", stdio_fds=False, serves_tasks=False))


def test_service_data_is_an_overlay_and_other_sockets_are_masked(tmp_path):
    config = bundle(tmp_path)
    assert [one["destination"] for one in config["mounts"] if one["type"] == "overlay"] == ["/var/lib", "/var/cache"]
    assert "/opt/db/socket" in config["linux"]["maskedPaths"]


def test_dev_shm_is_as_large_as_the_jobs_memory(tmp_path):
    [shm] = [one for one in bundle(tmp_path, memory_bytes=500 << 30)["mounts"] if one["destination"] == "/dev/shm"]
    assert f"size={500 << 30}" in shm["options"]
