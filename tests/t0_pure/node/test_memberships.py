"""Which changes of a VO's records make a node go through all nodes."""

from types import SimpleNamespace
from unittest import mock

from xtreemos.node.vo.memberships import Memberships


def test_only_a_change_of_a_core_node_or_of_the_configuration_walks_the_nodes():
    node, guests, quorum = SimpleNamespace(config=SimpleNamespace(vos=()), vos={}), mock.Mock(), mock.Mock()
    nodes = {f"n{at}": SimpleNamespace(name=f"n{at}", core=at == 1) for at in range(200)}
    runtime = SimpleNamespace(vo="demo", nodes=nodes, users={}, entry=None)
    memberships = Memberships(node, guests=guests, ssh=None, moved=None, quorum=quorum, revocations=None)

    def walks(key):
        with mock.patch.object(memberships, "_follow_cores") as follow:
            memberships._members_changed(runtime, key)
        return follow.called

    assert [walks(key) for key in (None, "osd.n7", "node.n7", "user.bob", "node.n1")] == [True, False, False, False, True]
    nodes["n7"].core = True
    assert walks("node.n7")
    del nodes["n7"]
    assert walks("node.n7")
    node.config = SimpleNamespace(vos=(), routes=("n2",))
    assert [walks("osd.n8"), walks("osd.n8")] == [True, False]
    assert guests.update.call_count == 1
