"""`python -m instruments.jobfaults`: see `run`."""

import sys

from instruments.jobfaults.run import main

if __name__ == "__main__":
    sys.exit(main())
