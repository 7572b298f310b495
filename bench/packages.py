"""What a benchmark or a soak needs beside Python: Debian packages, installed when it first runs, small programs in C, and certificates."""

from __future__ import annotations

import os
import subprocess
import venv
from pathlib import Path

TOOLS = Path(__file__).resolve().parents[1] / "tools"


def compile_program(source: Path, program: Path, *libraries: str) -> None:
    """Compile one C file with libraries that pkg-config knows. CalledProcessError: it does not compile."""
    flags = subprocess.run(["pkg-config", "--cflags", "--libs", *libraries], check=True, capture_output=True, text=True, timeout=30)
    build = ["gcc", "-O2", "-std=gnu11", "-Wall", "-Werror", "-o", str(program), str(source), *flags.stdout.split()]
    subprocess.run(build, check=True, timeout=120)


def self_signed(key: Path, certificate: Path) -> None:
    """Make a key and its certificate, which trusts itself, both PEM."""
    made = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-subj", "/CN=bench"]
    subprocess.run([*made, "-keyout", key, "-out", certificate], check=True, capture_output=True, timeout=30)


def python_with(package: str) -> str:
    """Return a Python that has a package of PyPI, in a venv of its own. CalledProcessError: it cannot be had here."""
    folder = TOOLS.parent / "build" / "bench" / package
    python = folder / "bin" / "python"
    if not python.exists():
        venv.create(folder, with_pip=True)
    install = [str(python), "-m", "pip", "install", "--quiet", "--disable-pip-version-check", package]
    subprocess.run(install, check=True, capture_output=True, text=True, timeout=600)
    return str(python)


def install_packages(purpose: str = "bench") -> None:
    """Install what is missing of `tools/apt-packages-PURPOSE.txt`; services are not started."""
    listed = (TOOLS / f"apt-packages-{purpose}.txt").read_text(encoding="utf-8")
    wanted = [line.strip() for line in listed.splitlines() if line.strip() and not line.startswith("#")]
    query = ["dpkg-query", "-W", "-f", "${Package} ${db:Status-Status}\n", *wanted]
    have = subprocess.run(query, check=False, capture_output=True, text=True, timeout=60).stdout.splitlines()
    missing = [name for name in wanted if f"{name} installed" not in have]
    if not missing:
        return
    print(f"{purpose}: installing {' '.join(missing)}", flush=True)
    environment = {**os.environ, "DEBIAN_FRONTEND": "noninteractive", "SYSTEMD_OFFLINE": "1"}
    for command in (["apt-get", "-qq", "update"], ["apt-get", "-qq", "install", "-y", "--no-install-recommends", *missing]):
        subprocess.run(command, check=True, env=environment, stdout=subprocess.DEVNULL, timeout=600)
