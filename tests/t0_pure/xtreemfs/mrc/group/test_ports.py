"""The port on which a core node would serve another one's names."""

import argparse

from xtreemos.xtreemfs.mrc.group.__main__ import PORT_FILE, Standbys


def test_a_group_keeps_its_port_and_gets_one_anew_if_a_power_cut_has_emptied_the_note(tmp_path):
    for group, text in (("n1", ""), ("n2", "7605")):
        (tmp_path / group).mkdir()
        (tmp_path / group / PORT_FILE).write_text(text)
    standbys = Standbys(argparse.Namespace(host="n3", folder=tmp_path, ports=range(7605, 7608)), None)
    assert [standbys._port(group) for group in ("n2", "n1", "n4", "n1")] == [7605, 7606, 7607, 7606]
