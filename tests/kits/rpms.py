"""A real database of rpm in a directory that stands for a machine."""

import subprocess
import tempfile
from pathlib import Path


def install_rpm(root: Path, version: str, files: dict[str, str]) -> None:
    """Record a version of a package in the database. `files` has a word of content for each path; they are not written."""
    spec = ["Name: sample", f"Version: {version}", "Release: 1", "Summary: sample", "License: none", "%description", "%install"]
    spec += [f"printf {word} | install -Dm 644 /dev/stdin %{{buildroot}}{path}" for path, word in files.items()]
    database = ["--dbpath", str(root / "var/lib/rpm")]
    with tempfile.TemporaryDirectory() as work:
        Path(work, "spec").write_text("\n".join([*spec, "%files", *files, ""]))
        macros = [f"-D_topdir {work}", "-D_binary_filedigest_algorithm 8", "-D__os_install_post %{nil}"]
        subprocess.run(["rpmbuild", *database, *macros, "-bb", f"{work}/spec"], check=True)
        subprocess.run(["rpm", *database, "--upgrade", "--justdb", "--nodeps", *Path(work).glob("RPMS/*/*.rpm")], check=True)
