"""A user's jobs and logins reach each other's ports by address, and other members do not."""

from __future__ import annotations

import pytest

SERVER = """
import os, socket, sys
with socket.socket(type=socket.SOCK_DGRAM) as probe:  # how programs find the address that they announce; it sends nothing
    probe.connect((sys.argv[2], 9))
    address = probe.getsockname()[0]
with socket.create_server(("", 0)) as public, socket.create_server(("127.0.0.1", 0)) as private:
    with open(sys.argv[1] + ".new", "w") as file:
        print(address, public.getsockname()[1], private.getsockname()[1], file=file)
    os.rename(file.name, sys.argv[1])
    while True:
        with public.accept()[0] as client:
            client.sendall(sys.argv[1].encode() + b":%d" % len(client.makefile("rb").read()))
"""
CLIENT = """
import socket, sys
for target in sys.argv[1:]:
    host, port = target.split(":")
    try:
        with socket.create_connection((host, int(port)), 30) as sock:
            sock.sendall(bytes(300_000))
            sock.shutdown(socket.SHUT_WR)
            print(sock.makefile().read() or "closed")
    except TimeoutError:
        print("timeout")
    except OSError:
        print("closed")
"""
SERVERS = {
    "detached": "xos sub --node n2 --",
    "foreground": "xos run --node n1 --",
    "login": "",
    "ssh": "ssh -F config n2 cd ports \\;",
    "scoped": "xos sub --node n2 --files home:rw --",
}


@pytest.fixture(scope="module")
def ports(grid):
    """Alice's servers: their public and private addresses, by name."""
    grid.out("mkdir -p ports; cat > ports/server.py", stdin=SERVER.encode())
    script = f"""
        cd ports; xos ssh-config >config; neighbour=$(ip -4 route show default | awk '{{print $3}}')
        {"".join(f"{how} python3 server.py {name} $neighbour >/dev/null 2>&1 </dev/null & echo $! >> pids; " for name, how in SERVERS.items())}
        for name in {" ".join(SERVERS)}; do until [ -e $name ]; do sleep 0.05; done; cat $name; done
    """
    rows = [line.split() for line in grid.out(script, timeout_s=90).splitlines()]
    yield {name: (f"{host}:{public}", f"{host}:{private}") for name, (host, public, private) in zip(SERVERS, rows, strict=True)}
    grid.sh("kill $(cat ports/pids)")
    grid.kill_all()
    grid.out("rm -r ports")


def reach(grid, how: str, targets: list[str], **who: str) -> list[str]:
    return grid.out(f"{how} python3 - {' '.join(targets)}", stdin=CLIENT.encode(), **who).split()


@pytest.mark.story
@pytest.mark.parametrize("how", ["xos run --node n1 --", "xos run --node n2 --", "ssh -F ports/config n1", ""])
def test_a_users_jobs_and_logins_reach_each_other(grid, ports, how):
    names = ["detached", "foreground", "login", "ssh"]
    assert reach(grid, how, [ports[name][0] for name in names]) == [f"{name}:300000" for name in names]


def test_a_port_on_the_loopback_address_stays_private(grid, ports):
    assert reach(grid, "xos run --node n1 --", [ports[name][1] for name in ("detached", "foreground", "login")]) == ["closed"] * 3


def test_another_member_reaches_no_port_of_a_users_jobs(grid, ports):
    targets = [ports[name][0] for name in ("detached", "foreground", "ssh")]
    assert reach(grid, "xos run --node n1 --", [*targets, ports["login"][0]], user="bob") == ["closed"] * 4
    assert reach(grid, "", targets, user="bob") == ["closed"] * 3


@pytest.mark.parametrize("how", ["xos run --node n2 --", "xos run --node n2 --memory 100M --", "ssh -F ports/config n2"])
@pytest.mark.usefixtures("ports")
def test_a_jobs_host_name_leads_to_its_own_address(grid, how):
    script = (
        b"""hostname -i; hostname -I; python3 -c 'import socket, sys; socket.create_server((sys.argv[1], 8000))' $(hostname -s)"""
    )
    by_name, own = grid.out(f"{how} sh", stdin=script).split()
    assert by_name == own


def tunnel(grid, through: str, node: str, target: str, **who: str) -> str:
    """Return what answers at the port of `target`, as `ssh -L PORT:NODE:PORT` would ask for it."""
    line = f"ssh -F tunnel.config -W {node}:{target.partition(':')[2]} {through}"
    done = grid.sh(f"xos ssh-config >tunnel.config; {line}; rm tunnel.config", stdin=b"abc", **who)
    assert b"Permission denied" not in done.stderr, "the login itself must succeed"
    return done.stdout.decode()


@pytest.mark.story
def test_a_tunnel_to_a_nodes_name_leads_to_the_users_job_or_login_there(grid, ports):
    assert [tunnel(grid, through, "n2", ports["detached"][0]) for through in ("n1", "n2")] == ["detached:3"] * 2
    assert tunnel(grid, "n2", "n1", ports["login"][0]) == "login:3"


@pytest.mark.guard
def test_such_a_tunnel_reaches_no_other_members_port_and_no_private_one(grid, ports):
    assert tunnel(grid, "n1", "n2", ports["detached"][0], user="bob") == ""
    assert tunnel(grid, "n2", "n1", ports["login"][0], user="bob") == ""
    assert tunnel(grid, "n1", "n2", ports["detached"][1]) == ""
    assert tunnel(grid, "n1", "n2", ports["scoped"][0]) == ""


def test_a_job_with_a_file_scope_neither_connects_nor_is_reached(grid, ports):
    assert reach(grid, "xos run --files home:rw --", [ports["detached"][0]]) == ["closed"]
    assert reach(grid, "xos run --", [ports["scoped"][0]]) == ["closed"]
