"""Compiles Java with every warning as an error."""

from __future__ import annotations

import subprocess
from pathlib import Path

from xtreemos.adapters import java

CHECKS = Path(__file__).with_name("BindingChecks.java")
STRICT = ("-Xlint:all", "-Xdoclint:all,-missing", "-Werror")  # `missing` would demand a tag for each parameter


def compile_strictly(classes: Path, *sources: Path, jar: Path | None = None) -> None:
    command: list[str | Path] = ["javac", *java.OPTIONS, *STRICT, "-classpath", jar or classes, "-d", classes, *sources]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, ""), done.stderr
