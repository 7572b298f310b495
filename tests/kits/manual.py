"""The written pages of the manual, with their budgets in words.

A new feature is written into one of these pages. A full page loses a whole paragraph to the help (src/xtreemos/helptext/notes/),
and its sentences are never squeezed. Neither the list nor a budget grows for a feature.
"""

from __future__ import annotations

import re
from pathlib import Path

DOCS = Path(__file__).parents[2] / "docs"
FOR_USERS = {
    "index.md": 500,
    "tutorial.md": 1250,
    "use/login.md": 950,
    "run/personal.md": 750,
    "from-slurm.md": 1800,
    "use/programs.md": 1650,
    "use/queue.md": 1350,
    "use/flows.md": 1200,
    "use/network.md": 1150,
    "use/gpus.md": 900,
    "use/images.md": 1000,
    "use/files.md": 1500,
    "use/laptop.md": 1300,
    "use/interactive.md": 1250,
    "use/failures.md": 1600,
    "use/python.md": 800,
    "troubleshooting.md": 950,
    "concepts.md": 1400,
    "limits.md": 950,
    "glossary.md": 750,
}
FOR_OPERATORS = {
    "run/first-grid.md": 900,
    "run/install.md": 1050,
    "run/owners.md": 1950,
    "run/folders.md": 850,
    "run/vo.md": 1950,
    "run/rules.md": 1500,
    "run/recovery.md": 2350,
    "run/health.md": 1550,
    "run/upgrading.md": 1400,
    "run/sites.md": 1400,
    "run/other-nodes.md": 1600,
    "security.md": 1000,
}
FOR_LOOKUP = {
    "reference/guarantees.md": 3000,
    "reference/slurm.md": 900,
    "reference/platforms.md": 700,
    "reference/retention.md": 700,
}
GUIDES = FOR_USERS | FOR_OPERATORS
BUDGETS = GUIDES | FOR_LOOKUP


def visible(text: str) -> str:
    """Return a page without its comments, which hold the steps that only a test types."""
    return re.sub(r"<!--.*?-->", "", text, flags=re.DOTALL)


def word_count(text: str) -> int:
    """Count the words that a reader sees, those of examples included."""
    return sum(bool(re.search(r"\w", word)) for word in visible(text).split())
