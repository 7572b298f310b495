"""Gives one machine of a lab the software of another release: its C library, Python and os-release, and neither make nor gcc.

The packages are those of the next release of the host's distribution, because a newer C library still runs the host's programs. They are
fetched once from the host's own apt mirror, and unpacked into a layer that the machine lays over its /usr. The host's packages are not touched.
The host's interpreter stays under its versioned name, and the machine's own daemons keep using it.
"""

from __future__ import annotations

import fcntl
import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from xtreemos.lab.model import OTHER_SOFTWARE, LabError

_NEXT_SUITE = {"bookworm": "trixie", "trixie": "forky", "noble": "resolute"}
_WANTED = ("python3", "python3-venv", "libc-bin", "base-files")
_UNPACKED = re.compile(r"lib(?!pam|selinux|apt|systemd)|zlib|python3|openssl-provider")
"""Of the packages that apt fetches for `_WANTED`, those of the layer. The others have programs that the host has as well."""
_REMOVED = (
    *(
        f"bin/{prefix}{name}"
        for prefix in ("", "*-linux-gnu-")
        for name in ("make", "gmake", "cc", "c++", "g[c+][c+]", "g[c+][c+]-[0-9]*")
    ),
    "lib/*-linux-gnu/libmpc.so*",  # a library that only the compiler needs
)
_STEP_WAIT_S = 600.0
_HINT = f"a lab without `--with {OTHER_SOFTWARE}` and `--unkind` does not need it"


def layer() -> Path:
    """Return the folder that lies over /usr; raise LabError if this host cannot have one."""
    release = platform.freedesktop_os_release()
    suite = _NEXT_SUITE.get(release.get("VERSION_CODENAME", ""))
    if suite is None or not Path("/lib").is_symlink():
        raise LabError(
            f"{OTHER_SOFTWARE} needs Debian 12 or 13 or Ubuntu 24.04 with a merged /usr, not {release['PRETTY_NAME']}", _HINT
        )
    if sys.prefix == sys.base_prefix and Path(sys.prefix) == Path("/usr"):
        raise LabError(f"{OTHER_SOFTWARE} needs xos in a virtual environment, since it replaces /usr/bin/python3", _HINT)
    return Path.home() / ".cache/xtreemos/lab-software" / suite


def fetch() -> None:
    """Make the layer, unless it is there. It appears whole or not at all, and two labs that start together fetch it once."""
    target = layer()
    target.parent.mkdir(parents=True, exist_ok=True)
    with (target.parent / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if target.exists():
            return
        with tempfile.TemporaryDirectory(dir=target.parent) as work:
            usr = _unpack(download(target.name, Path(work), _WANTED), Path(work))
            _compile(usr)
            usr.rename(target)


def _run(words: Sequence[str | Path], env: dict[str, str] | None = None) -> str:
    try:
        done = subprocess.run(
            words, env=env, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False, timeout=_STEP_WAIT_S
        )
    except (OSError, subprocess.TimeoutExpired) as problem:
        raise LabError(f"cannot fetch the packages for {OTHER_SOFTWARE}: {problem}", _HINT) from problem
    if done.returncode:
        said = (done.stderr.strip() or f"exit code {done.returncode}").splitlines()[-1]
        raise LabError(f"cannot fetch the packages for {OTHER_SOFTWARE}: {Path(words[0]).name}: {said}", _HINT)
    return done.stdout


def _mirror(origin: str) -> str:
    targets = _run(["apt-get", "indextargets", "--format", "$(ORIGIN)|$(COMPONENT)|$(REPO_URI)", "Created-By: Packages"])
    for line in targets.splitlines():
        if line.startswith(f"{origin}|main|") and "security" not in line:
            return line.split("|", 2)[2]
    raise LabError(f"{OTHER_SOFTWARE} needs a mirror of {origin} among this machine's apt sources", "run `apt-get update` first")


def download(suite: str, work: Path, names: Sequence[str], *, architecture: str = "") -> list[Path]:
    """Fetch the packages with all that they depend on: apt resolves them against an empty status file."""
    distribution = platform.freedesktop_os_release()["ID"]
    keyring = f"/usr/share/keyrings/{distribution}-archive-keyring.gpg"
    components = "main universe" if distribution == "ubuntu" else "main"
    (work / "sources.list").write_text(f"deb [signed-by={keyring}] {_mirror(distribution.capitalize())} {suite} {components}\n")
    (work / "status").touch()
    for folder in ("lists/partial", "cache/archives/partial"):
        (work / folder).mkdir(parents=True)
    settings = {
        "Dir::Etc::sourcelist": work / "sources.list",
        "Dir::Etc::sourceparts": "-",
        "Dir::State::Lists": work / "lists",
        "Dir::State::status": work / "status",
        "Dir::State::extended_states": work / "extended",
        "Dir::Cache": work / "cache",
        "APT::Install-Recommends": 0,
        "APT::Sandbox::User": "root",
        "APT::Update::Error-Mode": "any",
        "Acquire::Languages": "none",
        "Debug::NoLocking": 1,
        **dict.fromkeys(("APT::Architecture", "APT::Architectures") if architecture else (), architecture),
    }
    apt = ["apt-get", "-q", "-y", *(f"-o{name}={value}" for name, value in settings.items())]
    _run([*apt, "update"])
    _run([*apt, "--download-only", "install", *names])
    return sorted((work / "cache/archives").glob("*.deb"))


def _unpack(packages: Sequence[Path], work: Path) -> Path:
    for package in packages:
        if package.name.startswith("base-files_"):
            _run(["dpkg-deb", "-x", package, work / "base"])
        elif _UNPACKED.match(package.name):
            _run(["dpkg-deb", "-x", package, work / "root"])
    usr = work / "root/usr"
    shutil.copy2(work / "base/usr/lib/os-release", usr / "lib")
    if (usr / "bin/python3").resolve().name == Path("/usr/bin/python3").resolve().name:
        raise LabError(f"{OTHER_SOFTWARE} is not possible here: the next release has the same Python as this machine", _HINT)
    return usr


def _compile(usr: Path) -> None:
    """Write the byte code of the layer's Python, as its package does on installation. Without it each start takes a second."""
    python, loader = (usr / "bin/python3").resolve(), next(usr.glob("lib/*-linux-gnu/ld-linux*.so*"))
    words = ["-S", "-m", "compileall", "-qq", "-s", str(usr), "-p", "/usr", str(usr / "lib" / python.name)]
    _run([loader, "--library-path", loader.parent, python, *words], env={"PYTHONHOME": str(usr)})


def remove_what_it_lacks(layer_path: Path) -> None:
    """In the machine, whose /usr is the overlay already: remove the tools, and the host's versions of the layer's libraries."""
    for pattern in _REMOVED:
        for path in Path("/usr").glob(pattern):
            path.unlink()
    for link in layer_path.glob("lib/*-linux-gnu/lib*.so.*"):
        if link.is_symlink():
            folder = link.parent.relative_to(layer_path)
            for path in (Path("/usr") / folder).glob(f"{link.name}.*"):
                if not os.path.lexists(layer_path / folder / path.name):
                    path.unlink()


def keep_interpreter(interpreter: Path) -> None:
    """In the machine, whose virtual environment is writable: let its links name the host's interpreter by its version."""
    for link in (Path(sys.prefix) / "bin").glob("python*"):
        if link.is_symlink():
            link.unlink()
            link.symlink_to(interpreter)
