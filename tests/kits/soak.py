"""The `soak` marks, read from the tests' source: collecting all tests would take many times as long."""

from __future__ import annotations

import ast
import re

MARK = r"pytest\.mark\.soak\b"


def named_cases(source: str) -> set[str]:
    """Return the cases that a file's marks name. Any argument but `case="NAME"` is returned as it is written."""
    return {re.sub(r'^case="(.*)"$', r"\1", argument) for argument in re.findall(rf"{MARK}\(([^)]*)\)", source)}


def _covers_all(node: ast.expr) -> bool:
    """Tell whether a decorator, a parameter or a list of marks puts all variants of a test into the soak."""
    if isinstance(node, ast.List | ast.Tuple):
        return any(map(_covers_all, node.elts))
    if isinstance(node, ast.Call):
        if ast.unparse(node.func) == "pytest.mark.parametrize" and isinstance(node.args[1], ast.List | ast.Tuple):
            return all(map(_covers_all, node.args[1].elts))
        return _covers_all(node.func) or any(_covers_all(one.value) for one in node.keywords if one.arg == "marks")
    return bool(re.fullmatch(MARK, ast.unparse(node)))


def outside_the_soak(source: str) -> set[str]:
    """Return the names of a file's tests of which at least one variant runs by default."""
    names = set(re.findall(r"def (test_\w+)\(", source))
    for node in ast.parse(source).body if re.search(MARK, source) else ():
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "pytestmark" and _covers_all(node.value):
            return set()
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and any(map(_covers_all, node.decorator_list)):
            names.discard(node.name)
    return names
