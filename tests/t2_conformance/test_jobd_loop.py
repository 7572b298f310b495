"""jobd's event loop, in a process of its own because it takes over signals."""

import subprocess
import sys

MONTH = """
import os
from xtreemos.foundation.jobd.loop import READ, Loop
loop, (readable, writable) = Loop(), os.pipe()
os.write(writable, b"x")
loop.register(readable, READ, lambda _events: loop.stop())
loop.call_later(30 * 86400, loop.stop)
loop.run()
"""


def test_a_time_limit_of_a_month_does_not_end_jobd():
    subprocess.run([sys.executable, "-c", MONTH], check=True, timeout=60)


TIME_LIMITS = """
import weakref
from xtreemos.foundation.jobd.loop import SWEEP_COUNT_MIN, Loop
class Job:
    def time_is_up(self): ...
loop, jobs = Loop(), weakref.WeakSet()
loop.call_later(0, loop.stop, lambda: False)
for _ in range(10_000):
    jobs.add(job := Job())
    loop.call_later(7 * 86400, job.time_is_up, lambda: True)
assert len(jobs) <= SWEEP_COUNT_MIN, len(jobs)
loop.run()
"""


def test_the_time_limits_of_ended_jobs_do_not_keep_them_in_memory():
    subprocess.run([sys.executable, "-c", TIME_LIMITS], check=True, timeout=60)
