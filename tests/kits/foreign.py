"""Clients for other platforms than a node's: their requirements, and environments that stand in for macOS and Termux."""

from __future__ import annotations

import importlib.metadata
import py_compile
import shutil
import tomllib
import venv
from collections.abc import Iterable
from pathlib import Path

from packaging.requirements import Requirement

ROOT = Path(__file__).resolve().parents[2]
FRONT = "from xtreemos.cli.__main__ import run\n\nrun()\n"


def markers(system: str, machine: str, release: str = "6.1.0") -> dict[str, str]:
    return {"sys_platform": system, "platform_machine": machine, "platform_release": release, "extra": ""}


LINUX, MACOS, TERMUX = markers("linux", "x86_64"), markers("darwin", "arm64"), markers("android", "aarch64")


def _applying(lines: Iterable[str], platform: dict[str, str]) -> set[str]:
    return {one.name for one in map(Requirement, lines) if one.marker is None or one.marker.evaluate(platform)}


def requirements(platform: dict[str, str]) -> set[str]:
    """Return the packages that pip installs there. `pip --platform` would evaluate the markers for this machine."""
    return _applying(tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"], platform)


def make_foreign(place: Path, system: str) -> None:
    """Let every process of a virtual environment start `like_macos` or `like_android`. Debian's own sitecustomize would hide ours."""
    packages = next(place.glob("lib/python3*/site-packages"))
    py_compile.compile(str(shutil.copy(Path(__file__).with_name("foreign_site.py"), packages)))
    once = f"import foreign_site; vars(foreign_site).pop('like_{system}', int)()"  # Python reads the files of a venv twice
    (packages / "foreign.pth").write_text(f"{once}\n")
    if system == "android":  # its lsof sees no sockets either
        (place / "bin/lsof").symlink_to("/bin/false")


def environment(place: Path, system: str) -> Path:
    """Make an environment with this checkout and only the packages that every client has; return the folder of its `xos`."""
    venv.create(place, symlinks=True)
    packages, wanted = next(place.glob("lib/python3*/site-packages")), list(requirements(TERMUX))
    while wanted:
        package = importlib.metadata.distribution(wanted.pop())
        wanted += _applying(package.requires or (), TERMUX)
        for name in {file.parts[0] for file in package.files} - {"..", "__pycache__", *(one.name for one in packages.iterdir())}:
            (packages / name).symlink_to(str(package.locate_file(name)))
    (packages / "xtreemos.pth").write_text(f"{ROOT / 'src'}\n")
    make_foreign(place, system)
    (place / "bin/xos").write_text(f"#!{place}/bin/python\n{FRONT}")
    (place / "bin/xos").chmod(0o755)
    return place / "bin"
