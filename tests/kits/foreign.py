"""Clients for other platforms than a node's: their requirements, and environments that stand in for macOS and Termux."""

from __future__ import annotations

import importlib.metadata
import os
import py_compile
import shutil
import subprocess
import tomllib
import venv
from collections.abc import Iterable
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from kits.grid import ROOT
from kits.wheel import PIP, build_wheel
from xtreemos import __version__
from xtreemos.lab import software

PINNED = ("-c", str(ROOT / "constraints.txt"))
FRONT = "from xtreemos.cli.front import run\n\nrun()\n"


def markers(system: str, machine: str, release: str = "6.1.0") -> dict[str, str]:
    return {"sys_platform": system, "platform_machine": machine, "platform_release": release, "extra": ""}


LINUX, MACOS, TERMUX = markers("linux", "x86_64"), markers("darwin", "arm64"), markers("android", "aarch64")


def manylinux(machine: str) -> list[str]:
    return [f"manylinux{glibc}_{machine}" for glibc in ("2014", *(f"_2_{minor}" for minor in range(17, 37)))]


CLAIMED = {
    "wsl": (markers("linux", "x86_64", "5.15.167.4-microsoft-standard-WSL2"), manylinux("x86_64"), set()),
    "pi-64": (markers("linux", "aarch64", "6.12.25+rpt-rpi-2712"), manylinux("aarch64"), set()),
    "pi-32": (markers("linux", "armv7l"), manylinux("armv7l"), {"cffi", "msgspec"}),
    "mac-apple": (MACOS, ["macosx_13_0_arm64"], set()),
    "mac-intel": (markers("darwin", "x86_64"), ["macosx_13_0_x86_64"], {"cryptography"}),
    "termux": (TERMUX, ["android_24_arm64_v8a"], {"cffi", "cryptography", "msgspec", "pydantic-core"}),
}
"""By platform: its markers, its wheels' tags, and the packages that have no wheel for it."""


def pip_target(tags: list[str]) -> list[str]:
    """Return pip's options for Python 3.13 on another platform."""
    return ["--only-binary=:all:", "--python-version=3.13", *(f"--platform={tag}" for tag in tags)]


def _applying(lines: Iterable[str], platform: dict[str, str]) -> set[str]:
    return {canonicalize_name(one.name) for one in map(Requirement, lines) if one.marker is None or one.marker.evaluate(platform)}


def requirements(platform: dict[str, str]) -> set[str]:
    """Return the packages that pip installs there. `pip --platform` would evaluate the markers for this machine."""
    return _applying(tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"], platform)


def with_dependencies(platform: dict[str, str]) -> set[str]:
    """Return the requirements, and those of their pinned versions in turn."""
    wanted = list(requirements(platform))
    for name in wanted:
        wanted.extend(_applying(importlib.metadata.requires(name) or (), platform) - set(wanted))
    return set(wanted)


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
    packages = next(place.glob("lib/python3*/site-packages"))
    for package in map(importlib.metadata.distribution, with_dependencies(TERMUX)):
        for name in {file.parts[0] for file in package.files} - {"..", "__pycache__", *(one.name for one in packages.iterdir())}:
            (packages / name).symlink_to(str(package.locate_file(name)))
    (packages / "xtreemos.pth").write_text(f"{ROOT / 'src'}\n")
    make_foreign(place, system)
    _write_front(place)
    return place / "bin"


def _run(*words: str | Path, **variables: str) -> None:
    env = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    subprocess.run(words, env=env | variables, stdin=subprocess.DEVNULL, check=True)


def macos_wheel(place: Path, work: Path) -> None:
    """Let pip install the sources with a Mac's packages, while neither a C compiler nor npm is on the PATH."""
    venv.create(place, symlinks=True)
    _run(ROOT / "tools/packaging/sources.sh", work)
    pip = [*PIP, "--python", str(place / "bin/python"), "install", *PINNED]
    _run(*pip, "--no-deps", work, *with_dependencies(MACOS), PATH=str(place / "bin"))
    make_foreign(place, "macos")


def conda(place: Path, work: Path) -> None:
    """Install the wheel with native programs into conda-forge's Python."""
    _run("micromamba", "create", "-q", "-y", "-p", place, "-c", "conda-forge", "python=3.13", "pip")
    _run(place / "bin/python", "-m", "pip", "install", "-q", *PINNED, build_wheel(work))


def aarch64(place: Path, work: Path) -> None:
    """Install the wheel of `make client` into Debian 13's arm64 Python, as on a Raspberry Pi.

    A binfmt_misc entry would change the whole machine, so the environment's Python is a script that calls qemu-user.
    """
    root, python, packages = place / "root", place / "bin/python", place / "lib/python3.13/site-packages"
    python.parent.mkdir(parents=True)
    for package in software.download("trixie", work, ("python3", "libstdc++6"), architecture="arm64"):
        _run("dpkg-deb", "-x", package, root)
    (root / "lib").symlink_to("usr/lib")
    (place / "pyvenv.cfg").write_text(f"home = {root}/usr/bin\n")
    python.write_text(f'#!/bin/sh\nexec qemu-aarch64 -L {root} -0 {python} {root}/usr/bin/python3 "$@"\n')
    python.chmod(0o755)
    _run("make", "-s", "-C", ROOT, "-o", "dev", "client")
    wheel = ROOT / f"build/xtreemos-{__version__}-py3-none-any.whl"
    _run(*PIP, "install", *PINNED, *pip_target(manylinux("aarch64")), "--no-compile", "--target", packages, wheel)
    modules = "xtreemos.aem.agent.__main__, xtreemos.aem.ghost_fallback, xtreemos.console.local, typer.rich_utils"
    # The laptop's account cannot write byte code, and qemu compiles slowly.
    _run(python, "-I", "-c", f"import {modules}; from xtreemos.cli.__main__ import app")
    _write_front(place)


def _write_front(place: Path) -> None:
    (place / "bin/xos").write_text(f"#!{place}/bin/python\n{FRONT}")
    (place / "bin/xos").chmod(0o755)
