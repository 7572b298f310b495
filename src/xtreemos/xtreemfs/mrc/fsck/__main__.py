"""`python -m xtreemos.xtreemfs.mrc.fsck FOLDER [--repair]`: check the store of an MRC that is not running, and mend it.

Exit code 0: sound (or made sound), 1: problems were found and not mended.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from xtreemos.errors import XosError
from xtreemos.xtreemfs.mrc.fsck.driver import run


def main(argv: list[str] | None = None) -> int:
    """See the module."""
    parser = argparse.ArgumentParser(
        prog="xtreemos.xtreemfs.mrc.fsck", description="Check the store of an MRC that is not running."
    )
    parser.add_argument("folder", type=Path, help="the MRC's --folder")
    parser.add_argument("--repair", action="store_true", help="repair the problems that are found")
    found = parser.parse_args(sys.argv[1:] if argv is None else argv)
    if not (found.folder / "db").is_dir():
        parser.error(f"{found.folder} holds no MRC's store")
    try:
        return run(found.folder, repair=found.repair)
    except XosError as error:
        print(error.line(), file=sys.stderr)
        return error.exit_code


if __name__ == "__main__":
    sys.exit(main())
