"""The real agent and the real manager's machine among simulated nodes, in virtual time. Tests begin with `grid.py`."""
