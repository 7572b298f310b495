"""Jobs beside the sockets and FIFOs of a node's owner."""

import shlex

import pytest

from kits.grid import until
from kits.moves import run

pytestmark = pytest.mark.root

FOLDERS = "/var/lib/owners /var/cache/owners /etc/owners"
SERVE = """
import os, signal, socket, sys
os.umask(0)
for folder in sys.argv[1:]:
    os.mkdir(folder, 0o755)
    with open(f"{folder}/data", "w") as file:
        file.write("data")
    held.append(socket.create_server(f"{folder}/socket", family=socket.AF_UNIX, backlog=1000))
    if folder.startswith("/var"):
        os.mkfifo(f"{folder}/fifo")
        os.open(f"{folder}/fifo", os.O_RDWR)
if child := os.fork():
    print(child)
else:
    os.setsid()
    os.closerange(0, 3)
    signal.pause()
"""
CROWD = """
import os, socket
os.mkdir("/etc/crowd")
open("/etc/crowd/data", "w").close()
held = [socket.create_server(f"/etc/crowd/{number}", family=socket.AF_UNIX) for number in range(300)]
"""
TRY = """
import contextlib, os, socket, sys
for folder in sys.argv[1:]:
    print(open(f"{folder}/data").read())
    if not socket.socket(socket.AF_UNIX).connect_ex(f"{folder}/socket"):
        print("socket")
    with contextlib.suppress(OSError):
        os.open(f"{folder}/fifo", os.O_WRONLY | os.O_NONBLOCK)
        print("fifo")
"""
TRIES = f"/usr/bin/python3 -c {shlex.quote(TRY)}"
HOLD = """
import mmap, os, time
file = open("/var/lib/owners/data")
mapped = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
print(os.environ["XOS_JOB"], file=open("job", "w"), flush=True)
while not os.path.exists("go"):
    time.sleep(0.05)
print(file.read(), mapped[:].decode())
"""


@pytest.fixture(scope="module")
def served(grid):
    """The owner of n1 has started a service, another has more sockets than there are masks, and the node has noticed both."""
    pid = int(grid.out(f"/usr/bin/python3 -c {shlex.quote(CROWD + SERVE)} {FOLDERS}", user=None))
    try:
        is_masked = "test -c /etc/owners/socket -a ! -e /etc/crowd/data"
        until(lambda: grid.sh(f"xos run --node n1 -- {is_masked}").returncode == 0, "the masks", 30)
        yield grid
    finally:
        grid.out(f"kill {pid}; rm -r {FOLDERS} /etc/crowd", user=None)


@pytest.mark.guard
def test_a_job_reads_the_owners_data_and_reaches_no_socket_or_fifo_beside_it(served):
    assert served.out(f"{TRIES} {FOLDERS}").split() == ["data", "socket", "fifo"] * 2 + ["data", "socket"], "outside a sandbox"
    assert served.out(f"xos run --node n1 -- {TRIES} {FOLDERS}").split() == ["data"] * 3


@pytest.mark.guard
def test_a_folder_with_too_many_sockets_is_empty_for_jobs(served):
    assert len(served.out("ls /etc/crowd").split()) == 301, "outside a sandbox"
    assert served.out("xos run --node n1 -- ls /etc/crowd") == ""


def test_a_job_with_masks_and_with_open_package_data_is_saved_and_restored(served):
    script = f"""
        xos sub --node n1 -- /usr/bin/python3 -c {shlex.quote(HOLD)} >/dev/null; job=$(job_of)
        saved=$(xos checkpoint $job); touch go; xos wait $job
        again=$(xos restart --node n1 $saved); xos wait $again; xos logs $again 2>&1 | grep -v 'resumes from'
        xos checkpoint --remove $saved >&2
    """
    assert run(served, script) == "data data\n"
