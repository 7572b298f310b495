"""Claims about commands that find their session's agent dead."""

from __future__ import annotations

import socket

import pytest

from xtreemos.aem.agent.ghost.ghosts import AlreadyServed
from xtreemos.aem.agent.login import launcher
from xtreemos.cli import agent_commands
from xtreemos.errors import TryLater, UsageError


@pytest.fixture
def agent_folder(tmp_path, monkeypatch):
    """That of a session whose agent was killed."""
    monkeypatch.setenv("XOS_AGENT_DIR", str(tmp_path))
    for kind in "agent", "ghost":
        (tmp_path / f"{kind}.sock").symlink_to(f"{kind}-demo.sock")
    return tmp_path


def test_a_command_goes_on_with_the_agent_that_another_one_has_started_meanwhile(agent_folder, monkeypatch):
    tried = []
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as other:

        def resume(_grid, vo, **_how):
            tried.append(vo)
            other.bind(str(agent_folder / "ghost-demo.sock"))
            other.listen()
            raise AlreadyServed("you are logged in on this machine already", "")

        monkeypatch.setattr(launcher, "resume", resume)
        agent_commands.ensure_agent(["xos", "run", "true"])
    assert tried == ["demo"]


def test_who_has_no_session_to_go_on_with_is_told_to_log_in(agent_folder, monkeypatch, capsys):
    def resume(_grid, vo, **_how):
        raise UsageError(f"no session of {vo}", "")

    monkeypatch.setattr(launcher, "resume", resume)
    with pytest.raises(SystemExit):
        agent_commands.ensure_agent(["xos", "run", "true"])
    assert "your session in VO demo ended with its agent; log in again" in capsys.readouterr().err


def test_an_agent_that_is_killed_as_it_starts_is_started_again_and_nobody_is_told_to_log_in(agent_folder, monkeypatch, capsys):
    tried = []

    def resume(_grid, vo, **_how):
        tried.append(vo)
        raise TryLater("the session's agent ended before it answered")

    monkeypatch.setattr(launcher, "resume", resume)
    with pytest.raises(SystemExit) as ended:
        agent_commands.ensure_agent(["xos", "run", "true"])
    assert (ended.value.code, len(tried)) == (75, agent_commands.RESUME_TRIES)
    assert "try again" in capsys.readouterr().err
