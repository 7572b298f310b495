"""`xos batch ...` in a job that does not see the installation: `python3 __main__.py SYSTEM COMMAND ...`."""

import sys
from pathlib import Path

if __name__ == "__main__":
    if sys.version_info < (3, 11):  # noqa: UP036  # this is the job's Python, not ours
        sys.exit("xos: batch commands inside a job need Python 3.11 or later, and this job sees none")
    sys.path.insert(0, str(Path(__file__).parents[3]))
    from xtreemos.adapters.batch import commands

    sys.exit(commands.main(sys.argv[1:]))
