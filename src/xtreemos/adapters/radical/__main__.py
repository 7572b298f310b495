"""`python -m xtreemos.adapters.radical` adds `xos://` to the user's list of radical.saga's adaptors, once and for all."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

ADAPTOR = "xtreemos.adapters.radical.adaptor"


def main() -> int:
    """Write the list: radical.saga reads it in place of its own, so it has all that were known before."""
    try:
        from radical.utils import Config

        known = list(Config("radical.saga.registry")["adaptor_registry"])
    except (ImportError, KeyError):
        print(f"xos: radical.saga is not here; install it: {sys.executable} -m pip install radical.saga", file=sys.stderr)
        return 1
    path = Path(os.environ.get("RADICAL_CONFIG_USER_DIR") or Path.home(), ".radical/saga/configs/registry_default.json")
    if ADAPTOR not in known:
        path.parent.mkdir(parents=True, exist_ok=True)
        part = path.with_suffix(".part")
        part.write_text(json.dumps({"adaptor_registry": [*known, ADAPTOR]}, indent=1) + "\n")
        part.replace(path)
    print(f"radical.saga knows xos:// by {path}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
