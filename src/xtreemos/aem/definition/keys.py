"""Options as keys and values, which flows and `xtreemos.jobs` use. It runs inside jobs, so it needs only the standard library."""

from __future__ import annotations

from xtreemos.errors import UsageError


def words_for(key: str, value: object) -> list[str]:
    """Return the words of an option: True is the flag alone, False and None leave it out, and a list repeats it. Raises UsageError."""
    flag = f"--{key.replace('_', '-')}"
    if value is None or isinstance(value, bool):
        return [flag] if value else []
    values = value if isinstance(value, list | tuple) else [value]
    if any(isinstance(one, bool) or not isinstance(one, str | int | float) for one in values):
        raise UsageError(f"{key} is a number, or a text in quotes")
    return [f"{flag}={one}" for one in values]
