"""Names, once, the variables that look like secrets and leave a machine without a node. No value is printed or stored."""

from __future__ import annotations

import logging
from pathlib import Path

import msgspec

from xtreemos.aem.jobspec import JobSpec
from xtreemos.aem.withheld import SECRETS, looks_secret
from xtreemos.foundation import formats
from xtreemos.foundation.files import write_atomically
from xtreemos.foundation.paths import user_state_dir
from xtreemos.names import ENV_EXCLUDE

log = logging.getLogger(__name__)


class _Record(msgspec.Struct):
    named: dict[str, bool] = {}
    """For each name: whether it was shown on a terminal. A program may have discarded the line, so a terminal gets it once more."""


def warning(spec: JobSpec, *, on_terminal: bool) -> str:
    """Return the line about the job's secrets that the user has neither named with `--env` nor been told of; "" if there are none."""
    found = [name for name, value in spec.env.items() if name not in spec.env_named and looks_secret(name, value)]
    if not found:
        return ""
    path = user_state_dir() / "named-variables.json"
    named = _read(path)
    new = sorted(name for name in found if name not in named or (on_terminal and not named[name]))
    if not new:
        return ""
    try:
        write_atomically(path, formats.to_json(_Record(named | dict.fromkeys(new, on_terminal))))
    except OSError as error:
        log.warning("the warning about secrets will be repeated: %s", error)
    return (
        f"your jobs get variables that look like secrets, which a node's owner can read: {', '.join(new)}; "
        f"to hold them back: export {ENV_EXCLUDE}={SECRETS}"
    )


def _read(path: Path) -> dict[str, bool]:
    try:
        return formats.from_json(path, path.read_bytes(), _Record).named
    except (OSError, msgspec.DecodeError, formats.NewerFormat):  # then the user is told again
        return {}
