"""The usual rules, as the manual prints them."""

import re
from pathlib import Path

_PAGE = Path(__file__).parents[2] / "docs/run/rules.md"
USUAL = {found[2]: found[1] for found in re.finditer(r'```cedar\n(@id\("(\w+)"\).*?)```', _PAGE.read_text(), re.DOTALL)}


def allow_list(*programs):
    """Return an owner's rule that refuses all other programs."""
    names = ", ".join(f'"{name}"' for name in programs)
    return f'@id("listed") forbid (principal, action == Action::"run", resource) unless {{ [{names}].contains(context.program) }};'
