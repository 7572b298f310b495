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
