"""What a benchmark or a soak needs beside Python: Debian packages, installed when it first runs, small programs in C, and certificates.

`python bench/packages.py PURPOSE` installs one list of packages.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import venv
from pathlib import Path

import progress

TOOLS = Path(__file__).resolve().parents[1] / "tools"
NEW_PACKAGE = re.compile(r"^Inst (\S+) \(", re.MULTILINE)  # an upgrade has its old version in brackets there
UNIT = re.compile(r"(?<=/lib/systemd/system/)[^/@\n]+\.(?:service|socket|timer|target)$|(?<=^/etc/init.d/).+", re.MULTILINE)


def compile_program(source: Path, program: Path, *libraries: str) -> None:
    """Compile one C file with libraries that pkg-config knows. CalledProcessError: it does not compile."""
    flags = subprocess.run(["pkg-config", "--cflags", "--libs", *libraries], check=True, capture_output=True, text=True)
    build = ["gcc", "-O2", "-std=gnu11", "-Wall", "-Werror", "-o", str(program), str(source), *flags.stdout.split()]
    subprocess.run(build, check=True)


def self_signed(key: Path, certificate: Path) -> None:
    """Make a key and its certificate, which trusts itself, both PEM."""
    made = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-subj", "/CN=bench"]
    subprocess.run([*made, "-keyout", key, "-out", certificate], check=True, capture_output=True)


def python_with(package: str, version: str = "") -> str:
    """Return a Python that has a package of PyPI, in a venv of its own. CalledProcessError: it cannot be had here."""
    folder = TOOLS.parent / "build" / "bench" / package
    python = folder / "bin" / "python"
    if not python.exists():
        venv.create(folder, with_pip=True)
    install = [
        str(python),
        "-m",
        "pip",
        "install",
        "--quiet",
        "--disable-pip-version-check",
        f"{package}=={version}" if version else package,
    ]
    subprocess.run(install, check=True, capture_output=True, text=True)
    return str(python)


def install_packages(purpose: str = "bench") -> None:
    """Install what is missing of `tools/apt/apt-packages-PURPOSE.txt`. No service starts, neither now nor at the next boot."""
    listed = (TOOLS / "apt" / f"apt-packages-{purpose}.txt").read_text(encoding="utf-8")
    wanted = [line.strip() for line in listed.splitlines() if line.strip() and not line.startswith("#")]
    query = ["dpkg-query", "-W", "-f", "${Package} ${db:Status-Status}\n", *wanted]
    have = subprocess.run(query, check=False, capture_output=True, text=True).stdout.splitlines()
    missing = [name for name in wanted if f"{name} installed" not in have]
    if not missing:
        return
    print(f"{purpose}: installing {' '.join(missing)}", flush=True)
    environment = {**os.environ, "DEBIAN_FRONTEND": "noninteractive", "NEEDRESTART_SUSPEND": "1", "SYSTEMD_OFFLINE": "1"}
    apt = ["apt-get", "-qq", "-o", "DPkg::Lock::Timeout=-1"]
    install = [*apt, "install", "-y", "--no-install-recommends", *missing]
    progress.run([*apt, "update"], env=environment)
    added = NEW_PACKAGE.findall(progress.run([*install, "--simulate"], env=environment))
    try:
        progress.run(install, env=environment)
    finally:
        disable_services(added)


def disable_services(packages: list[str]) -> None:
    """Keep the services of these packages from starting at the next boot. Benchmarks start them only in boxes."""
    if packages and shutil.which("systemctl"):
        files = subprocess.run(["dpkg-query", "-L", *packages], check=False, capture_output=True, text=True).stdout
        if units := UNIT.findall(files):
            progress.run(["systemctl", "disable", *units], env={**os.environ, "SYSTEMD_OFFLINE": "1"})


if __name__ == "__main__":
    install_packages(sys.argv[1])
