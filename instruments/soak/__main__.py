"""`python -m instruments.soak`: see `runner`."""

import sys

from instruments.soak.cases import CASES
from instruments.soak.runner import main

if __name__ == "__main__":
    sys.exit(main(CASES, sys.argv[1:]))
