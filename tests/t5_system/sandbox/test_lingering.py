"""A job sends sockets whose close waits to every socket that it can reach."""

from __future__ import annotations

import subprocess
from itertools import takewhile
from pathlib import Path

from kits import lingering

DOOR = "import socket; s = socket.socket(socket.AF_UNIX); s.connect('/run/xos/app/door.sock'); print(s.recv(4).decode())"


def test_a_jobs_lingering_sockets_stall_no_daemon(grid):
    grid.home("n1", "lingering.py").write_text(Path(lingering.__file__).read_text())
    daemons = {name: grid.pid("n2", name) for name in ("xosd", "jobd", "userdb")}
    script = f'python3 -c "{DOOR}" >/dev/null; exec python3 lingering.py $(find /run/ -type s)'  # the door is open by then
    argv = grid.inside("n1", "xos", "run", "--node", "n2", "--", "sh", "-c", script, user="alice")
    with subprocess.Popen(argv, env=grid.env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as job:
        reached = {Path(line.strip()).name for line in takewhile(lambda line: line != "sent\n", job.stdout)}
        assert reached >= {"door.sock", "events.sock", "ghost.sock", "org.xtreemos.vo"}
        said = grid.out(f"""r -- sh -c "xos event here && id -un && python3 -c \\"{DOOR}\\"" """, user="bob", timeout_s=30)
        assert said.split() == ["bob", "INFO"]
    assert daemons == {name: grid.pid("n2", name) for name in daemons}
    assert all(daemons.values())
    grid.home("n1", "lingering.py").unlink()
