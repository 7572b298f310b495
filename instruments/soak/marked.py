"""The pytest plug-in of the case `marked`. An expression for `-m` cannot ask for a mark that lacks an argument."""

import pytest


def pytest_itemcollected(item: pytest.Item) -> None:
    """Assign a soak test that names no case to the case `marked`."""
    if {mark.kwargs.get("case") for mark in item.iter_markers("soak")} == {None}:
        item.add_marker(pytest.mark.soak(case="marked"))
