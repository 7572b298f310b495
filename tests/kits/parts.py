"""For tests of parallel jobs that move or are saved: a program whose parts count to each other in a ring, and check each byte."""

from __future__ import annotations

from kits.grid import Grid
from kits.moves import run

RING = r"""
import os, socket, struct, threading, time
own, count = int(os.environ["XOS_PART"]), int(os.environ["XOS_PARTS"])
server = socket.create_server(("", 5000))
while (out := socket.socket()).connect_ex((f"p{(own + 1) % count}", 5000)):
    time.sleep(0.05)
heard = server.accept()[0].makefile("rb")

def block(number):
    return struct.pack("!Q", number) * 1024

def send():
    number = 0
    while number % 16 or not os.path.exists("end"):
        out.sendall(block(number))
        number += 1
        time.sleep(0.002)
    out.sendall(b"end")
    out.shutdown(socket.SHUT_WR)

(sender := threading.Thread(target=send, daemon=True)).start()
number = 0
while (data := heard.read(8192)) == block(number):
    if (number := number + 1) == 16:
        with open(f"up{own}", "w") as file:
            file.write(os.environ["XOS_JOB"])
if data == b"end":
    sender.join()
is_whole = data == b"end" and number >= 16  # a ring that begins anew finds the file `end`, and stops at 0
os.write(1, f"{socket.gethostname()}:{'whole' if is_whole else 'broken'}\n".encode())
"""
PRELUDE = r"""
cat >program.py
begin() { xos run -n --nodes $1 $3 --each -- sh -c "$2 exec python3 program.py" >out 2>err & ghost=$!; }
wait_for() { for name; do until [ -s $name ]; do kill -0 $ghost; sleep 0.05; done; done; }
ring() { begin "$@"; wait_for $(seq -f up%g 0 $(($1 - 1))); job=$(cat up0); }
finish() { touch end; wait $ghost || echo code $?; echo $(sort out) $(cat err); }
where() { xos ps | grep "^$job" | sed 's/.*   (//; s/)$//'; }
listed() { until [ "$(where)" = "$1" ]; do kill -0 $ghost; sleep 0.05; done; }
"""


def with_parts(grid: Grid, script: str, program: str = RING) -> list[str]:
    """Run a script that has the functions above, and `program` as its program.py; return the lines that it printed."""
    return run(grid, PRELUDE + script, stdin=program.encode()).splitlines()
