"""components.py TREE: prints a line `ORIGIN NAME VERSION` for each foreign component in the package's tree."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path


def components(tree: Path) -> Iterator[tuple[str, str, str]]:
    """Read the records that each source has left in the tree. Debian's names are those of source packages, as in its advisories."""
    for path in tree.glob("licenses/conda-forge/*/VERSION"):
        name, version, *_ = path.read_text().split()
        yield "conda-forge", name, version
    for path in tree.glob("licenses/apt/*/VERSION"):
        origin, name, version = path.read_text().split()
        yield origin, name, version
    (modules,) = tree.glob("lib/release-*")
    for found in metadata.distributions(path=[str(modules)]):
        if found.name != "xtreemos":
            yield "PyPI", found.name, found.version
    for line in (modules / "xtreemos/console/static/vendor/PACKAGES").read_text().splitlines():
        name, _, version = line.split()[0].rpartition("@")
        yield "npm", name, version


if __name__ == "__main__":
    for row in sorted(set(components(Path(sys.argv[1])))):
        print(*row)
