"""SAGA for Java: the sources of the package `xtreemos.saga`, and the compilation of its jar.

No package of ours holds the jar, so neither building nor installing one needs a JDK. Whoever writes a Java program has one.
"""

from __future__ import annotations

import hashlib
import io
import os
import shutil
import subprocess
import tempfile
import zipfile
from pathlib import Path
from typing import Final

from xtreemos.foundation import batchfiles
from xtreemos.foundation.distribution import local_hint
from xtreemos.foundation.tools import ToolMissing

RELEASE: Final = "11"
OPTIONS: Final = ("--release", RELEASE, "-encoding", "UTF-8", "-g", "-parameters", "-J-XX:TieredStopAtLevel=1")
_MANIFEST: Final = "Manifest-Version: 1.0\nAutomatic-Module-Name: xtreemos.saga\n"
_INSTALL: Final = f"install a JDK of Java {RELEASE} or newer: `apt install default-jdk-headless`"


def sources() -> list[Path]:
    """Return the source files, sorted."""
    return sorted(Path(__file__).parent.glob("*.java"))


def jar(folder: Path) -> Path:
    """Return the jar of these sources below `folder`, and compile it if it is not there yet.

    Its path depends on the sources, so an upgrade never replaces a jar that a running program reads.

    Raises:
        ToolMissing: there is no JDK, or its compiler fails. OSError: the folder cannot be written.
    """
    digest = hashlib.sha256(b"".join(source.read_bytes() for source in sources())).hexdigest()
    path = folder / digest[:12] / "xtreemos-saga.jar"
    if not path.exists():
        batchfiles.write(path, _compiled(), 0o644)
    return path


def _compiler() -> str:
    home = os.environ.get("JAVA_HOME")
    found = (home and shutil.which("javac", path=os.path.join(home, "bin"))) or shutil.which("javac")
    if not found:
        raise ToolMissing("the jar has to be compiled, and there is no javac in JAVA_HOME or on the PATH", local_hint(_INSTALL))
    return found


def _compiled() -> bytes:
    packed = io.BytesIO()
    with tempfile.TemporaryDirectory() as classes, zipfile.ZipFile(packed, "w", zipfile.ZIP_DEFLATED) as archive:
        command = [_compiler(), *OPTIONS, "-classpath", classes, "-d", classes, *map(str, sources())]
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, errors="replace", check=False)
        if done.returncode:
            raise ToolMissing(f"{command[0]} cannot compile the jar: {done.stderr.strip()[:400]}", local_hint(_INSTALL))
        archive.writestr("META-INF/MANIFEST.MF", _MANIFEST)
        for path in sorted(Path(classes).rglob("*.class")):
            archive.write(path, path.relative_to(classes))
    return packed.getvalue()
