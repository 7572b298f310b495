"""The pages that are written out of the code say what the code says."""

import re
import sys
from functools import partial
from pathlib import Path
from unittest.mock import MagicMock

import pytest

ROOT = Path(__file__).parents[2]
sys.path.insert(0, str(ROOT / "tools/manual"))
import reference  # noqa: E402  # tools are scripts, not a package
import reference_wire  # noqa: E402


@pytest.mark.parametrize("name", reference.WRITERS)
def test_the_page_is_up_to_date(name):
    written = (reference.PAGES / f"{name}.md").read_text()
    assert written == reference.WRITERS[name](), "run `python tools/manual/reference.py`"


def test_the_table_of_features_by_release_is_up_to_date():
    assert reference.UPGRADING.read_text() == reference.upgrading(), "run `python tools/manual/reference.py`"


def test_every_method_that_a_node_serves_is_on_the_page():
    served = set()
    for path in (ROOT / "src/xtreemos/node").rglob("*.py"):
        served |= set(re.findall(r'"((?:run|job|files|seat|ssh|fds|dir|core|grid|node|vo|audit)\.[a-z]+)": \S*self', path.read_text()))
    assert len(served) > 20
    page = reference.methods()
    assert not [name for name in served if f"| `{name}` |" not in page]


@pytest.mark.parametrize("handler", [MagicMock().login, partial(print), lambda: None])
def test_a_handler_without_its_own_docstring_stops_the_generator(handler):
    with pytest.raises(TypeError, match=r"cda\.login"):
        reference_wire.described("login", handler)
