"""A member who takes all the locks or open files that a mount gives leaves some for other members."""

import contextlib

import pytest

from instruments.fsgrid import wait_for
from kits.fsgrid import on_mounts
from kits.membermounts import BOB, Groups, two_nodes

pytestmark = on_mounts(timeout_s=300)

GREEDY = """
import errno, fcntl, itertools, os, resource, sys
resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
fd = os.open("held", os.O_RDWR | os.O_CREAT)
try:
    for count in itertools.count():
        fcntl.lockf(fd, fcntl.LOCK_EX, 1, 2 * count) if sys.argv[1] == "locks" else os.open("held", os.O_RDONLY)
except OSError as error:
    print(errno.errorcode[error.errno], count)
input()
"""


@pytest.mark.parametrize("table", ["locks", pytest.param("files", marks=pytest.mark.soak(case="slow-tests"))])
def test_a_greedy_member_gets_nine_tenths_and_the_error_while_another_member_works(table):
    with two_nodes() as (here, _there), contextlib.closing(Groups()) as groups:
        here.mount.ask("home", {"user": BOB.user, "uid": BOB.uid})
        error, held = "EMFILE", 0
        while error == "EMFILE":
            error, count = (
                groups.start(here.home, "/usr/bin/python3", "-uc", GREEDY, table, job="greedy.1").stdout.readline().split()
            )
            held += int(count)
        assert (error, held) == (("ENOLCK", 14_746) if table == "locks" else ("ENFILE", pytest.approx(117_000, abs=200)))
        work = "echo works >file; flock file cat file"
        assert groups.sh(here.top / "home-bob", work, whose=BOB) == "works\n"
        groups.kill("greedy.1")
        wait_for(lambda: here.mount.ask("fs.status")["open_files"] < 10, "the releases", timeout_s=120)
        assert groups.sh(here.home, work) == "works\n"
