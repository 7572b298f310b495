"""`python -m instruments.fspower`: see `run`."""

import sys

from instruments.fspower.run import main

if __name__ == "__main__":
    sys.exit(main())
