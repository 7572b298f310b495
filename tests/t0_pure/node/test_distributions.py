"""Hints and the programs of file transfers on distributions other than Debian."""

import sys

import pytest

from xtreemos.foundation import distribution
from xtreemos.node.programs import substitutes
from xtreemos.transfer.launch import ARGV


def test_a_hint_names_the_machines_package_manager(tmp_path, monkeypatch):
    hint = "run `apt install sshfs`, or apt-get install gcc libc6-dev; then sshfs"
    monkeypatch.setenv("PATH", str(tmp_path))
    (tmp_path / "dnf").touch(0o755)
    assert distribution.local_hint(hint) == "run `dnf install fuse-sshfs`, or dnf install gcc glibc-static; then sshfs"
    (tmp_path / "apt-get").touch(0o755)
    assert distribution.local_hint(hint) == hint


def test_a_clients_sftp_server_is_the_nodes(tmp_path, monkeypatch):
    monkeypatch.setattr(distribution, "_SFTP_SERVERS", (f"{tmp_path}/debian", f"{tmp_path}/rhel"))
    (tmp_path / "rhel").touch()
    assert substitutes.substituted([distribution.SFTP_SERVER]) == (f"{tmp_path}/rhel",)
    assert substitutes.substituted(["bash", "-c", distribution.SFTP_SERVER]) == ("bash", "-c", f"{tmp_path}/rhel")


@pytest.mark.parametrize(
    ("systems", "own", "chosen"),
    [
        ("platform-python3.6", "/opt/own/python", "/opt/own/python"),
        ("python3.10", "/opt/own/python", "/opt/own/python"),
        ("python3.10", "/home/hidden/python", "python3"),
        ("python3.11", "/opt/own/python", "python3"),
    ],
)
def test_only_a_transfer_gets_the_nodes_own_python_in_place_of_an_old_one(tmp_path, monkeypatch, systems, own, chosen):
    (tmp_path / systems).touch(0o755)
    (tmp_path / "python3").symlink_to(systems)
    monkeypatch.setattr(substitutes, "SYSTEM_PATH", str(tmp_path))
    monkeypatch.setattr(sys, "executable", own)
    assert substitutes.substituted(ARGV) == (chosen, *ARGV[1:])
    assert substitutes.substituted(["python3", "fit.py"]) == ("python3", "fit.py")
