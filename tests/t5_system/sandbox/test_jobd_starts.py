"""Starts of jobd that fail, and processes whose numbers were used before."""

import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from types import SimpleNamespace

import pytest

from kits.jobd import JobKit
from xtreemos.errors import RemoteError
from xtreemos.foundation.jobd import job as jobd
from xtreemos.foundation.jobd.model import StartRequest
from xtreemos.foundation.jobd.sandbox import make_fifo


@pytest.fixture(scope="module")
def kit():
    with JobKit(Path(tempfile.mkdtemp(prefix="xosstart")), f"b{os.getpid()}") as it:
        it.folder.chmod(0o755)
        yield it


@pytest.mark.parametrize(
    "stdio", [{}, {"merged": True}, {"stdio": "pty"}, {"stdio": "pty", "stderr_apart": True}, {"stdio": "tasks"}], ids=str
)
def test_a_start_that_fails_says_the_runtimes_own_words(kit, stdio):
    client = kit.client()
    job, bundle = kit.prepare(["true"], terminal=(24, 80) if stdio.get("stdio") == "pty" else None)
    proc = Path(bundle) / "rootfs/proc"
    proc.rmdir()
    proc.touch()
    with pytest.raises(RemoteError, match=r"did not start: .*/proc.*Not a directory \(exit code 1\)$"):
        client.call("start", {"job": job, "bundle": bundle, **stdio})
    assert [row for row in client.call("list") if row["job"] == job] == []
    client.close()


USED_AGAIN = """
import os
from pathlib import Path
from xtreemos.foundation.jobd.loop import Loop

def spawn(script):
    return os.posix_spawn("/bin/sh", ["sh", "-c", script], {})

def again():
    try:
        os.waitid(os.P_PID, first, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        loop.call_later(0.01, again)
    except ChildProcessError:  # it has ended, and nobody asked for it
        Path("/proc/sys/kernel/ns_last_pid").write_text(str(first - 1))
        second = spawn("exit 4")
        loop.on_child(second, lambda status: (print(second == first, os.waitstatus_to_exitcode(status)), loop.stop()))

loop, first = Loop(), spawn("exit 3")
loop.call_later(0, again)
loop.run()
"""
"""A process id comes again after some ten thousand others; a namespace of its own lets the test say when."""


def test_the_end_of_an_earlier_child_is_not_that_of_a_new_one_with_its_number():
    namespace = ["unshare", "--pid", "--fork", "--mount-proc", "--kill-child"]
    answer = subprocess.run([*namespace, sys.executable, "-c", USED_AGAIN], check=True, timeout=20, capture_output=True, text=True)
    assert answer.stdout == "True 4\n", answer.stderr


class Later(SimpleNamespace):
    """Stands for jobd's loop, runtime and groups: keeps what is to be called and does nothing."""

    def __getattr__(self, name):
        return lambda *args, **_: self.calls.append((name, *args)) or SimpleNamespace(join_folders=())

    def last(self, name):
        return next(call for call in reversed(self.calls) if call[0] == name)


def test_a_start_without_end_is_given_up_by_killing_what_is_still_there(tmp_path, monkeypatch):
    """The runtime had ended long ago: its number is somebody else's by then."""
    runtime, container, killed = 1111, 2222, []
    monkeypatch.setattr(jobd.os, "kill", lambda *args: killed.append(args))
    make_fifo(tmp_path / "fifo", 0)
    (tmp_path / "pid").write_text(str(container))
    fake = Later(calls=[], spawn=lambda *_, is_new: runtime)
    request = StartRequest.from_params({"job": "j.1", "bundle": f"{tmp_path}/bundle", "stdio": "pipes"})
    job = jobd.Job(fake, fake, fake, fake, fake, request, print)
    job.start([], print)
    fake.last("call_later")[2]()
    assert not killed, "the machine may have stood still, so a grace period follows the timeout"
    give_up = fake.last("call_later")[2]
    give_up()
    fake.last("on_child")[2](0)  # the runtime says that the container runs, but its init says nothing
    give_up()
    assert killed == [(runtime, signal.SIGKILL), (container, signal.SIGKILL)]
    job.forget()


NUMBER_AGAIN = """
import os
from xtreemos.foundation.jobd.loop import GONE, Loop

def ended(fd):
    def ready(events):
        loop.unregister(fd)
        loop.unregister(pipes[1 - pipes.index(fd)])
        os.close(pipes[1 - pipes.index(fd)])
        fresh, writer = os.pipe()  # its number is that of the other one, which has ended in this very round too
        assert fresh in pipes
        loop.register(fresh, 0, lambda events: print("an end that is not its own", events & GONE))
        loop.call_later(0.05, loop.stop)
    return ready

loop, pipes = Loop(), []
for _ in range(2):
    reader, writer = os.pipe()
    os.close(writer)
    pipes.append(reader)
for fd in pipes:
    loop.register(fd, 0, ended(fd))
loop.run()
"""


def test_an_event_of_a_closed_descriptor_is_not_given_to_the_next_with_its_number():
    """A job's terminal that was taken for hung up heard no key any more."""
    answer = subprocess.run([sys.executable, "-c", NUMBER_AGAIN], check=True, timeout=20, capture_output=True, text=True)
    assert (answer.stdout, answer.stderr) == ("", "")
