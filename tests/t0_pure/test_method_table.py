"""Every method that a node serves has a row in `kits.methods`, the table of who may call it. The source is read; no server runs."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from kits import methods
from xtreemos.fabric import subjects
from xtreemos.infra.kept.model import PREFIX

SOURCE = Path(__file__).parents[2] / "src/xtreemos"
HOW = """these methods have no row in tests/kits/methods.py, the table of who may call what: {}.
Add a line like those of its neighbours: Row(NAME, CELLS, lambda s: PARAMETERS). CELLS has one sign for each of `{}`:
+ for a caller who gets past the guard, else the letter of the refusal. Check it with: pytest tests/t5_system/vo/test_guards.py"""
HANDLERS = re.compile(r"\[str, (Handler|Method|Question|Callable\[\[ServerCall\])")
RPC = [server for server in methods.TABLES if server not in ("manager", "logs", "subjects")]


def keys_of_tables(source: str) -> Iterator[str]:
    """Yield the literal keys in functions that return or declare a table of handlers."""
    for function in ast.walk(ast.parse(source)):
        if not isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
            continue
        inside = list(_own_nodes(function))
        annotations = [function.returns, *(node.annotation for node in inside if isinstance(node, ast.AnnAssign))]
        if any(HANDLERS.search(ast.unparse(one)) for one in annotations if one is not None):
            keys = [key for node in inside if isinstance(node, ast.Dict) for key in node.keys]
            keys += [node.slice for node in inside if isinstance(node, ast.Subscript) and isinstance(node.ctx, ast.Store)]
            yield from (key.value for key in keys if isinstance(key, ast.Constant))


def _own_nodes(parent: ast.AST) -> Iterator[ast.AST]:
    """Walk a function without the functions that it defines: their dictionaries are answers."""
    for node in ast.iter_child_nodes(parent):
        if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda):
            yield node
            yield from _own_nodes(node)


def served_in(*folders: str) -> set[str]:
    texts = (path.read_text() for folder in folders for path in (SOURCE / folder).rglob("*.py"))
    return {key for text in texts if HANDLERS.search(text) for key in keys_of_tables(text)}


def of_manager() -> set[str]:
    tree = ast.parse((SOURCE / "aem/manager/machine.py").read_text())
    matches = [node for node in ast.walk(tree) if isinstance(node, ast.Match) and ast.unparse(node.subject).endswith(".method")]
    return {one.value for node in matches for case in node.cases for one in ast.walk(case.pattern) if isinstance(one, ast.Constant)}


SERVED = {
    "rpc": lambda: served_in("node", "xtreemfs/mrc", "xtreemfs/osd") | {f"cda.{name}" for name in served_in("vo")},
    "manager": of_manager,
    "logs": lambda: served_in("infra/log") | {PREFIX + name for name in served_in("infra/kept")},
}


@pytest.mark.parametrize("kind", SERVED)
def test_every_method_has_a_row_of_who_may_call_it(kind):
    rows = {row.method for server in (RPC if kind == "rpc" else [kind]) for row in methods.TABLES[server]}
    served = SERVED[kind]()
    assert not served - rows, HOW.format(", ".join(sorted(served - rows)), " ".join(methods.CALLERS))
    assert not rows - served, "these rows name no method that is found in a table of handlers"


@pytest.mark.parametrize("role", ["member", "admin", "node"])
def test_every_subject_that_a_role_may_publish_has_a_row(role):
    name = "n2" if role == "node" else "bob"
    allowed = [re.sub(r"\{\{.*?\}\}", name, pattern) for pattern in subjects.permissions(role).pub_allow]
    missing = [pattern for pattern in allowed if not any(subjects.matches(pattern, row.method) for row in methods.SUBJECTS)]
    assert not missing, HOW.format(", ".join(missing), " ".join(methods.CALLERS))


def test_every_row_is_well_formed_and_every_method_has_a_caller_who_gets_past_its_guard():
    rows = [(server, row) for server, table in methods.TABLES.items() for row in table]
    assert not [row.method for server, row in rows if len(row.cells.split()) != len(methods.callers_of(server))]
    assert not [row.method for _server, row in rows if not set(row.cells.split()) <= {"+", "0", *methods.REFUSALS}]
    at_sites = [row for table in methods.SITE_TABLES.values() for row in table]
    assert not [row.method for row in at_sites if len(row.cells.split()) != len(methods.SITE_CALLERS)]
    passed = {row.method for server, row in rows if "+" in methods.expected(server, row).values()}
    assert passed | {row.method for row in at_sites if "+" in row.cells} == {row.method for _server, row in rows}
    assert len({(server, row.method, row.variant) for server, row in rows}) == len(rows)


def test_an_administrators_job_may_do_what_a_members_may():
    """The table is about a member's property, so the member's own job and another member stand for what a job may do to anybody's."""
    tables = [table for server, table in methods.TABLES.items() if "adminjob" in methods.callers_of(server)]
    cells = {row.method: dict(zip(methods.CALLERS, row.cells.split(), strict=True)) for table in tables for row in table}
    assert [method for method, of in cells.items() if of["admin"] == "+" != of["other"]], "a log-in may do more"
    assert not [method for method, of in cells.items() if of["adminjob"] == "+" and {of["job"], of["other"]} != {"+"}]


def test_methods_are_found_however_a_table_is_written():
    source = """
def methods(self) -> dict[str, Handler]:
    async def answer(call): return {"no method": 1}
    table = {"a.one": answer, **others}
    table["a.two"] = answer
    return table
def start(self) -> None:
    own: dict[str, Method] = {"a.three": self.three}
def status(self) -> dict[str, Any]:
    return {"no method": 1}
"""
    assert set(keys_of_tables(source)) == {"a.one", "a.two", "a.three"}
