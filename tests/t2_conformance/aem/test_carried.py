"""What jobd makes of a carrier that it finds in the middle of a step."""

from __future__ import annotations

import os

from xtreemos.foundation.jobd.carried import Carried, Stream
from xtreemos.foundation.jobd.model import STDIN, STDOUT, Saved


class Interrupted:
    """Has written six bytes of input, and notes that only when it is waited for."""

    def add(self, load):
        self.load = load
        load._put(STDIN, Stream(end=6, staged=6, is_staging=True))
        os.write(load._fds[STDIN], b"1\n2\n3\n")
        return 1

    def settle(self, _number):
        self.load._put(STDIN, Stream(base=6, end=6, staged=6))

    def look(self, _number): ...
    def forget(self, _number): ...


def test_input_that_was_written_but_not_yet_noted_counts_as_read_as_far_as_the_job_has_read_it():
    (stdin, given), (taken, stdout) = os.pipe(), os.pipe()
    carried = Carried(None, Interrupted(), {STDIN: given, STDOUT: taken}, Saved(), lambda: None)
    try:
        assert os.read(stdin, 2) == b"1\n"
        assert carried.read_by_job() is None
        carried.ended()
        assert carried.read_by_job() == 2
    finally:
        carried.release()
        os.close(stdin)
        os.close(stdout)
