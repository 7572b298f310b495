"""A personal grid over several machines, on which its person has only an ordinary account."""

import json
import os

import pytest

from kits.grid import own_lab, until

pytestmark = [pytest.mark.soak, pytest.mark.timeout(900)]
SSHD = "mkdir -p /run/sshd; ssh-keygen -q -t ed25519 -N '' -f /run/key; /usr/sbin/sshd -f /dev/null -h /run/key"


def test_three_machines_form_a_grid_over_ssh_without_root():
    with own_lab(f"hosts-{os.getpid()}", "--nodes", "3", "--bare") as grid:

        def anna(script, node="n1"):
            become = "cd /home/anna; HOME=$PWD setpriv --reuid anna --regid anna --clear-groups"
            return grid.out(f'{become} bash -ec "$(cat)" 2>&1', node=node, user=None, stdin=script.encode(), timeout_s=400)

        addresses = {row["name"]: row["address"] for row in json.loads(grid.lab("list", "--json"))}
        for node in addresses:
            grid.out(f"useradd -m -u 47124 -p '*' anna; {SSHD}", node=node, user=None)
        key = anna("ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519; cat .ssh/*.pub").strip()
        for node in ("n2", "n3"):
            anna(f"printf 'Host {node}\\nHostName {addresses[node]}\\nStrictHostKeyChecking accept-new\\n' >>.ssh/config")
        assert "must work without a prompt" in anna("xos personal up; ! xos personal add n2")
        for node in ("n2", "n3"):
            anna(f"mkdir .ssh; echo {key} >.ssh/authorized_keys", node)
        anna(f"printf 'Host busy\\nHostName {addresses['n2']}\\nLocalForward 8888 127.0.0.1:8888\\n' >>.ssh/config")
        assert "Host alias" in anna("! xos personal add busy")
        anna("xos personal add n2 n3")
        assert "already, as n2" in anna(f"! xos personal add {addresses['n2']}")
        for command in ("run", "sub"):
            (line,) = anna(f"! xos run --node n2_anna -- xos {command} true").splitlines()
            assert "first machine" in line
        everywhere = "for node in n1 n2 n3; do xos run --node ${node}_anna -- hostname; done"
        assert anna(everywhere) == "n1\nn2\nn3\n"

        anna("echo data >file; xos fs cp file home:sent --node n2_anna; for n in 1 2 3 4; do xos fs cp file home:here$n; done")
        assert (anna("cat sent", "n2"), anna("cat here?")) == ("data\n", "data\n" * 4)
        only_here = (
            "mkdir only; cd only; jobs=$(xos sub --count 6 --cpus 1 -- sh -c 'sleep 1; hostname'); xos wait $jobs; xos logs $jobs"
        )
        assert anna(only_here) == "n1\n" * 6
        assert "xos fs cp" in anna("cd only; ! xos run --node n2_anna -- true")

        job = anna("xos sub --retry --node n2_anna -- sh -c 'echo begun >>starts; sleep 40'").split()[-1]
        until(lambda: anna("cat starts 2>&- || true", "n2"), "the job runs", 120)
        anna(f"kill $(pgrep -u anna -x ssh); xos wait {job}")
        assert anna("cat starts", "n2") == "begun\n"

        grid.out("kill -9 $(pgrep -u anna)", node="n3", user=None)
        assert "n3_anna" in anna("! xos health")
        until(lambda: anna("xos run --node n3_anna -- hostname || true") == "n3\n", "the tunnel starts the node again", 180)
        processes = "pgrep -u anna -f 'xtreemo[s]' || true"
        assert anna(processes, "n2")
        job = anna("xos sub --retry --node n2_anna -- sh -c 'test -e once || { touch once; sleep 600; }'").split()[-1]
        until(lambda: anna("ls once 2>&- || true", "n2"), "the job runs", 120)
        anna("xos personal down")
        until(lambda: not anna(processes, "n2"), "the node stops")
        port = json.loads(anna("xos personal status --json"))["ports"][0]
        grid.out(
            f"/usr/sbin/sshd -f /dev/null -h /run/key -o ListenAddress=127.0.0.1:{port}", node="n2", user=None
        )  # takes the port
        anna(f"xos personal up; xos wait {job}")
        assert json.loads(anna(f"xos ps --json {job}"))[0]["restarts"] == 1
        assert anna(everywhere) == "n1\nn2\nn3\n"

        anna("mv .ssh away", "n3")
        assert "--force" in anna("! xos personal remove n3")
        assert "--force" in anna("! xos personal remove --yes")
        assert anna(everywhere) == "n1\nn2\nn3\n"
        anna("xos wait $(xos sub --node n3_anna -- echo kept)")
        anna("mv away .ssh", "n3")
        assert "n3_anna" not in anna("xos personal remove n3; xos nodes; xos personal status")
        assert "kept" in anna("cat xos-output/*", "n3")
        anna("xos personal remove --yes")
        for node in addresses:
            until(lambda node=node: not anna(processes, node), "nothing runs")
            assert not anna("find /var/tmp .local -maxdepth 3 -name 'xtreemos-*' -o -name 'node-*' -o -name 'grid-*'", node)


def test_pilots_serve_a_personal_grid_on_a_login_node():
    with own_lab(f"own-pilots-{os.getpid()}", "--nodes", "1", "--with", "slurm", timeout_s=400) as grid:

        def me(script):
            return grid.out(f"set -e; exec 2>&1; cd; {script}", node="login", user=None, timeout_s=200)

        join = "xos vo personal invite | xos join --slurm - --name hpc"
        assert "add --no-sandbox" in me(f"xos personal up; ! {join}")
        me(f"{join} --no-sandbox --pilots 1")
        me("xos personal down; xos personal up --new-ports")
        assert me("job=$(xos sub --node hpc_me -- sh -c 'hostname >ran'); xos wait $job; cat ran").split()[-1] in ("c1", "c2")
        assert "xos leave --user" in me("! xos personal remove --yes")
        me("xos leave --user; xos personal remove --yes")
