"""The page that says where each option of a job is accepted, and which combinations are refused."""

from __future__ import annotations

from collections.abc import Iterable

from generated import page, table
from xtreemos.aem.definition import conflicts
from xtreemos.aem.definition.table import OPTIONS, STANDARD_NAMES, STEP_OPTIONS


def _flags(names: Iterable[str], between: str = ", ") -> str:
    shown = (STANDARD_NAMES.get(name, name) for name in names)
    return between.join(f"`{name}`".replace(" or ", "` or `") if name.startswith(("-", "xos")) else name for name in shown)


def pages() -> dict[str, str]:
    """Return the page of the options of jobs."""
    accepted = (
        [
            _flags([one.flag]),
            one.only or "run, sub",
            f"`{one.shown.lstrip('-')}`" * (one in STEP_OPTIONS.values()),
            "yes" * one.again,
            "yes" * (one.in_scripts == "yes"),
        ]
        for one in OPTIONS
    )
    refused = (
        [_flags(row.these, " and "), _flags(row.others), _flags([row.unless]), "; ".join(filter(None, (row.reason, row.hint)))]
        for row in conflicts.CONFLICTS
    )
    text = page(
        "Job options",
        "[`xos sub`](commands/sub.md) describes each option.",
        table(["option", "commands", "key of a flow", "with `--again`", "in an `#XOS` line"], accepted),
        "## Refused combinations",
        table(["a job with", "cannot have", "unless it has", "message"], refused),
        "`--replicas` and `--standby` imply `--always`. With several GPUs, or if no node checkpoints GPUs, `--checkpoint-every` acts as `--retry`.",
        "## Options that need another one",
        table(["option", "needs"], ([_flags(row.these), _flags([row.needs])] for row in conflicts.DEPENDENCIES)),
    )
    return {"reference/options.md": text}
