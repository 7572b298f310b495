"""The wheel of this checkout, and environments into which pip has installed it."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from kits.grid import ROOT
from xtreemos.console import assets

PIP = [sys.executable, "-m", "pip", "--disable-pip-version-check", "-q"]
PACKAGES = next(Path(sys.prefix).glob("lib/python3*/site-packages"))


def build_wheel(work: Path, path: str = "") -> Path:
    """Build the wheel in the folder `work`; `path` replaces PATH, on which the compiler is found."""
    listed = subprocess.run(["git", "ls-files", "-co", "--exclude-standard"], cwd=ROOT, capture_output=True, text=True, check=True)
    for name in listed.stdout.splitlines():
        if (ROOT / name).is_file() and not name.startswith(("tests/", "docs/", "bench/")):
            (work / "tree" / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, work / "tree" / name)
    shutil.copytree(assets.FOLDER, work / "tree" / assets.FOLDER.relative_to(ROOT))
    words = [*PIP, "wheel", "--no-deps", "--no-build-isolation", "-w", str(work), str(work / "tree")]
    subprocess.run(words, env={**os.environ, "PATH": path or os.environ["PATH"]}, check=True)
    (wheel,) = work.glob("*.whl")
    return wheel


@contextlib.contextmanager
def environment_with(wheel: Path, place: Path, startup: str = "") -> Iterator[Path]:
    """A virtual environment with the wheel and this Python's dependencies. `startup` is a line for a .pth file."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", str(place)], check=True)
    try:
        subprocess.run([*PIP, "--python", str(place / "bin/python"), "install", "--no-deps", "--no-index", str(wheel)], check=True)
        packages = next(place.glob("lib/python3*/site-packages"))
        (packages / "dependencies.pth").write_text(f"{PACKAGES}\n{startup}\n")  # but not this checkout
        yield place
    finally:
        shutil.rmtree(place)
