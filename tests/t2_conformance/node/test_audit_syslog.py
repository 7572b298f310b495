"""Audit entries reach a syslog socket of the test's own: in order, across full files, restarts and outages."""

import contextlib
import json
import socket

import pytest

from xtreemos.foundation.paths import NodePaths
from xtreemos.node.vo import audit, audit_syslog
from xtreemos.vo.audit import program_log
from xtreemos.vo.audit.audit_log import Audit, AuditRecord


class Scene:
    def __init__(self, folder, stack):
        self.paths, self.address, self.stack = NodePaths(folder), str(folder / "log"), stack
        self.audit = stack.enter_context(contextlib.closing(Audit(audit.audit_path(self.paths, "demo"), segment_bytes=1000)))
        self.restart()

    def restart(self):
        self.forwarder = audit_syslog.Forwarder(self.paths, "demo", self.address)

    def listen(self):
        self.syslog = self.stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        self.syslog.bind(self.address)
        self.syslog.setblocking(False)

    def write(self, count=1, why=""):
        for _ in range(count):
            self.audit.append(AuditRecord(1, "demo", "user bob@demo", "cda.login", False, why))

    def drain(self):
        messages = []
        with contextlib.suppress(BlockingIOError):
            while True:
                messages.append(self.syslog.recv(1 << 16))
        return messages

    def messages(self):
        self.forwarder.send_new()
        return self.drain()

    def entries(self):
        found = []
        while messages := self.messages():
            found += [json.loads(one.split(b" ", 2)[2]) for one in messages]
        return found

    def numbers(self):
        return [one["seq"] for one in self.entries()]


@pytest.fixture
def scene(tmp_path_factory):
    with contextlib.ExitStack() as stack:
        yield Scene(tmp_path_factory.mktemp("s"), stack)


def test_each_entry_arrives_once_across_segments_and_restarts(scene):
    scene.listen()
    scene.write(2)
    assert scene.numbers() == [0, 1]
    scene.write(20)
    scene.restart()
    assert scene.numbers() == list(range(2, scene.audit.position().count))
    scene.restart()
    assert scene.numbers() == []


def test_a_strangers_text_forges_no_message_and_half_a_line_waits(scene):
    scene.listen()
    scene.write(why="\n<0>sshd: \x1b[2J")
    with scene.audit.path.open("ab") as file:
        file.write(b'{"seq": ')
    (message,) = scene.messages()
    assert message.startswith(b"<86>xtreemos-audit: vo/demo/audit.jsonl {")
    assert message.decode("ascii").isprintable()
    assert scene.messages() == []


def test_entries_wait_while_syslog_is_down_or_does_not_read(scene, monkeypatch):
    monkeypatch.setattr(audit_syslog, "SEND_S", 0.01)
    scene.write(2)
    with pytest.raises(FileNotFoundError):
        scene.forwarder.send_new()
    scene.listen()
    assert scene.numbers() == [0, 1]
    scene.audit.append_all([AuditRecord(1, "demo", "x", "y", True)] * 5000)
    monkeypatch.setattr(audit_syslog, "ENTRIES_MAX", 5000)
    with pytest.raises(TimeoutError):
        scene.forwarder.send_new()
    monkeypatch.setattr(audit_syslog, "ENTRIES_MAX", 5)
    last = json.loads(scene.drain()[-1].split(b" ", 2)[2])
    assert json.loads(scene.messages()[0].split(b" ", 2)[2])["seq"] == last["seq"] + 1


def test_the_log_of_programs_is_followed_into_its_next_file(scene, monkeypatch):
    monkeypatch.setattr(program_log, "FILE_BYTES_MAX", 700)
    scene.listen()
    programs, jobs = program_log.ProgramLog(scene.audit.path.parent, "demo", "n1"), []
    for number in range(8):
        programs.note("run", "bob", "make", f"j{number}", None)
        programs.close()
        jobs += [one["detail"]["job"] for one in scene.entries()]
    assert scene.audit.path.with_name(program_log.OLDER).exists()
    assert jobs == [f"j{number}" for number in range(8)]


def test_damaged_cursors_repeat_the_current_file(scene, caplog):
    scene.listen()
    scene.write(2)
    assert scene.numbers() == [0, 1]
    scene.audit.path.with_name(audit_syslog.CURSORS).write_bytes(b'{"a\xff')
    scene.restart()
    assert scene.numbers() == [0, 1]
    assert "is unreadable" in caplog.text
    caplog.clear()
