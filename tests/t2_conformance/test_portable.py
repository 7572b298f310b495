"""The system calls behave alike in a Python that has them and in one that lacks them."""

import subprocess
import sys

import pytest

from kits.lacking import REMOVE

SCRIPT = """
import fcntl, os, select, subprocess
from xtreemos.foundation import portable

print(hasattr(os, "pidfd_open"))
memory = portable.memfd_create("test", portable.MFD_CLOEXEC | portable.MFD_ALLOW_SEALING)
fcntl.fcntl(memory, portable.F_ADD_SEALS, portable.F_SEAL_WRITE)
print(os.get_inheritable(memory), fcntl.fcntl(memory, portable.F_GET_SEALS) & portable.F_SEAL_WRITE)
child = subprocess.Popen(["cat"], stdin=subprocess.PIPE)
pidfd = portable.pidfd_open(child.pid)
print(os.path.sameopenfile(portable.pidfd_getfd(pidfd, 0), child.stdin.fileno()))
portable.pidfd_send_signal(pidfd, 15)
print(select.select([pidfd], [], [], 30)[0] == [pidfd], child.wait())
try:
    portable.pidfd_send_signal(pidfd, 15)
except ProcessLookupError:
    print("gone")
"""


@pytest.mark.parametrize("lacks", [False, True])
def test_memory_files_and_process_descriptors_work(lacks):
    done = subprocess.run([sys.executable, "-c", (REMOVE if lacks else "") + SCRIPT], capture_output=True, text=True, check=False)
    has_them, *results = done.stdout.split() or [""]
    assert results == ["False", "8", "True", "True", "-15", "gone"], done.stderr
    assert not lacks or has_them == "False"
