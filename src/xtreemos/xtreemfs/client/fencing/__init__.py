"""Stops the changes of programs that have lost a file lock. `fence.py` has the rule, and `sharers.py` finds the processes."""
