"""The ports of a node, and the folder of a session."""

from dataclasses import astuple

from xtreemos.foundation import paths
from xtreemos.foundation.paths import NATS_PORT, NODE_PORTS, ROUTE_PORT, RPC_PORT, SSHD_PORT, standby_ports, vo_ports


def test_no_two_services_of_a_node_with_thirty_vos_share_a_port_and_none_is_open_to_jobs():
    ports = [RPC_PORT, NATS_PORT, ROUTE_PORT, *(port for place in range(30) for port in astuple(vo_ports(place)))]
    assert len(set(ports)) == len(ports)
    assert set(ports) <= set(NODE_PORTS)


def test_the_first_ports_are_those_that_clients_know():
    assert [astuple(vo_ports(place)) for place in (0, 1)] == [(7610, 7611, SSHD_PORT), (7612, 7613, 7623)]


def test_names_of_other_core_nodes_have_ports_that_no_vo_needs():
    assert standby_ports(0, 1) == range(7604, 7610)
    for vos in range(1, 31):
        own = [port for place in range(vos) for port in astuple(vo_ports(place))]
        others = [port for place in range(vos) for port in standby_ports(place, vos)]
        assert len({RPC_PORT, NATS_PORT, ROUTE_PORT, *own, *others}) == 3 + len(own) + len(others)
        assert set(others) <= set(NODE_PORTS)
        assert vos > 12 or all(len(standby_ports(place, vos)) >= 3 for place in range(vos))


def test_the_agents_folder_is_never_one_that_another_user_has_created(monkeypatch, tmp_path):
    stranger = tmp_path.stat().st_uid + 54321
    for name in ("XOS_AGENT_DIR", "XDG_RUNTIME_DIR"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(paths.platform, "temporary_root", lambda: str(tmp_path))
    monkeypatch.setattr(paths.os, "getuid", lambda: stranger)
    assert paths.agent_dir() == tmp_path / f"xtreemos-{stranger}"
    paths.agent_dir().mkdir()
    assert str(paths.agent_dir()) == f"/run/user/{stranger}/xtreemos"
