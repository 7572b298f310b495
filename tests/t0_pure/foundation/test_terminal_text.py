"""The filter of printed text, and the places at which commands print."""

import asyncio
import json
import sys
from types import SimpleNamespace

import pytest

from xtreemos.aem.agent.commands.invocation import Invocation
from xtreemos.cli.common import text_formats
from xtreemos.errors import UsageError
from xtreemos.foundation import terminal_text
from xtreemos.foundation.util.argument_encoding import text_of

HOSTILE = "a\x1b[2J\r\x07\x7f\x9b\u202eb"
SAFE = "a?[2J?????b"


@pytest.mark.parametrize("text", ["Jürgen\u00a0M", "山田\u3000太郎", "\u0645\u06cc\u200c\u0631", "a\tb\nc", "M\udcfcller"])
def test_ordinary_text_is_unchanged(text):
    assert terminal_text.safe_text(text) == text


def test_bytes_that_are_not_utf_8_stay_unless_they_are_controls():
    assert terminal_text.safe_bytes(b"M\xfcller \x9b \xc2\x9b \xe2\x82\xac") == b"M\xfcller ? ? \xe2\x82\xac"


def test_a_cell_stays_in_its_row():
    assert text_formats.table(("name", "n"), [("a\nb", 1)]) == "NAME  N\na?b   1"


def test_a_commands_streams_are_filtered_and_its_json_is_exact(capsys):
    with terminal_text.filtered():
        print(HOSTILE)
        text_formats.show(HOSTILE, True, "")
        sys.stderr.writelines([HOSTILE])
        terminal_text.unfiltered(sys.stderr).write("\x1b[K")
    out, err = capsys.readouterr()
    text, encoded = out.splitlines()
    assert (text, json.loads(encoded), err) == (SAFE, HOSTILE, f"{SAFE}\x1b[K")


def test_the_agent_filters_text_and_leaves_json_and_a_jobs_output_exact():
    events = asyncio.Queue()
    call = Invocation(events, SimpleNamespace(isatty=(False, False, False), tty=None, environment={}))

    async def print_all():
        await call.write(HOSTILE + text_of(b"\xfc\x9b"))
        await call.warn(HOSTILE)
        await call.fail(UsageError(HOSTILE))
        await call.write_json(HOSTILE)
        await call.write(HOSTILE.encode())

    asyncio.run(print_all())
    text, warning, error, encoded, output = (events.get_nowait().data for _ in range(5))
    assert text == SAFE.encode() + b"\xfc?"
    assert warning == error == f"xos: {SAFE}\n".encode()
    assert json.loads(encoded) == output.decode() == HOSTILE
