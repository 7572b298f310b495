"""The bridge as a client sees it: its table, handles and errors, and the process behind `xos batch bridge`. Only local files are used."""

import io
import os
import struct
import subprocess
import sys
from pathlib import Path

import pytest

from xtreemos.adapters.bridge import methods, server, wire
from xtreemos.errors import UsageError

ROOT = Path(__file__).parents[2]
CREATE_READWRITE = 8 | 1536


def fields(*words):
    return [word if isinstance(word, bytes) else str(word).encode() for word in words]


class Refused(Exception):
    pass


@pytest.fixture
def ask():
    bridge = server.Bridge()

    def ask(*words):
        number, error, text, *values = bridge.answer(fields("9", *words))
        assert number == b"9"
        if error:
            raise Refused(f"{error.decode()}: {text.decode()}")
        return values

    return ask


@pytest.fixture
def process():
    command = [sys.executable, "-m", "xtreemos.cli", "batch", "bridge"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as child:
        yield child
        child.kill()


def test_messages_are_read_as_they_were_written_and_a_cut_one_is_the_end():
    pipe, message = io.BytesIO(), [b"run", b"", wire.field_of("a\nb ä\udcff"), b"\0"]
    wire.write(pipe, message)
    assert wire.read(io.BytesIO(pipe.getvalue())) == message
    assert not any(wire.read(io.BytesIO(pipe.getvalue()[:size])) for size in range(pipe.tell()))


@pytest.mark.parametrize("numbers", [(wire.FIELDS_MAX + 1, 0), (1, wire.REQUEST_BYTES_MAX + 1)])
def test_a_request_has_bounds(numbers):
    with pytest.raises(UsageError):
        wire.read(io.BytesIO(struct.pack("!II", *numbers)))


def test_the_page_has_the_table():
    page = (ROOT / "docs/protocols/bridge.md").read_text().partition("## Methods")[2]
    rows = [[cell.strip(" `") for cell in line.split("|")[1:4]] for line in page.splitlines() if line.startswith("| `")]
    assert rows == [[name, method.takes, method.gives] for name, method in methods.METHODS.items()]


def test_files_hold_any_bytes_under_any_name(ask, tmp_path):
    (folder,) = ask("", "new.directory", "", tmp_path, 0)
    (file,) = ask(folder, "directory.open", b"a\xff", CREATE_READWRITE)
    assert ask(file, "file.write", bytes(range(256))) == [b"256"]
    assert ask(file, "file.seek", 0, 1) == [b"0"]
    assert ask(file, "file.read", 1 << 40) == [bytes(range(256))]
    assert ask(file, "entry.copy", "", "b", 0) == ask(file, "entry.close") == []
    assert ask(folder, "entry.permissions_deny", "", "*", 2, 0) == []
    assert ask(folder, "entry.permissions_check", "*", 2) == [b"0"]
    assert ask(folder, "directory.list", "", 0) == [b"a\xff", b"b"]


def test_a_task_answers_as_its_method_and_keeps_its_handle(ask, tmp_path):
    (container,) = ask("", "new.container")
    (task,) = ask("", "bridge.task", "new.directory", "", tmp_path, 0)
    assert ask(task, "task.get_state") == [b"New"]
    assert ask(container, "container.add", task) == ask(container, "container.run") == []
    assert ask(container, "container.wait", 1, -1) == [task]
    assert ask(*ask(task, "task.get_result"), "object.get_type") == [b"directory"]
    assert ask(task, "object.free") == ask(task, "object.free") == []
    with pytest.raises(Refused, match="IncorrectState"):
        ask(task, "task.get_state")


def test_a_freed_file_is_closed(ask, tmp_path):
    before = len(os.listdir("/proc/self/fd"))
    ask(*ask("", "new.file", "", tmp_path / "a", CREATE_READWRITE), "object.free")
    assert len(os.listdir("/proc/self/fd")) <= before


@pytest.mark.parametrize(
    ("words", "error"),
    [
        (["description.__class__"], "NotImplemented"),
        (["bridge.task"], "NotImplemented"),
        (["file.read", 1], "BadParameter: the object is no file"),
        (["attributes.get_attribute"], "BadParameter"),
        (["attributes.get_attribute", "Name", "more"], "BadParameter"),
        (["attributes.get_attribute", "__dict__"], "DoesNotExist"),
        (["attributes.set_attribute", "Name", "a\0"], "BadParameter"),
        (["attributes.set_attribute", "Arguments", "a"], "IncorrectState"),
        (["new.file", "", "a", -1], "BadParameter"),
        (["new.file", "77", "a", 0], "IncorrectState"),
        (["new.file", "", "ftp://a/b", 0], "IncorrectURL"),
        (["new.session", "yes"], "BadParameter"),
    ],
)
def test_wrong_requests_get_the_standard_s_errors(ask, words, error):
    with pytest.raises(Refused, match=f"^{error}"):
        ask(*ask("", "new.description"), *words)


def test_a_waiting_call_blocks_no_other_and_not_the_end(process, tmp_path):
    os.mkfifo(tmp_path / "fifo")
    wire.write(process.stdin, fields(1, "", "new.file", "", tmp_path / "fifo", 512))
    wire.write(process.stdin, fields(2, "", "bridge.hello"))
    assert wire.read(process.stdout)[:4] == [b"2", b"", b"", b"1"]
    assert (process.communicate(timeout=30), process.returncode) == ((b"", b""), 0)


def test_the_library_of_release_0_4_still_gets_answers():
    request = io.BytesIO()
    wire.write(request, [b"exit"])
    command = [sys.executable, "-m", "xtreemos.cli", "batch", "drmaa"]
    answer = subprocess.run(command, input=request.getvalue(), capture_output=True, check=True).stdout
    assert wire.read(io.BytesIO(answer)) == [b"0", b""]


def test_what_is_no_request_ends_the_bridge(process):
    assert b"bridge: error" in process.communicate(b"help\n", timeout=30)[1]
    assert process.returncode
